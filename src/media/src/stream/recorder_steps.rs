//! Opens, updates and replaces the [recorders](super::recorder) of a call, within one of its steps.
//!
//! Only a `Record` step changes the recordings or replaces a recorder. Any other step just reports
//! the sources that it has changed. The loss of a recorder makes the call send a `Record`.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_apps::conference::StepVersion;
use callring_apps::media_commands::{RECORDER_LINE, SpooledRecording};
use callring_proto::base::ids::{CallId, NodeId};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Streams;
use super::client::{StreamHandle, StreamOwner, request};
use super::host::{HostReply, HostRequest};
use super::recorder::{RecorderStatus, RecorderUpdate, RecordingProgress};
use crate::line::line_table::LineTable;
use crate::line::recorder_taps::{self, RecordedSource, TapPlan};
use crate::spool::COPIES;
use crate::spool::members::candidates;
use crate::spool::reader::Place;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct StoredRecorder {
    handle: StreamHandle,
    /// The address at which the engine reaches it.
    address: SocketAddr,
}

/// What the session state stores of a call's recorders, in this order. It is kept when the call
/// moves to another engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredRecorders {
    /// The recordings of the latest `Record` step.
    recordings: Vec<SpooledRecording>,
    recorders: Vec<StoredRecorder>,
    /// An address of the call's engine.
    engine: Option<SocketAddr>,
    place: Place,
}

impl StoredRecorders {
    pub(crate) const fn is_empty(&self) -> bool {
        self.recordings.is_empty()
    }

    pub(crate) fn tap_plan(&self) -> TapPlan {
        TapPlan {
            recordings: self.recordings.clone(),
            targets: Vec::from_iter(self.recorders.iter().map(|recorder| recorder.address)),
        }
    }

    pub(crate) fn place(&self) -> String {
        self.place.encode()
    }

    fn hosts(&self) -> Vec<NodeId> {
        Vec::from_iter(self.recorders.iter().map(|recorder| recorder.handle.host))
    }

    /// Returns the sources of each recording at each recorder.
    fn sources(&self, table: &LineTable) -> Vec<Vec<RecordedSource>> {
        let mut all = Vec::new();
        for recorder in &self.recorders {
            let sources = |recording| recorder_taps::sources(table, recording, recorder.address);
            all.extend(self.recordings.iter().map(sources));
        }
        all
    }
}

/// Operates on a call's recorders during one step.
pub(crate) struct RecorderSteps<'a> {
    hosts: &'a Arc<Streams>,
    app: &'a str,
    call: CallId,
    version: StepVersion,
    pub(crate) stored: StoredRecorders,
    /// The sources that the recorders have been sent. `None` if they need an update in any case.
    sent: Option<Vec<Vec<RecordedSource>>>,
    /// What a recorder has reported in this step, for one that is about to be opened.
    progress: Vec<RecordingProgress>,
    /// When it has reported that, or else when the step began. The step may since have waited for a
    /// member that has failed.
    reported_at: Instant,
}

/// A recorder's response, and the time of its arrival.
type Report = (RecorderStatus, Instant);

impl<'a> RecorderSteps<'a> {
    /// `table` has the lines before the step.
    pub(crate) fn new(
        hosts: &'a Arc<Streams>,
        app: &'a str,
        call: CallId,
        version: StepVersion,
        stored: StoredRecorders,
        table: &LineTable,
    ) -> Self {
        Self {
            hosts,
            app,
            call,
            version,
            sent: Some(stored.sources(table)),
            progress: Vec::new(),
            reported_at: Instant::now(),
            stored,
        }
    }

    const fn owner(&self) -> StreamOwner {
        StreamOwner {
            call: self.call,
            line: RECORDER_LINE,
        }
    }

    /// Sends the recordings to a member, which opens a recorder unless it has the `existing` one.
    async fn send(
        &self,
        host: NodeId,
        existing: Option<StoredRecorder>,
        table: &LineTable,
    ) -> Result<Report, String> {
        let with_sources = |recording: &SpooledRecording| {
            let sources = existing.map(|to| recorder_taps::sources(table, recording, to.address));
            (*recording, sources.unwrap_or_default())
        };
        let update = RecorderUpdate {
            app: self.app.to_owned(),
            call: self.call,
            token: existing.map(|recorder| recorder.handle.token),
            version: self.version,
            engine: self.stored.engine.ok_or("the call has no audio")?,
            recordings: self.stored.recordings.iter().map(with_sources).collect(),
            progress: self.progress.clone(),
            age_ms: self.reported_at.elapsed().as_millis() as u64,
            is_alone: self.stored.recorders.len() < COPIES,
        };

        match request(self.hosts, host, &HostRequest::Record(Box::new(update))).await {
            Some(HostReply::Recorder(status)) => Ok((status, Instant::now())),
            Some(HostReply::Refused(reason)) => Err(reason),
            _ => Err("no member responds".to_owned()),
        }
    }

    /// Updates all recorders at once, so that one that has failed does not delay another.
    async fn send_to_all(&self, table: &LineTable) -> Vec<(StreamHandle, Option<Report>)> {
        let send = async |recorder: StoredRecorder| {
            let status = self.send(recorder.handle.host, Some(recorder), table).await;
            (recorder.handle, status.ok())
        };
        join_all(self.stored.recorders.iter().copied().map(send)).await
    }

    /// Adds a recorder that has responded. Further ones continue where it is.
    fn keep(&mut self, host: NodeId, (status, at): Report) {
        let handle = StreamHandle {
            host,
            token: status.token,
        };
        let address = status.address;
        self.stored
            .recorders
            .push(StoredRecorder { handle, address });
        if !self.stored.is_empty() {
            handle.monitor(self.hosts, self.owner());
        }
        self.progress = status.recordings;
        self.reported_at = at;
    }

    /// Makes [`COPIES`] members record these recordings, or as many as can. The taps of the new
    /// [`StoredRecorders::tap_plan`] are still to be created.
    pub(crate) async fn set_recordings(
        &mut self,
        recordings: Vec<SpooledRecording>,
        table: &LineTable,
    ) -> Result<(), String> {
        self.sent = None;
        self.stored.recordings = recordings;
        if let Some(line) = table.lines.values().next() {
            self.stored.engine = Some(line.inner);
        }

        let statuses = self.send_to_all(table).await;
        let previous = std::mem::take(&mut self.stored.recorders);
        for (handle, status) in statuses {
            handle.stop_monitoring(self.hosts);
            if let Some(status) = status {
                self.keep(handle.host, status);
            }
        }
        if self.stored.is_empty() {
            self.stored.recorders.clear();
            return Ok(());
        }

        let survivors = self.stored.hosts();
        let view = self.hosts.spools.view()?;
        let mut error = None;
        for host in candidates(&view, self.call.position) {
            let recorders = &self.stored.recorders;
            let is_in_use = recorders.iter().any(|other| other.handle.host == host);
            if is_in_use || recorders.len() >= COPIES {
                continue;
            }
            match self.send(host, None, table).await {
                Ok(status) => self.keep(host, status),
                Err(reason) => error = Some(reason),
            }
        }

        self.progress.clear();
        let has_lost_one = previous.iter().any(|before| {
            let mut recorders = self.stored.recorders.iter();
            !recorders.any(|now| now.handle == before.handle)
        });
        if has_lost_one {
            // Only they have the audio between that loss and the start of the replacement.
            self.stored.place.add(survivors);
        }
        self.stored.place.add(self.stored.hosts());
        match error {
            Some(reason) if self.stored.recorders.is_empty() => Err(reason),
            _ => Ok(()),
        }
    }

    /// Updates the recorders, and returns what they report. The call is signalled of a lost one.
    async fn update(&mut self, table: &LineTable) -> Vec<RecordingProgress> {
        self.sent = Some(self.stored.sources(table));
        let mut progress = Vec::new();
        for (handle, status) in self.send_to_all(table).await {
            handle.monitor(self.hosts, self.owner());
            match status {
                Some((status, _)) => progress.extend(status.recordings),
                None => handle.report_loss(self.hosts),
            }
        }
        progress
    }

    /// Returns the silence at the end of a recording, in ms. It is 0 while no recorder responds.
    pub(crate) async fn measure_silence(&mut self, number: u32, table: &LineTable) -> u64 {
        let all = self.update(table).await;
        let of_recording = all.iter().filter(|progress| progress.number == number);
        let silences = of_recording.map(|progress| progress.silence_ms);
        silences.min().unwrap_or(0)
    }

    /// Sends the sources that the step has changed, and returns the state for the next step.
    pub(crate) async fn finish(mut self, table: &LineTable) -> StoredRecorders {
        if self.stored.is_empty() {
            return StoredRecorders::default();
        }

        // If the engine has refused a tap, a `Record` step creates it or fails the recording.
        let is_record_step = self.sent.is_none();
        if self.sent != Some(self.stored.sources(table)) {
            self.update(table).await;
        }
        if !is_record_step
            && !recorder_taps::are_complete(table)
            && let Some(recorder) = self.stored.recorders.first()
        {
            recorder.handle.monitor(self.hosts, self.owner());
            recorder.handle.report_loss(self.hosts);
        }
        self.stored
    }
}

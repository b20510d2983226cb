//! The media steps of audio streams: they attach a stream at its host to a line on the engine, and
//! keep the host's route up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_apps::media_commands::{
    LineId, MediaRequest, StreamPhase, StreamReport, StreamRequest, StreamStatus,
};
use callring_proto::app::TaskRun;
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use super::Streams;
use super::client::StreamHandle;
use super::host::{HostStatus, NewStream, StreamUpdate};
use crate::media::MediaError;
use crate::media::line_table::{LineTable, StreamEnd};
use crate::media::lines::Lines;

/// The most bytes of a URL that are stored.
const URL_MAX: usize = 256;

/// What the session state stores of a stream. It outlives the engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::media) struct StoredStream {
    handle: StreamHandle,
    /// The URL of its latest connection.
    url: String,
    /// The route that its host was last sent.
    route: Route,
}

pub(in crate::media) type StoredStreams = BTreeMap<LineId, StoredStream>;

/// Operates on a call's streams during one step.
pub(in crate::media) struct StreamSteps<'a> {
    pub(in crate::media) hosts: &'a Arc<Streams>,
    pub(in crate::media) run: &'a TaskRun,
    pub(in crate::media) request: &'a MediaRequest,
    pub(in crate::media) streams: &'a mut StoredStreams,
}

impl StreamSteps<'_> {
    /// Opens or resumes the line's stream if no host has it, and attaches it to the line. One that
    /// `has_ended` is not resumed.
    pub(in crate::media) async fn ensure(
        &mut self,
        mut lines: Lines<'_>,
        line: LineId,
        (wanted, has_ended): (&StreamRequest, bool),
    ) -> Result<HostStatus, MediaError> {
        let (engine, known) = (lines.inner_address(line)?, self.streams.get(&line));
        let (handle, address) = if let Some(known) = known
            && !(wanted.reclaims && lines.replacement(line).await?.is_some())
            && let Some(address) = known.handle.locate(self.hosts, engine).await
        {
            (known.handle, address)
        } else if has_ended {
            let mut closed = HostStatus::default();
            closed.status.phase = StreamPhase::Closed;
            return Ok(closed);
        } else {
            let new = NewStream {
                app: self.request.app.clone(),
                call: self.run.key,
                line,
                token: getrandom::u64().map_err(|error| MediaError::Refused(error.to_string()))?,
                spec: wanted.spec.clone(),
                resumes: known.map(|one| one.url.clone()),
            };
            let (url, route) = (new.resumes.clone().unwrap_or_default(), Route::default());
            let (handle, address) = StreamHandle::open(self.hosts, new, engine)
                .await
                .map_err(MediaError::Refused)?;
            self.streams
                .insert(line, StoredStream { handle, url, route });
            (handle, address)
        };
        // A successor that repeats the step may have opened the stream elsewhere.
        lines.session.vary_cookies(address);
        let listen = wanted.spec.listen;
        lines
            .set_stream(line, Some(StreamEnd { address, listen }))
            .await?;
        let route = lines.table.route(line, wanted.is_paused);
        let Some(mut reply) = self.send(line, route, &wanted.digits).await else {
            let status = StreamStatus {
                token: handle.token(),
                ..StreamStatus::default()
            };
            let report = StreamReport::default();
            return Ok(HostStatus { status, report });
        };
        // The conversation may continue on the other side of a partition.
        let HostStatus { status, report } = &mut reply;
        let is_open = matches!(
            status.phase,
            StreamPhase::Connecting | StreamPhase::Connected
        );
        if (!is_open || report.has_ended) && !has_ended && lines.replacement(line).await?.is_some()
        {
            (status.phase, report.has_ended) = (StreamPhase::Connecting, false);
        }
        Ok(reply)
    }

    pub(in crate::media) fn close(&mut self, line: LineId) {
        if let Some(stream) = self.streams.remove(&line) {
            stream.handle.close(self.hosts);
        }
    }

    /// Sends the routes that the step has changed.
    pub(in crate::media) async fn update_routes(&mut self, table: &LineTable) {
        for (line, stream) in self.streams.clone() {
            let route = table.route(line, stream.route.is_paused);
            if route != stream.route {
                self.send(line, route, "").await;
            }
        }
    }

    async fn send(&mut self, line: LineId, route: Route, digits: &str) -> Option<HostStatus> {
        let stream = self.streams.get_mut(&line)?;
        stream.route = route.clone();
        let update = StreamUpdate {
            version: (self.run.epoch, self.request.number),
            route,
            digits: digits.to_owned(),
        };
        let mut reply = stream
            .handle
            .update(self.hosts, (self.run.key, line), update)
            .await?;
        let status = &mut reply.status;
        status.url.truncate(status.url.floor_char_boundary(URL_MAX));
        if status.connections > 0 {
            stream.url.clone_from(&status.url);
        }
        Some(reply)
    }
}

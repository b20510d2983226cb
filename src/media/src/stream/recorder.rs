//! The *recorders* of this member. Each has one socket, receives the audio of one call's recordings
//! from its engine, and writes it to the spool (SIP.md S12.2).
//!
//! The call's owner controls a recorder with [`RecorderUpdate`]s, each of which has the whole
//! wanted state. It checks the recorder's token like that of a stream. A recorder that fails just
//! closes, so the owner finds it missing and opens another.

use std::collections::{HashMap, VecDeque};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_apps::conference::StepVersion;
use callring_apps::media_commands::{
    RECORDER_LINE, RECORDING_MAX_MS, RecordingActivity, SpooledRecording, StreamSignal, signal_body,
};
use callring_proto::base::ids::CallId;
use callring_runtime::util::{HandleExt as _, locked, spawn};
use callring_stream::{Anchor, FRAME_MS, RecordingBuffer};
use callring_webhooks::RemoteApp;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

use super::Streams;
use super::host::{HostReply, NO_APP, bind_for, source_address};
use super::threads::Thread;
use crate::line::recorder_taps::RecordedSource;
use crate::spool::members::candidates;
use crate::spool::{COPIES, Outcome, Request, Spool, call_key};

/// The most calls that one member records.
const RECORDERS_MAX: usize = 10_000;
/// The interval at which complete frames are written, in ms.
const WRITE_INTERVAL_MS: u64 = 1_000;
/// The most packets that are read at one tick.
const PACKETS_MAX: usize = 1_000;
/// A new tap sends before the owner can report its address. So this many packets from unknown
/// sources are kept, for this many ms.
const UNKNOWN_MAX: usize = 200;
const UNKNOWN_TIME_MS: u64 = 2_000;
/// A recorder closes if no owner has checked it for this long.
const LEASE: Duration = Duration::from_mins(1);
/// It also closes after this time without a packet or an update, because a former owner may check
/// it for ever. A call that still exists opens another.
const IDLE_MAX: Duration = Duration::from_mins(10);
/// The interval at which a call's only recorder looks for a member that could be the second.
const ALONE_INTERVAL: Duration = Duration::from_secs(5);

/// The state that a call wants its recorder to have. Without recordings, it closes the recorder.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecorderUpdate {
    pub(crate) app: String,
    pub(crate) call: CallId,
    /// The recorder that the call has at this member. `None` opens one unless there is one.
    pub(crate) token: Option<u64>,
    pub(crate) version: StepVersion,
    pub(crate) engine: SocketAddr,
    pub(crate) recordings: Vec<(SpooledRecording, Vec<RecordedSource>)>,
    /// For a new recorder: what the call's other recorder has reported.
    pub(crate) progress: Vec<RecordingProgress>,
    /// How many ms ago that was reported, or else the recordings had their lengths.
    pub(crate) age_ms: u64,
    /// Whether no other member records the call.
    pub(crate) is_alone: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RecorderStatus {
    pub(crate) token: u64,
    /// The address at which the engine reaches it.
    pub(crate) address: SocketAddr,
    pub(crate) recordings: Vec<RecordingProgress>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RecordingProgress {
    pub(crate) number: u32,
    length_ms: u64,
    anchors: Vec<Anchor>,
    /// The silence at its end.
    pub(crate) silence_ms: u64,
}

/// One recording at this member.
struct Recording {
    number: u32,
    activity: RecordingActivity,
    sources: Vec<RecordedSource>,
    /// Its length when the socket was last read.
    length_ms: u64,
    buffer: RecordingBuffer,
}

impl Recording {
    /// Adds a packet if it belongs to the recording, and returns whether it does. `age_ms` is the
    /// range of the time that may have passed since its arrival.
    fn on_packet(&mut self, from: SocketAddr, packet: &[u8], age_ms: &Range<u64>) -> bool {
        let Some(source) = self.sources.iter().find(|source| source.address == from) else {
            return false;
        };
        if self.activity == RecordingActivity::Running && !source.is_muted {
            let time = |age| self.length_ms.saturating_sub(age);
            let arrival_ms = time(age_ms.end)..time(age_ms.start);
            self.buffer
                .on_packet(from, source.kind, packet, &arrival_ms);
        }
        self.include_pause();
        true
    }

    /// Extends the file to the present if that is in a pause. Time alone does not do so, because a
    /// recorder that has been replaced gets neither packets nor the end of its pause.
    fn include_pause(&mut self) {
        if self.activity == RecordingActivity::Paused {
            self.buffer.extend_to(self.length_ms);
        }
    }

    fn advance(&mut self, elapsed_ms: u64) {
        if self.activity != RecordingActivity::Skipping {
            self.length_ms = (self.length_ms + elapsed_ms).min(RECORDING_MAX_MS);
        }
        if self.activity != RecordingActivity::Running {
            self.buffer.on_paused(self.length_ms);
        }
    }
}

/// A packet from a source that no recording has.
struct UnknownPacket {
    from: SocketAddr,
    /// The times between which it has arrived, by the recorder's clock.
    arrival_ms: Range<u64>,
    bytes: Vec<u8>,
}

struct Recorder {
    app: Arc<RemoteApp>,
    call: CallId,
    token: u64,
    socket: UdpSocket,
    version: StepVersion,
    recordings: Vec<Recording>,
    unknown: VecDeque<UnknownPacket>,
    /// The outcomes of the writes that wait for the disk, oldest first.
    writes: VecDeque<oneshot::Receiver<Outcome>>,
    /// The origin of its clock.
    opened_at: Instant,
    /// When the socket was last read, and when frames were last written, by that clock.
    read_ms: u64,
    written_ms: u64,
    checked_at: Instant,
    used_at: Instant,
    /// When it next looks for another member, if it is the call's only recorder.
    search_at: Option<Instant>,
}

impl Recorder {
    /// Advances the recordings to the present, and adds the packets that have arrived.
    fn receive(&mut self) {
        let now = Instant::now();
        let now_ms = (now - self.opened_at).as_millis() as u64;
        let previous_ms = std::mem::replace(&mut self.read_ms, now_ms);
        let elapsed_ms = now_ms - previous_ms;
        for recording in &mut self.recordings {
            recording.advance(elapsed_ms);
        }

        let mut buffer = [0; 1_500];
        for _ in 0..PACKETS_MAX {
            let Ok((length, from)) = self.socket.recv_from(&mut buffer) else {
                break;
            };
            if self.add(from, &buffer[..length], &(0..elapsed_ms)) {
                self.used_at = now;
            } else if self.unknown.len() < UNKNOWN_MAX {
                self.unknown.push_back(UnknownPacket {
                    from,
                    arrival_ms: previous_ms..now_ms,
                    bytes: buffer[..length].to_vec(),
                });
            }
        }
        self.unknown
            .retain(|packet| now_ms - packet.arrival_ms.end <= UNKNOWN_TIME_MS);
    }

    /// Passes a packet to all recordings. Returns whether one of them has its source.
    fn add(&mut self, from: SocketAddr, packet: &[u8], age_ms: &Range<u64>) -> bool {
        let mut is_known = false;
        for recording in &mut self.recordings {
            is_known |= recording.on_packet(from, packet, age_ms);
        }
        is_known
    }

    fn write(
        &mut self,
        spool: &Spool,
        number: u32,
        slot: u64,
        frames: Vec<u8>,
    ) -> Result<(), String> {
        let key = call_key(self.call, number);
        let frames = frames.into();
        self.writes
            .push_back(spool.submit(Request::Write { key, slot, frames })?);
        Ok(())
    }

    /// Removes the recordings that are not `wanted`, and writes what `take_rest` returns of each.
    fn finish(
        &mut self,
        spool: &Spool,
        wanted: &[u32],
        take_rest: fn(&mut RecordingBuffer) -> Vec<u8>,
    ) -> Result<(), String> {
        let ended = self
            .recordings
            .extract_if(.., |ours| !wanted.contains(&ours.number));
        for mut recording in Vec::from_iter(ended) {
            let slot = recording.buffer.first_slot();
            let frames = take_rest(&mut recording.buffer);
            self.write(spool, recording.number, slot, frames)?;
        }
        Ok(())
    }

    fn apply(&mut self, spool: &Spool, update: &RecorderUpdate) -> Result<(), String> {
        self.version = update.version;
        for recording in &mut self.recordings {
            recording.include_pause();
        }

        let search_at = self.search_at.unwrap_or(Instant::now() + ALONE_INTERVAL);
        self.search_at = update.is_alone.then_some(search_at);

        let numbers = Vec::from_iter(update.recordings.iter().map(|(wanted, _)| wanted.number));
        self.finish(spool, &numbers, RecordingBuffer::take_all)?;

        for (wanted, sources) in &update.recordings {
            let number = wanted.number;
            if let Some(ours) = self
                .recordings
                .iter_mut()
                .find(|ours| ours.number == number)
            {
                ours.activity = wanted.activity;
                ours.sources.clone_from(sources);
                continue;
            }

            // What this member has recorded earlier is never overwritten.
            let stored_ms = spool.end_of(&call_key(self.call, number)) * FRAME_MS;
            let other = update.progress.iter().find(|other| other.number == number);
            let mut length_ms = other.map_or(wanted.length_ms, |other| other.length_ms);
            if wanted.activity != RecordingActivity::Skipping {
                length_ms += update.age_ms;
            }
            let length_ms = length_ms.max(stored_ms);
            let buffer = RecordingBuffer::new(length_ms, other.map_or(&[], |other| &other.anchors));
            // This creates the copy, so a disk that cannot take it fails at once.
            self.write(spool, number, buffer.first_slot(), Vec::new())?;
            self.recordings.push(Recording {
                number,
                activity: wanted.activity,
                sources: sources.clone(),
                length_ms,
                buffer,
            });
        }

        for packet in std::mem::take(&mut self.unknown) {
            let Range { start, end } = packet.arrival_ms;
            let age_ms = self.read_ms - end..self.read_ms - start;
            if !self.add(packet.from, &packet.bytes, &age_ms) {
                self.unknown.push_back(packet);
            }
        }
        Ok(())
    }

    fn progress(&self) -> Vec<RecordingProgress> {
        let progress = |recording: &Recording| RecordingProgress {
            number: recording.number,
            length_ms: recording.length_ms,
            anchors: recording.buffer.anchors().to_vec(),
            silence_ms: recording.buffer.silence_ms(recording.length_ms),
        };
        self.recordings.iter().map(progress).collect()
    }

    /// Reads the socket and writes what is due. An error closes the recorder.
    fn on_tick(&mut self, spool: &Spool) -> Result<(), String> {
        self.receive();
        while let Some(write) = self.writes.front_mut() {
            match write.try_recv() {
                Err(TryRecvError::Empty) => break,
                outcome => outcome.map_err(|error| error.to_string())??,
            };
            self.writes.pop_front();
        }
        if self.read_ms - self.written_ms < WRITE_INTERVAL_MS {
            return Ok(());
        }

        self.written_ms = self.read_ms;
        if !self.writes.is_empty() {
            spool.check()?;
        }
        for index in 0..self.recordings.len() {
            let recording = &mut self.recordings[index];
            let (number, slot) = (recording.number, recording.buffer.first_slot());
            let frames = recording.buffer.take_complete(recording.length_ms);
            if !frames.is_empty() {
                self.write(spool, number, slot, frames)?;
            }
        }
        Ok(())
    }

    /// Signals the call if it is due a second recorder, and a member could host that.
    fn search_partner(&mut self, streams: &Streams) {
        let now = Instant::now();
        let Some(search_at) = self.search_at.as_mut().filter(|at| **at <= now) else {
            return;
        };
        *search_at = now + ALONE_INTERVAL;

        if let Some(node) = streams.apps.node().cloned()
            && candidates(&node.view(), self.call.position).len() >= COPIES
        {
            let call = self.call;
            let signal = StreamSignal {
                media_stream: (RECORDER_LINE, self.token),
                has_changed: true,
            };
            let is_urgent = false;
            // A signal that fails is repeated at the next search.
            spawn(async move { drop(node.signal(call, signal_body(signal, is_urgent)).await) });
        }
    }
}

#[derive(Default)]
struct Table {
    by_token: HashMap<u64, Arc<Mutex<Recorder>>>,
    tokens: HashMap<CallId, u64>,
    /// Whether the node is about to exit, and opens no further recorder.
    is_closed: bool,
}

/// The recorders of this member. They do not count as streams.
#[derive(Default)]
pub(crate) struct Recorders(Mutex<Table>);

/// Serves a recorder at each tick of its thread, until it is closed.
async fn run(streams: Arc<Streams>, recorder: Arc<Mutex<Recorder>>, thread: Thread) {
    let mut ticks = thread.schedule.ticks();
    loop {
        ticks.next().await;
        let mut recorder = locked(&recorder);
        if recorder.recordings.is_empty() {
            return;
        }

        let result = recorder.on_tick(&streams.spools.local);
        let is_abandoned =
            recorder.checked_at.elapsed() > LEASE || recorder.used_at.elapsed() > IDLE_MAX;
        if result.is_err() || is_abandoned {
            return streams
                .recorders
                .close(&streams.spools.local, &mut recorder, result);
        }
        recorder.search_partner(&streams);
    }
}

impl Recorders {
    /// Returns whether this member has the recorder, and extends its lease.
    pub(super) fn check(&self, token: u64) -> bool {
        let recorder = locked(&self.0).by_token.get(&token).cloned();
        recorder.is_some_and(|recorder| {
            locked(&recorder).checked_at = Instant::now();
            true
        })
    }

    /// Writes the rest of a recorder's audio and removes it. `cause` is the error that ends it.
    fn close(&self, spool: &Spool, recorder: &mut Recorder, cause: Result<(), String>) {
        let finished = recorder.finish(spool, &[], RecordingBuffer::take_unfinished);
        match cause.and(finished) {
            Ok(()) => recorder.app.recorder_succeeded(recorder.opened_at),
            Err(error) => {
                let error = format!("cannot record: {error}");
                recorder.app.recorder_failed(recorder.call, &error);
            }
        }

        let mut table = locked(&self.0);
        if table.by_token.remove(&recorder.token).is_some() {
            table.tokens.remove(&recorder.call);
        }
    }

    /// Closes all recorders, before the node exits.
    pub(super) fn close_all(&self, spool: &Spool) {
        locked(&self.0).is_closed = true;
        let all = Vec::from_iter(locked(&self.0).by_token.values().cloned());
        for recorder in all {
            let mut recorder = locked(&recorder);
            recorder.receive();
            self.close(spool, &mut recorder, Ok(()));
        }
    }

    /// Returns the call's recorder. One is opened if the update permits it.
    fn find_or_open(
        &self,
        streams: &Streams,
        update: &RecorderUpdate,
    ) -> Result<Option<Arc<Mutex<Recorder>>>, String> {
        let mut table = locked(&self.0);
        if let Some(token) = update.token.or(table.tokens.get(&update.call).copied()) {
            return Ok(table.by_token.get(&token).cloned());
        }

        let app = &streams.apps.app(&update.app).ok_or(NO_APP)?;
        if table.is_closed {
            return Err("the node is stopping".to_owned());
        }
        if table.by_token.len() >= RECORDERS_MAX {
            return Err(format!("the node already records {RECORDERS_MAX} calls"));
        }
        streams.spools.local.check()?;
        let socket = bind_for(update.engine)
            .and_then(|socket| socket.set_nonblocking(true).map(|()| socket))
            .map_err(|error| format!("cannot open a socket: {error}"))?;

        let token = getrandom::u64().map_err(|error| error.to_string())?;
        let now = Instant::now();
        let recorder = Arc::new(Mutex::new(Recorder {
            app: app.clone(),
            call: update.call,
            token,
            socket,
            version: update.version,
            recordings: Vec::new(),
            unknown: VecDeque::new(),
            writes: VecDeque::new(),
            opened_at: now,
            read_ms: 0,
            written_ms: 0,
            checked_at: now,
            used_at: now,
            search_at: None,
        }));
        table.tokens.insert(update.call, token);
        table.by_token.insert(token, recorder.clone());
        Ok(Some(recorder))
    }

    /// Applies an update unless it is outdated. It does not wait for the disk.
    pub(super) fn update(&self, streams: &Streams, update: &RecorderUpdate) -> HostReply {
        let shared = match self.find_or_open(streams, update) {
            Ok(Some(found)) => found,
            Ok(None) => return HostReply::Missing(Vec::from_iter(update.token)),
            Err(reason) => return HostReply::Refused(reason),
        };
        let spool = &streams.spools.local;
        let mut recorder = locked(&shared);
        // It may have been closed since it was found.
        if !locked(&self.0).by_token.contains_key(&recorder.token) {
            return HostReply::Missing(vec![recorder.token]);
        }

        let is_new = recorder.recordings.is_empty();
        let mut serve = || {
            // The packets that have arrived belong to the state before the update.
            recorder.receive();
            recorder.checked_at = Instant::now();
            recorder.used_at = Instant::now();
            if is_new || update.version >= recorder.version {
                recorder.apply(spool, update)?;
            }

            if is_new && let Some(streams) = streams.weak_self.upgrade() {
                let thread = streams.host.select_thread();
                let thread = thread.map_err(|error| error.to_string())?;
                let runtime = thread.runtime.clone();
                runtime.spawn_boxed(run(streams, shared.clone(), thread));
            }

            let port = recorder.socket.local_addr().map(|address| address.port());
            let address = port.and_then(|port| source_address(update.engine, port));
            Ok(RecorderStatus {
                token: recorder.token,
                address: address.map_err(|error| error.to_string())?,
                recordings: recorder.progress(),
            })
        };
        let result: Result<_, String> = serve();

        if result.is_err() || recorder.recordings.is_empty() {
            self.close(
                spool,
                &mut recorder,
                result.as_ref().map(drop).map_err(String::clone),
            );
        }
        result.map_or_else(HostReply::Refused, HostReply::Recorder)
    }
}

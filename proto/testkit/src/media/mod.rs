//! Media engines in memory, which execute the media tasks of the built-in applications as the
//! runtime and rtpengine do together. They carry no audio, but know where it would go.
//!
//! One engine is live at a time. Engine `N` has the host name `eN` in its SDP.

mod lines;
mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::b2bua::media_relay;
use callring_apps::conference::Seat;
use callring_apps::media_commands::{LineId, MEDIA_STEP, MediaResponse, StreamSpec, StreamStatus};
use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;

use self::lines::{Destination, Line};

/// For how long rtpengine responds to a repeated command without executing it.
const COOKIE_LIFETIME: Duration = Duration::from_secs(30);

/// The address of the audio stream in an SDP body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MediaAddress {
    pub host: String,
    pub port: u16,
}

impl MediaAddress {
    /// Reads the address. A part that `sdp` lacks is empty or 0.
    #[must_use]
    pub fn of(sdp: &[u8]) -> Self {
        let text = String::from_utf8_lossy(sdp);
        let word = |prefix| {
            text.lines()
                .find_map(|line| line.strip_prefix(prefix)?.split(' ').next())
        };
        Self {
            host: word("c=IN IP4 ").unwrap_or_default().to_owned(),
            port: word("m=audio ").map_or(0, |port| port.parse().unwrap_or(0)),
        }
    }
}

/// What the live engine does with the audio that arrives at one of its ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AudioPath {
    /// The port belongs to a leg that is not connected to anything.
    Unconnected,
    Endpoint(MediaAddress),
    /// The stream with this token.
    Stream(u64),
}

/// What a line has on its engine besides its [`AudioPath`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineAudio {
    /// The tokens of its named streams.
    pub listeners: Vec<u64>,
    /// The token of a bot that has followed it into its room.
    pub room_bot: Option<u64>,
    /// The prompt that was started last, unless that has been stopped.
    pub prompt: Option<String>,
    /// Whether that prompt is in the engine's file.
    pub is_prompt_recorded: bool,
}

/// The hosts of audio streams, as the member that executes a step reaches them (SIP.md S12).
pub trait StreamHosts {
    /// Opens the stream with this ID, and returns its token.
    fn open(&mut self, id: LineId, spec: &StreamSpec) -> u64;
    /// Makes a stream recognise speech for this `collect`. A replacement first waits for a pause.
    fn recognise(&mut self, _token: u64, _collect: u32, _is_replacement: bool) {}
    /// Makes a stream detect a machine.
    fn detect(&mut self, _token: u64) {}
    /// Returns whether the stream's host responds and has it.
    fn has(&self, token: u64) -> bool;
    /// Starts the stream if it is new. Returns its status, unless it is lost.
    fn update(&mut self, token: u64) -> Option<StreamStatus>;
    fn close(&mut self, token: u64);
    /// Seats a participant at its room's host, and keeps the seat `kept` if that is there. Returns
    /// its token.
    ///
    /// # Errors
    /// The reason with which the room rejects it.
    fn join(&mut self, seat: Seat, kept: Option<u64>) -> Result<u64, &'static str>;
    /// Drops a seat whose participant has moved.
    fn release(&mut self, token: u64);
}

/// One call on one engine.
#[derive(Debug, Default)]
struct Session {
    lines: BTreeMap<LineId, Line>,
    /// The addresses of the caller and the callee of each relay, by its number.
    relays: BTreeMap<u8, [MediaAddress; 2]>,
    file: Option<String>,
}

#[derive(Debug)]
pub struct MediaEngines {
    /// The number of the live engine, or 0 if there is none. The others only delete sessions.
    pub live: u8,
    /// The result of measuring the silence of a recording.
    pub silent_ms: u32,
    /// The length of every prompt.
    pub prompt_ms: u32,
    /// The slow prompts that have been loaded.
    pub loaded: BTreeSet<String>,
    sessions: BTreeMap<(u8, CallId), Session>,
    last_port: u16,
    now: Instant,
    /// The responses to recent tasks, by engine, call and payload.
    responses: BTreeMap<(u8, CallId, Bytes), (Instant, MediaResponse)>,
}

impl Default for MediaEngines {
    fn default() -> Self {
        Self {
            live: 1,
            silent_ms: 0,
            prompt_ms: 2_000,
            loaded: BTreeSet::new(),
            sessions: BTreeMap::new(),
            last_port: 30_000,
            now: Instant::START,
            responses: BTreeMap::new(),
        }
    }
}

impl MediaEngines {
    /// Returns whether [`Self::step`] or [`Self::relay`] executes this task.
    #[must_use]
    pub fn executes(run: &TaskRun) -> bool {
        run.task.name == MEDIA_STEP || run.task.name == media_relay::TASK
    }

    /// Sets the time, by which responses to repeated tasks expire.
    pub const fn set_time(&mut self, now: Instant) {
        self.now = now;
    }

    /// Returns the calls that have a session on the live engine.
    pub fn calls(&self) -> impl Iterator<Item = CallId> {
        self.sessions
            .keys()
            .filter(|(engine, _)| *engine == self.live)
            .map(|(_, call)| *call)
    }

    #[must_use]
    pub fn has(&self, call: CallId) -> bool {
        self.sessions.contains_key(&(self.live, call))
    }

    /// Returns where the call's audio for `to` goes, or `None` if the live engine has no such port.
    #[must_use]
    pub fn path(&self, call: CallId, to: &MediaAddress) -> Option<AudioPath> {
        let session = self.sessions.get(&(self.live, call))?;
        if to.host != host_name(self.live) {
            return None;
        }

        let Some(line) = session.lines.values().find(|line| line.port == to.port) else {
            let relay = session.relays.get(&u8::try_from(to.port / 10).ok()?)?;
            let endpoint = relay.get(usize::from(to.port % 10))?;
            return Some(AudioPath::Endpoint(endpoint.clone()));
        };

        let partner = |id| session.lines.get(&id)?.endpoint.clone();
        Some(match line.destination {
            Destination::Line(id) => {
                partner(id).map_or(AudioPath::Unconnected, AudioPath::Endpoint)
            }
            Destination::Stream(token) => AudioPath::Stream(token),
            Destination::None => AudioPath::Unconnected,
        })
    }

    /// Returns where the call's stream with this token sends its audio.
    #[must_use]
    pub fn stream_endpoint(&self, call: CallId, token: u64) -> Option<&MediaAddress> {
        let mut lines = self.sessions.get(&(self.live, call))?.lines.values();
        let line = lines.find(|line| line.destination == Destination::Stream(token))?;
        line.endpoint.as_ref()
    }

    /// Returns what else the call's line with the address `to` has on the live engine.
    #[must_use]
    pub fn line_audio(&self, call: CallId, to: &MediaAddress) -> Option<&LineAudio> {
        let session = self.sessions.get(&(self.live, call))?;
        let line = session.lines.values().find(|line| line.port == to.port)?;
        (to.host == host_name(self.live)).then_some(&line.audio)
    }

    /// Returns the place of the file that the live engine is recording for the call.
    #[must_use]
    pub fn recorded_file(&self, call: CallId) -> Option<&str> {
        self.sessions.get(&(self.live, call))?.file.as_deref()
    }

    /// Returns the response to an earlier run of the same task, which a repetition gets too.
    fn cached(&self, run: &TaskRun) -> Option<MediaResponse> {
        let id = (self.live, run.key, run.task.payload.clone());
        let (at, response) = self.responses.get(&id)?;
        (self.now < *at + COOKIE_LIFETIME).then(|| response.clone())
    }

    fn cache(&mut self, run: &TaskRun, response: &MediaResponse) {
        let id = (self.live, run.key, run.task.payload.clone());
        self.responses.insert(id, (self.now, response.clone()));
    }
}

fn host_name(engine: u8) -> String {
    format!("e{engine}")
}

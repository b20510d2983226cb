//! Executes the media steps of webhook applications. The prompt `missing` fails, and a prompt that
//! begins with `slow` plays only once it is in [`MediaEngines::loaded`].

use std::collections::BTreeMap;

use callring_apps::conference::{JoinError, Seat, StepVersion};
use callring_apps::media_commands::{
    Attachment, LineId, MediaRequest, MediaResponse, MediaStep, SILENCE, StepOptions, StepResult,
    StreamPhase, StreamRequest, StreamRole, StreamStatus,
};
use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;
use serde::{Deserialize, Serialize};

use super::{LineAudio, MediaAddress, MediaEngines, Session, StreamHosts, host_name};

/// The time from one digit to the next.
const DIGIT_MS: u32 = 300;
const SILENCE_MS: u32 = 60_000;

/// Where the engine sends the audio of a line's endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    None,
    Line(LineId),
    Stream(u64),
}

/// A line on an engine.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) port: u16,
    pub(super) endpoint: Option<MediaAddress>,
    pub(super) destination: Destination,
    pub(super) audio: LineAudio,
}

/// A line as the call has last left it. Another owner may have changed it on the engine since.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct StoredLine {
    port: u16,
    partner: Option<LineId>,
}

/// The session state in [`MediaRequest::memo`].
#[derive(Default, Serialize, Deserialize)]
struct Memo {
    engine: u8,
    lines: BTreeMap<LineId, StoredLine>,
    /// The token of each stream by its ID, which outlives the engine.
    streams: BTreeMap<LineId, u64>,
    /// The streams that the engine exchanges RTP with, each with its token.
    attached: BTreeMap<LineId, (Attachment, u64)>,
    /// The file that is being recorded.
    file: Option<String>,
}

impl Memo {
    /// Returns the tokens of the line's streams that have this role.
    fn tokens(&self, line: LineId, role: StreamRole) -> impl Iterator<Item = u64> {
        self.attached
            .values()
            .filter(move |(to, _)| to.line == line && to.role == role)
            .map(|(_, token)| *token)
    }

    fn destination(&self, line: LineId) -> Option<Destination> {
        let stream = self.tokens(line, StreamRole::Main).next();
        let stream = stream.map_or(Destination::None, Destination::Stream);
        let partner = self.lines.get(&line)?.partner;
        Some(partner.map_or(stream, Destination::Line))
    }
}

impl MediaEngines {
    /// Executes a [`MediaRequest`].
    pub fn step(&mut self, run: &TaskRun, hosts: &mut dyn StreamHosts) -> MediaResponse {
        let (request, options) = MediaRequest::decode(&run.task.payload).expect("a request");
        let memo = match &request.memo[..] {
            [] => Memo::default(),
            bytes => postcard::from_bytes(bytes).expect("the memo of an earlier step"),
        };
        let mut step = StepRun {
            engines: self,
            call: run.key,
            version: StepVersion {
                epoch: run.epoch,
                step: request.number,
            },
            memo,
            options,
            hosts,
        };

        // Queries are never cached, and streams are not on the engine.
        let result = step.query(&request.step);
        let is_cached = result.is_none()
            && !matches!(
                request.step,
                MediaStep::Stream(..) | MediaStep::CloseStream(_)
            );
        if is_cached && let Some(response) = step.engines.cached(run) {
            return response;
        }

        let result = result.or_else(|| step.execute(&request.step));
        let response = MediaResponse {
            memo: postcard::to_vec(&step.memo).expect("plain data"),
            result: result.unwrap_or_else(|| StepResult::Refused("the leg has no audio".into())),
        };
        if is_cached {
            self.cache(run, &response);
        }
        response
    }
}

/// One step in progress. Its methods return `None` for a line that does not exist.
struct StepRun<'a> {
    engines: &'a mut MediaEngines,
    call: CallId,
    /// The task's epoch and the request's number.
    version: StepVersion,
    memo: Memo,
    options: StepOptions,
    hosts: &'a mut dyn StreamHosts,
}

impl StepRun<'_> {
    /// Returns the step's result if it needs no command that changes the engine.
    fn query(&mut self, step: &MediaStep) -> Option<StepResult> {
        if let MediaStep::CloseStream(id) = step
            && let Some(token) = self.memo.streams.remove(id)
        {
            self.hosts.close(token);
        }

        let live = self.engines.live;
        let is_new = self.memo.lines.is_empty();
        let has_session = self.memo.engine == live && self.engines.has(self.call);

        match step {
            // The file of a failed engine is still there.
            MediaStep::Recorded(_) => {
                self.session().and_then(|session| session.file.take());
                let file = self.memo.file.take();
                Some(StepResult::Recorded(file.unwrap_or_else(|| "none".into())))
            }
            MediaStep::Free => None,
            _ if live == 0 => Some(StepResult::Lost),
            MediaStep::Move(_) => {
                (has_session && self.lines_exist()).then_some(StepResult::Nothing)
            }
            MediaStep::Attend(_) if !self.lines_exist() => Some(StepResult::Lost),
            _ => (!has_session && !is_new).then_some(StepResult::Lost),
        }
    }

    /// Returns whether the engine has the call's lines, and not others with the same IDs.
    fn lines_exist(&mut self) -> bool {
        self.memo
            .lines
            .clone()
            .into_iter()
            .all(|(id, stored)| self.line(id).is_some_and(|line| line.port == stored.port))
    }

    fn execute(&mut self, step: &MediaStep) -> Option<StepResult> {
        match *step {
            MediaStep::Answer(id, ref sdp) => {
                return Some(StepResult::Described(self.negotiate(id, Some(sdp))));
            }
            MediaStep::Offer(id, _) => {
                return Some(StepResult::Described(self.negotiate(id, None)));
            }
            MediaStep::Accept(id, ref sdp) => {
                self.memo.lines.get(&id)?;
                self.negotiate(id, Some(sdp));
            }
            MediaStep::Join(one, other) | MediaStep::Part(one, other) => {
                for (id, partner) in [(one, other), (other, one)] {
                    let joins = matches!(step, MediaStep::Join(..));
                    self.memo.lines.get_mut(&id)?.partner = joins.then_some(partner);
                    self.connect(id)?;
                }
            }
            MediaStep::Play(_, ref name) if name == "missing" => {
                return Some(StepResult::Refused("no such file".into()));
            }
            MediaStep::Play(_, ref name)
                if name.starts_with("slow") && !self.engines.loaded.contains(name) => {}
            MediaStep::Play(id, ref name) => return self.play(id, name).map(StepResult::Plays),
            MediaStep::Stop(id) => self.line(id)?.audio.prompt = None,
            MediaStep::Record(_) => {
                self.memo.file = Some(format!("file{}", self.version.step));
                self.session()?.file = self.memo.file.clone();
            }
            MediaStep::SendDigit(..) => return Some(StepResult::Plays(DIGIT_MS)),
            MediaStep::Silence(_) => return Some(StepResult::Silent(self.engines.silent_ms)),
            MediaStep::Drop(id) => {
                self.memo.lines.remove(&id);
                self.memo.attached.retain(|_, (to, _)| to.line != id);
                self.lines()?.remove(&id);
            }
            MediaStep::Attend(_) => {
                for (id, stored) in self.memo.lines.clone() {
                    let is_bridged = stored.partner.is_some() && self.memo.streams.is_empty();
                    if is_bridged || self.line(id)?.destination == Destination::None {
                        self.connect(id)?;
                    }
                }
            }
            MediaStep::Free => self.free(),
            MediaStep::Move(ref sessions) => return Some(self.rebuild(sessions)),
            MediaStep::Stream(id, ref wanted) => {
                return self.stream(id, wanted).map(StepResult::Stream);
            }
            MediaStep::CloseStream(id) => _ = self.attach(id, None),
            _ => {}
        }
        Some(StepResult::Nothing)
    }

    /// Starts a prompt, and returns the time until its end.
    fn play(&mut self, id: LineId, name: &str) -> Option<u32> {
        let length = match name {
            SILENCE => SILENCE_MS,
            _ => self.engines.prompt_ms,
        };

        let is_recorded = self.options.is_recorded;
        let audio = &mut self.line(id)?.audio;
        audio.prompt = Some(name.to_owned());
        audio.is_prompt_recorded = is_recorded;
        Some(length - self.options.offset_ms % length)
    }

    fn session(&mut self) -> Option<&mut Session> {
        let key = (self.memo.engine, self.call);
        self.engines.sessions.get_mut(&key)
    }

    fn lines(&mut self) -> Option<&mut BTreeMap<LineId, Line>> {
        Some(&mut self.session()?.lines)
    }

    fn line(&mut self, id: LineId) -> Option<&mut Line> {
        self.lines()?.get_mut(&id)
    }

    fn connect(&mut self, id: LineId) -> Option<()> {
        let destination = self.memo.destination(id)?;
        let listeners = self.memo.tokens(id, StreamRole::Listener).collect();
        let room_bot = self.memo.tokens(id, StreamRole::RoomBot).next();

        let line = self.line(id)?;
        line.destination = destination;
        line.audio.listeners = listeners;
        line.audio.room_bot = room_bot;
        Some(())
    }

    /// Returns whether another owner has connected the line to other streams than its own.
    fn is_replaced(&mut self, id: LineId) -> bool {
        let has_stream = self.memo.attached.values().any(|(to, _)| to.line == id);
        if !has_stream {
            return false;
        }
        let Some(destination) = self.memo.destination(id) else {
            return false;
        };

        // On rtpengine, other listeners need another hop, which is then the line's destination.
        let listeners = Vec::from_iter(self.memo.tokens(id, StreamRole::Listener));
        let room_bot = self.memo.tokens(id, StreamRole::RoomBot).next();
        self.line(id).is_some_and(|line| {
            line.destination != destination
                || line.audio.listeners != listeners
                || line.audio.room_bot != room_bot
        })
    }

    /// Makes the next step of each of the line's streams open a new one, if it has several and they
    /// are replaced.
    fn forget_replaced(&mut self, line: LineId) {
        let ids: Vec<_> = self
            .memo
            .attached
            .iter()
            .filter(|(_, (to, _))| to.line == line)
            .map(|(id, _)| *id)
            .collect();
        if ids.len() > 1 && self.is_replaced(line) {
            self.memo.streams.extend(ids.into_iter().map(|id| (id, 0)));
        }
    }

    /// Creates or updates a line, with its endpoint's SDP if known. Returns the engine's SDP.
    fn negotiate(&mut self, id: LineId, sdp: Option<&str>) -> String {
        self.memo.engine = self.engines.live;
        let is_replaced = self.is_replaced(id);

        let engines = &mut *self.engines;
        let session = engines.sessions.entry((engines.live, self.call));
        let line = session.or_default().lines.entry(id).or_insert_with(|| {
            engines.last_port += 2;
            Line {
                port: engines.last_port,
                endpoint: None,
                destination: Destination::None,
                audio: LineAudio::default(),
            }
        });

        if let Some(sdp) = sdp {
            line.endpoint = Some(MediaAddress::of(sdp.as_bytes()));
        }

        let host = host_name(engines.live);
        let port = line.port;
        let new = StoredLine {
            port,
            ..StoredLine::default()
        };
        self.memo.lines.entry(id).or_insert(new);

        if !is_replaced {
            self.connect(id);
        }
        format!(
            "v=0\r\no=- 1 1 IN IP4 {host}\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\n\
             m=audio {port} RTP/AVP 0\r\n"
        )
    }

    fn free(&mut self) {
        self.engines.sessions.remove(&(self.memo.engine, self.call));
        self.memo.lines.clear();
        self.memo.attached.clear();
    }

    /// Creates these lines on the live engine, in place of whatever the call has there.
    fn rebuild(&mut self, sessions: &[(LineId, String)]) -> StepResult {
        self.free();
        self.engines
            .sessions
            .remove(&(self.engines.live, self.call));
        let offers = sessions
            .iter()
            .map(|(id, _)| (*id, self.negotiate(*id, None)));
        StepResult::Moved(offers.collect())
    }

    /// Attaches the stream with this ID and token to a line, or detaches it.
    fn attach(&mut self, id: LineId, stream: Option<(Attachment, u64)>) -> Option<()> {
        let previous = match stream {
            Some(stream) => self.memo.attached.insert(id, stream),
            None => self.memo.attached.remove(&id),
        };
        if previous == stream {
            return Some(());
        }

        for (to, _) in previous.into_iter().chain(stream) {
            self.connect(to.line)?;
        }
        Some(())
    }

    /// Opens or resumes the stream with this ID if no host has it, and attaches it to its line.
    fn stream(&mut self, id: LineId, wanted: &StreamRequest) -> Option<StreamStatus> {
        let attachment = self.options.attachment.unwrap_or(Attachment::main(id));
        self.memo.lines.get(&attachment.line)?;
        let reclaims = wanted.reclaims && self.is_replaced(attachment.line);
        let known = self.memo.streams.get(&id).copied();

        let token = match (known, self.options.participant.clone()) {
            (_, Some(participant)) => {
                let seat = Seat {
                    call: self.call,
                    line: id,
                    version: self.version,
                    participant,
                };
                let token = match self.hosts.join(seat, known.filter(|_| !reclaims)) {
                    Ok(token) => token,
                    Err(reason) => {
                        return Some(StreamStatus {
                            phase: JoinError::parse(reason)?.phase(),
                            ..StreamStatus::default()
                        });
                    }
                };
                if let Some(previous) = known.filter(|known| *known != token) {
                    self.hosts.release(previous);
                }
                token
            }
            (Some(token), _) if !reclaims && self.hosts.has(token) => token,
            _ if self.options.has_ended => {
                return Some(StreamStatus {
                    phase: StreamPhase::Closed,
                    ..StreamStatus::default()
                });
            }
            _ => self.hosts.open(id, &wanted.spec),
        };

        if let Some(speech) = &self.options.speech {
            let is_replacement = known.map_or(speech.is_renewed, |known| known != token);
            self.hosts.recognise(token, speech.number, is_replacement);
        }
        if self.options.detection.is_some() {
            self.hosts.detect(token);
        }
        if known.is_some_and(|known| known != token) {
            self.forget_replaced(attachment.line);
        }

        self.memo.streams.insert(id, token);
        let is_attached = attachment.role != StreamRole::Detached;
        self.attach(id, is_attached.then_some((attachment, token)))?;

        let mut status = self.hosts.update(token).unwrap_or_else(|| StreamStatus {
            token,
            ..StreamStatus::default()
        });
        if status.phase != StreamPhase::Connected && self.is_replaced(attachment.line) {
            status.phase = StreamPhase::Connecting;
        }
        Some(status)
    }
}

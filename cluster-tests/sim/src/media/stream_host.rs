//! One audio stream at its host, which models `src/media/src/stream/task.rs`. The product's
//! [`StreamReporter`] decides when it signals its call and when it is dropped.

use callring_apps::detection::{AnsweredBy, DetectionStage};
use callring_apps::media_commands::{LineId, Release, StreamPhase, StreamReporter, StreamStatus};
use callring_apps::speech::SpeechStage;
use callring_proto::app::SignalError;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use rand::RngExt as _;

use super::bot::{Bot, Connection};
use super::process::Process;
use super::speech::Listener;
use crate::cluster::env::Env;
use crate::node::name;
use crate::plan::CALLS_START;

/// The time without a bot after which the stream reports [`StreamPhase::Waiting`].
const HOLD_AFTER: Duration = Duration::from_millis(300);
/// The application's `timeout_ms`, after which a silent connection counts as lost.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Until the faults end, a connection breaks in one of this many ticks.
const BREAK_ODDS: u32 = 600;
/// The time that a machine detection takes.
const GREETING: Duration = Duration::from_secs(6);

pub(super) struct HostedStream {
    pub(super) call: CallId,
    pub(super) host: Process,
    pub(super) status: StreamStatus,
    /// Whether it goes to a room.
    pub(super) is_seat: bool,
    /// Whether it detects a machine.
    pub(super) is_detector: bool,
    /// Set if it recognises speech, with the stage that it has last reported.
    pub(super) listener: Option<(Listener, SpeechStage)>,
    /// Whether a step has attached it to its line.
    pub(super) is_started: bool,
    /// The number of its connection at the bot.
    pub(super) connection: Option<u64>,
    opened_at: Instant,
    /// When it last exchanged a message with the bot, or began to connect.
    contact_at: Instant,
    reporter: StreamReporter,
    /// The control request of the signal in progress.
    pub(super) ask: Option<u64>,
}

/// What reaches a stream from its call's caller.
pub(super) struct Leg {
    pub(super) call_id: String,
    pub(super) has_rtp: bool,
    pub(super) has_ended: bool,
}

impl HostedStream {
    pub(super) fn new(call: CallId, line: LineId, token: u64, host: Process, now: Instant) -> Self {
        Self {
            call,
            host,
            status: StreamStatus {
                token,
                member: name(host.node),
                ..StreamStatus::default()
            },
            is_seat: false,
            is_detector: false,
            listener: None,
            is_started: false,
            connection: None,
            opened_at: now,
            contact_at: now,
            reporter: StreamReporter::new(call, (line, token)),
            ask: None,
        }
    }

    fn age(&self, now: Instant) -> u64 {
        u64::try_from(now.since(self.opened_at).as_millis()).expect("a few minutes")
    }

    /// Returns the ms since its call last used it.
    pub(super) fn unused_for(&self, now: Instant) -> u64 {
        self.reporter.unused_for(self.age(now))
    }

    fn set_phase(&mut self, phase: StreamPhase) {
        self.reporter.on_phase(&phase);
        self.status.phase = phase;
    }

    /// Runs the stream if it recognises speech. `sentence` is what remains of the caller's.
    pub(super) fn on_speech_tick(&mut self, env: &mut Env, leg: &Leg, sentence: &mut u32) {
        let Some((listener, reported)) = &mut self.listener else {
            return;
        };
        if !self.host.is_running(env) {
            return listener.on_stall();
        }

        // A caller ends its sentence before it hangs up.
        let has_audio = leg.has_rtp || leg.has_ended && *sentence > 0;
        let has_outage = listener.on_network(env.reaches_endpoints(self.host.node));
        listener.on_tick((has_audio && !has_outage).then_some(sentence));

        let has_changed = std::mem::replace(reported, listener.stage.clone()) != *reported;
        self.status.phase = match reported {
            SpeechStage::Done(_) => StreamPhase::Closed,
            _ => StreamPhase::Connected,
        };
        self.on_tick_without_bot(env, leg.has_rtp, has_changed);
    }

    /// Runs the stream if it detects a machine.
    pub(super) fn on_detection_tick(&mut self, env: &mut Env) {
        let is_due = self.is_started && env.now.since(self.opened_at) >= GREETING;
        let phase = match is_due {
            true => StreamPhase::Closed,
            false => StreamPhase::Connected,
        };
        let has_changed = std::mem::replace(&mut self.status.phase, phase) != self.status.phase;
        env.exercise.detections += u64::from(has_changed && is_due);
        self.on_tick_without_bot(env, false, has_changed);
    }

    pub(super) fn detection(&self) -> Option<DetectionStage> {
        let is_done = self.is_detector && self.status.phase == StreamPhase::Closed;
        is_done.then_some(DetectionStage::Done(AnsweredBy::MachineStart))
    }

    /// Runs a stream that needs no bot.
    pub(super) fn on_tick_without_bot(&mut self, env: &mut Env, has_rtp: bool, has_changed: bool) {
        let age = self.age(env.now);
        if has_rtp && env.reaches_endpoints(self.host.node) {
            self.reporter.on_rtp(age);
        }
        if has_changed {
            self.reporter.on_report();
        }
        self.signal(env, age);
    }

    fn signal(&mut self, env: &mut Env, age: u64) {
        if let Some(body) = self.reporter.poll_signal(age) {
            self.ask = Some(self.host.signal(env, self.call, body));
        }
    }

    pub(super) fn on_tick(&mut self, env: &mut Env, bot: &mut Bot, leg: Leg) {
        let age = self.age(env.now);
        let is_plugged = env.reaches_endpoints(self.host.node);
        if leg.has_rtp && is_plugged {
            self.reporter.on_rtp(age);
        }

        let silent_for = env.now.since(self.contact_at);
        match (self.connection, &self.status.phase) {
            (Some(number), _) if is_plugged && !bot.connections.contains_key(&number) => {
                env.exercise.replaced_ends += 1;
                self.connection = None;
                self.set_phase(StreamPhase::Closed);
            }
            (Some(_), _) => {
                let may_break = env.now < CALLS_START + env.plan.faults_end_at;
                if silent_for > TIMEOUT || may_break && env.rng.random_ratio(1, BREAK_ODDS) {
                    self.connection = None;
                    self.contact_at = env.now;
                    self.set_phase(StreamPhase::Connecting);
                } else if is_plugged {
                    self.contact_at = env.now;
                }
            }
            (None, phase) if !self.is_started || *phase == StreamPhase::Closed => {}
            (None, _) if is_plugged && self.reporter.may_start(age) => {
                self.connect(env, bot, leg.call_id);
            }
            (None, StreamPhase::Connecting) if silent_for >= HOLD_AFTER => {
                self.set_phase(StreamPhase::Waiting);
            }
            (None, _) => {}
        }
        self.signal(env, age);
    }

    fn connect(&mut self, env: &mut Env, bot: &mut Bot, call_id: String) {
        let connection = Connection {
            call: self.call,
            token: self.status.token,
            node: self.host.node,
        };
        self.connection = Some(bot.accept(env, connection, call_id));
        self.contact_at = env.now;
        self.status.connections += 1;
        self.set_phase(StreamPhase::Connected);
    }

    pub(super) fn on_outcome(
        &mut self,
        outcome: &Result<(), SignalError>,
        now: Instant,
    ) -> Result<(), Release> {
        self.ask = None;
        self.reporter.on_outcome(outcome, self.age(now))
    }
}

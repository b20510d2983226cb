//! The workloads of webhook applications with a media engine: menus and bridges, audio streams
//! to a bot (SIP.md S12), speech (S12.1), or conference rooms (S15).
//!
//! The applications' state machines are the product's. The runtime's side, which is the media task,
//! the engine monitor, the stream hosts and the recorders, is modelled here, and the engine in
//! `callring-testkit`.

mod application;
mod bot;
mod engine_monitor;
pub(crate) mod process;
mod recorders;
mod rooms;
pub(crate) mod sessions;
mod speech;
mod stream_host;
pub(crate) mod streams;
pub(crate) mod tasks;

use std::net::SocketAddr;

use callring_apps::conference::LEAVE_ROOM;
use callring_apps::speech::TRANSCRIBE;
use callring_observer::{Settings, by_to_user};
use callring_proto::app::{Apps, TaskRun};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::Duration;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::sip::Message;
use callring_test_ua::Call;
use callring_testkit::{AudioPath, LineAudio, MediaAddress, MediaEngines};
use rand::RngExt as _;

pub(crate) use self::application::is_bridged;
use self::application::{RoomOptions, RoomRole};
use self::rooms::RoomHosts;
use self::sessions::{SessionChecks, media_address, open_dialogs, path};
use self::speech::SpeechChecks;
use self::stream_host::Leg;
use self::streams::Streams;
use self::tasks::{MediaTasks, TASK_TIMER};
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::combined::WorkloadKind;
use crate::combined::phones::Phones;
use crate::invariants::Invariant;
use crate::plan::Plan;
use crate::remote::{MediaEngine, Webhook, random_live_node};

/// The index of the periodic [`Event::UaTimer`], and its interval.
pub(crate) const TICK_TIMER: usize = usize::MAX;
pub(crate) const TICK: Duration = Duration::from_millis(100);

pub(crate) struct MediaCalls {
    kind: WorkloadKind,
    phones: Phones,
    webhook: Webhook,
    tasks: MediaTasks,
    streams: Streams,
    checks: SessionChecks,
    speech: SpeechChecks,
}

impl MediaCalls {
    pub(crate) fn new(kind: WorkloadKind) -> Self {
        Self {
            kind,
            phones: Phones::new(kind),
            webhook: Webhook::new(kind),
            tasks: MediaTasks::default(),
            streams: Streams::default(),
            checks: SessionChecks::default(),
            speech: SpeechChecks::default(),
        }
    }

    /// Now and then redirects a call of the TwiML application, through a random node.
    fn update_twiml_call(&mut self, env: &mut Env) -> Option<()> {
        let twiml = self.webhook.twiml.as_mut()?;
        let choice = env
            .rng
            .random_ratio(1, 4)
            .then(|| env.rng.random_range(0..1_000))?;
        let node = random_live_node(env)?;
        let ask = env.next_ask();
        let (key, body) = twiml.update(choice, ask)?;
        let body = body.into();
        Driver::new(env, self).ask(node, key, ask, ControlRequest::Signal { key, body });

        Some(())
    }

    fn on_tick(&mut self, env: &mut Env) {
        env.push(env.now + TICK, Event::UaTimer(TICK_TIMER));
        self.update_twiml_call(env);
        self.tasks.on_tick(env);
        let phones = &self.phones;
        let engines = &self.tasks.engines;
        let calls = &self.checks.calls;

        self.streams.on_tick(env, |key, token| {
            let caller = calls.get(&key).map(|call| &phones.parties(*call)[0]);
            let first = caller.and_then(|phone| phone.agent.calls().first());
            let open = caller.and_then(|phone| open_dialogs(phone).next());
            Leg {
                call_id: first
                    .map(|dialog| dialog.call_id.clone())
                    .unwrap_or_default(),
                has_ended: open.is_none(),
                has_rtp: open.is_some_and(|dialog| gets_audio(engines, key, dialog, token)),
            }
        });
        self.checks.check_closed_ports(env, phones);
        self.checks.check_settled(env, phones, |key, call, dialog| {
            let Some(actual) = path(engines, key, dialog) else {
                return Err("the caller sends to a port that no engine has".to_owned());
            };

            self.tasks.recorders.check_copies(env, key)?;
            match self.kind {
                WorkloadKind::Streams => check_stream(&actual, &self.streams.bot.streams_of(key)),
                WorkloadKind::Speech => self.speech.check_progress(key, env.now),
                WorkloadKind::Rooms => {
                    let audio = line_audio(engines, key, dialog)
                        .cloned()
                        .unwrap_or_default();
                    let role = if self.streams.bot.has_dropped_for_rival(env, key) {
                        RoomRole::Plain
                    } else {
                        application::room_role(call)
                    };
                    check_seat(&self.streams.rooms, key, call, role, &actual)?;
                    check_side_stream(role, &audio, &self.streams.bot.streams_of(key))
                }
                _ => check_bridge(phones, engines, key, call, &actual),
            }
        });

        if self.kind == WorkloadKind::Rooms {
            let attached =
                self.checks
                    .open_calls(phones)
                    .filter_map(|(key, _, dialog)| match path(engines, key, dialog)? {
                        AudioPath::Stream(token) => Some(token),
                        _ => None,
                    });
            self.streams.rooms.check_merged(env, &attached.collect());
        }
    }
}

fn line_audio<'a>(engines: &'a MediaEngines, key: CallId, dialog: &Call) -> Option<&'a LineAudio> {
    engines.line_audio(key, &MediaAddress::of(&dialog.description))
}

/// Returns whether the stream with this token gets RTP because of the caller's dialog.
fn gets_audio(engines: &MediaEngines, key: CallId, dialog: &Call, token: u64) -> bool {
    let has = |audio: &LineAudio| audio.listeners.contains(&token) || audio.room_bot == Some(token);
    path(engines, key, dialog) == Some(AudioPath::Stream(token))
        || line_audio(engines, key, dialog).is_some_and(has)
}

/// Checks that a participant has the listener or the following bot of its role, and that this is
/// the call's only stream at the bot.
fn check_side_stream(role: RoomRole, audio: &LineAudio, connected: &[u64]) -> Result<(), String> {
    let is_right = match (role, connected) {
        (RoomRole::BringsBot, [token]) => {
            audio.room_bot == Some(*token) && audio.listeners.is_empty()
        }
        (RoomRole::HasListener, [token]) => audio.room_bot.is_none() && audio.listeners == [*token],
        (RoomRole::Pauses | RoomRole::Plain, []) => {
            audio.room_bot.is_none() && audio.listeners.is_empty()
        }
        _ => false,
    };

    if !is_right {
        return Err(format!(
            "its line has {audio:?}, and the bot has {connected:?}"
        ));
    }
    Ok(())
}

/// Checks that the bot has exactly one stream of a call, which gets the caller's audio.
fn check_stream(actual: &AudioPath, connected: &[u64]) -> Result<(), String> {
    match connected {
        [token] if *actual == AudioPath::Stream(*token) => Ok(()),
        _ => Err(format!(
            "the audio goes to {actual:?}, and the bot has {connected:?}"
        )),
    }
}

/// Checks that the caller's audio goes to its only seat, which has its options, and that the
/// room's recording is as the call has last requested.
fn check_seat(
    hosts: &RoomHosts,
    key: CallId,
    call: usize,
    role: RoomRole,
    actual: &AudioPath,
) -> Result<(), String> {
    let found = match actual {
        AudioPath::Stream(token) => hosts.seat(*token),
        _ => None,
    };
    let (seat, room) =
        found.ok_or_else(|| format!("the audio goes to {actual:?}, which is no seat"))?;
    let options = RoomOptions {
        is_muted: seat.participant.is_muted,
        coaches: seat.participant.coaches.is_some(),
    };

    let speakers = room
        .seats
        .values()
        .filter(|other| other.participant.coaches.is_none());
    let phase = room.state.recording_phase();
    let brings_bot = role == RoomRole::BringsBot;
    let is_right = seat.call == key
        && seat.participant.following_bot.is_some() == brings_bot
        && hosts
            .expected_phase(seat)
            .is_none_or(|expected| expected == phase)
        && options == application::room_options(call)
        && room
            .seats
            .values()
            .filter(|other| other.call == key)
            .count()
            == 1
        && (room.state.has_started || speakers.count() < 2);
    if !is_right {
        return Err(format!("it has {seat:?} in {room:?}"));
    }

    Ok(())
}

/// Checks that audio flows in both directions if the call is bridged, and that it goes to no other
/// endpoint otherwise.
fn check_bridge(
    phones: &Phones,
    engines: &MediaEngines,
    key: CallId,
    call: usize,
    actual: &AudioPath,
) -> Result<(), String> {
    let [caller, callee] = phones.parties(call);
    let is_due = is_bridged(call)
        && callee
            .script
            .response
            .is_some_and(|(_, status)| status == 200);
    let to = |phone| AudioPath::Endpoint(media_address(phone));
    let returning =
        Vec::from_iter(open_dialogs(callee).map(|dialog: &Call| path(engines, key, dialog)));
    let is_right = match is_due {
        true => *actual == to(callee) && returning == [Some(to(caller))],
        false => *actual == AudioPath::Unconnected,
    };

    if !is_right {
        return Err(format!(
            "the caller's audio goes to {actual:?}, and that of the callee to {returning:?}"
        ));
    }
    Ok(())
}

impl Workload for MediaCalls {
    fn apps(&self, _: &Plan) -> Apps {
        self.webhook.apps(MediaEngine::Present)
    }

    fn observer_settings(&self) -> Settings {
        Settings {
            call_name: by_to_user,
            streams_until_hangup: self.kind == WorkloadKind::Streams,
            ..Settings::default()
        }
    }

    fn start(&mut self, env: &mut Env) {
        self.phones.start(env);
        self.webhook.start(env);
        self.tasks.start(env);
        for call in 0..env.plan.calls {
            let [caller, callee] = self.phones.parties_mut(call);
            // The caller still hangs up in the end, because the callee may never have answered.
            if env.rng.random() && self.kind == WorkloadKind::Media {
                let last = env.plan.audit_time() + Duration::from_secs(3);
                callee.script.hangs_up_at = caller.script.hangs_up_at.replace(last);
            }
        }
        env.push(env.now, Event::UaTimer(TICK_TIMER));
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        match index {
            TICK_TIMER => self.on_tick(env),
            TASK_TIMER => {}
            _ => return self.phones.on_timer(env, index),
        }
        self.checks
            .run_tasks(env, &self.phones, &mut self.tasks, &mut self.streams);
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        self.checks.on_delivery(env, to, &message);
        self.phones.deliver(env, from, to, message);
    }

    fn on_task(&mut self, env: &mut Env, node: usize, _: MemberId, run: &TaskRun) {
        if self.kind == WorkloadKind::Speech {
            self.speech.observe(env, node, run);
        }
        match (MediaEngines::executes(run), self.kind) {
            (true, _) => self.tasks.on_task(env, node, run),
            _ if self.tasks.on_side_task(env, node, run) => {}
            _ if run.task.name == LEAVE_ROOM => self.streams.rooms.on_exit(env, node, run),
            _ if run.task.name == TRANSCRIBE => self.speech.transcribe(env, node, run),
            (_, WorkloadKind::Speech) => {
                self.webhook
                    .on_task(env, node, run, application::voice_menu);
            }
            (_, WorkloadKind::Rooms) => {
                self.webhook
                    .on_task(env, node, run, application::conference);
            }
            (_, WorkloadKind::Streams) => self.webhook.on_task(env, node, run, application::agent),
            _ => self.webhook.on_task(env, node, run, application::menu),
        }
    }

    fn on_control_response(&mut self, env: &mut Env, ask: u64, response: ControlResponse) {
        if let ControlResponse::Signal(outcome) = response {
            self.streams.on_signal_outcome(env, ask, &outcome);
            self.tasks.recorders.on_signal_outcome(ask, &outcome);
            if let (Some(twiml), Ok(())) = (&mut self.webhook.twiml, outcome) {
                env.exercise.updates += u64::from(twiml.on_accepted(ask));
            }
        }
    }

    fn on_audit(&mut self, env: &mut Env) {
        let invariant = match self.kind {
            WorkloadKind::Media | WorkloadKind::Twiml => Invariant::MediaKept,
            WorkloadKind::Speech => Invariant::WholeSpeech,
            _ => Invariant::OneStream,
        };
        self.checks
            .on_audit(env, &self.phones, &self.tasks, invariant);
    }

    fn established_calls(&self, env: &Env) -> Vec<CallId> {
        self.phones.established_calls(env)
    }

    fn is_done(&self, env: &Env) -> bool {
        let is_empty = self.tasks.engines.calls().next().is_none();
        is_empty && self.streams.hosted().next().is_none() && self.phones.is_done(env)
    }

    fn finish(&mut self, env: &mut Env) {
        self.phones.finish(env);
        self.checks.finish(env, &self.tasks);
        self.tasks.recorders.finish(env);
        let leaked = self
            .streams
            .hosted()
            .filter(|(key, _)| !env.nodes.has_live_call(*key));

        for (key, token) in Vec::from_iter(leaked) {
            env.report(
                Invariant::OneStream,
                format!("{key:?}: stream {token} is left"),
            );
        }

        self.webhook.finish(env);
        if env.exercise.media_steps == 0
            || self.kind == WorkloadKind::Streams && env.exercise.bot_connections == 0
        {
            env.report(Invariant::Exercised, "no call had media".to_owned());
        }
    }
}

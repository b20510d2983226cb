//! The conference rooms of all nodes, and the checks of them (SIP.md S15). The product's [`Rooms`]
//! has each host's state, and this module models `src/media/src/conference/client.rs`.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::{
    Exit, JoinError, RecordingChange, RecordingPhase, Room, RoomChange, RoomKey, RoomReport, Rooms,
    Seat, StepVersion, host_rank,
};
use callring_apps::media_commands::StreamPhase;
use callring_proto::app::TaskRun;
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::base::time::{Duration, Instant};

use super::process::Process;
use super::streams::replies;
use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::node::name;

const APP: &str = "app";
/// The interval at which a host signals the calls of a room that is due to move.
const MOVE_INTERVAL: Duration = Duration::from_millis(400);
/// A room has one host this long after all members are alive in all views.
const MERGE_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct RoomHosts {
    hosts: BTreeMap<Process, Rooms>,
    next_move: BTreeMap<(Process, RoomKey), Instant>,
    /// Since when all members have been running, connected and alive in all views.
    whole_since: Option<Instant>,
    has_reported: bool,
    /// For each call that has paused or resumed a recording, the last step that has sent that, and
    /// the phase that it has requested.
    requested_phases: BTreeMap<CallId, (StepVersion, RecordingPhase)>,
    /// The rooms whose recording may have been changed at two hosts or by two owners of a call.
    diverged: BTreeSet<String>,
}

fn ms(env: &Env) -> u64 {
    u64::try_from(env.now.since(Instant::START).as_millis()).expect("a few minutes")
}

fn is_alive_for(env: &Env, viewer: usize, member: usize) -> bool {
    let view = env
        .nodes
        .get(viewer)
        .map(|instance| instance.membership.view());
    view.is_some_and(|view| {
        view.live()
            .any(|info| info.id.node == NodeId::of(&name(member)))
    })
}

/// Returns the members that `asker` asks for the room and that reply, in order.
fn candidates(env: &Env, asker: usize, room: &str) -> Vec<Process> {
    let members = (0..env.plan.nodes).filter(|at| env.plan.edges & 1 << at == 0);
    let mut all =
        Vec::from_iter(members.filter(|at| *at == asker || is_alive_for(env, asker, *at)));
    all.sort_by_key(|at| host_rank((APP, room), NodeId::of(&name(*at))));
    all.retain(|at| replies(env, asker, *at));
    all.into_iter()
        .filter_map(|at| Process::at(env, at))
        .collect()
}

impl RoomHosts {
    fn serves(&self, env: &Env, host: Process, name: &str) -> bool {
        let rooms = self.hosts.get(&host);
        rooms.is_some_and(|rooms| {
            (rooms.find((APP, name), |room| room.is_served(ms(env)))).is_some()
        })
    }

    /// Notes that the call of a seat has used it this many ms ago.
    pub(super) fn on_use(&mut self, env: &Env, host: Process, token: u64, unused_for: u64) {
        if let Some(room) = self
            .hosts
            .get_mut(&host)
            .and_then(|rooms| rooms.room_of_mut(token))
        {
            room.on_use(ms(env).saturating_sub(unused_for));
        }
    }

    fn note_request(&mut self, env: &Env, seat: &Seat) {
        let phase = match seat.participant.changes.last() {
            Some((_, RoomChange::Recording(RecordingChange::Pause))) => RecordingPhase::Paused,
            Some((_, RoomChange::Recording(RecordingChange::Resume))) => RecordingPhase::Running,
            _ => return,
        };
        let previous = (self.requested_phases).insert(seat.call, (seat.version, phase));
        let is_late = previous.is_some_and(|(version, _)| version > seat.version);
        if is_late || env.checker.may_be_split(env.now) {
            self.diverged.insert(seat.participant.room.clone());
        }
    }

    /// Returns the phase that the recording of a seat's room must have, if its call decides that.
    pub(super) fn expected_phase(&self, seat: &Seat) -> Option<RecordingPhase> {
        let (_, phase) = self.requested_phases.get(&seat.call)?;
        (!self.diverged.contains(&seat.participant.room)).then_some(*phase)
    }

    /// Seats a participant under `token`, unless its host has the seat `kept`. Returns both.
    pub(super) fn join(
        &mut self,
        env: &Env,
        owner: Process,
        seat: &Seat,
        token: u64,
        kept: Option<u64>,
    ) -> Result<(Process, u64), &'static str> {
        self.note_request(env, seat);
        let name = &seat.participant.room;
        let hosts = candidates(env, owner.node, name);
        let has_seat = |host| kept.is_some_and(|kept| self.status(host, kept).is_some());
        let serving = hosts.iter().find(|host| self.serves(env, **host, name));
        let keeping = || hosts.iter().find(|host| has_seat(**host));
        let host = *serving
            .or_else(keeping)
            .or(hosts.first())
            .ok_or("no member responds")?;

        let rooms = self.hosts.entry(host).or_default();
        if let Some(kept) = kept.filter(|kept| rooms.status(*kept).is_some()) {
            rooms.update(kept, seat.version, &seat.participant);
            return Ok((host, kept));
        }

        rooms
            .join(APP, token, seat.clone(), token, true, ms(env))
            .map_err(JoinError::as_str)?;
        Ok((host, token))
    }

    pub(super) fn status(&self, host: Process, token: u64) -> Option<(StreamPhase, RoomReport)> {
        self.hosts.get(&host)?.status(token)
    }

    pub(super) fn remove(&mut self, env: &Env, host: Process, token: u64, has_left: bool) {
        if let Some(rooms) = self.hosts.get_mut(&host) {
            rooms.remove(token, has_left, ms(env));
        }
    }

    /// Runs the task of an exit.
    pub(super) fn on_exit(&mut self, env: &mut Env, node: usize, run: &TaskRun) {
        let exit = postcard::from_bytes(&run.task.payload).expect("an exit");
        let exit = Exit {
            app: APP.into(),
            ..exit
        };
        let mut outcome = None::<Vec<u64>>;

        for host in candidates(env, node, &exit.room) {
            let is_served = self.serves(env, host, &exit.room);
            let rooms = self.hosts.entry(host).or_default();
            if !is_served && rooms.find((APP, &exit.room), Room::is_open).is_some() {
                continue;
            }

            if let Some(token) = rooms.note_exit(run.key, &exit, run.epoch, ms(env)) {
                rooms.remove(token, true, ms(env));
            }
            match rooms.outcome(run.key, &exit) {
                Some(ids) if is_served => {
                    outcome = Some(ids);
                    break;
                }
                Some(ids) => outcome = outcome.filter(|known| !known.is_empty()).or(Some(ids)),
                None => {}
            }
        }

        let at = env.after_us(if outcome.is_some() {
            100..4_000
        } else {
            3_000_000..3_100_000
        });
        let ids = postcard::to_vec(&outcome.unwrap_or_else(|| vec![exit.state.id]));
        let process = Process::at(env, node).expect("the node has an output");
        process.finish_task(env, at, run, Ok(ids.expect("plain data").into()));
    }

    /// Starts the moves that are due. Returns the seats whose calls must be signalled.
    pub(super) fn on_tick(&mut self, env: &Env) -> Vec<u64> {
        self.hosts.retain(|host, _| host.is_alive(env));
        let running = self.hosts.iter().filter(|(host, _)| host.is_running(env));
        let keys =
            running.flat_map(|(host, rooms)| rooms.open().map(|(key, _)| (*host, key.clone())));

        let mut signalled = Vec::new();
        for (host, key) in Vec::from_iter(keys) {
            let all = candidates(env, host.node, &key.1).into_iter();
            let mut before = all.take_while(|member| *member != host);
            let must_move = before.any(|member| self.serves(env, member, &key.1));

            let room = self.hosts.get_mut(&host).and_then(|rooms| rooms.get(&key));
            let room = room.expect("it is open");
            let next = self.next_move.entry((host, key)).or_insert(env.now);
            if must_move && *next <= env.now {
                *next = env.now + MOVE_INTERVAL;
                room.request_move(ms(env));
            }

            if std::mem::take(&mut room.effects).signals {
                signalled.extend(room.seats.keys());
            }
        }

        signalled
    }

    fn rooms(&self) -> impl Iterator<Item = (Process, &str, &Room)> {
        let all = self.hosts.iter();
        all.flat_map(|(host, rooms)| rooms.open().map(|(key, room)| (*host, &*key.1, room)))
    }

    /// Returns the seat with this token, and its room.
    pub(super) fn seat(&self, token: u64) -> Option<(&Seat, &Room)> {
        self.rooms()
            .find_map(|(_, _, room)| Some((room.seats.get(&token)?, room)))
    }

    /// Reports a room whose `attached` seats are at several hosts, although the cluster is whole.
    pub(super) fn check_merged(&mut self, env: &mut Env, attached: &BTreeSet<u64>) {
        let mut pairs = (0..env.plan.nodes)
            .flat_map(|node| (0..env.plan.nodes).map(move |other| (node, other)));
        let is_whole = pairs.all(|(node, other)| {
            let is_running = Process::at(env, node).is_some_and(|process| process.is_running(env));
            is_running
                && env.reaches_endpoints(node)
                && (node == other || !env.net.is_cut(node, other, env.now))
                && is_alive_for(env, node, other)
        });

        self.whole_since = is_whole.then(|| self.whole_since.unwrap_or(env.now));
        let mut hosts = BTreeMap::<_, Vec<_>>::new();
        for (host, room, _) in self
            .rooms()
            .filter(|(.., room)| room.seats.keys().any(|token| attached.contains(token)))
        {
            hosts
                .entry(room.to_owned())
                .or_default()
                .push(name(host.node));
        }

        hosts.retain(|_, all| all.len() > 1);
        self.diverged.extend(hosts.keys().cloned());
        env.exercise.split_rooms += hosts.len() as u64;
        let is_due = self.whole_since.is_some_and(|at| at + MERGE_TIME < env.now);
        if is_due && !hosts.is_empty() && !std::mem::replace(&mut self.has_reported, true) {
            env.report(
                Invariant::OneStream,
                format!("rooms are still split: {hosts:?}"),
            );
        }
    }
}

//! Tracks a shard's legs by server, and decides which to probe or give up (SIP.md S11).
//!
//! A *server* is one address of a configured peer, such as a PBX. A server that restarts loses its
//! dialogs without notice, and may respond to pings again at once. A *probe*, which is an in-dialog
//! OPTIONS, shows whether it still has a leg. One leg of each server is probed periodically, as a
//! *sample*. Only if that probe fails are the others probed.
//!
//! A leg is *given up*, which means hung up as lost, if its probe times out, its server's port is
//! closed or the operator moves the server's calls. The application may then redial it to another
//! server.
//!
//! Each round of the monitor handles a few legs per server, so that the redials do not flood the
//! remaining servers. None of this state is replicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use callring_app::PeerTable;
use callring_base::ids::CallId;
use callring_base::peer::{DrainMode, STALL_MAX};
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::DialogState;
use callring_sip::effect::LegId;
use callring_sip::leg::Leg;
use callring_sip::method::Method;

use crate::shard::call_state::{ActiveCall, ProbeResult};

/// The interval between two rounds, and the legs of one server that each round handles. The
/// remaining servers thus get at most 320 redials per second from one shard.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const LEGS_PER_ROUND: usize = 16;
/// A probe is overdue when its first retransmission has had no response either.
const PROBE_OVERDUE: Duration = Duration::from_millis(600);
/// A leg that can be redialled is lost if its probe has no response for this long.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a leg whose probe has timed out is reported again.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between samples after a missed ping, port checks, and attempts to move legs.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type CallLeg = (CallId, LegId);

/// What the shard must do for the monitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MonitorAction {
    /// Find out whether the server still has the leg's dialog.
    Probe(CallLeg),
    /// Find out whether the server's port is closed.
    CheckPort(SocketAddr),
    /// Hang the leg up as lost.
    GiveUp(CallLeg, SocketAddr, LossCause),
}

/// Why a leg is to be given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossCause {
    /// The server's process has gone.
    PortClosed,
    /// A probe has timed out, but the server may only be slow.
    NoResponse,
    /// The server has been silent for [`STALL_MAX`].
    LongSilence,
    /// The operator moves the server's calls.
    Drained,
}

/// What a round does with a queued leg.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LegAction {
    Probe,
    GiveUp(LossCause),
}

/// What the monitor has last seen of a leg.
#[derive(Clone, Copy, Debug)]
struct MonitoredLeg {
    server: SocketAddr,
    /// Whether the server is the caller.
    is_incoming: bool,
    /// Whether its dialog is early.
    is_early: bool,
    /// Whether its INVITE has had no response, so that it times out by itself.
    awaits_first_response: bool,
    /// Set while the leg can be probed.
    rank: Option<Rank>,
    /// Whether another request serves as its probe.
    is_probed_by_request: bool,
}

/// A probe that has had no response.
#[derive(Clone, Copy, Debug)]
struct Probe {
    sent: Instant,
    /// When its timeout is next reported.
    report_at: Instant,
}

/// Orders the legs of a server. The first is the sample: only a dialog from before a restart can
/// reveal that restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the leg cannot be redialled. Legs that can come first.
    lacks_redial: bool,
    /// When the leg was confirmed. For an inherited leg this is the start of its call, because the
    /// answer's time is unknown.
    confirmed_at: Instant,
    /// Whether the leg is *inherited*: the monitor has first seen it in its current state, as after
    /// a takeover, and it has not responded to a probe since.
    is_inherited: bool,
    leg: CallLeg,
}

/// The legs at one address of a peer, and the state of their probes.
#[derive(Debug, Default)]
struct Server {
    legs: u32,
    /// The number of legs in which the server is the caller.
    incoming_legs: u32,
    /// The name of the server's peer.
    peer: String,
    /// Whether the server is reached over UDP, by its latest leg or by its pings.
    is_udp: bool,
    /// The legs that can be probed. The first is the sample.
    probeable: BTreeSet<Rank>,
    /// The legs that cannot be probed, as when the UA does not allow OPTIONS, each with whether it
    /// is unanswered. They are given up only if the port is closed or, before their answer, if the
    /// server has long failed its pings (out-of-dialog OPTIONS requests).
    unprobeable: BTreeMap<CallLeg, bool>,
    /// The legs of `unprobeable` that are to be given up.
    unprobeable_lost: Vec<(CallLeg, LossCause)>,
    /// The probes that have had no response, by their legs.
    probes: BTreeMap<Rank, Probe>,
    /// When the pings found the server *stalled*: silent so recently that it may only be slow.
    stalled_at: Option<Instant>,
    port_checked_at: Option<Instant>,
    /// When the latest sample was probed.
    sampled_at: Option<Instant>,
    /// When all legs were last queued.
    all_queued_at: Option<Instant>,
    /// The legs that the next rounds handle.
    queue: VecDeque<(Rank, LegAction)>,
}

impl Server {
    /// Replaces the queue with `action` for every leg that can be probed.
    fn queue_all(&mut self, action: LegAction, now: Instant) {
        self.all_queued_at = Some(now);
        self.queue = self.probeable.iter().map(|rank| (*rank, action)).collect();
    }

    /// Handles the failure of the probe that was sent at `sent`. If that was the sample, all legs
    /// are probed, unless they have been queued since.
    fn on_probe_failed(&mut self, sent: Instant, now: Instant) {
        let is_sample = self.sampled_at == Some(sent);
        if is_sample && self.all_queued_at.is_none_or(|at| at < sent) {
            self.queue_all(LegAction::Probe, now);
        }
    }

    /// Starts a probe of a leg, unless it has one.
    fn probe(&mut self, rank: Rank, actions: &mut Vec<MonitorAction>, now: Instant) {
        self.probes.entry(rank).or_insert_with(|| {
            actions.push(MonitorAction::Probe(rank.leg));
            Probe {
                sent: now,
                report_at: now + PROBE_TIMEOUT,
            }
        });
    }

    /// Returns whether a probe is overdue or the pings have no response.
    fn is_silent(&self, now: Instant) -> bool {
        let mut probes = self.probes.values();
        self.stalled_at.is_some() || probes.any(|probe| now.since(probe.sent) >= PROBE_OVERDUE)
    }

    /// Checks the port of a silent server, and gives up the legs that cannot be probed. Returns
    /// whether another round is needed.
    fn watch_silence(
        &mut self,
        address: SocketAddr,
        peers: &PeerTable,
        actions: &mut Vec<MonitorAction>,
        now: Instant,
    ) -> bool {
        if peers.is_stalled(address) {
            self.stalled_at.get_or_insert(now);
        } else if !peers.fails_pings(address) {
            self.stalled_at = None;
        } else if self.stalled_at.is_some_and(|at| now.since(at) >= STALL_MAX) {
            // The silence has lasted too long for a stall, so the unanswered legs are lost.
            self.stalled_at = None;
            self.unprobeable_lost = self
                .unprobeable
                .iter()
                .filter(|(_, is_early)| **is_early)
                .map(|(leg, _)| (*leg, LossCause::LongSilence))
                .collect();
        }

        let has_legs = !self.probeable.is_empty() || !self.unprobeable.is_empty();
        let is_due = has_legs
            && self
                .port_checked_at
                .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
        // A probe is also overdue while its connection is being replaced.
        if (self.is_udp || self.stalled_at.is_some()) && is_due && self.is_silent(now) {
            self.port_checked_at = Some(now);
            actions.push(MonitorAction::CheckPort(address));
        }

        // The last legs of the list are given up now, and the `rest` in later rounds.
        let rest = self.unprobeable_lost.len().saturating_sub(LEGS_PER_ROUND);
        let lost = self
            .unprobeable_lost
            .drain(rest..)
            .filter(|(leg, _)| self.unprobeable.contains_key(leg));
        actions.extend(lost.map(|(leg, cause)| MonitorAction::GiveUp(leg, address, cause)));
        self.stalled_at.is_some() || rest > 0
    }

    /// Returns when the next sample is due.
    fn next_sample(&self, address: SocketAddr, peers: &PeerTable) -> Option<Instant> {
        let first = self.probeable.first()?;
        let interval = peers.named(&self.peer)?.options_interval?;

        // A server that has just missed a ping may have restarted, and is sampled sooner. One whose
        // legs cannot be redialled is otherwise sampled only while it is down.
        let interval = if peers.has_missed(address) {
            RETRY_INTERVAL
        } else if !first.lacks_redial || peers.fails_pings(address) {
            interval
        } else {
            return None;
        };
        Some(self.sampled_at.unwrap_or(first.confirmed_at) + interval)
    }

    /// Runs one round, and returns when the next is due.
    fn advance(
        &mut self,
        address: SocketAddr,
        peers: &PeerTable,
        actions: &mut Vec<MonitorAction>,
        now: Instant,
    ) -> Option<Instant> {
        let first = *self.probeable.first()?;
        self.advance_sample(first, address, peers, actions, now);

        let is_moving_calls = peers.drain_mode(address) == DrainMode::Move && !first.lacks_redial;
        let may_repeat = self
            .all_queued_at
            .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
        if is_moving_calls && may_repeat && self.queue.is_empty() && self.probes.is_empty() {
            self.queue_all(LegAction::GiveUp(LossCause::Drained), now);
        }

        for _ in 0..LEGS_PER_ROUND {
            let Some((rank, action)) = self.queue.pop_front() else {
                break;
            };
            if !self.probeable.contains(&rank) {
                continue; // the leg has ended, or was ranked again, since it was queued
            }

            match action {
                LegAction::Probe => self.probe(rank, actions, now),
                // The drain has been cancelled, or no leg that can be redialled is left.
                LegAction::GiveUp(LossCause::Drained) if !is_moving_calls => self.queue.clear(),
                LegAction::GiveUp(cause) => {
                    actions.push(MonitorAction::GiveUp(rank.leg, address, cause));
                }
            }
        }

        self.report_timeouts(address, peers, actions, now);

        if is_moving_calls || !self.probes.is_empty() || !self.queue.is_empty() {
            Some(now)
        } else {
            self.next_sample(address, peers)
        }
    }

    /// Probes the `sample` leg if that is due, or all legs if its probe is overdue.
    fn advance_sample(
        &mut self,
        sample: Rank,
        address: SocketAddr,
        peers: &PeerTable,
        actions: &mut Vec<MonitorAction>,
        now: Instant,
    ) {
        if let Some(&Probe { sent, .. }) = self.probes.get(&sample) {
            if now.since(sent) >= PROBE_OVERDUE {
                self.on_probe_failed(sent, now);
            }
            return;
        }

        let is_due = self.next_sample(address, peers).is_some_and(|at| at <= now);
        if is_due && self.queue.is_empty() {
            self.sampled_at = Some(now);
            self.probe(sample, actions, now);
        }
    }

    /// Reports the legs whose probes have timed out as lost.
    fn report_timeouts(
        &mut self,
        address: SocketAddr,
        peers: &PeerTable,
        actions: &mut Vec<MonitorAction>,
        now: Instant,
    ) {
        // Giving up a leg that cannot be redialled ends its call, so that also needs failed pings.
        let is_down = peers.fails_pings(address);
        let lost = self
            .probes
            .iter_mut()
            .filter(|(rank, probe)| probe.report_at <= now && (is_down || !rank.lacks_redial));
        for (rank, probe) in lost.take(LEGS_PER_ROUND) {
            probe.report_at = now + REPORT_INTERVAL;
            let cause = if now.since(probe.sent) >= STALL_MAX {
                LossCause::LongSilence
            } else {
                LossCause::NoResponse
            };
            actions.push(MonitorAction::GiveUp(rank.leg, address, cause));
        }
    }
}

/// Returns whether the server knows the early dialog of a leg, and the call depends on that dialog.
fn has_early_dialog(call: &ActiveCall, id: LegId, leg: &Leg) -> bool {
    let mut others = call.sip.legs().filter(|(other, _)| *other != id);
    if leg.is_outgoing() {
        // A proxy ends a fork without notice, so a 481 for one of several shows nothing.
        leg.dialog().is_established()
            && others.all(|(other, _)| call.sip.root(other) != call.sip.root(id))
    } else {
        // The server gets our tag with the callee's provisional response.
        others.any(|(_, callee)| callee.ended().is_none() && callee.dialog().is_established())
    }
}

/// Returns the peer that a leg came from or was dialled to, and the address of the leg's server at
/// that peer.
fn server_of<'a>(
    peers: &PeerTable,
    call: &'a ActiveCall,
    id: LegId,
) -> Option<(&'a String, SocketAddr)> {
    // The forks of an INVITE have the peer of the leg that has sent it, which is their `root`.
    let root = call.sip.root(id)?;
    let (_, peer) = call.peers.iter().find(|(counted, _)| *counted == root)?;
    let address = peers.server_at(peer, call.sip.leg(id)?.remote_address()?)?;
    Some((peer, address))
}

/// Monitors those legs of one shard whose remote end is a server of a peer.
///
/// Call `update` whenever a call has run, and `wake` when the peers' state has changed. At
/// `next_deadline`, execute the actions that `poll` returns.
#[derive(Debug, Default)]
pub(crate) struct ServerMonitor {
    legs: BTreeMap<CallLeg, MonitoredLeg>,
    servers: BTreeMap<SocketAddr, Server>,
    next_round: Option<Instant>,
}

impl ServerMonitor {
    pub(crate) const fn next_deadline(&self) -> Option<Instant> {
        self.next_round
    }

    /// Schedules a round soon, because the legs or the state of the peers have changed.
    pub(crate) fn wake(&mut self, now: Instant) {
        if !self.servers.is_empty() {
            let at = now + ROUND_INTERVAL;
            self.next_round = Some(self.next_round.map_or(at, |next| next.min(at)));
        }
    }

    fn legs_of(&self, key: CallId) -> Vec<LegId> {
        let legs = self.legs.range((key, LegId::FIRST)..=(key, LegId::NONE));
        legs.map(|((_, id), _)| *id).collect()
    }

    /// Adds the new legs of a call, and removes those that have ended.
    pub(super) fn update(
        &mut self,
        peers: &mut PeerTable,
        key: CallId,
        call: &mut ActiveCall,
        now: Instant,
    ) {
        if self.legs.is_empty() && call.peers.is_empty() {
            return;
        }

        for (id, result) in std::mem::take(&mut call.probe_results) {
            self.on_probe_result((key, id), result, now);
            if result == ProbeResult::NotLost {
                self.confirm_inherited((key, id), now);
            }
        }

        for id in self.legs_of(key) {
            if call.sip.leg(id).is_none_or(|leg| leg.ended().is_some()) {
                // The request that has served as its probe may have got 481.
                if self
                    .legs
                    .get(&(key, id))
                    .is_some_and(|leg| leg.is_probed_by_request)
                {
                    self.on_probe_result((key, id), ProbeResult::Lost, now);
                }
                self.remove(peers, (key, id), now);
            }
        }

        for (id, leg) in call.sip.legs().filter(|(_, leg)| leg.ended().is_none()) {
            if let Some(monitored) = self.legs.get_mut(&(key, id))
                && monitored.is_probed_by_request
                && !leg.clients().is_retransmitting()
            {
                monitored.is_probed_by_request = false;
                self.on_probe_result((key, id), ProbeResult::NotLost, now);
            }
            self.update_leg(peers, call, (key, id), now);
        }
    }

    /// Adds a leg that has a server, or ranks it again if its state has changed.
    fn update_leg(
        &mut self,
        peers: &mut PeerTable,
        call: &ActiveCall,
        call_leg: CallLeg,
        now: Instant,
    ) {
        let monitored = self.legs.get(&call_leg).copied();
        // A confirmed leg that can be probed keeps its server and its rank.
        if monitored.is_some_and(|monitored| monitored.rank.is_some() && !monitored.is_early) {
            return;
        }

        let (_, id) = call_leg;
        let Some((peer, address)) = server_of(peers, call, id) else {
            return;
        };
        let Some(leg) = call.sip.leg(id) else {
            return;
        };

        let is_early = leg.dialog().stage == DialogState::Early;
        let is_incoming = !leg.is_outgoing();
        let lacks_redial = is_early || call.app.redial_targets(&*call.state, id).is_none();
        // A leg that can be redialled is probed whatever its UA has listed in Allow.
        let may_probe = (!lacks_redial || leg.allows(&Method::Options))
            && (!is_early || has_early_dialog(call, id, leg));

        // A DNS failover changes the server of a leg that is not confirmed yet.
        let awaits_first_response = leg.awaits_first_response();
        let is_unchanged = monitored.is_some_and(|monitored| {
            monitored.server == address
                && monitored.is_early == is_early
                && monitored.rank.is_some() == may_probe
                && monitored.awaits_first_response == awaits_first_response
        });
        if is_unchanged {
            return;
        }

        self.remove(peers, call_leg, now);
        let rank = may_probe.then_some(Rank {
            lacks_redial,
            confirmed_at: if monitored.is_some() && !is_incoming {
                now
            } else {
                call.started
            },
            is_inherited: monitored.is_none(),
            leg: call_leg,
        });

        let server = self.servers.entry(address).or_default();
        server.legs += 1;
        if is_incoming {
            server.incoming_legs += 1;
            peers.set_placed_calls(address, server.incoming_legs, now);
        }
        server.peer.clone_from(peer);

        // A server that is pinged over UDP may have some of its legs on connections.
        let rules = peers
            .named(peer)
            .filter(|rules| rules.options_interval.is_some());
        server.is_udp = !leg.dialog().flow.is_stream()
            || rules.is_some_and(|rules| rules.addresses.contains(&address));
        server.probeable.extend(rank);
        // The pings show nothing about a process at another port.
        if !may_probe && !awaits_first_response && leg.remote_address() == Some(address) {
            server.unprobeable.insert(call_leg, is_early);
        }

        peers.set_server_calls(address, server.legs, now);

        let monitored = MonitoredLeg {
            server: address,
            is_incoming,
            is_early,
            awaits_first_response,
            rank,
            is_probed_by_request: false,
        };
        self.legs.insert(call_leg, monitored);
        self.wake(now);
    }

    /// Keeps the leg's probe open until its other requests have had a response.
    pub(super) fn use_request_as_probe(&mut self, leg: CallLeg) {
        if let Some(monitored) = self.legs.get_mut(&leg) {
            monitored.is_probed_by_request = true;
        }
    }

    /// Removes the legs of a call that has left this shard.
    pub(super) fn forget(&mut self, peers: &mut PeerTable, key: CallId, now: Instant) {
        for id in self.legs_of(key) {
            self.remove(peers, (key, id), now);
        }
    }

    fn remove(&mut self, peers: &mut PeerTable, leg: CallLeg, now: Instant) {
        if let Some(MonitoredLeg {
            server: address,
            is_incoming,
            rank,
            ..
        }) = self.legs.remove(&leg)
            && let Some(server) = self.servers.get_mut(&address)
        {
            server.legs -= 1;
            server.unprobeable.remove(&leg);
            if is_incoming {
                server.incoming_legs -= 1;
                peers.set_placed_calls(address, server.incoming_legs, now);
            }

            peers.set_server_calls(address, server.legs, now);
            if server.legs == 0 {
                self.servers.remove(&address);
            } else if let Some(rank) = rank {
                server.probeable.remove(&rank);
                server.probes.remove(&rank);
            }
        }
    }

    /// Returns the rank and the server of a leg that can be probed.
    fn probeable(&mut self, leg: CallLeg) -> Option<(Rank, &mut Server)> {
        let monitored = self.legs.get(&leg)?;
        monitored.rank.zip(self.servers.get_mut(&monitored.server))
    }

    /// Closes the leg's probe. If it was the sample and is lost, all legs of the server are probed.
    pub(super) fn on_probe_result(&mut self, leg: CallLeg, result: ProbeResult, now: Instant) {
        if let Some((rank, server)) = self.probeable(leg)
            && let Some(probe) = server.probes.remove(&rank)
            && result == ProbeResult::Lost
        {
            server.on_probe_failed(probe.sent, now);
        }
    }

    /// Ranks an inherited leg as new once it has responded. The leg may have been redialled after
    /// the server's restart. As the permanent sample it would then always respond, and the older
    /// legs that the server has lost would never be probed.
    fn confirm_inherited(&mut self, leg: CallLeg, now: Instant) {
        let Some((old, server)) = self.probeable(leg).filter(|(rank, _)| rank.is_inherited) else {
            return;
        };

        let new = Rank {
            confirmed_at: now,
            is_inherited: false,
            ..old
        };
        server.probeable.remove(&old);
        server.probeable.insert(new);
        if let Some(monitored) = self.legs.get_mut(&leg) {
            monitored.rank = Some(new);
        }
    }

    /// Probes the legs of a call whose media has stopped.
    pub(super) fn probe_call(&mut self, key: CallId, now: Instant) {
        for id in self.legs_of(key) {
            if let Some((rank, server)) = self.probeable((key, id))
                && !server.queue.contains(&(rank, LegAction::Probe))
            {
                server.queue.push_back((rank, LegAction::Probe));
            }
        }
        self.wake(now);
    }

    /// Gives up the legs of a server whose port is closed, unless it has responded meanwhile.
    pub(crate) fn on_port_closed(&mut self, address: SocketAddr, now: Instant) {
        if let Some(server) = self.servers.get_mut(&address)
            && server.is_silent(now)
        {
            server.unprobeable_lost = server
                .unprobeable
                .keys()
                .map(|leg| (*leg, LossCause::PortClosed))
                .collect();
            server.queue_all(LegAction::GiveUp(LossCause::PortClosed), now);
            self.next_round = Some(now);
        }
    }

    /// Returns the actions that are due.
    pub(super) fn poll(&mut self, peers: &PeerTable, now: Instant) -> Vec<MonitorAction> {
        let mut actions = Vec::new();
        let Some(due) = self.next_round.filter(|at| *at <= now) else {
            return actions;
        };

        let mut earliest: Option<Instant> = None;
        for (address, server) in &mut self.servers {
            // This round is late, so this node has stalled. The responses to its probes may be
            // waiting in its socket, and the probes must not count as timed out.
            if now.since(due) >= PROBE_OVERDUE {
                server.probes.clear();
            }

            let next = server.advance(*address, peers, &mut actions, now);
            let needs_round = server.watch_silence(*address, peers, &mut actions, now);
            let next = if needs_round { Some(now) } else { next };
            earliest = earliest.into_iter().chain(next).min();
        }

        self.next_round = earliest.map(|at| at.max(now + ROUND_INTERVAL));

        actions
    }
}

//! Tracks a shard's legs by server, and decides which to probe or give up (SIP.md S11).
//!
//! A probe is an in-dialog OPTIONS. One leg of a server is probed periodically, as a sample. Only
//! if that probe fails are the others probed. None of this state is replicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use crate::shard::call_state::ActiveCall;
use callring_app::PeerTable;
use callring_base::ids::CallId;
use callring_base::peer::DrainMode;
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::DialogState;
use callring_sip::effect::LegId;
use callring_sip::method::Method;

/// The interval between two rounds, and the legs of one server that each round handles. The
/// remaining servers thus get at most 320 redials per second from one shard.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const LEGS_PER_ROUND: usize = 16;
/// A probe is overdue when its first retransmission has had no response either.
const OVERDUE: Duration = Duration::from_millis(600);
/// A leg is lost if its probe has no response for this long.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between samples after a missed ping, and between attempts to move legs.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type CallLeg = (CallId, LegId);

/// What the shard must do for the monitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MonitorAction {
    Probe(CallLeg),
    CheckPort(SocketAddr),
    /// Hang the leg up as lost.
    Abandon(CallLeg, SocketAddr, LossCause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossCause {
    PortClosed,
    NoResponse,
    /// The operator moves the server's calls.
    Drained,
}

#[derive(Clone, Copy, Debug)]
struct MonitoredLeg {
    server: SocketAddr,
    /// Whether the server is the caller.
    is_placed: bool,
    /// Set once the leg is confirmed.
    rank: Option<Rank>,
}

/// Orders the legs of a server. The first is the sample: only a dialog from before a restart can
/// reveal that restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    lacks_redial: bool,
    /// For an inherited leg this is the start of its call, because the answer's time is unknown.
    confirmed_at: Instant,
    /// Whether another owner has confirmed the leg, and it has not responded to a probe since.
    is_inherited: bool,
    leg: CallLeg,
}

#[derive(Debug, Default)]
struct Server {
    calls: u32,
    placed: u32,
    peer: String,
    is_udp: bool,
    confirmed: BTreeSet<Rank>,
    /// The unanswered probes, with the times at which they were sent.
    probes: BTreeMap<Rank, Instant>,
    sampled_at: Option<Instant>,
    /// When all legs were last queued.
    queued_at: Option<Instant>,
    /// The legs to probe, or with a cause to give up.
    queue: VecDeque<(Rank, Option<LossCause>)>,
}

impl Server {
    fn queue_all(&mut self, cause: Option<LossCause>, now: Instant) {
        self.queued_at = Some(now);
        self.queue = self.confirmed.iter().map(|one| (*one, cause)).collect();
    }

    /// Probes all legs because of a probe that was sent at `sent`, unless that has been done since.
    fn probe_all(&mut self, sent: Instant, now: Instant) -> bool {
        let is_new = self.sampled_at == Some(sent) && self.queued_at.is_none_or(|at| at < sent);
        if is_new {
            self.queue_all(None, now);
        }
        is_new
    }

    fn probe(&mut self, rank: Rank, actions: &mut Vec<MonitorAction>, now: Instant) {
        self.probes.entry(rank).or_insert_with(|| {
            actions.push(MonitorAction::Probe(rank.leg));
            now
        });
    }

    /// Returns when the next sample is due.
    fn next_sample(&self, address: SocketAddr, peers: &PeerTable) -> Option<Instant> {
        let (first, interval) = (
            self.confirmed.first()?,
            peers.named(&self.peer)?.options_interval?,
        );
        let interval = match peers.has_missed(address) {
            true => RETRY_INTERVAL,
            false if !first.lacks_redial || peers.fails_pings(address) => interval,
            false => return None,
        };
        Some(self.sampled_at.unwrap_or(first.confirmed_at) + interval)
    }

    /// Runs one round, and returns when the next is due.
    fn advance(
        &mut self,
        (address, peers): (SocketAddr, &PeerTable),
        actions: &mut Vec<MonitorAction>,
        now: Instant,
    ) -> Option<Instant> {
        let first = *self.confirmed.first()?;
        let sample = self.probes.get(&first).copied();
        let overdue = sample.filter(|sent| now.since(*sent) >= OVERDUE);
        if overdue.is_some_and(|sent| self.probe_all(sent, now)) && self.is_udp {
            actions.push(MonitorAction::CheckPort(address));
        }
        let is_due = self.next_sample(address, peers).is_some_and(|at| at <= now);
        if is_due && sample.is_none() && self.queue.is_empty() {
            self.sampled_at = Some(now);
            self.probe(first, actions, now);
        }
        let moves = peers.drain_mode(address) == DrainMode::Move && !first.lacks_redial;
        let may_repeat = self
            .queued_at
            .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
        if moves && may_repeat && self.queue.is_empty() && self.probes.is_empty() {
            self.queue_all(Some(LossCause::Drained), now);
        }
        for _ in 0..LEGS_PER_ROUND {
            match self.queue.pop_front() {
                Some((rank, _)) if !self.confirmed.contains(&rank) => {}
                Some((_, Some(LossCause::Drained))) if !moves => self.queue.clear(),
                Some((rank, Some(cause))) => {
                    actions.push(MonitorAction::Abandon(rank.leg, address, cause));
                }
                Some((rank, None)) => self.probe(rank, actions, now),
                None => break,
            }
        }
        // Ending a call takes more evidence than redialling it.
        let is_down = peers.fails_pings(address);
        let lost = self.probes.iter().filter(|(rank, sent)| {
            now.since(**sent) >= PROBE_TIMEOUT && (is_down || !rank.lacks_redial)
        });
        for (rank, _) in lost.take(LEGS_PER_ROUND) {
            let cause = LossCause::NoResponse;
            actions.push(MonitorAction::Abandon(rank.leg, address, cause));
        }
        match moves || !self.probes.is_empty() || !self.queue.is_empty() {
            true => Some(now),
            false => self.next_sample(address, peers),
        }
    }
}

/// The legs of one shard with an address of a peer.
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
        (key, call): (CallId, &mut ActiveCall),
        now: Instant,
    ) {
        if self.legs.is_empty() && call.peers.is_empty() {
            return;
        }
        for (id, has_dialog) in std::mem::take(&mut call.probe_results) {
            self.on_probe_result((key, id), has_dialog, now);
            if has_dialog {
                self.confirm_inherited((key, id), now);
            }
        }
        for id in self.legs_of(key) {
            if call.sip.leg(id).is_none_or(|leg| leg.ended().is_some()) {
                self.remove(peers, (key, id), now);
            }
        }
        for (id, leg) in call.sip.legs() {
            let known = self.legs.get(&(key, id)).copied();
            if leg.ended().is_some() || known.is_some_and(|one| one.rank.is_some()) {
                continue;
            }
            let peer = call
                .peers
                .iter()
                .find(|one| Some(one.0) == call.sip.root(id));
            let Some(((_, peer), remote)) = peer.zip(leg.remote_address()) else {
                continue;
            };
            let Some(address) = peers.server_at(peer, remote) else {
                continue;
            };
            // A DNS failover changes the server of a leg that is not confirmed yet.
            self.remove(peers, (key, id), now);
            let lacks_redial = call.app.redial_targets(&*call.state, id).is_none();
            let may_probe = !lacks_redial || leg.allows(&Method::Options);
            let is_ready = leg.dialog().stage == DialogState::Confirmed && may_probe;
            let rank = is_ready.then_some(Rank {
                lacks_redial,
                confirmed_at: if known.is_some() { now } else { call.started },
                is_inherited: known.is_none(),
                leg: (key, id),
            });
            let server = self.servers.entry(address).or_default();
            server.calls += 1;
            let is_placed = !leg.is_outgoing();
            if is_placed {
                server.placed += 1;
                peers.set_placed_calls(address, server.placed, now);
            }
            server.peer.clone_from(peer);
            server.is_udp = !leg.dialog().flow.is_stream();
            server.confirmed.extend(rank);
            peers.set_server_calls(address, server.calls, now);
            self.legs.insert(
                (key, id),
                MonitoredLeg {
                    server: address,
                    is_placed,
                    rank,
                },
            );
            self.wake(now);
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
            is_placed,
            rank,
        }) = self.legs.remove(&leg)
            && let Some(server) = self.servers.get_mut(&address)
        {
            server.calls -= 1;
            if is_placed {
                server.placed -= 1;
                peers.set_placed_calls(address, server.placed, now);
            }
            peers.set_server_calls(address, server.calls, now);
            if server.calls == 0 {
                self.servers.remove(&address);
            } else if let Some(rank) = rank {
                server.confirmed.remove(&rank);
                server.probes.remove(&rank);
            }
        }
    }

    fn confirmed(&mut self, leg: CallLeg) -> Option<(Rank, &mut Server)> {
        let known = self.legs.get(&leg)?;
        known.rank.zip(self.servers.get_mut(&known.server))
    }

    pub(super) fn on_probe_result(&mut self, leg: CallLeg, has_dialog: bool, now: Instant) {
        if let Some((rank, server)) = self.confirmed(leg)
            && let Some(sent) = server.probes.remove(&rank)
            && !has_dialog
        {
            server.probe_all(sent, now);
        }
    }

    /// Ranks an inherited leg as new once it has responded. It may have been redialled after the
    /// server's restart, and would then hide older legs for ever.
    fn confirm_inherited(&mut self, leg: CallLeg, now: Instant) {
        let Some((old, server)) = self.confirmed(leg).filter(|(rank, _)| rank.is_inherited) else {
            return;
        };
        let new = Rank {
            confirmed_at: now,
            is_inherited: false,
            ..old
        };
        server.confirmed.remove(&old);
        server.confirmed.insert(new);
        self.legs.entry(leg).and_modify(|one| one.rank = Some(new));
    }

    /// Probes the legs of a call whose media has stopped.
    pub(super) fn suspect(&mut self, key: CallId, now: Instant) {
        for id in self.legs_of(key) {
            if let Some((rank, server)) = self.confirmed((key, id))
                && !server.queue.contains(&(rank, None))
            {
                server.queue.push_back((rank, None));
            }
        }
        self.wake(now);
    }

    /// Gives up the legs of a server whose port is closed, unless its sample has had a response.
    pub(crate) fn on_port_closed(&mut self, address: SocketAddr, now: Instant) {
        if let Some(server) = self.servers.get_mut(&address)
            && server.probes.values().any(|at| now.since(*at) >= OVERDUE)
        {
            server.queue_all(Some(LossCause::PortClosed), now);
            self.next_round = Some(now);
        }
    }

    /// Returns the actions that are due.
    pub(super) fn poll(&mut self, peers: &PeerTable, now: Instant) -> Vec<MonitorAction> {
        let mut actions = Vec::new();
        let Some(due) = self.next_round.filter(|at| *at <= now) else {
            return actions;
        };
        let next = self.servers.iter_mut().filter_map(|(address, server)| {
            // After a stall, the responses may be waiting in this node's socket.
            if now.since(due) >= OVERDUE {
                server.probes.clear();
            }
            server.advance((*address, peers), &mut actions, now)
        });
        self.next_round = next.min().map(|at| at.max(now + ROUND_INTERVAL));
        actions
    }
}

//! Monitors peers with OPTIONS pings (RFC 3261 11).
//!
//! One shard pings a peer for the whole cluster. The hash of the peer's name is a position on the
//! hash ring, and the first member at that position is responsible. If its member fails or drains,
//! the next one continues from the last reported health.
//!
//! A member that was declared down may have lost its network, and then found every peer down. When
//! it returns, it pings those addresses again before it reports on their peer.
//!
//! A ping that is lost while a virtual IP moves shows nothing about the peer, and is repeated.
//!
//! Our Via branches carry an encrypted call key. A ping belongs to no call, so its key has only a
//! random position, which identifies the ping. Ingress routes the response to the member that sent
//! the ping.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_app::{PeerRules, PeerTarget};
use callring_base::flow::{Flow, Transport};
use callring_base::ids::MemberId;
use callring_base::limits::T1;
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::contact_value;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::write::RequestBuilder;

use super::port_check::check_port;
use super::request::{PeerRequest, RESPONSE_TIMEOUT, peer_flow};
use crate::io::{DutyKind, DutyState, DutySummary};
use crate::shard::common::{Deadlines, position_key};
use crate::shard::context::ShardContext;

/// Consecutive unanswered pings after which an address is down. They are sent back to back.
const MISSED_MAX: u8 = 3;
/// The longest interval between pings to an address that is down. Calls to it are rejected until it
/// responds, so its recovery must be noticed soon.
const DOWN_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The ping state of one peer address. It exists on every shard, but only one sends the pings.
struct PingTarget {
    /// The peer's index in the peer table.
    peer: usize,
    /// The ring position of the peer's name.
    position: u64,
    destination: PeerTarget,
    interval: Duration,
    /// When the next ping is due. `None` while another shard is responsible.
    due: Option<Instant>,
    pending: Option<PeerRequest>,
    /// When the latest ping started.
    last_sent: Option<Instant>,
    /// The consecutive pings without a response.
    missed: u8,
    last_response: Option<Instant>,
    /// This member's ID at the last reassignment. It changes when the member was declared down.
    member: MemberId,
    /// Whether the address has missed pings before this member was declared down, and has no new
    /// result yet. This member's own network may have been at fault.
    is_in_doubt: bool,
    /// How often a virtual IP had changed its holder at the last reassignment.
    holder_changes: u64,
}

/// The OPTIONS pings of one shard.
#[derive(Default)]
pub(crate) struct OptionsPings {
    /// Ordered by peer.
    targets: Vec<PingTarget>,
    /// The next deadline of each target, by its index.
    deadlines: Deadlines<usize>,
    /// The index of the target of each pending ping, by the position that identifies its response.
    pending: BTreeMap<u64, usize>,
}

impl OptionsPings {
    /// Updates the monitored addresses from the peer table.
    pub(crate) fn update(&mut self, cx: &mut ShardContext, now: Instant) {
        let mut before = std::mem::take(self).targets.into_iter().peekable();
        for (peer, status) in cx.peers.all().enumerate() {
            let old_targets = std::iter::from_fn(|| before.next_if(|ping| ping.peer == peer));
            let mut targets = Vec::from_iter(old_targets);
            let Some(interval) = status.rules.options_interval else {
                continue;
            };

            let position = cx.ids.keyed_hash(&status.rules.name);
            targets.retain(|ping| status.addresses.contains(&ping.destination));
            for destination in status.addresses {
                if targets.iter().all(|ping| ping.destination != destination) {
                    targets.push(PingTarget {
                        peer,
                        position,
                        destination,
                        interval,
                        due: None,
                        pending: None,
                        last_sent: None,
                        missed: 0,
                        last_response: None,
                        member: cx.node.me(),
                        is_in_doubt: false,
                        holder_changes: cx.transport.holders.changes(),
                    });
                }
            }
            self.targets.append(&mut targets);
        }

        self.reassign(cx, now);
        for index in 0..self.targets.len() {
            self.schedule(index);
        }
    }

    /// Indexes a target by its deadline and its pending ping.
    fn schedule(&mut self, index: usize) {
        let ping = &self.targets[index];
        self.deadlines.set(index, ping.next_deadline());
        if let Some(request) = &ping.pending {
            self.pending.insert(request.position, index);
        }
    }

    /// Changes a target, and keeps the indexes current.
    fn change<T>(
        &mut self,
        cx: &mut ShardContext,
        index: usize,
        now: Instant,
        change: impl FnOnce(&mut PingTarget, &mut ShardContext) -> T,
    ) -> T {
        let ping = &mut self.targets[index];
        let (peer, was_in_doubt) = (ping.peer, ping.is_in_doubt);
        if let Some(pending) = &ping.pending {
            self.pending.remove(&pending.position);
        }

        let result = change(ping, cx);
        self.schedule(index);
        if was_in_doubt {
            self.update_reporting(cx, peer, now);
        }
        result
    }

    fn of_peer(&self, peer: usize) -> impl Iterator<Item = &PingTarget> {
        let first = self.targets.partition_point(|ping| ping.peer < peer);
        let rest = self.targets[first..].iter();
        rest.take_while(move |ping| ping.peer == peer)
    }

    /// Determines which peers this shard pings.
    fn reassign(&mut self, cx: &mut ShardContext, now: Instant) {
        let count = u32::try_from(self.targets.len()).unwrap_or(u32::MAX);
        for (index, ping) in (0..count).zip(&mut self.targets) {
            let is_responsible = cx.node.runs_singleton_at(ping.position);
            if is_responsible && ping.due.is_none() {
                // Stagger the pings.
                ping.due = Some(now + ping.interval * index / count);
                ping.missed = 0;
            } else if !is_responsible {
                ping.due = None;
                ping.pending = None;
                ping.is_in_doubt = false;
            } else if ping.member != cx.node.me() && (ping.missed > 0 || ping.is_down(cx)) {
                ping.due = Some(now);
                ping.pending = None;
                ping.missed = 0;
                ping.is_in_doubt = true;
            } else if ping.holder_changes != cx.transport.holders.changes()
                && (ping.pending.is_some() || ping.missed > 0 || ping.is_down(cx))
            {
                ping.due = Some(now);
                ping.pending = None;
                ping.missed = 0;
            }

            ping.holder_changes = cx.transport.holders.changes();
            ping.member = cx.node.me();
            ping.ping_sooner_if_down(cx, now);
        }

        for of_peer in self.targets.chunk_by(|ping, next| ping.peer == next.peer) {
            self.update_reporting(cx, of_peer[0].peer, now);
        }
    }

    /// Reports a peer's health if this shard pings it and doubts none of its results. Otherwise the
    /// shard adopts the report of another.
    fn update_reporting(&self, cx: &mut ShardContext, peer: usize, now: Instant) {
        let is_reported = self
            .of_peer(peer)
            .all(|ping| ping.due.is_some() && !ping.is_in_doubt);
        // `set_asks` sets whether this shard's pings are the source of the peer's health.
        cx.peers.set_asks(peer, is_reported, now);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.next()
    }

    /// Returns when any address of this peer last responded to this shard.
    pub(crate) fn last_response(&self, peer: usize) -> Option<Instant> {
        self.of_peer(peer)
            .filter_map(|ping| ping.last_response)
            .max()
    }

    /// Fills in the duty status of a peer whose addresses in `down` do not respond.
    pub(crate) fn describe(
        &self,
        peer: usize,
        down: &[SocketAddr],
        summary: DutySummary,
        now: Instant,
    ) -> DutySummary {
        let pings = || self.of_peer(peer);
        let last = pings().filter_map(|ping| ping.last_sent).max();
        let next = pings().filter_map(|ping| ping.due).min();
        let down: Vec<String> = down.iter().map(SocketAddr::to_string).collect();
        DutySummary {
            state: DutyState::of(self.last_response(peer).is_some(), !down.is_empty()),
            last_s: last.map(|at| now.since(at).as_secs()),
            next_s: next.map(|at| at.since(now).as_secs()),
            error: (!down.is_empty()).then(|| format!("down: {}", down.join(", "))),
            ..summary
        }
    }

    /// Sends the pings that are due, and times out unanswered ones.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        for index in Vec::from_iter(std::iter::from_fn(|| self.deadlines.pop(now))) {
            self.change(cx, index, now, |ping, cx| ping.on_timeout(cx, now));
        }
    }

    /// Handles a response. A 503 marks the address as down (RFC 3261 21.5.4), and any other final
    /// response as up. Returns the peer's index if it has just recovered.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut ShardContext,
        position: u64,
        response: &Message,
        now: Instant,
    ) -> Option<usize> {
        // `None` if the ping has already completed or timed out.
        let index = *self.pending.get(&position)?;
        self.change(cx, index, now, |ping, cx| {
            ping.on_response(cx, response, now)
        })
    }
}

impl PingTarget {
    fn on_response(
        &mut self,
        cx: &mut ShardContext,
        response: &Message,
        now: Instant,
    ) -> Option<usize> {
        let status = response.status().unwrap_or_default();
        if status < 200 {
            self.pending.as_mut()?.on_provisional(status, now);
            return None;
        }

        self.pending = None;
        let is_down = status == 503;
        let address = self.destination.target.address;
        let was_down = self.is_down(cx) || cx.peers.is_overloaded(address);
        let recovered = !is_down && (self.missed > 0 || self.is_in_doubt || was_down);

        // The server may have restarted during its outage, or before it answered a retransmission.
        if recovered || self.last_sent.is_some_and(|at| now.since(at) >= T1) {
            cx.peers.set_missed(address, now);
        }

        cx.stats.count_duty(DutyKind::Options, !is_down);
        self.missed = if is_down { MISSED_MAX } else { 0 };
        self.last_response = Some(now);
        self.is_in_doubt = false;
        cx.peers.set_down(self.peer, address, is_down, now);
        self.ping_sooner_if_down(cx, now);
        recovered.then_some(self.peer)
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.pending
            .as_ref()
            .map(PeerRequest::next_deadline)
            .or(self.due)
    }

    fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        let has_timed_out = self
            .pending
            .as_mut()
            .is_some_and(|request| request.on_timeout(cx, now));
        if has_timed_out {
            let flows = cx.flows(position_key(self.position));
            let is_inconclusive = self
                .pending
                .take()
                .is_some_and(|request| flows.virtual_ip().has_silent_holder(&request.flow));
            cx.stats.duty_timed_out(DutyKind::Options);
            self.missed = self.missed.saturating_add(u8::from(!is_inconclusive));

            if self.missed < MISSED_MAX {
                cx.peers.set_missed(self.destination.target.address, now);
                self.due = Some(now);
            } else {
                let address = self.destination.target.address;
                if !self.is_down(cx) {
                    cx.peers.set_stalled(address, now);
                    // A PBX's endpoints wait for a server that has only stalled, but not for a dead
                    // one. A closed port shows that it is dead.
                    if self.destination.target.transport == Transport::Udp
                        && cx.apps.proxying(&Method::Register).is_some()
                    {
                        check_port(cx, address);
                    }
                }
                self.is_in_doubt = false;
                cx.peers.set_down(self.peer, address, true, now);
                self.ping_sooner_if_down(cx, now);
            }
        }

        if self.pending.is_none() && self.due.is_some_and(|due| due <= now) {
            self.pending = self.begin(cx, now);
        }
    }

    fn is_down(&self, cx: &ShardContext) -> bool {
        let peer = cx.peers.at(self.peer);
        peer.is_some_and(|peer| peer.down.contains(&self.destination.target.address))
    }

    /// Brings the next ping forward if the address is down.
    fn ping_sooner_if_down(&mut self, cx: &ShardContext, now: Instant) {
        if self.is_down(cx) {
            let latest = self.last_sent.unwrap_or(now) + DOWN_INTERVAL_MAX;
            self.due = self.due.map(|due| due.min(latest.max(now)));
        }
    }

    /// Sends a ping, if there is a flow for it.
    fn begin(&mut self, cx: &mut ShardContext, now: Instant) -> Option<PeerRequest> {
        self.last_sent = Some(now);
        self.due = Some(now + self.interval);
        let peer = cx.peers.at(self.peer)?.rules;
        let flow = peer_flow(cx, peer, &self.destination)?;
        let to = ping_uri(peer, &flow, self.destination.host.as_deref());
        let route = peer.route_to(&to);
        let (position, request) = build_ping(cx, &flow, &to, route.as_deref())?;

        // The holder does not acknowledge what it forwards, so its failure would go unnoticed.
        if let Some(holder) = cx.flows(None).virtual_ip().holder(&flow)
            && holder != cx.node.me().node
        {
            let key = position_key(self.position);
            cx.cluster.connectivity_mut().ping(holder, key, now);
        }

        let timeout = RESPONSE_TIMEOUT.min(self.interval);
        Some(PeerRequest::start(
            cx, position, flow, request, timeout, now,
        ))
    }
}

/// Returns the Request-URI of a ping. Through an outbound proxy, it names the peer itself.
fn ping_uri(peer: &PeerRules, flow: &Flow, host: Option<&str>) -> String {
    let behind_proxy = peer.outbound_proxy().and_then(|_| {
        let name = peer
            .names
            .iter()
            .find(|name| name.called && !name.is_proxy());
        let address = || Some(format!("sip:{}", peer.addresses.first()?));
        name.map(|name| name.uri.clone()).or_else(address)
    });
    // Over TLS the host name matters, since a server often has several.
    behind_proxy.unwrap_or_else(|| match host {
        Some(host) if flow.is_stream() => format!("sip:{host}:{}", flow.remote.port()),
        _ => format!("sip:{}", flow.remote),
    })
}

/// Builds an out-of-dialog OPTIONS request, and returns the position that identifies its response.
pub(crate) fn build_ping(
    cx: &mut ShardContext,
    flow: &Flow,
    to: &str,
    route: Option<&str>,
) -> Option<(u64, Bytes)> {
    let (key, call_id) = cx.ids.new_call_key(&cx.node);
    let ping_key = position_key(key.position);
    let branch = cx.ids.seal_branch(ping_key, &call_id);

    let advertise = &flow.advertise;
    let from = format!("<sip:{advertise}>;tag={:016x}", cx.ids.random());
    let request = RequestBuilder::new(Method::Options, to)
        .via(flow.transport(), advertise.as_ref(), branch.as_ref())
        .routes(route)
        .from(from)
        .to(format!("<{to}>"))
        .call_id(call_id.as_str())
        .cseq(1)
        .contact(contact_value(flow, false))
        .header("Accept", "application/sdp");

    match request.build() {
        Ok(bytes) => Some((key.position, bytes)),
        Err(error) => {
            tracing::error!(
                %error,
                "cannot build the OPTIONS ping for a peer"
            );
            None
        }
    }
}

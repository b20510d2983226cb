//! The side of an audio stream at the call's owner. It selects the stream's host, sends requests to
//! that host and detects its failure.
//!
//! The host is usually the call's owner, but the stream stays there when the call moves.
//!
//! [`HostMonitor`] polls each host that has streams of this member's calls. A host has failed if
//! its port is closed, or if it has not responded for [`SILENCE_MAX`]. The calls of its streams
//! then get a signal, which makes them open new streams.
//!
//! The shards' failure detector usually knows of a failure before a request is sent, above all
//! after a takeover. A request whose reply is late therefore asks for the host's [`Outage`], so
//! that the silence before the request counts too.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::{LineId, Release, StreamPhase, StreamSignal, signal_body};
use callring_proto::app::{SignalError, SignalRejection};
use callring_proto::base::ids::{CallId, MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::Outage;
use callring_proto::cluster::view::{MemberInfo, MemberState, View};
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_runtime::node::Node;
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_runtime::util::{locked, spawn};
use callring_webhooks::RemoteApp;
use callring_webhooks::member_paths::MemberPaths;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::Streams;
use super::host::{HostReply, HostRequest, HostStatus, NewStream, REQUEST_PREFIX, StreamUpdate};

/// The interval between the checks of a host, and between retries.
const INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a request without a reply checks whether its host has failed. A stall of
/// this node counts as only one interval, however long it is.
const TICK: Duration = Duration::from_millis(20);
/// A host has failed once it has not responded for this long. A resumed bot loses its conversation,
/// so this allows for a stall of 0.4 s and for the reply that follows it.
const SILENCE_MAX: Duration = Duration::from_millis(450);
/// Replaces [`SILENCE_MAX`] while the sides of a partition merge. Healthy members then rejoin the
/// cluster as new incarnations and reconnect, which delays their replies.
const MERGE_SILENCE_MAX: Duration = Duration::from_secs(5);
/// Replaces [`SILENCE_MAX`] if the host's port is closed. A firewall that rejects the packets of
/// one link also reports a closed port, so a path through a third member gets this time to be
/// found.
const CLOSED_SILENCE_MAX: Duration = Duration::from_millis(100);
/// If the direct link to a host has failed, a third member forwards requests to it. The ping that
/// finds that path and the request itself take this many round trips.
const INDIRECT_ROUND_TRIPS: u32 = 4;
/// For how long requests to a failed host fail without being sent.
const FAILED_FOR: Duration = Duration::from_secs(2);
/// The number of members that are asked to host a stream.
pub(crate) const CANDIDATES_MAX: usize = 8;
/// The number of attempts to signal a lost stream that are [`INTERVAL`] apart. Later attempts are
/// ten times as far apart.
const FAST_SIGNAL_ATTEMPTS: u64 = 100;

/// Identifies a stream at its host. It is stored in the call's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamHandle {
    pub(crate) host: NodeId,
    pub(crate) token: u64,
}

/// The result of looking for a stream's host.
pub(crate) enum Placement {
    /// A host has the stream, which the engine reaches at `address`.
    Hosted {
        handle: StreamHandle,
        address: SocketAddr,
    },
    /// A conference room has rejected the leg, or the stream has ended. The call gets this phase.
    Declined(StreamPhase),
}

/// The call to which a stream belongs, and the stream's ID within that call.
#[derive(Clone, Copy)]
pub(crate) struct StreamOwner {
    pub(crate) call: CallId,
    pub(crate) line: LineId,
}

/// The streams at one host, by token.
type MonitoredStreams = BTreeMap<u64, StreamOwner>;

/// When the latest request to a member ended, and whether it got a reply.
#[derive(Clone, Copy)]
struct LastRequest {
    at: Instant,
    has_replied: bool,
}

#[derive(Clone, Copy)]
struct LastReply {
    at: Instant,
    /// This member's incarnation when it sent the request.
    requested_as: MemberId,
}

/// This member's knowledge of the hosts of its calls' streams.
#[derive(Default)]
pub(crate) struct HostMonitor {
    /// A task checks each host that has an entry.
    streams: Mutex<HashMap<NodeId, MonitoredStreams>>,
    /// The most recent request to each host.
    last_requests: Mutex<HashMap<NodeId, LastRequest>>,
    /// The most recent reply from any member.
    last_reply: Mutex<Option<LastReply>>,
    /// When the shards were last asked for each host's outage.
    outage_queries: Mutex<HashMap<NodeId, Instant>>,
}

/// Returns the extra time to allow for a reply of `host` that a third member forwards. It is based
/// on the slowest link of this node.
fn indirect_delay(node: &Node, host: NodeId) -> Duration {
    let links = node.fabric_stats().links;
    let has_third_member = links.iter().any(|link| link.member.node != host);
    if !has_third_member {
        return Duration::ZERO;
    }

    let slowest_us = links
        .iter()
        .map(|link| link.rtt_us)
        .max()
        .unwrap_or_default();
    (Duration::from_micros(slowest_us) * INDIRECT_ROUND_TRIPS).min(FAILED_FOR)
}

impl HostMonitor {
    /// Returns the last request to `host`, if it has ended within this time.
    fn last_request(&self, host: NodeId, within: Duration) -> Option<LastRequest> {
        let last = locked(&self.last_requests).get(&host).copied();
        last.filter(|last| last.at.elapsed() < within)
    }

    fn has_replied(&self, host: NodeId, within: Duration) -> bool {
        self.last_request(host, within)
            .is_some_and(|last| last.has_replied)
    }

    fn has_failed(&self, host: NodeId) -> bool {
        self.last_request(host, FAILED_FOR)
            .is_some_and(|last| !last.has_replied)
    }

    /// Returns whether this member has taken a new incarnation since a recent reply.
    fn has_reconnected(&self, me: MemberId) -> bool {
        locked(&self.last_reply)
            .is_some_and(|reply| reply.requested_as != me && reply.at.elapsed() < FAILED_FOR)
    }

    /// Sends a request to another member. Returns `None` if that member has left or failed.
    async fn request_remote(
        &self,
        node: &Node,
        paths: &MemberPaths,
        host: NodeId,
        request: Bytes,
    ) -> Option<Bytes> {
        let before = node.view();
        let host_info = before
            .node(host)
            .filter(|member| member.state != MemberState::Left)?;
        let has_replied = self.has_replied(host, FAILED_FOR);
        // A host that the membership view lists as down is still asked for as long as it replies.
        if !host_info.state.is_live() && !has_replied {
            return None;
        }
        if self.has_failed(host) {
            return None;
        }

        let reply = async {
            loop {
                match paths.query(node, host, request.clone()).await {
                    Ok(reply) => return reply,
                    Err(_) => sleep(INTERVAL).await,
                }
            }
        };

        let reply = tokio::select! {
            biased;
            reply = reply => Some(reply),
            () = self.await_failure(node, host_info, before.me) => None,
        };

        // A verdict is not renewed by the requests that only follow it.
        if reply.is_some() || !self.has_failed(host) {
            self.record_result(host, before.me, reply.is_some());
        }
        reply
    }

    /// Returns once the host has left or failed. `host_info` and `me` are the host and this member
    /// as they were when the request began.
    async fn await_failure(&self, node: &Node, host_info: &MemberInfo, me: MemberId) {
        let host = host_info.id.node;
        let mut silence = Duration::ZERO;
        let mut limit = SILENCE_MAX;
        while silence < limit {
            let began = Instant::now();
            sleep(TICK).await;

            let view = node.view();
            let has_left = view
                .node(host)
                .is_some_and(|member| member.state == MemberState::Left);
            if has_left || self.has_failed(host) {
                return;
            }
            if view.is_gone(me)
                || may_be_rejoining(&view, host_info)
                || self.has_reconnected(view.me)
            {
                limit = MERGE_SILENCE_MAX;
            }

            if self.has_replied(host, began.elapsed()) {
                silence = Duration::ZERO;
                continue;
            }
            silence += TICK;

            let outages = self.query_outages(node, host).await;
            let is_failure =
                |outage| self.is_failure(host, outage, limit, indirect_delay(node, host));
            if outages.into_iter().any(is_failure) {
                return;
            }
        }

        sleep(indirect_delay(node, host)).await;
    }

    /// Returns whether an outage shows that `host` has failed. `limit` is the silence that is
    /// allowed to a host whose port is open.
    fn is_failure(
        &self,
        host: NodeId,
        outage: Outage,
        limit: Duration,
        indirect_delay: Duration,
    ) -> bool {
        let limit = if outage.is_port_closed {
            CLOSED_SILENCE_MAX
        } else {
            limit
        };
        // The outage may be that of one busy shard, while the host still serves its streams.
        outage.duration >= limit + indirect_delay && !self.has_replied(host, limit)
    }

    /// Returns the outage of `host` at each shard that finds it unreachable. Thousands of requests
    /// may be waiting for one host, so only one in each [`TICK`] asks. The others get an empty
    /// list, and follow the verdict of that one.
    async fn query_outages(&self, node: &Node, host: NodeId) -> Vec<Outage> {
        {
            let mut queries = locked(&self.outage_queries);
            queries.retain(|_, at| at.elapsed() < TICK);
            let Entry::Vacant(query) = queries.entry(host) else {
                return Vec::new();
            };
            query.insert(Instant::now());
        }

        // A busy shard must not delay the request's own count of the silence.
        let query = node.query_shards(ControlRequest::Outage(host));
        let responses = timeout(TICK, query).await.unwrap_or_default();
        let outages = responses.into_iter().filter_map(|response| match response {
            ControlResponse::Outage(outage) => outage,
            _ => None,
        });
        outages.collect()
    }

    /// Records the end of a request that this member has sent as the incarnation `requested_as`.
    fn record_result(&self, host: NodeId, requested_as: MemberId, has_replied: bool) {
        if has_replied {
            *locked(&self.last_reply) = Some(LastReply {
                at: Instant::now(),
                requested_as,
            });
        }

        let mut last = locked(&self.last_requests);
        last.retain(|_, request| request.at.elapsed() < FAILED_FOR);
        last.insert(
            host,
            LastRequest {
                at: Instant::now(),
                has_replied,
            },
        );
    }
}

/// Returns whether the member that was `earlier` is gone from `view`, but may be rejoining as a new
/// incarnation, as after a partition. A suspect that has been declared down counts as failed.
fn may_be_rejoining(view: &View, earlier: &MemberInfo) -> bool {
    let is_same_incarnation = view.member(earlier.id).is_some();
    let has_failed = earlier.state == MemberState::Suspect && is_same_incarnation;
    view.is_gone(earlier.id) && !has_failed
}

/// Sends a request to a host, which may be this member. Returns `None` if the host has failed, if
/// its reply cannot be decoded, or if this node has not started yet.
pub(crate) async fn request(
    streams: &Streams,
    host: NodeId,
    request: &HostRequest,
) -> Option<HostReply> {
    let node = streams.apps.node()?;
    if host == node.member_id().node {
        return Some(streams.host.handle(streams, request));
    }

    let request = [REQUEST_PREFIX, &serde_json::to_vec(request).ok()?].concat();
    let reply = streams
        .monitor
        .request_remote(node, streams.apps.paths(), host, request.into());
    serde_json::from_slice(&reply.await?).ok()
}

/// Checks a host for as long as it has streams of this member's calls, and signals the calls whose
/// streams are lost.
async fn monitor(streams: Arc<Streams>, host: NodeId) {
    loop {
        sleep(INTERVAL).await;
        let tokens = match locked(&streams.monitor.streams).entry(host) {
            // The entry is removed under the lock, so that the next stream starts a new task.
            Entry::Occupied(entry) if entry.get().is_empty() => {
                entry.remove();
                return;
            }
            entry => Vec::from_iter(entry.or_default().keys().copied()),
        };

        let lost = match request(&streams, host, &HostRequest::Check(tokens.clone())).await {
            Some(HostReply::Missing(missing)) => missing,
            // Without a valid reply, all streams at this host count as lost.
            _ => tokens,
        };

        for token in lost {
            StreamHandle { host, token }.report_loss(&streams);
        }
    }
}

/// Returns whether the audio at `host` moves because of a planned stop, and not of a failure.
pub(crate) fn is_stopping(view: &View, host: NodeId) -> bool {
    view.node(host)
        .is_some_and(|member| member.meta.draining || member.state == MemberState::Left)
}

/// Returns a key that sorts the member that started last first. In a rolling restart, that member
/// has been restarted already, so audio that moves to it need not move again.
pub(crate) fn newest_first(member: &MemberInfo) -> Reverse<Option<u64>> {
    Reverse(member.meta.started_ms)
}

/// Returns the members that are asked to host a call's stream, in order. `previous_host` is set if
/// the stream is resumed.
fn candidates(view: &View, call: CallId, previous_host: Option<NodeId>) -> Vec<NodeId> {
    let is_planned_move = previous_host.is_some_and(|host| is_stopping(view, host));
    let mut hosts = Vec::from_iter(
        view.live()
            .filter(|member| member.takes_calls() || member.id == view.me),
    );
    // Draining members come last. Except in a planned move, this member precedes the others. Mixing
    // in a part of the call's key gives each call its own order of those, which spreads the load.
    hosts.dyn_sort_by_key(|member| {
        (
            member.meta.draining,
            is_planned_move.then(|| newest_first(member)),
            member.id != view.me,
            member.id.node.0 ^ call.position,
        )
    });
    hosts
        .iter()
        .take(CANDIDATES_MAX)
        .map(|member| member.id.node)
        .collect()
}

pub(crate) fn hosting_service(app: &RemoteApp) -> Service {
    Service::new(
        ServiceKind::Stream,
        &format!("application {}", app.config.settings.name),
    )
}

/// Counts and reports a stream that no member has accepted, and returns the error's text.
pub(crate) fn report_refusal(app: &RemoteApp, call: CallId, reason: &str) -> String {
    let error = format!("cannot open the stream: {reason}");
    locked(&app.stream_counters).failed += 1;
    app.errors.report(&hosting_service(app), Some(call), &error);
    error
}

/// Checks that a member could host a stream for this call. It reserves nothing.
pub(crate) async fn check_capacity(
    streams: &Streams,
    app: &RemoteApp,
    call: CallId,
) -> Result<(), String> {
    let Some(node) = streams.apps.node() else {
        return Ok(());
    };

    let query = HostRequest::Capacity(app.config.settings.name.into());
    for host in candidates(&node.view(), call, None) {
        if let Some(HostReply::Capacity(1..)) = request(streams, host, &query).await {
            return Ok(());
        }
    }

    Err(report_refusal(
        app,
        call,
        "the nodes have reached max_streams",
    ))
}

impl StreamHandle {
    /// Opens a stream at the first of its [`candidates`] that accepts it. Returns the address at
    /// which `engine` reaches it.
    pub(crate) async fn open(
        streams: &Streams,
        new: NewStream,
        engine: SocketAddr,
        previous_host: Option<NodeId>,
    ) -> Result<(Self, SocketAddr), String> {
        let app = streams.apps.app(&new.app);
        let found = app.as_ref().zip(streams.apps.node());
        let (app, node) = found.ok_or("this node does not have the application")?;

        let call = new.call;
        let token = new.token;
        let began = Instant::now();
        let view = node.view();
        let mut hosts = candidates(&view, call, previous_host);
        // Release 0.1 would ignore these options, and send the audio to a bot.
        if new.conversation.is_some() || new.detection.is_some() {
            hosts.retain(|host| {
                view.node(*host)
                    .is_some_and(|member| !member.meta.is_release_0_1())
            });
        }
        let open = HostRequest::Open(new, engine);
        let mut error = "no member responds".to_owned();

        for host in hosts {
            match request(streams, host, &open).await {
                Some(HostReply::Address(address)) => {
                    app.errors.succeeded(&hosting_service(app), began);
                    return Ok((Self { host, token }, address));
                }
                Some(HostReply::Refused(reason)) => error = reason,
                // The host has failed or sent an unexpected reply, so the next is tried.
                _ => {}
            }
        }

        Err(report_refusal(app, call, &error))
    }

    /// Returns the address at which `engine` reaches the stream, or `None` if the stream is lost.
    pub(crate) async fn locate(self, streams: &Streams, engine: SocketAddr) -> Option<SocketAddr> {
        match request(streams, self.host, &HostRequest::Locate(self.token, engine)).await? {
            HostReply::Address(address) => Some(address),
            _ => None,
        }
    }

    /// Signals the call from now on if the stream is lost.
    pub(super) fn monitor(self, streams: &Arc<Streams>, owner: StreamOwner) {
        let start = || {
            spawn(monitor(streams.clone(), self.host));
            MonitoredStreams::new()
        };

        locked(&streams.monitor.streams)
            .entry(self.host)
            .or_insert_with(start)
            .insert(self.token, owner);
    }

    /// Applies an update, and returns the stream's status. From now on, the call is signalled if
    /// the stream is lost.
    pub(crate) async fn update(
        self,
        streams: &Arc<Streams>,
        owner: StreamOwner,
        update: StreamUpdate,
    ) -> Option<HostStatus> {
        self.monitor(streams, owner);

        let update = HostRequest::Update(self.token, Box::new(update));
        if let Some(HostReply::Status(status)) = request(streams, self.host, &update).await {
            return Some(*status);
        }

        self.report_loss(streams);
        None
    }

    /// Makes this handle match no stream, so that its host reports the stream as missing.
    pub(crate) const fn invalidate(&mut self) {
        self.token = 0;
    }

    /// Closes the stream in the background. If the request is lost, the host finds out from the
    /// outcome of its periodic signals to the call.
    pub(crate) fn close(self, streams: &Arc<Streams>, release: Release) {
        self.stop_monitoring(streams);
        let close = match release {
            Release::Ended => HostRequest::Close(self.token),
            Release::Superseded => HostRequest::Release(self.token),
        };

        let streams = streams.clone();
        spawn(async move { drop(request(&streams, self.host, &close).await) });
    }

    pub(super) fn stop_monitoring(self, streams: &Streams) -> Option<StreamOwner> {
        locked(&streams.monitor.streams)
            .get_mut(&self.host)?
            .remove(&self.token)
    }

    /// Signals the stream's call that the stream is lost, and retries in the background.
    pub(super) fn report_loss(self, streams: &Streams) {
        let owner = self.stop_monitoring(streams);
        let (Some(StreamOwner { call, line }), Some(node)) = (owner, streams.apps.node().cloned())
        else {
            return;
        };

        let signal = StreamSignal {
            media_stream: (line, self.token),
            has_changed: true,
        };

        spawn(signal_loss(node, call, signal));
    }
}

/// Sends the signal about a lost stream, and retries after errors that may be temporary.
async fn signal_loss(node: Node, call: CallId, signal: StreamSignal) {
    for attempt in 0_u64.. {
        // A signal that is not urgent fails at a member without the majority. That is intended,
        // because a signal can cause a takeover (SIP.md S12).
        let is_urgent = false;
        let Err(error) = node.signal(call, signal_body(signal, is_urgent)).await else {
            return;
        };

        match error {
            // A retry would fail in the same way.
            SignalError::NoCall
            | SignalError::Ended
            | SignalError::Refused(SignalRejection::Forbidden) => return,
            _ if attempt == FAST_SIGNAL_ATTEMPTS => {
                tracing::warn!(
                    key = %call,
                    %error,
                    "cannot notify a call that its stream is lost; retrying"
                );
            }
            // The shard is overloaded or has stopped. After the fast attempts, that is final.
            SignalError::Unresponsive if attempt > FAST_SIGNAL_ATTEMPTS => return,
            _ if attempt > FAST_SIGNAL_ATTEMPTS => sleep(10 * INTERVAL).await,
            _ => sleep(INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::Incarnation;
    use callring_proto::cluster::view::Metadata;

    use super::*;

    fn member(name: &str, number: u32, state: MemberState) -> MemberInfo {
        MemberInfo {
            id: MemberId {
                node: NodeId::of(name),
                incarnation: Incarnation { number, boot: 1 },
            },
            name: name.into(),
            state,
            cluster_addr: ([127, 0, 0, 1], 7946).into(),
            meta: Metadata::default(),
            known: true,
        }
    }

    #[test]
    fn closed_port_fails_a_host_sooner_than_a_stall() {
        let fails = |ms, is_port_closed, limit| {
            let outage = Outage {
                duration: Duration::from_millis(ms),
                is_port_closed,
            };
            HostMonitor::default().is_failure(NodeId::of("host"), outage, limit, Duration::ZERO)
        };

        assert!(!fails(400, false, SILENCE_MAX));
        assert!(fails(500, false, SILENCE_MAX));
        assert!(!fails(500, false, MERGE_SILENCE_MAX));
        assert!(fails(100, true, MERGE_SILENCE_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn outage_of_a_shard_does_not_fail_a_host_that_replies() {
        let monitor = HostMonitor::default();
        let host = member("host", 1, MemberState::Alive).id;
        let outage = Outage {
            duration: 2 * SILENCE_MAX,
            is_port_closed: false,
        };
        let fails = || monitor.is_failure(host.node, outage, SILENCE_MAX, Duration::ZERO);

        monitor.record_result(host.node, member("me", 1, MemberState::Alive).id, true);
        sleep(2 * INTERVAL).await;
        assert!(!fails());

        sleep(SILENCE_MAX).await;
        assert!(fails());
    }

    #[test]
    fn stream_of_a_stopping_host_moves_to_the_member_that_started_last() {
        let first_choice = |host_state, is_draining| {
            let started = |name, started_ms| {
                let mut member = member(name, 1, MemberState::Alive);
                member.meta.started_ms = started_ms;
                member
            };
            let mut host = member("host", 1, host_state);
            host.meta.draining = is_draining;
            host.meta.started_ms = Some(9);

            let me = started("me", Some(1));
            let others = [started("old release", None), started("restarted", Some(2))];
            let view = View::new(1, me.id, [[me, host], others].concat());
            let call = CallId {
                position: 1,
                nonce: 1,
            };
            candidates(&view, call, Some(NodeId::of("host")))[0]
        };

        let restarted = NodeId::of("restarted");
        assert_eq!(first_choice(MemberState::Left, false), restarted);
        assert_eq!(first_choice(MemberState::Alive, true), restarted);
        // After a failure, each owner takes its own streams, which spreads them.
        assert_eq!(first_choice(MemberState::Down, false), NodeId::of("me"));
    }

    #[test]
    fn request_does_not_wait_for_a_suspect_that_is_declared_down() {
        use MemberState::{Alive, Down, Suspect};
        let rejoins = |earlier, incarnation, state| {
            let me = member("me", 1, Alive);
            let view = View::new(1, me.id, vec![me, member("host", incarnation, state)]);
            may_be_rejoining(&view, &member("host", 1, earlier))
        };

        assert!(!rejoins(Suspect, 1, Down));
        assert!(!rejoins(Alive, 1, Suspect));
        // The other side of a partition has declared the host down, or the host has rejoined.
        assert!(rejoins(Alive, 1, Down));
        assert!(rejoins(Suspect, 2, Alive));
    }
}

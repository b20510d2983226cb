//! Reports this node's state to the `callring vip` on its host.
//!
//! While that process is connected, the node also polls the other members. Their replies give the
//! addresses for VRRP, show whether another host can take the virtual IP, and reveal an isolation
//! of this host before its keepalived would take the address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::{MemberInfo, MemberState, View};
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_runtime::connections::is_unassigned;
use callring_runtime::util::{JoinSetExt as _, locked};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::fan_out::{MemberQuery, MemberReply};
use super::service::AdminHandler;
use super::summaries::VipSummary;
use crate::vip::protocol::{Candidate, Connection, REPORT_INTERVAL, Report, Unready, socket_name};

/// The time between two polls of one member.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// A member is unresponsive after this many reports without a reply. That is sooner than a backup's
/// keepalived takes the address. Reports are counted so that a stall of this node counts only once.
const SILENT_REPORTS: u32 = 7;
/// The health check must fail for this long. Its result is cached for a shorter time, so that takes
/// two checks.
const SHARD_PATIENCE: Duration = Duration::from_secs(2);
/// The longest time for which a stopping node waits for the address to leave its host.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The role of a member's host for a virtual IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum VipRole {
    /// It runs `callring vip` for the address.
    Candidate(Candidate),
    /// It has the address from another program.
    UnmanagedHolder,
    None,
}

impl VipRole {
    /// Returns the role of this host. A node that is leaving is not offered as a successor.
    pub(super) fn of_host(address: IpAddr, state: Option<&VipState>, view: &View) -> Self {
        if let Some(state) = state.filter(|state| state.address == address)
            && let Some(mut candidate) = *locked(&state.candidate)
        {
            candidate.is_eligible &= !state.is_leaving(view);
            return Self::Candidate(candidate);
        }

        if is_unassigned(address) {
            Self::None
        } else {
            Self::UnmanagedHolder
        }
    }
}

/// The state that the reporter shares with the rest of the node.
#[derive(Debug)]
pub(super) struct VipState {
    address: IpAddr,
    /// The last reply of this host's `callring vip`, while that is connected.
    candidate: Mutex<Option<Candidate>>,
    members: Mutex<BTreeMap<NodeId, PolledMember>>,
    is_stopping: AtomicBool,
    /// The node is leaving, and has finished its wait for the callers on its connections.
    may_release: AtomicBool,
    has_unresponsive_shard: AtomicBool,
    /// `callring vip` has disconnected, and the address has not left this host since.
    awaits_release: AtomicBool,
}

#[derive(Debug)]
struct PolledMember {
    poller: AbortHandle,
    reports_since_reply: u32,
    role: VipRole,
}

impl PolledMember {
    const fn responds(&self) -> bool {
        self.reports_since_reply < SILENT_REPORTS
    }

    const fn candidate(&self) -> Option<Candidate> {
        match self.role {
            VipRole::Candidate(candidate) => Some(candidate),
            VipRole::UnmanagedHolder | VipRole::None => None,
        }
    }
}

/// Serves `callring vip` until it is dropped.
pub(crate) struct VipReporter {
    state: Arc<VipState>,
    _tasks: JoinSet<()>,
}

impl VipReporter {
    /// Listens for the `callring vip` that manages `address`. A node that drains or stops keeps the
    /// address for up to `caller_wait` while calls ring on its connections.
    pub(crate) fn start(
        handler: &AdminHandler,
        address: IpAddr,
        tcp_ports: BTreeSet<u16>,
        caller_wait: Duration,
    ) -> Self {
        let state = handler
            .fan_out
            .vip
            .get_or_init(|| Arc::new(VipState::new(address)));
        let server = Server {
            handler: handler.clone(),
            state: state.clone(),
            tcp_ports,
            caller_wait,
        };

        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(server.run());
        Self {
            state: state.clone(),
            _tasks: tasks,
        }
    }

    /// Makes `callring vip` release the address, and waits for that if another host can take it.
    /// `on_wait` is called repeatedly while ringing calls delay the release.
    pub(crate) async fn release(&self, on_wait: impl Fn()) {
        let state = &self.state;
        state.is_stopping.store(true, Ordering::Relaxed);

        // A host that has just become ready is not eligible yet, but will be within the timeout.
        let is_candidate =
            |member: &PolledMember| member.responds() && member.candidate().is_some();
        let can_move =
            || !is_unassigned(state.address) && locked(&state.members).values().any(is_candidate);
        while can_move() && !state.may_release.load(Ordering::Relaxed) {
            on_wait();
            sleep(REPORT_INTERVAL).await;
        }

        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while can_move() {
            if Instant::now() >= deadline {
                return warn!("no other host is ready to take the virtual IP");
            }
            sleep(REPORT_INTERVAL / 5).await;
        }
    }
}

impl VipState {
    fn new(address: IpAddr) -> Self {
        Self {
            address,
            candidate: Mutex::default(),
            members: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            may_release: AtomicBool::new(false),
            has_unresponsive_shard: AtomicBool::new(false),
            awaits_release: AtomicBool::new(false),
        }
    }

    pub(super) fn summary(&self) -> VipSummary {
        let is_held = !is_unassigned(self.address);
        let is_managed = locked(&self.candidate).is_some();
        VipSummary {
            address: self.address,
            is_held,
            is_managed,
            is_abandoned: is_held && !is_managed && self.awaits_release.load(Ordering::Relaxed),
        }
    }

    fn on_disconnect(&self) {
        if locked(&self.candidate).take().is_some() {
            self.awaits_release.store(true, Ordering::Relaxed);
        }
        locked(&self.members).clear();
    }

    /// Notes when the address leaves this host. If it returns without `callring vip`, another
    /// program manages it.
    async fn watch_release(&self) -> ! {
        while self.awaits_release.load(Ordering::Relaxed) && !is_unassigned(self.address) {
            sleep(POLL_INTERVAL).await;
        }
        self.awaits_release.store(false, Ordering::Relaxed);
        std::future::pending().await
    }

    fn is_leaving(&self, view: &View) -> bool {
        let own = view.node(view.me.node);
        self.is_stopping.load(Ordering::Relaxed) || own.is_some_and(|own| own.meta.draining)
    }
}

#[derive(Clone)]
struct Server {
    handler: AdminHandler,
    state: Arc<VipState>,
    tcp_ports: BTreeSet<u16>,
    caller_wait: Duration,
}

impl Server {
    async fn run(self) {
        let address = self.state.address;
        let listener = match UnixListener::bind(socket_name(address)) {
            Ok(listener) => listener,
            Err(error) => {
                return warn!(
                    %address, %error,
                    "cannot listen for `callring vip`, which therefore cannot follow this node; \
                     check that no other node on this host has the same [virtual_ip]"
                );
            }
        };

        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                never = self.state.watch_release() => match never {},
            };
            let Ok((stream, _)) = accepted else {
                // The process may be out of file descriptors.
                sleep(POLL_INTERVAL).await;
                continue;
            };
            if !stream.peer_cred().is_ok_and(|peer| peer.uid() == 0) {
                warn!("refused a connection for `callring vip` from a user other than root");
                continue;
            }

            info!(%address, "`callring vip` has connected");
            let Err(error) = tokio::select! {
                closed = self.report_to(Connection::new(stream)) => closed,
                never = self.watch_shards() => match never {},
                never = self.watch_callers() => match never {},
            };
            self.state.on_disconnect();
            warn!(%error, "`callring vip` has disconnected; this host cannot hold the virtual IP");
        }
    }

    async fn report_to(&self, mut connection: Connection) -> std::io::Result<!> {
        let mut pollers = JoinSet::new();
        loop {
            let view = self.handler.fan_out.node_api.view();
            self.update_members(&view, &mut pollers);
            connection.send(&self.report(&view)).await?;

            let candidate = connection.receive().await?;
            *locked(&self.state.candidate) = Some(candidate);
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Runs the check of `/healthz` beside the reports. It tolerates a shard that is only busy,
    /// because the next holder would get the same load.
    async fn watch_shards(&self) -> ! {
        let mut failing_since = None;
        loop {
            let has_failed = self.handler.unresponsive_shards().await > 0;
            failing_since = has_failed.then(|| failing_since.unwrap_or_else(Instant::now));
            let is_unresponsive = failing_since.is_some_and(|time| time.elapsed() > SHARD_PATIENCE);

            let flag = &self.state.has_unresponsive_shard;
            flag.store(is_unresponsive, Ordering::Relaxed);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets a leaving node release the address once no call rings on a connection to it, or after
    /// `caller_wait`. The move breaks those connections, and a caller that neither accepts a
    /// connection nor reconnects would miss its answer (FLOWS.md F7.1).
    async fn watch_callers(&self) -> ! {
        let node_api = &self.handler.fan_out.node_api;
        let is_leaving = || self.state.is_leaving(&node_api.view());
        let wait_for_answers = || async {
            let mut has_logged = false;
            while is_leaving() && self.has_waiting_caller().await {
                if !std::mem::replace(&mut has_logged, true) {
                    let limit_s = self.caller_wait.as_secs();
                    info!(
                        limit_s,
                        "keeping the virtual IP while calls ring on its connections"
                    );
                }
                sleep(POLL_INTERVAL).await;
            }
        };

        loop {
            if !is_leaving() {
                self.state.may_release.store(false, Ordering::Relaxed);
            } else if !self.state.may_release.load(Ordering::Relaxed) {
                // The address moves after a timeout too.
                let _ = timeout(self.caller_wait, wait_for_answers()).await;
                self.state
                    .may_release
                    .store(is_leaving(), Ordering::Relaxed);
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn has_waiting_caller(&self) -> bool {
        let node_api = &self.handler.fan_out.node_api;
        let shards = node_api
            .query_shards(ControlRequest::HasWaitingCaller)
            .await;
        let is_waiting = |shard| matches!(shard, ControlResponse::HasWaitingCaller(true));
        shards.into_iter().any(is_waiting)
    }

    /// Keeps one poller for each other member of `view`, and counts a report for each.
    fn update_members(&self, view: &View, pollers: &mut JoinSet<()>) {
        let mut members = locked(&self.state.members);
        members.retain(|node, member| {
            member.reports_since_reply = member.reports_since_reply.saturating_add(1);
            let is_member = view.node(*node).is_some();
            if !is_member {
                member.poller.abort();
            }
            is_member
        });
        while pollers.try_join_next().is_some() {}

        for node in others(view).map(|member| member.id.node) {
            members.entry(node).or_insert_with(|| PolledMember {
                poller: pollers.spawn_boxed(self.clone().poll(node)),
                reports_since_reply: 0,
                role: VipRole::None,
            });
        }
    }

    async fn poll(self, node: NodeId) {
        let query = MemberQuery::VipRole(self.state.address);
        let query = Bytes::from(serde_json::to_vec(&query).expect("an address is valid JSON"));
        let node_api = &self.handler.fan_out.node_api;

        loop {
            let reply = timeout(POLL_TIMEOUT, node_api.query_member(node, query.clone())).await;
            if let Ok(Ok(reply)) = reply
                && let Some(member) = locked(&self.state.members).get_mut(&node)
            {
                member.reports_since_reply = 0;
                // A member of an older release replies with an error.
                member.role = match serde_json::from_slice(&reply) {
                    Ok(MemberReply::VipRole(role)) => role,
                    _ => VipRole::None,
                };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn report(&self, view: &View) -> Report {
        let members = locked(&self.state.members);
        let responds = |info: &MemberInfo| {
            members
                .get(&info.id.node)
                .is_some_and(PolledMember::responds)
        };
        let has_successor = members.values().any(|member| {
            member.responds()
                && member
                    .candidate()
                    .is_some_and(|candidate| candidate.is_eligible)
        });

        let unready = if self.handler.is_cut_off() {
            Some(Unready::CutOff)
        } else if self.state.has_unresponsive_shard.load(Ordering::Relaxed) {
            Some(Unready::UnresponsiveShard)
        } else {
            // Without a successor, the remaining calls need the address to stay here.
            let may_release = self.state.may_release.load(Ordering::Relaxed);
            (has_successor && may_release).then_some(Unready::Draining)
        };

        let may_run = others(view).filter(|info| !view.is_finally_gone(info.id));
        let peers = members.iter().filter_map(|(node, member)| {
            Some((
                view.name(*node).to_string(),
                member.candidate()?.vrrp_address,
            ))
        });
        let unmanaged_holder = members
            .iter()
            .find(|(_, member)| member.responds() && member.role == VipRole::UnmanagedHolder);
        let awaited = view.awaited().iter().map(|member| member.cluster_addr.ip());

        Report {
            unready,
            cluster: self.handler.cluster_name().to_owned(),
            other_members: may_run.count() + awaited.len(),
            is_isolated: !others(view).any(responds),
            is_member_missing: others(view)
                .any(|info| info.state != MemberState::Left && !responds(info)),
            unmanaged_holder: unmanaged_holder.map(|(node, _)| view.name(*node).to_string()),
            peers: peers.collect(),
            awaited: awaited.collect(),
            tcp_ports: self.tcp_ports.clone(),
        }
    }
}

fn others(view: &View) -> impl Iterator<Item = &MemberInfo> {
    let members = view.members().iter();
    members.filter(|member| member.id.node != view.me.node)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn disconnect(state: &VipState) {
        *locked(&state.candidate) = Some(Candidate {
            vrrp_address: [192, 0, 2, 2].into(),
            is_eligible: true,
        });
        state.on_disconnect();
        assert!(state.watch_release().now_or_never().is_none());
    }

    #[tokio::test]
    async fn address_is_abandoned_only_while_it_stays_after_a_disconnection() {
        let holder = VipState::new([127, 0, 0, 1].into());
        assert!(!holder.summary().is_abandoned);
        disconnect(&holder);
        assert!(holder.summary().is_abandoned);

        let backup = VipState::new([192, 0, 2, 1].into());
        disconnect(&backup);
        assert!(!backup.awaits_release.load(Ordering::Relaxed));
    }
}

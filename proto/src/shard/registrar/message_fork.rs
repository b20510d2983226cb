//! Forks a MESSAGE (RFC 3428) to all bindings of a user, and returns the first 2xx (RFC 3261 16.7).
//! The other proxied requests for a user take the same path.
//!
//! The owner of the user's record does this. Nothing is replicated, because a MESSAGE gets its 200
//! only after a UA has accepted it. If this member fails, the sender retransmits and the next owner
//! derives the same branches.
//!
//! A [`Fork`] is one pending request, and has a [`Branch`] for each UA. Whenever a response
//! arrives, the bindings change or its timer fires, the fork reads the bindings again and sends the
//! request where it is due. It ends when every branch has a final response, or after `TIMEOUT`.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::limits::{T1, T2};
use callring_base::peer::is_sips;
use callring_base::quota::Net;
use callring_base::reason::Reason;
use callring_base::rng;
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::next_hop_of;
use callring_sip::header::{HeaderName, Via};
use callring_sip::leg::reply_flow;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::{Binding, Bindings, Callee, proxied};
use callring_sip::stateless_proxy::{Forwarding, forward_request, forward_response, upstream_via};
use serde::{Deserialize, Serialize};

use super::pushes::{self, PushReason, push_task};
use super::qualify::Reconnecting;
use super::record::{DUE_MAX, keep_best_binding_per_ua, load_bindings, try_hold, user_of};
use super::server_request::ServerRequest;
use crate::shard::common::{Deadlines, GatedOutput, earliest};
use crate::shard::context::ShardContext;
use crate::shard::transport::DialogRoute;

/// How long to wait for the UAs. It is less than the sender's timeout of 64*T1.
const TIMEOUT: Duration = Duration::from_secs(24);
/// The maximum number of pending MESSAGEs per user, and the most bytes in total. Beyond either, the
/// response is 503.
const PER_USER_MAX: usize = 64;
const BYTES_MAX: usize = 8 << 20;
/// The approximate memory of a pending MESSAGE in addition to its text.
const OVERHEAD_BYTES: usize = 1_024;

/// A MESSAGE, as it is routed to the owner of the user's record.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedMessage {
    pub(super) flow: Flow,
    pub(super) bytes: Bytes,
    /// The header fields to forward.
    pub(super) headers: Vec<(String, String)>,
    /// As in [`Callee`].
    pub(super) instance: Option<String>,
}

impl ForwardedMessage {
    /// Returns whether the request is addressed to a Contact that we have registered at a server in
    /// place of an endpoint's.
    fn is_for_token(&self) -> bool {
        let instance = self.instance.as_deref();
        proxied::is_token(Callee { user: "", instance })
    }

    /// Returns whether this is the NOTIFY of a spare: a server of the PBX that comes after the
    /// active one. The endpoint gets its notifications from the active server, so a spare's NOTIFY
    /// is not forwarded (NAMES.md N27).
    fn is_notify_of_spare(
        &self,
        cx: &ShardContext,
        key: CallId,
        request: &Message,
        now: Instant,
    ) -> bool {
        if *request.method() != Method::Notify {
            return false;
        }

        let Some(from_server) = ServerRequest::of(cx, &self.flow, self.instance.as_deref()) else {
            return false;
        };
        let bindings = load_bindings(cx, key, now).unwrap_or_default();
        from_server.is_from_spare(&cx.peers, bindings)
    }

    /// Returns whether the request may have overtaken the REGISTER that creates its binding.
    /// Asterisk sends the state of the mailbox to a new Contact before its 200 to the REGISTER.
    pub(super) fn may_precede_binding(&self, request: &Message) -> bool {
        *request.method() == Method::Notify && self.is_for_token()
    }

    /// Builds the copy of `request` that is sent to a binding on `out_flow`, with this Via branch.
    fn build_for(
        &self,
        cx: &ShardContext,
        request: &Message,
        binding: &Binding,
        out_flow: &Flow,
        branch: &str,
    ) -> Option<Bytes> {
        let is_in_dialog = request.to_tag().is_some();
        let mut headers = self.headers.clone();
        if *request.method() == Method::Subscribe && !is_in_dialog {
            let route = DialogRoute::for_server(request, &self.flow, out_flow);
            route.add_record_route(&cx.ids.sealer, request, out_flow, &self.flow, &mut headers);
        }

        let numbered = proxied::uri_with_number(request, binding);
        let target = if is_in_dialog {
            request.request_uri()
        } else {
            numbered.as_deref().unwrap_or(&binding.uri)
        };
        let forwarding = Forwarding {
            target,
            routes: &binding.routes,
            flow: out_flow,
            branch,
            headers: &headers,
        };
        forward_request(request, self.flow.remote, &forwarding).ok()
    }
}

/// Identifies a pending MESSAGE.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ForkKey {
    /// The user's record key.
    user: CallId,
    /// A hash of the sender's transaction.
    transaction: u128,
}

/// The UAs to which a MESSAGE is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipients {
    /// Those that it has not been sent to.
    New,
    /// All that have not responded.
    Unresponsive,
}

fn fork_key(cx: &ShardContext, user: CallId, message: &Message, sender: &Via<'_>) -> ForkKey {
    let parts = [
        sender.branch.unwrap_or_default().as_bytes(),
        message.call_id().as_bytes(),
        &message.cseq_number().to_be_bytes(),
    ];
    ForkKey {
        user,
        transaction: cx.ids.sealer.fingerprint(&parts),
    }
}

/// The progress of a MESSAGE to one UA.
#[derive(Debug, Default)]
struct Branch {
    /// The Via branch of the request to this UA.
    id: Box<str>,
    /// The binding through which it was last sent.
    sent_through: Option<u64>,
    /// Whether a proxy has reported that binding as unreachable.
    is_unreachable: bool,
    /// Whether the UA can be woken by a push notification.
    needs_push: bool,
    /// Whether that push has been sent.
    pushed: bool,
    /// Whether the branch has its final response, or cannot be sent.
    is_finished: bool,
}

/// A MESSAGE to which some UA has not responded.
#[derive(Debug)]
struct Fork {
    message: ForwardedMessage,
    request: Message,
    /// The branches, by the UA IDs of [`target_bindings`].
    branches: BTreeMap<u64, Branch>,
    /// The first 2xx, which has been forwarded, or else the best failure response.
    best: Option<Message>,
    /// Hashes by which the request recognises its endpoint's new binding after a reconnect: see
    /// [`proxied::follow`].
    followed: Vec<u64>,
    /// The current retransmission interval, which doubles from T1 to T2.
    interval: Duration,
    /// When the fork times out.
    until: Instant,
}

impl Fork {
    fn size(&self) -> usize {
        self.message.bytes.len() + OVERHEAD_BYTES
    }

    /// Returns whether this is a qualify: the OPTIONS request by which a server checks a Contact
    /// that we have registered there.
    fn is_qualify(&self) -> bool {
        *self.request.method() == Method::Options && self.message.is_for_token()
    }

    fn is_delivered(&self) -> bool {
        let best = self.best.as_ref();
        best.is_some_and(|best| best.status() < Some(300))
    }

    /// Sends the MESSAGE to the `recipients`. Returns whether any branch is still pending.
    fn send(
        &mut self,
        cx: &mut ShardContext,
        fork_id: ForkKey,
        recipients: Recipients,
        now: Instant,
    ) -> bool {
        let key = fork_id.user;
        let is_retransmission = recipients == Recipients::Unresponsive;
        let bindings = load_bindings(cx, key, now).unwrap_or_default();
        let callee = Callee {
            user: user_of(&bindings),
            instance: self.message.instance.as_deref(),
        };
        let listed = if *self.request.method() == Method::Message {
            pushes::wakeable_bindings(cx, &bindings)
        } else {
            bindings.current()
        };
        let targets = proxied::follow(callee, &listed, &mut self.followed);
        let mut targets = target_bindings(cx, key, &bindings, targets);
        // RFC 3261 26.2.2: a request for a `sips:` URI uses TLS on every hop.
        if is_sips(self.request.request_uri()) {
            targets.retain(|(_, binding)| {
                let flow = flow_to_binding(cx, key, binding);
                let flow = flow.as_ref().unwrap_or(&binding.flow);
                flow.transport().is_secure()
            });
        }
        self.branches
            .retain(|branch_ua_id, _| targets.iter().any(|(ua_id, _)| ua_id == branch_ua_id));

        for &(ua_id, ref binding) in &targets {
            let new = || Branch {
                id: branch_of(cx, fork_id, ua_id, &self.request),
                ..Branch::default()
            };
            let branch = self.branches.entry(ua_id).or_insert_with(new);
            if branch.is_finished {
                continue;
            }

            let from = self.request.header(HeaderName::From).unwrap_or_default();
            if branch.is_unreachable && branch.sent_through != Some(binding.id) {
                // Use a new branch, or the proxy would only retransmit its old response.
                branch.id = branch_of(cx, fork_id, binding.id, &self.request);
                branch.is_unreachable = false;
            }

            // A sleeping UA gets one push for a MESSAGE: immediately if it is unreachable, and
            // otherwise at the first retransmission.
            let is_message = *self.request.method() == Method::Message;
            let task = if is_message {
                push_task(cx, callee.user, binding, PushReason::Message(from))
            } else {
                None
            };
            branch.needs_push = task.is_some();
            let is_push_due = !branch.pushed && (is_retransmission || !binding.is_there);
            if is_push_due && let Some(task) = task {
                branch.pushed = pushes::try_push(cx, key, binding, task, now);
            }

            let is_due = !branch.is_unreachable
                && (is_retransmission || branch.sent_through != Some(binding.id));
            if !is_due {
                continue;
            }
            let Some(out_flow) = flow_to_binding(cx, key, binding) else {
                continue;
            };

            let forwarded =
                self.message
                    .build_for(cx, &self.request, binding, &out_flow, &branch.id);
            let Some(bytes) = forwarded else {
                branch.is_finished = true;
                continue;
            };

            if try_hold(cx, key, GatedOutput::Stateless(out_flow, bytes), now) {
                branch.sent_through = Some(binding.id);
                cx.cluster
                    .connectivity_mut()
                    .ping(binding.flow.ingress, key, now);
            }
        }

        // Without a binding, some requests wait instead of getting 480. Asterisk would take any
        // timely response to its OPTIONS, even that one, to mean "reachable".
        let is_delayed = targets.is_empty()
            && (self.is_qualify() || self.message.may_precede_binding(&self.request));
        is_delayed || self.branches.values().any(|branch| !branch.is_finished)
    }

    /// Forwards the best response to the sender.
    fn respond(&self, cx: &mut ShardContext, key: CallId) {
        let request = &self.request;
        let flow = &self.message.flow;
        let best = self.best.as_ref();
        let forwarded = best.and_then(forward_response);
        let status = match (best.and_then(Message::status), forwarded) {
            // Do not forward a challenge or a 503, which the sender would attribute to us.
            (Some(401 | 407), _) => 403,
            (Some(503), _) => 500,
            (_, Some((_, bytes))) => {
                let flow = reply_flow(request, flow);
                return cx.sender().send_sip(Some(key), flow, bytes);
            }
            // An in-dialog request is also sent over its own flow, and its sender retransmits it.
            (_, None) if request.to_tag().is_some() => return,
            (_, None) => 480,
        };

        let reason = match status {
            403 => Reason::PeerAuthFailed,
            480 => Reason::NotRegistered,
            _ => Reason::Rejected,
        };
        cx.admission()
            .log_uncharged_rejection(request, flow, status, reason);
        cx.sender().respond(request, flow, status);
    }
}

/// Responds with 503, unless the request is in a dialog. A rejected NOTIFY would end its
/// subscription (RFC 6665 4.2.2), so it is left to be retransmitted.
fn reject_unavailable(cx: &mut ShardContext, request: &Message, flow: &Flow) {
    if request.to_tag().is_none() {
        cx.sender().respond_unavailable(request, flow);
    }
}

/// Orders final responses, best first (RFC 3261 16.7): a 2xx, a 6xx, and then the lowest class.
fn response_rank(response: &Message) -> Option<u16> {
    Some(match response.status()? {
        ..300 => 0,
        600.. => 1,
        status => status / 100,
    })
}

/// Returns the target bindings, each with an id that is the same for all flows of its UA. Their
/// `is_there` flags are updated to whether this member can reach them.
fn target_bindings(
    cx: &ShardContext,
    key: CallId,
    bindings: &Bindings,
    mut targets: Vec<Binding>,
) -> Vec<(u64, Binding)> {
    for binding in &mut targets {
        binding.is_there &= cx.flows(key).can_reach(binding);
    }
    keep_best_binding_per_ua(&mut targets);

    // A UA whose instance does not use several flows (RFC 5626) is identified
    // by `phone`, an ID that is stable until the UA restarts.
    let ua_id = |binding: &Binding| match binding.reg_id.and(binding.instance.as_ref()) {
        Some(instance) if bindings.has_several_flows(instance) => cx.ids.keyed_hash(instance),
        _ => binding.phone,
    };
    targets
        .into_iter()
        .map(|binding| (ua_id(&binding), binding))
        .collect()
}

/// Derives a branch that routes responses to the record's owner, and is the same on every owner.
fn branch_of(cx: &ShardContext, fork_id: ForkKey, ua_id: u64, request: &Message) -> Box<str> {
    let seed = cx.ids.seed_of(&[
        b"fork",
        &fork_id.transaction.to_be_bytes(),
        &ua_id.to_be_bytes(),
    ]);
    let mut rng = rng::from_seed(seed);
    let locator = Locator {
        call: fork_id.user,
        hint: 0,
    };
    let call_id = request.call_id().as_bytes();
    cx.ids.sealer.seal_branch(call_id, locator, &mut rng)
}

/// Returns the flow to a binding: to the first proxy in its Path, over the flow that it registered
/// on, or to its Contact.
fn flow_to_binding(cx: &ShardContext, key: CallId, binding: &Binding) -> Option<Flow> {
    let flows = cx.flows(key);
    let has_path = !binding.routes.is_empty();
    let registered_flow = if binding.is_there {
        flows.binding_flow(&binding.flow)
    } else {
        None
    };
    let uses_next_hop = has_path || (registered_flow.is_none() && binding.listens());
    if !uses_next_hop {
        return registered_flow;
    }

    let hop = next_hop_of(&binding.uri, &binding.routes)
        .target
        .filter(|hop| has_path || !flows.is_own_listener(hop.address));
    match hop {
        Some(hop) if hop.transport == Transport::Udp => {
            flows.similar_flow_to(&binding.flow, hop.address)
        }
        Some(hop) if hop.transport == Transport::Tcp => flows.connect_unnamed(&binding.flow, hop),
        _ => registered_flow,
    }
}

/// The pending MESSAGEs of one shard.
#[derive(Debug, Default)]
pub(super) struct MessageForks {
    forks: BTreeMap<ForkKey, Box<Fork>>,
    /// When each fork next retransmits or times out.
    due: Deadlines<ForkKey>,
    /// The total [`Fork::size`] of the forks.
    bytes: usize,
    pub(super) reconnecting: Reconnecting,
}

impl MessageForks {
    /// Handles a MESSAGE for a user, which may be a retransmission.
    pub(super) fn on_message(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        forwarded: ForwardedMessage,
        now: Instant,
    ) {
        let Ok(request) = Message::parse(forwarded.bytes.clone()) else {
            return;
        };
        let Ok(via) = request.top_via() else { return };
        let fork_id = fork_key(cx, key, &request, &via);
        if let Some(fork) = self.forks.get_mut(&fork_id) {
            fork.message.flow = forwarded.flow;
            if fork.is_delivered() {
                fork.respond(cx, key);
            }
            return;
        }

        if forwarded.is_notify_of_spare(cx, key, &request, now) {
            cx.sender().respond(&request, &forwarded.flow, 200);
            return;
        }

        let has_room = self.evict_delivered_if_full(key)
            || self.evict_from_busiest_source(cx, key, &forwarded.flow);
        if !has_room {
            cx.stats.rejected.count("too_many_messages");
            return reject_unavailable(cx, &request, &forwarded.flow);
        }

        let fork = Fork {
            message: forwarded,
            request,
            branches: BTreeMap::new(),
            best: None,
            followed: Vec::new(),
            interval: T1,
            until: now + TIMEOUT,
        };
        self.bytes += fork.size();
        self.forks.insert(fork_id, fork.into());
        self.due.set(fork_id, Some(now + T1));
        self.advance(cx, fork_id, Recipients::New, now);
    }

    /// Returns a user's pending MESSAGEs, oldest first.
    fn pending_for_user(&self, key: CallId) -> Vec<ForkKey> {
        let first = ForkKey {
            user: key,
            transaction: 0,
        };
        let last = ForkKey {
            user: key,
            transaction: u128::MAX,
        };
        let mut forks: Vec<_> = self.forks.range(first..=last).collect();
        forks.dyn_sort_by_key(|(_, fork)| fork.until);
        forks.into_iter().map(|(fork_id, _)| *fork_id).collect()
    }

    /// Returns whether there is capacity, after evicting a delivered MESSAGE if necessary. Such a
    /// MESSAGE is pending only for the UAs that have not responded, and those must not block new
    /// messages to the others.
    fn evict_delivered_if_full(&mut self, key: CallId) -> bool {
        let pending = self.pending_for_user(key);
        if pending.len() < PER_USER_MAX && self.bytes < BYTES_MAX {
            return true;
        }

        let delivered = pending.into_iter().find(|id| self.forks[id].is_delivered());
        let Some(fork_id) = delivered else {
            return false;
        };
        self.remove(fork_id);
        self.bytes < BYTES_MAX
    }

    /// Evicts the newest MESSAGE of the source that has most pending for this user, if that is more
    /// than the newcomer would have. Returns whether there is capacity now.
    fn evict_from_busiest_source(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        newcomer: &Flow,
    ) -> bool {
        let mut senders: BTreeMap<Net, Vec<ForkKey>> = BTreeMap::new();
        for fork_id in self.pending_for_user(key) {
            let source = Net::source(self.forks[&fork_id].message.flow.remote.ip());
            senders.entry(source).or_default().push(fork_id);
        }

        let newcomer_count = senders
            .get(&Net::source(newcomer.remote.ip()))
            .map_or(0, Vec::len)
            + 1;
        let latest = senders
            .values()
            .max_by_key(|ids| ids.len())
            .filter(|ids| ids.len() > newcomer_count)
            .and_then(|ids| ids.last());
        let Some(fork) = latest.and_then(|id| self.remove(*id)) else {
            return false;
        };

        let flow = &fork.message.flow;
        reject_unavailable(cx, &fork.request, flow);
        self.bytes < BYTES_MAX
    }

    fn remove(&mut self, fork_id: ForkKey) -> Option<Box<Fork>> {
        self.due.set(fork_id, None);
        let fork = self.forks.remove(&fork_id)?;
        self.bytes -= fork.size();
        Some(fork)
    }

    /// Sends a fork to the `recipients`. Once no branch is pending, removes it and responds to its
    /// sender.
    fn advance(
        &mut self,
        cx: &mut ShardContext,
        fork_id: ForkKey,
        recipients: Recipients,
        now: Instant,
    ) {
        let Some(fork) = self.forks.get_mut(&fork_id) else {
            return;
        };

        let is_owned = cx.cluster.owned(fork_id.user).is_active();
        let instance = fork.message.instance.as_deref();
        // An endpoint that is reconnecting or asleep must not miss its server's OPTIONS.
        if is_owned
            && fork.is_qualify()
            && fork.best.is_none()
            && self
                .reconnecting
                .check_endpoint(cx, fork_id.user, instance, now)
        {
            cx.sender().respond(&fork.request, &fork.message.flow, 200);
            self.remove(fork_id);
            return;
        }

        // A spare's NOTIFY that arrived before the endpoint's binding can be recognised only now.
        if is_owned
            && fork.branches.is_empty()
            && fork
                .message
                .is_notify_of_spare(cx, fork_id.user, &fork.request, now)
        {
            cx.sender().respond(&fork.request, &fork.message.flow, 200);
            self.remove(fork_id);
            return;
        }

        if is_owned && now < fork.until {
            let is_pending = fork.send(cx, fork_id, recipients, now);
            if is_pending {
                return;
            }
        }

        // A 2xx has already been forwarded. If the record has moved, its next owner responds.
        let removed = self.remove(fork_id);
        if let Some(fork) = removed.filter(|fork| is_owned && !fork.is_delivered()) {
            fork.respond(cx, fork_id.user);
        }
    }

    /// Handles a UA's response.
    pub(super) fn on_response(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        response: &Message,
        now: Instant,
    ) {
        if response.status() < Some(200) {
            return;
        }
        let Some(via) = upstream_via(response) else {
            return;
        };

        let fork_id = fork_key(cx, key, response, &via);
        let Some(fork) = self.forks.get_mut(&fork_id) else {
            return;
        };
        let Some(branch) = fork
            .branches
            .values_mut()
            .find(|branch| response.branch() == Some(&branch.id))
        else {
            return;
        };

        if Binding::is_unreached(response.status().unwrap_or_default(), branch.needs_push) {
            branch.is_unreachable = true;
            return;
        }
        branch.is_finished = true;

        let best = fork.best.as_ref();
        if best.is_none_or(|best| response_rank(response) < response_rank(best)) {
            fork.best = Some(response.clone());
            if fork.is_delivered() {
                fork.respond(cx, key);
            }
        }

        self.advance(cx, fork_id, Recipients::New, now);
    }

    /// Sends the pending MESSAGEs to any new bindings.
    pub(super) fn on_bindings_changed(&mut self, cx: &mut ShardContext, key: CallId, now: Instant) {
        for fork_id in self.pending_for_user(key) {
            self.advance(cx, fork_id, Recipients::New, now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        earliest([self.due.next(), self.reconnecting.next_deadline()])
    }

    /// Retransmits to the UAs that have not responded (RFC 3261 17.1.2.2).
    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        self.reconnecting.on_timeout(cx, now);
        for _ in 0..DUE_MAX {
            let Some(fork_id) = self.due.pop(now) else {
                return;
            };
            if let Some(fork) = self.forks.get_mut(&fork_id) {
                fork.interval = (fork.interval * 2).min(T2);
                self.due
                    .set(fork_id, Some((now + fork.interval).min(fork.until)));
            }
            self.advance(cx, fork_id, Recipients::Unresponsive, now);
        }
    }
}

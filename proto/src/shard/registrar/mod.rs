//! The registrar's location service. Each user's bindings are one named record (NAMES.md), which
//! only its owner changes.
//!
//! Every REGISTER reads, updates and writes that record, so any member can own it. All other state
//! here is lost with this member. The next owner rebuilds it from the record or from repeated
//! requests.
//!
//! The response to a REGISTER is held at the gate until the record is replicated. Other shards
//! reach the owner through the signals in [`requests`].
//!
//! A REGISTER that is proxied goes to a PBX's server first.

mod ingress;
mod liveness;
mod message_fork;
mod pushes;
mod qualify;
mod queue;
mod record;
mod requests;
mod server_outcome;
mod server_request;
mod spares;
mod stale_bindings;
mod waiting_calls;
mod webhook;

use callring_app::Phones;
use callring_base::error::SignalError;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::{CONTACTS_MAX, HELD_OUTPUTS_PER_CALL_MAX};
use callring_base::reason::Reason;
use callring_base::task::TaskOutcome;
use callring_base::time::Instant;
use callring_cluster::wire::RelayPayload;
use callring_sip::message::Message;
use callring_sip::registrar::{
    BindingChange, Bindings, PushParams, RegisterPolicy, aor_in, flow_to_bind, proxied,
};

pub(crate) use self::ingress::status_label;
use self::message_fork::MessageForks;
use self::pushes::Reminders;
pub(crate) use self::pushes::{PushReason, on_call_task_failed, push_task};
pub(crate) use self::queue::RegisterQueue;
pub(crate) use self::record::{
    BindingsMerge, describe, has_phone, keep_best_binding_per_ua, try_hold,
};
use self::record::{DUE_MAX, load_bindings, store_bindings, user_of};
pub use self::requests::unregister;
pub(crate) use self::requests::{
    AcceptedRegister, report_connection_lost, request_bindings, respond_not_registered,
    send_message, store_accepted,
};
use self::requests::{LIMIT_HEADER, RegistrarRequest};
pub(crate) use self::server_outcome::{ServerOutcome, ServerVerdict, is_transient};
use self::spares::Spares;
use self::stale_bindings::{StaleBinding, StaleBindings};
use self::waiting_calls::WaitingCalls;
use self::webhook::Webhook;
use super::common::{GatedOutput, RECORD_HEADER, Trigger, earliest};
use super::context::ShardContext;
use super::transport::build_stateless;

/// The longest expiry of a binding for which [`needs_server_connection`] holds.
const SERVER_CONNECTION_EXPIRY_S: u32 = 60;

/// The pending work for the users whose records this shard owns.
#[derive(Debug, Default)]
pub(crate) struct Registrar {
    /// The calls to notify when a user registers.
    waiting: WaitingCalls,
    /// The MESSAGEs and other proxied requests that are being forked to bindings.
    messages: MessageForks,
    /// The probes of bindings that a restarted UA may have left behind.
    stale: StaleBindings,
    /// The push notifications that make sleeping UAs refresh their bindings.
    reminders: Reminders,
    /// The reports of changed bindings to `events_url`.
    webhook: Webhook,
    /// The endpoints that a server of their PBX does not know.
    pub(crate) spares: Spares,
}

/// The user and the server's response for a REGISTER that was proxied to a server.
#[derive(Clone, Copy)]
struct Proxied<'a> {
    user: &'a str,
    outcome: Option<&'a ServerOutcome>,
}

/// A REGISTER to apply to a user's bindings.
struct Register<'a> {
    request: &'a Message,
    flow: &'a Flow,
    policy: RegisterPolicy,
    proxied: Option<Proxied<'a>>,
}

impl Registrar {
    /// Handles a request for a user whose record this shard owns.
    pub(crate) fn on_request(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        body: &[u8],
        now: Instant,
    ) -> Result<(), SignalError> {
        let load = |cx: &ShardContext| load_bindings(cx, key, now).unwrap_or_default();
        let body = body.strip_prefix(RelayPayload::CREATE).unwrap_or(body);
        let (request, rest) = postcard::take_from_bytes(body).map_err(|_| SignalError::NoCall)?;

        match request {
            RegistrarRequest::Phones { call, user } => {
                self.waiting.add(key, call, now);
                send_bindings(cx, key, &load(cx), call, user, now);
            }
            RegistrarRequest::Accepted(accepted) => {
                // The outcome follows the request. The endpoint is registered even without it.
                let outcome: Option<ServerOutcome> = postcard::from_bytes(rest).unwrap_or_else(|error| {
tracing::warn!(%key, %error, "cannot decode a server's response to a REGISTER");
None
});
                self.on_accepted(cx, key, accepted, outcome.as_ref(), now)?;
            }
            RegistrarRequest::Gone { flow } => {
                let mut bindings = load(cx);
                if bindings.mark_lost(flow) {
                    if proxied::is_proxied(user_of(&bindings)) {
                        self.messages
                            .reconnecting
                            .on_connection_lost(key, flow, now);
                    }
                    cx.cluster.owned_mut(key).store_state(bindings.write(), now);
                }
            }
            RegistrarRequest::Unbind { uri } => {
                let mut bindings = load(cx);
                if bindings.unbind(uri.as_deref()) == 0 {
                    return Err(SignalError::NoCall);
                }
                bindings.is_unreported = webhook::is_enabled(cx);
                store_bindings(cx, key, &bindings, now);
                self.schedule(cx, key, &bindings, now);
            }
            RegistrarRequest::TokenRejected(id) => {
                let mut bindings = load(cx);
                if bindings.remove_token(id) {
                    let user = user_of(&bindings);
                    tracing::info!(user, "removing a push token that `push_url` has rejected");
                    bindings.is_unreported = webhook::is_enabled(cx);
                    store_bindings(cx, key, &bindings, now);
                    self.schedule(cx, key, &bindings, now);
                    self.notify_waiters(cx, key, &bindings, now);
                }
            }
            RegistrarRequest::Refresh { flow, bytes } => {
                let request = Message::parse(bytes).map_err(|_| SignalError::NoCall)?;
                if load(cx).is_refreshed_by(&request, &flow) {
                    // The credentials could not be checked, so the REGISTER is not `proven` and may
                    // only refresh. It adds no binding, so the user's limit does not matter.
                    let mut policy = policy_for(cx, &flow, Some(CONTACTS_MAX));
                    policy.proven = false;
                    let register = Register {
                        request: &request,
                        flow: &flow,
                        policy,
                        proxied: None,
                    };
                    self.register(cx, key, register, now);
                } else {
                    cx.authenticator().reject_unverifiable(&request, &flow);
                }
            }
            RegistrarRequest::Message(forwarded) => {
                self.spares.on_request(cx, key, &forwarded, now);
                self.messages.on_message(cx, key, forwarded, now);
            }
        }

        Ok(())
    }

    /// Handles a REGISTER that was proxied to a server, and is to be answered with 200.
    fn on_accepted(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        accepted: AcceptedRegister,
        outcome: Option<&ServerOutcome>,
        now: Instant,
    ) -> Result<(), SignalError> {
        let request = Message::parse(accepted.bytes).map_err(|_| SignalError::NoCall)?;
        let flow = &accepted.flow;
        self.stale
            .on_message(key, &request, &flow_to_bind(&request, flow));

        let mut policy = policy_for(cx, flow, Some(CONTACTS_MAX));
        let binding_s = match outcome {
            Some(outcome) => outcome.binding_s,
            None => Some(accepted.max_s),
        };
        // `binding_s` is `None` unless the server that gets the calls has accepted the REGISTER, or
        // a spare server has accepted it for an endpoint that is woken by push. Any other REGISTER
        // must not shorten the binding. Clearing `proven` prevents that.
        policy.proven = binding_s.is_some();

        // The server has decided the expiry, so it replaces the registrar's own limits.
        let rules = &mut policy.rules;
        let max_s = binding_s.unwrap_or(accepted.max_s);
        rules.default_s = max_s;
        rules.max_s = max_s;
        rules.replaces = true;
        if needs_server_connection(cx, &accepted.user, &request, flow) {
            rules.max_s = rules.max_s.min(SERVER_CONNECTION_EXPIRY_S);
        }
        rules.min_s = rules.min_s.min(rules.max_s).min(accepted.requested_s);

        let proxied = Proxied {
            user: &accepted.user,
            outcome,
        };
        let register = Register {
            request: &request,
            flow,
            policy,
            proxied: Some(proxied),
        };
        self.register(cx, key, register, now);
        Ok(())
    }

    /// Handles a REGISTER for a user, or a response from one of the user's UAs.
    pub(crate) fn on_sip(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        message: &Message,
        flow: &Flow,
        now: Instant,
    ) {
        if !message.is_request() {
            self.stale.on_message(key, message, flow);
            self.spares.on_response(key, message, now);
            return self.messages.on_response(cx, key, message, now);
        }

        self.stale
            .on_message(key, message, &flow_to_bind(message, flow));
        let limit = message.header_named(LIMIT_HEADER);
        let policy = policy_for(cx, flow, limit.and_then(|max| max.parse().ok()));
        let register = Register {
            request: message,
            flow,
            policy,
            proxied: None,
        };
        self.register(cx, key, register, now);
    }

    /// Applies a REGISTER to the user's bindings, and responds through the gate.
    fn register(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        register: Register<'_>,
        now: Instant,
    ) {
        let Register {
            request,
            flow,
            policy,
            proxied,
        } = register;
        if cx.cluster.owned(key).held() >= HELD_OUTPUTS_PER_CALL_MAX {
            // The UA will retransmit.
            return cx.stats.rejected.count("held_outputs");
        }

        let users = cx.auth.users.as_ref();
        let aor = proxied
            .map(|proxied| format!("sip:{}", proxied.user))
            .or_else(|| aor_in(request, users?.domains()))
            .unwrap_or_default();

        let mut bindings = load_bindings(cx, key, now).unwrap_or_default();
        bindings.belongs_to(&aor);

        // The webhook gets a post if bindings have expired, or if the REGISTER changes the others.
        let has_webhook = webhook::is_enabled(cx);
        let has_expired = has_webhook && bindings.sweep();
        let hash_before = has_webhook.then(|| bindings.fingerprint());

        // A UA that registers over a connection may have abandoned another one.
        let bindings_before = flow.is_stream().then(|| bindings.current());
        let is_lost = |flow: &Flow| cx.node.is_connection_lost(flow);
        // `take` applies the REGISTER to the bindings.
        let mut response = bindings.apply(request, flow, policy, is_lost);
        if let Some(outcome) = proxied.and_then(|proxied| proxied.outcome) {
            outcome.apply(&mut bindings, request, &mut response);
        }
        server_outcome::forget_unbound(&mut bindings);

        let status = response.status;
        let reason = response.reason;
        let mut fields = response.fields;
        if proxied.is_some() {
            fields.push((RECORD_HEADER, key.to_string()));
        }

        let mut change = response.change;
        if has_expired || hash_before.is_some_and(|hash| hash != bindings.fingerprint()) {
            bindings.is_unreported = true;
            change = BindingChange::Fresh;
        }
        // A `Quiet` change is only stored here. A `Fresh` one is replicated.
        match change {
            BindingChange::None => {}
            BindingChange::Quiet => cx.cluster.owned_mut(key).store_state(bindings.write(), now),
            BindingChange::Fresh => store_bindings(cx, key, &bindings, now),
        }
        if change == BindingChange::Fresh
            && let Some(before) = bindings_before
        {
            cx.sender()
                .close_abandoned(before, &bindings.current(), key, now);
        }

        cx.stats.registers.count(status_label(status));
        // A 423 is the normal negotiation of the expiry.
        if status >= 400 && status != 423 {
            let code = match status {
                403 | 503 => Reason::Limit,
                _ => Reason::InvalidRequest,
            };
            cx.admission()
                .log_uncharged_rejection(request, flow, status, code);
        }

        let built = build_stateless(&cx.ids.sealer, request, flow, status, reason, &fields);
        if let Some((flow, bytes)) = built {
            GatedOutput::Stateless(flow, bytes).hold(&mut cx.cluster, key, Trigger::Input, now);
        }

        self.schedule(cx, key, &bindings, now);
        if change == BindingChange::Fresh {
            let bound = flow_to_bind(request, flow);
            self.stale.on_registered(cx, key, &bindings, &bound, now);
            self.notify_waiters(cx, key, &bindings, now);
        }
    }

    /// Resumes the previous owner's pending work for a record that this shard has taken over.
    pub(crate) fn on_owned(&mut self, cx: &ShardContext, key: CallId, now: Instant) {
        if let Some(bindings) = load_bindings(cx, key, now) {
            if proxied::is_proxied(user_of(&bindings)) {
                self.reminders.on_owned(cx, key, &bindings, now);
                self.messages.reconnecting.on_owned(cx, key, &bindings, now);
            }
            self.schedule(cx, key, &bindings, now);
        }
    }

    /// Handles bindings that a merge with another member's record has added.
    pub(crate) fn on_merged(&mut self, cx: &mut ShardContext, key: CallId, now: Instant) {
        let Some(mut bindings) = load_bindings(cx, key, now) else {
            return;
        };

        if webhook::is_enabled(cx) && !bindings.is_unreported {
            bindings.is_unreported = true;
            store_bindings(cx, key, &bindings, now);
        }
        self.schedule(cx, key, &bindings, now);
        self.notify_waiters(cx, key, &bindings, now);
    }

    /// Notifies the waiting calls and MESSAGEs that there may be a new binding.
    fn notify_waiters(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        bindings: &Bindings,
        now: Instant,
    ) {
        for call in self.waiting.of(key, now) {
            send_bindings(cx, key, bindings, call, user_of(bindings).to_owned(), now);
        }
        self.messages.on_bindings_changed(cx, key, now);
    }

    /// Updates the timers that depend on a user's bindings.
    fn schedule(&mut self, cx: &ShardContext, key: CallId, bindings: &Bindings, now: Instant) {
        self.spares.schedule(key, bindings, now);
        self.webhook.schedule(cx, key, bindings, now);
        self.reminders.schedule(cx, key, bindings, now);
    }

    /// Handles the outcome of a push or webhook request.
    pub(crate) fn on_task_done(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        number: u32,
        outcome: &TaskOutcome,
        now: Instant,
    ) {
        if number >= pushes::FIRST_TASK_NUMBER {
            pushes::on_done(cx, key, number, outcome, now);
        } else {
            self.webhook.on_done(cx, key, number, outcome, now);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        earliest([
            self.messages.next_deadline(),
            self.stale.next_deadline(),
            self.reminders.next_deadline(),
            self.webhook.next_deadline(),
            self.spares.next_deadline(),
        ])
    }

    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        self.messages.on_timeout(cx, now);
        self.reminders.on_timeout(cx, now);
        self.webhook.on_timeout(cx, now);
        self.spares.on_timeout(cx, now);

        for _ in 0..DUE_MAX {
            if self.stale.next_deadline().is_none_or(|at| at > now) {
                break;
            }
            if let Some(StaleBinding {
                key,
                old_flow,
                new_flow,
            }) = self.stale.poll(cx, now)
                && let Some(mut bindings) = load_bindings(cx, key, now)
                && bindings.replace(&old_flow, &new_flow)
            {
                bindings.is_unreported = webhook::is_enabled(cx);
                store_bindings(cx, key, &bindings, now);
                self.schedule(cx, key, &bindings, now);
            }
        }
    }
}

/// Returns whether the UA must refresh often, because its registration depends on our connection to
/// its server. The server drops the registration when that connection closes, and the UA cannot
/// notice this. A UA that needs push notifications cannot refresh often, and is exempt.
fn needs_server_connection(cx: &ShardContext, user: &str, request: &Message, flow: &Flow) -> bool {
    let rules = proxied::server_peer(user).and_then(|peer| cx.apps.pbx_rules().get(peer));
    let push = || PushParams::of(request.contact()?.uri.as_str());
    flow.is_stream()
        && rules.is_some_and(|rules| rules.keeps_transport_of(user))
        && push().is_none()
}

/// Returns the rules for a REGISTER from `flow`, with the user's binding limit `contacts`.
fn policy_for(cx: &ShardContext, flow: &Flow, contacts: Option<usize>) -> RegisterPolicy {
    let apps = &cx.apps;
    let mut rules = apps.registration_limits().unwrap_or_default();
    rules.contacts = contacts.map_or(rules.contacts, |max| max.min(CONTACTS_MAX));
    RegisterPolicy {
        rules,
        pushes: apps.urls().push.is_some(),
        proven: true,
        by_peer: cx.peer_of(flow).is_some(),
    }
}

/// Sends the bindings to a call. They pass through the gate, which confirms with the replicas that
/// no other member has taken the record over and changed it (NAMES.md N9).
fn send_bindings(
    cx: &mut ShardContext,
    key: CallId,
    bindings: &Bindings,
    call: CallId,
    user: String,
    now: Instant,
) {
    let phones = pushes::wakeable_bindings(cx, bindings);
    let signal = GatedOutput::Signal(call, Phones { user, phones }.body());
    signal.hold(&mut cx.cluster, key, Trigger::Input, now);
}

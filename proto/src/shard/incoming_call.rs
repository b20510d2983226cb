//! Creates a call from an initial INVITE: authentication, admission and the INVITE reservation
//! (SIP.md S3.1 to S3.3).
//!
//! Retransmissions of one INVITE may reach several members. Each creates a call at once, and posts
//! a *reservation* to the *arbiters*, which are the first members on the hash ring at the position
//! of the Call-ID. They grant only one. If ours is denied, the requests received so far are
//! forwarded to the winning call.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use callring_app::internal_dialog::{APPLICATION_FIELD, is_internal};
use callring_app::{AnyApp, Source};
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::HELD_OUTPUTS_MAX;
use callring_base::reason::Reason;
use callring_base::time::Instant;
use callring_cluster::AUTHENTICATED;
use callring_cluster::policy::AlonePolicy;
use callring_cluster::wire::{self, Reservation, ReservationResult};
use callring_sip::call::SipCall;
use callring_sip::digest::AuthResult;
use callring_sip::leg::reply_flow;
use callring_sip::message::Message;
use callring_sip::transaction::key::TransactionKey;
use callring_sip::write::ResponseBuilder;
use serde::{Deserialize, Serialize};

use super::auth::LookupStatus;
use super::call_state::{ActiveCall, IndexEntry, PendingSetup, SendBudget, SourceHash};
use super::calls::{CallTable, DeniedCall};
use super::context::ShardContext;
use crate::io::Step;
use crate::shard::common::codec;

/// An INVITE that may start a call.
pub(crate) struct InitialInvite {
    pub(crate) transaction: TransactionKey,
    pub(crate) flow: Flow,
    pub(crate) invite: Message,
    /// The lost call that this transaction belonged to, and that the new call replaces.
    pub(crate) replaces: Option<CallId>,
}

/// The final response, with its flow, that is sent if the owner fails during setup (SIP.md S3.3).
#[derive(Serialize, Deserialize)]
struct FallbackResponse {
    flow: Flow,
    bytes: Bytes,
}

/// Creates the call and posts its reservation. Returns `None` if the INVITE was rejected,
/// challenged or is waiting for a user lookup.
pub(crate) fn create(
    cx: &mut ShardContext,
    calls: &CallTable,
    initial: InitialInvite,
    now: Instant,
) -> Option<(CallId, Box<ActiveCall>)> {
    let invite = &initial.invite;
    let flow = &initial.flow;
    let selected = select_app(cx, invite, flow)?;

    let is_anonymous = selected.user.is_none() && !is_internal(flow);
    let is_unverified = is_anonymous && cx.apps.is_unverified(invite, cx.peers.source_of(flow));
    if is_unverified && let Err(label) = cx.admission().admit_unverified(invite, flow, now) {
        cx.reject_unavailable(invite, flow, label);
        return None;
    }

    let authenticated = selected.nonce_hash.is_some();
    cx.stats.calls_offered += 1;
    let call_id = invite.call_id();
    let position = cx.ids.keyed_hash(call_id);
    let nonce = cx.ids.random_nonce();
    let traced = cx
        .tracer
        .matches_message(&cx.apps, &cx.peers, position, invite, flow);
    let key = CallId { position, nonce }.traced(traced);

    let reservation = reservation_for(cx, key, &initial, selected.nonce_hash);
    if cx.cluster.setup().is_merged_here(&reservation) {
        reject_duplicate(cx, invite, flow, authenticated);
        return None;
    }

    let source = calls.source_hash(flow.remote.ip());
    let exceeded_limit = if cx.is_legless_limit_reached(calls.legless()) && selected.app.lingers() {
        Some("legless_calls")
    } else {
        exceeded_call_limit(cx, calls, source, &reservation, &initial)
    };
    if let Some(reason) = exceeded_limit {
        cx.reject_unavailable(invite, flow, reason);
        return None;
    }

    let tag = cx.ids.seal_tag(key, call_id);
    // The arbiters send this 500 if this member fails before the call has a record.
    let fallback = if cx.cluster.setup().has_other_arbiters(position) {
        encode_fallback(invite, flow, &tag)
    } else {
        Bytes::new()
    };

    if traced {
        let app = selected.app.name().to_owned();
        cx.trace_step(key, Step::Started { app });
    }
    cx.cluster.owned_mut(key).register(now);
    let reservation = Reservation {
        fallback_response: fallback,
        ..reservation
    };
    cx.cluster.setup_mut().reserve_invite(reservation, now);

    let setup = PendingSetup {
        invite: Some((flow.clone(), invite.bytes().clone())),
        authenticated,
        ..PendingSetup::default()
    };
    let budget = if is_anonymous {
        SendBudget::of(cx, invite, flow)
    } else {
        None
    };
    let sip = SipCall::incoming(initial.invite, flow, &tag, now);
    let mut call = Box::new(ActiveCall::new(sip, selected.app, &cx.apps, now));
    if call.accounting.cdr.is_some()
        && let Some(peer) = cx.peer_of(flow)
    {
        call.accounting.on_peer(call.sip.first_id(), peer);
    }

    call.replicates_early = selected.replicates_early;
    call.send_budget = budget;
    let first = call.sip.first_id();
    call.user = selected.user.map(|user| Box::new((first, user)));
    call.pending_setup = Some(Box::new(setup));
    call.index = IndexEntry::new(Some(initial.transaction), source);
    Some((key, call))
}

/// Builds the reservation by which the arbiters recognise other calls for the same INVITE. Equal
/// `transaction` hashes mean a retransmission. Equal `attempt` and `target` hashes mean a merged
/// request or, if the caller has authenticated, a second use of its nonce (SIP.md S3.2).
fn reservation_for(
    cx: &ShardContext,
    key: CallId,
    initial: &InitialInvite,
    nonce_hash: Option<u64>,
) -> Reservation {
    let sealer = &cx.ids.sealer;
    let invite = &initial.invite;
    let low_bits =
        |hash: u128| u64::try_from(hash & u128::from(u64::MAX)).expect("64 bits are left");
    let attempt = sealer.fingerprint(&[
        b"attempt",
        invite.call_id().as_bytes(),
        invite.from_tag().unwrap_or_default().as_bytes(),
        &invite.cseq_number().to_be_bytes(),
    ]);
    let target = [b"target".as_slice(), invite.request_uri().as_bytes()];

    Reservation {
        key,
        transaction: cx.ids.transaction_hash(&initial.transaction),
        attempt: nonce_hash.unwrap_or(low_bits(attempt)),
        target: nonce_hash.map_or_else(|| low_bits(sealer.fingerprint(&target)), |_| AUTHENTICATED),
        // The lost call that this one replaces, if any.
        replaces: initial.replaces,
        // The fallback response, which `create` adds.
        fallback_response: Bytes::new(),
    }
}

/// Rejects a merged request (RFC 3261 8.2.2.2). If it reuses another call's credentials, it is
/// challenged again: a sender that knows the password can respond (FLOWS.md F8.4).
fn reject_duplicate(cx: &mut ShardContext, invite: &Message, flow: &Flow, authenticated: bool) {
    let mut auth = cx.authenticator();
    if authenticated && auth.challenge(invite, flow, &AuthResult::Stale) {
        return cx
            .admission()
            .charge_and_log_rejection(invite, flow, 401, "replayed");
    }
    cx.reject(invite, flow, 482, "merged");
}

/// The application and the authenticated user of a new call.
pub(crate) struct SelectedApp {
    pub(crate) app: Arc<dyn AnyApp>,
    /// Whether the call is replicated from the start. `None` follows the policy.
    pub(crate) replicates_early: Option<bool>,
    /// The authenticated user.
    pub(crate) user: Option<String>,
    /// A hash of the nonce that the user responded to.
    nonce_hash: Option<u64>,
}

/// Why no application serves a request.
enum NotServed {
    /// The sender claims an identity that it may not use.
    Impersonation,
    /// The selection of the application has panicked.
    Panic,
    /// The selection of the application has returned this status. A 401 requests a challenge.
    Status(u16),
}

impl NotServed {
    /// Sends the rejection or challenge. `auth` is the result of the request's authentication.
    fn respond(self, cx: &mut ShardContext, request: &Message, flow: &Flow, auth: &AuthResult) {
        let (status, reason) = match self {
            Self::Impersonation => (403, Reason::Forbidden),
            Self::Panic => (500, Reason::ApplicationFailed),
            Self::Status(status) => {
                let is_challenged =
                    status == 401 && cx.authenticator().challenge(request, flow, auth);
                if !is_challenged {
                    cx.reject(request, flow, status, "not_served");
                }
                return;
            }
        };

        cx.admission()
            .charge_and_log_rejection_as(request, flow, status, "not_served", reason);
        cx.sender().respond(request, flow, status);
    }
}

/// Authenticates `request` and selects its application. Returns `None` if the request was rejected,
/// challenged or is waiting for a user lookup.
pub(crate) fn select_app(
    cx: &mut ShardContext,
    request: &Message,
    flow: &Flow,
) -> Option<SelectedApp> {
    if is_internal(flow) {
        return select_named_app(cx, request, flow);
    }
    if cx.authenticator().look_up_user_or_reject(request, flow) != LookupStatus::Ready {
        return None;
    }

    let (auth, user) = cx.authenticator().authenticate(request, flow);
    let source = Source {
        user: user.as_deref(),
        ..cx.peers.source_of(flow)
    };

    let choose = || {
        let apps = &cx.apps;
        let sealer = &cx.ids.sealer;
        if cx
            .auth
            .is_impersonating(apps, sealer, request, flow, source)
        {
            return Err(NotServed::Impersonation);
        }
        match cx.apps.choose(request, source) {
            Ok((app, replicates_early)) => Ok((Arc::clone(app), replicates_early)),
            Err(status) => Err(NotServed::Status(status)),
        }
    };
    let chosen = catch_unwind(AssertUnwindSafe(choose)).unwrap_or_else(|_| {
        tracing::error!("panic while choosing an application; rejecting the call with 500");
        Err(NotServed::Panic)
    });

    let nonce_hash = match auth {
        AuthResult::Known { nonce, .. } => Some(nonce),
        _ => None,
    };
    match chosen {
        Ok((app, replicates_early)) => Some(SelectedApp {
            app,
            replicates_early,
            user,
            nonce_hash,
        }),
        Err(not_served) => {
            not_served.respond(cx, request, flow, &auth);
            None
        }
    }
}

/// Selects the application that an internal INVITE names. The call that has sent it has checked the
/// rights (SIP.md S7.3).
fn select_named_app(cx: &mut ShardContext, invite: &Message, flow: &Flow) -> Option<SelectedApp> {
    let name = invite.header_named(APPLICATION_FIELD);
    let Some(app) = cx.apps.named_or_default(name).cloned() else {
        cx.reject(invite, flow, 404, "not_served");
        return None;
    };

    Some(SelectedApp {
        app,
        replicates_early: Some(true),
        user: None,
        nonce_hash: None,
    })
}

/// Returns the counter label of the limit that prevents this call, if any.
fn exceeded_call_limit(
    cx: &mut ShardContext,
    calls: &CallTable,
    source: SourceHash,
    reservation: &Reservation,
    initial: &InitialInvite,
) -> Option<&'static str> {
    let cluster = &cx.cluster;
    let policy = &cx.policy;
    if calls.at_position(reservation.key.position) >= policy.calls_per_position {
        return Some("calls_per_position");
    }
    if policy.alone == AlonePolicy::Refuse && cluster.connectivity().is_alone(reservation.key) {
        return Some("alone");
    }

    // Established calls have priority: their requests wait at the gate, while new calls are
    // rejected. A heavy source is rejected earlier, when the gate is three quarters full.
    let InitialInvite { flow, invite, .. } = initial;
    let held = cluster.held_total();
    let is_gate_crowded = held >= HELD_OUTPUTS_MAX / 4 * 3;
    if held >= HELD_OUTPUTS_MAX || (is_gate_crowded && cx.admission_state.is_heavy(flow)) {
        return Some("gate");
    }

    let load = calls.load(source);
    calls
        .exceeded_setup_limit(source)
        .or_else(|| cx.admission().check_capacity(flow, invite, load))
}

/// Forwards the requests of a denied call to the call that won, or rejects a merged INVITE.
pub(crate) fn forward_to_winner(
    cx: &mut ShardContext,
    denied: DeniedCall,
    result: ReservationResult,
    now: Instant,
) {
    let DeniedCall { setup, transaction } = denied;
    match result {
        ReservationResult::Taken { key, owner } => {
            if let (Some(transaction), Some(invite)) = (transaction, setup.invite) {
                let hash = cx.ids.transaction_hash(&transaction);
                cx.cluster
                    .setup_mut()
                    .route_invite(hash, (key, owner), invite, now);
            }
            for (flow, bytes) in setup.buffered {
                let message = wire::RelayPayload::Sip { flow, bytes };
                cx.cluster
                    .setup_mut()
                    .route_towards(key, owner, message, now);
            }
        }
        ReservationResult::Merged => {
            if let Some((flow, bytes)) = setup.invite
                && let Ok(invite) = Message::parse(bytes)
            {
                reject_duplicate(cx, &invite, &flow, setup.authenticated);
            }
        }
        ReservationResult::Ended | ReservationResult::Granted => {}
    }
}

/// Sends the fallback response of a call whose owner failed before the call had a record.
pub(crate) fn send_fallback(cx: &mut ShardContext, key: CallId, fallback: &[u8]) {
    if let Ok(FallbackResponse { flow, bytes }) = postcard::from_bytes(fallback) {
        // The response has the request's method, Call-ID and parties.
        if let Ok(response) = Message::parse(bytes.clone()) {
            cx.admission()
                .log_uncharged_rejection(&response, &flow, 500, Reason::OwnerFailed);
        }
        cx.sender().send_sip(Some(key), flow, bytes);
    }
}

/// Responds to an INVITE that this member has given up while it was cut off (SIP.md S3.8), unless
/// its caller still retransmits it, or it has arrived through another node, which forwards it to
/// another member.
pub(crate) fn reject_given_up_invite(
    cx: &mut ShardContext,
    key: CallId,
    setup: &PendingSetup,
    has_responded: bool,
    fallback: &[u8],
) {
    let me = cx.node.me().node;
    // A caller does not retransmit on a connection, or after it has received a response.
    let may_have_stopped = has_responded || cx.cluster.owned(key).is_unreplicated();
    let is_due = |response: FallbackResponse| {
        response.flow.ingress == me && (may_have_stopped || response.flow.is_stream())
    };

    match &setup.invite {
        // The reservation was granted before, so the caller may know the To tag. It gets the same
        // response as from the arbiters.
        None if postcard::from_bytes(fallback).is_ok_and(is_due) => {
            send_fallback(cx, key, fallback);
        }
        Some((flow, bytes)) if flow.ingress == me && flow.is_stream() => {
            if let Ok(invite) = Message::parse(bytes.clone()) {
                cx.reject_unavailable(&invite, flow, "cut_off");
            }
        }
        _ => cx.stats.rejected.count("cut_off"),
    }
}

/// Encodes the [`FallbackResponse`] for an INVITE. Empty bytes mean that there is none.
fn encode_fallback(invite: &Message, flow: &Flow, tag: &str) -> Bytes {
    let response = ResponseBuilder::new(invite, 500).source(flow.remote);
    let Ok(bytes) = response.to_tag(tag).build() else {
        return Bytes::new();
    };
    let flow = reply_flow(invite, flow);
    codec::encode(&FallbackResponse { flow, bytes }).into()
}

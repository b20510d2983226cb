//! Passes digest challenges from a route's servers to the caller, and the caller's credentials back
//! to the server that issued the challenge (SIP.md S14).
//!
//! The INVITE with credentials starts a new call, for which load balancing could choose a server
//! that does not know the nonce. Each forwarded challenge is therefore marked with the ID of its
//! server. The mark returns in the credentials, selects that server, and is removed before the
//! INVITE is forwarded. It is unrelated to the marks that pair requests with their responses.
//!
//! A caller is *unverified* if callring has not identified it and leaves that to the servers.

use callring_app::{Command, Dial, EndedBy, Message, Reason, Reply, Source};
use callring_base::sort::DynSort as _;
use callring_sip::digest::relay::{
    DigestRelay, LoginOutcome, is_challenge, rejects_login, server_id,
};
use callring_sip::header::HeaderName;

use super::state::Call;
use crate::common::peer_table;
use crate::routing::{Plan, Router};

/// Returns the source of the caller's leg, whichever leg is the current one.
fn caller_source<'a>(call: &Call<'a>) -> Source<'a> {
    let context = call.context();
    let leg = context.legs.leg(call.state.caller);
    let flow = &leg.unwrap_or_else(|| context.legs.first()).dialog().flow;
    let user = context.user.filter(|(leg, _)| *leg == call.state.caller);

    Source {
        user: user.map(|(_, user)| user.as_str()),
        ..peer_table(call).source_of(flow)
    }
}

fn digest_relay<'a>(call: &Call<'a>, invite: &'a Message) -> DigestRelay<'a> {
    DigestRelay {
        sealer: call.context().sealer,
        recent: &peer_table(call).challenges,
        request: invite,
        source: caller_source(call).address,
    }
}

/// Returns whether only the route's servers authenticate the caller.
pub(super) fn is_unverified(router: &dyn Router, call: &Call<'_>, invite: &Message) -> bool {
    router.is_caller_unverified(invite, caller_source(call))
}

/// Returns the targets of an INVITE that has credentials, with their server first.
pub(super) fn targets_of_retry(
    call: &Call<'_>,
    invite: &Message,
    plan: &Plan,
) -> Option<Vec<String>> {
    let credentials = digest_relay(call, invite).credentials()?;
    if !credentials.is_retry && !plan.is_load_balanced() {
        return None;
    }

    let is_issuer = |target: &String| server_id(target) == credentials.server;
    let mut targets = plan.ordered_targets(call.id().nonce);
    targets.dyn_sort_by_key(|target| !is_issuer(target));

    let has_issuer = targets.first().is_some_and(is_issuer);
    has_issuer.then_some(targets)
}

/// Drops the other targets if the caller has credentials for the first. Otherwise a rejection by
/// that server would lead to a challenge from the next. The caller would receive the challenge in
/// place of the rejection, and would go back and forth between the servers.
pub(super) fn drop_other_targets(call: &mut Call<'_>, invite: &Message) {
    if let Some(first) = call.state.targets.first()
        && let Some(credentials) = digest_relay(call, invite).credentials()
        && credentials.server == server_id(first)
        && !call.is_target_down(first)
    {
        call.state.targets.truncate(1);
    }
}

/// Removes from an outgoing INVITE the credentials that are marked for other servers, and the mark
/// from those for its target. For an unverified caller, credentials without a mark are removed too.
pub(super) fn select_credentials(
    router: &dyn Router,
    call: &Call<'_>,
    invite: &Message,
    dial: &mut Dial,
) {
    let names = [HeaderName::Authorization, HeaderName::ProxyAuthorization];
    if names.iter().any(|name| invite.header(*name).is_some()) {
        let server = server_id(&dial.target);
        let removes_unmarked = is_unverified(router, call, invite);
        digest_relay(call, invite).unmark(&mut dial.headers, server, removes_unmarked);
    }
}

/// Handles a server's final response to the caller's INVITE. `reply` is the caller's copy.
pub(super) fn on_response(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    response: &Message,
    reply: &mut Reply,
) {
    let digest_relay = digest_relay(call, invite);
    let server = server_id(&call.state.current_target);
    let credentials = digest_relay.credentials_for(server);
    let is_challenged = matches!(reply.status, 401 | 407);
    if credentials.is_none() && !is_challenged {
        return;
    }

    let source = caller_source(call);
    let is_unverified = is_unverified(router, call, invite);
    // Only the server can check this caller's password, so report its verdict to the core.
    if is_unverified {
        let is_rejected = credentials.is_some() && rejects_login(response);
        if let Some((credentials, outcome)) = credentials.zip(LoginOutcome::of(response)) {
            let mut call = call.at(call.state.caller);
            call.push_command(Command::LoginOutcome(credentials.login, outcome));
        }
        if is_challenged {
            let reason = if is_rejected {
                Reason::WrongPassword
            } else {
                Reason::Challenged
            };
            call.explain_failure(reply.status, reason.by(EndedBy::Callee));
        }
    }

    // Mark the challenges, so that the INVITE with credentials returns to this server.
    let spreads = |plan: Plan| plan.is_load_balanced();
    if is_challenged && (is_unverified || router.route(invite, source).is_ok_and(spreads)) {
        for (name, value) in &mut reply.headers {
            if is_challenge(HeaderName::from_bytes(name.as_bytes())) {
                *value = digest_relay.mark_challenge(value, server);
            }
        }
        for key in digest_relay.retry_keys(response) {
            call.push_command(Command::ServerChallenge(key, server));
        }
    }
}

//! Call forwarding by a callee's 3xx response (SIP.md S13). For a callee whose transfers callring
//! *executes*, callring dials the new target itself, and does not pass the 3xx to the caller. The
//! Contact is routed as if that callee had dialled it, so the caller gets no address that it cannot
//! use.
//!
//! A route that follows redirects dials the Contacts as they are, if that gives the callee no right
//! that it lacks. Otherwise its redirect is executed in the same way.

use callring_app::{Command, Message, Reply, Source, Task};
use callring_base::cdr::{CdrTransfer, TransferKind};
use callring_sip::dialog::next_hop_of;
use callring_sip::{HeaderName, Uri};

use super::legs::dialled_user;
use super::state::Call;
use super::{forking, plan, transfer};
use crate::common::{is_among, uri_of};
use crate::routing::synthetic_invite::invite_for;
use crate::routing::{AddressField, HeaderPolicy, Router};

/// The maximum number of times that one call or transfer is forwarded.
const FORWARDS_MAX: u8 = 5;

/// The outcome of a 3xx that callring has executed.
pub(super) enum Forwarding {
    /// The call has a new route. The task of its webhook, if any, must run before dialling.
    Routed { webhook: Option<Task> },
    /// These Contacts are tried before the call's remaining targets.
    Followed(Vec<String>),
    /// The current target fails with this response.
    Failed(Reply),
}

/// Follows or executes the current leg's `response`. Returns `None` if that is no 3xx, or if it is
/// passed to the caller.
pub(super) fn on_redirect(
    router: &dyn Router,
    call: &mut Call<'_>,
    response: &Message,
    invite: &Message,
) -> Option<Forwarding> {
    let status = response
        .status()
        .filter(|status| (300..400).contains(status))?;
    let user = dialled_user(call.state);
    let source = Source {
        user: user.as_deref(),
        ..call.source()
    };
    let forwarder = transfer::address_of(call, user.as_deref());

    // A phone's redirect concerns all forks, so it is never followed in place of one of them.
    let candidates = if call.state.is_fork(call.dialled()) {
        Vec::new()
    } else {
        let history = &call.state.redirect_history;
        history.redirect_targets(router, response)
    };
    let (followed, routed): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|contact| may_follow(router, call, contact, &forwarder, source));
    if !followed.is_empty() {
        return Some(Forwarding::Followed(followed));
    }
    if routed.is_empty() && !transfer::executes_redirect(router, call, source) {
        return None;
    }

    // 305 names a proxy and 380 another service, to which callring cannot route a call.
    if status > 302 {
        transfer::warn(
            call,
            &format!("{forwarder} has redirected the call with {status}"),
        );
        return Some(Forwarding::Failed(Reply::new(480)));
    }

    let contact = response.contact();
    let first_contact = contact
        .as_ref()
        .map_or("", |contact| contact.uri.without_headers());
    let to = routed.first().map_or(first_contact, String::as_str);
    // A route can select forwarded calls by this field.
    let diversion = format!("{forwarder};reason={}", reason_of(response));
    let fields = vec![("Diversion".to_owned(), diversion)];
    let request = invite_for(to, &forwarder, &fields, &[]);
    // A loop through a carrier returns as a new call, with the count in Diversion.
    let forwards = diversion_count(invite).saturating_add(call.state.forwards);
    let routed = match &request {
        _ if forwards >= FORWARDS_MAX => Err(Reply::new(482)),
        Some(request) => plan::route_and_apply(router, call, request, source, invite),
        None => Err(Reply::new(400)),
    };

    let status = match &routed {
        Ok(_) => 302,
        Err(rejection) => rejection.status,
    };
    let record = CdrTransfer::new(TransferKind::Forward, uri_of(&forwarder), to, status);
    call.push_command(Command::Transfer(Box::new(record)));
    let Ok(webhook) = routed else {
        transfer::warn(
            call,
            &format!("{forwarder} cannot forward the call to {to}: {status}"),
        );
        // Only a loop is reported as such. Other rejections concern the callee's right to dial the
        // Contact, and reach the caller as 480.
        let status = if status == 482 { 482 } else { 480 };
        return Some(Forwarding::Failed(Reply::new(status)));
    };

    // The new route replaces the old one, so cancel the other forks and forget earlier failures.
    forking::on_answered(call);
    call.state.forwards += 1;
    call.state.is_rerouted = true;
    call.state.replaced_user = None;
    call.state.has_rung = false;
    call.state.best_failure = None;
    call.state.replaces = None;
    add_diversion(
        &mut call.state.header_policy,
        &forwarder,
        response,
        forwards + 1,
    );

    Some(Forwarding::Routed { webhook })
}

/// Returns whether the Contact of a redirect from `source` may be dialled as it is. It must be a
/// destination of the call's own route, or the result of routing it for `forwarder`. A server that
/// is no trunk may also name any user at its own peer.
fn may_follow(
    router: &dyn Router,
    call: &Call<'_>,
    contact: &str,
    forwarder: &str,
    source: Source<'_>,
) -> bool {
    let is_contact = |target: &String| is_same_destination(router, target, contact);
    let is_at_own_server = router.peer_of(contact).is_some_and(|peer| {
        let rules = router.transfer_rules();
        router.peer_from(source) == Some(peer)
            && rules.is_some_and(|rules| rules.own_servers.contains(peer))
    });
    let state = &*call.state;
    if is_at_own_server || is_contact(&state.current_target) || state.targets.iter().any(is_contact)
    {
        return true;
    }

    // A route's webhook may reject the call, so its targets alone give no right.
    invite_for(contact, forwarder, &Vec::new(), &[])
        .and_then(|request| router.route(&request, source).ok())
        .is_some_and(|plan| plan.webhook.is_none() && plan.targets.iter().any(is_contact))
}

/// Returns whether two URIs have the same user, at the same peer or else at the same IP address.
fn is_same_destination(router: &dyn Router, one: &str, other: &str) -> bool {
    let user = |uri: &str| Uri::parse(uri).ok().map(|uri| uri.user.map(str::to_owned));
    let ip = |uri: &str| next_hop_of(uri, &[]).address().map(|address| address.ip());
    let is_same_server = match (router.peer_of(one), router.peer_of(other)) {
        (None, None) => ip(one).is_some() && ip(one) == ip(other),
        (one, other) => one == other,
    };
    is_same_server && user(one) == user(other)
}

/// Returns how often a call was forwarded before it reached callring (RFC 5806 4).
fn diversion_count(invite: &Message) -> u8 {
    let fields = invite.fields();
    let diversions = fields.filter(|field| is_among(field.name_text, &["Diversion"]));
    let count_of = |entry: &str| {
        let mut counters = entry
            .split(';')
            .filter_map(|param| param.trim().strip_prefix("counter="));
        counters
            .next()
            .and_then(|count| count.parse().ok())
            .unwrap_or(1)
    };

    // Each entry ends its address with `>`, and a display name may contain a comma.
    diversions
        .flat_map(|field| field.value.split('>').skip(1))
        .map(|rest| count_of(rest.split(',').next().unwrap_or(rest)))
        .fold(0, u8::saturating_add)
}

/// Names the forwarding party in a Diversion field, unless the route sets or drops that field. It
/// replaces the earlier entries, so `count` includes them.
fn add_diversion(policy: &mut HeaderPolicy, forwarder: &str, response: &Message, count: u8) {
    let is_set = policy
        .add
        .iter()
        .any(|(name, _)| is_among(name, &["Diversion"]));
    if is_set || !policy.forwards(HeaderName::from_bytes(b"Diversion"), "Diversion") {
        return;
    }

    // A route's From is the forwarder's public number. A carrier does not know its extension.
    let forwarder = policy.address(AddressField::From).unwrap_or(forwarder);
    let reason = reason_of(response);
    let value = format!("{forwarder};reason={reason};counter={count}");
    policy.add.push(("Diversion".to_owned(), value));
}

/// Returns the reason in the Diversion field of a redirect (RFC 5806 4). It is the only part of the
/// UA's own value that can be trusted.
fn reason_of(response: &Message) -> &'static str {
    let received = response.header_named("Diversion").unwrap_or_default();
    ["unconditional", "user-busy", "no-answer"]
        .into_iter()
        .find(|reason| received.contains(reason))
        .unwrap_or("deflection")
}

//! Call forwarding by a callee's 3xx response (SIP.md S13). For a callee whose transfers callring
//! *executes*, callring dials the new target itself, and does not pass the 3xx to the caller. The
//! Contact is routed as if that callee had dialled it, so the caller gets no address that it cannot
//! use.

use callring_app::{Callee, Command, Message, Reply, Source, Task};
use callring_base::cdr::{CdrTransfer, TransferKind};
use callring_sip::HeaderName;

use super::state::Call;
use super::{forking, plan, transfer};
use crate::common::{is_among, uri_of};
use crate::dialler::header_policy::HeaderPolicy;
use crate::dialler::router::Router;

/// The maximum number of times that one call or transfer is forwarded.
const FORWARDS_MAX: u8 = 5;

/// The outcome of a 3xx that callring has executed.
pub(super) enum Forwarding {
    /// The call has a new route. The task of its webhook, if any, must run before dialling.
    Routed { webhook: Option<Task> },
    /// The current target fails with this response.
    Failed(Reply),
}

/// Forwards the call to the Contact in the current leg's `response`. Returns `None` if that is no
/// redirect, or if callring does not execute the redirects of its sender.
pub(super) fn on_redirect(
    router: &dyn Router,
    call: &mut Call<'_>,
    response: &Message,
    invite: &Message,
) -> Option<Forwarding> {
    // 305 names a proxy and 380 another service.
    if !matches!(response.status(), Some(300..=302)) {
        return None;
    }

    let user = Callee::of(&call.state.current_target).map(|callee| callee.user.to_owned());
    let source = Source {
        user: user.as_deref(),
        ..call.source()
    };
    if !transfer::executes_for(router, call, source) {
        return None;
    }

    let forwarder = transfer::address_of(call, user.as_deref());
    let contact = response.contact();
    let to = contact
        .as_ref()
        .map_or("", |contact| contact.uri.without_headers());
    let request = plan::invite_for(to, &forwarder, &Vec::new(), &[]);
    let routed = match &request {
        _ if call.state.tail.extension().forwards >= FORWARDS_MAX => Err(Reply::new(482)),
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
    call.state.tail.update(|extension| {
        extension.forwards += 1;
        extension.has_rung = false;
    });
    call.state.best_failure = None;
    call.state.replaces = None;
    add_diversion(&mut call.state.header_policy, &forwarder, response);

    Some(Forwarding::Routed { webhook })
}

/// Names the forwarding party in a Diversion field, unless the route sets or drops that field.
fn add_diversion(policy: &mut HeaderPolicy, forwarder: &str, response: &Message) {
    let is_set = policy
        .add
        .iter()
        .any(|(name, _)| is_among(name, &["Diversion"]));
    if is_set || !policy.forwards(HeaderName::from_bytes(b"Diversion"), "Diversion") {
        return;
    }

    // RFC 5806 4: the reason is the only part of the UA's own value that can be trusted.
    let received = response.header_named("Diversion").unwrap_or_default();
    let reason = ["unconditional", "user-busy", "no-answer"]
        .into_iter()
        .find(|reason| received.contains(reason))
        .unwrap_or("deflection");

    let value = format!("{forwarder};reason={reason};counter=1");
    policy.add.push(("Diversion".to_owned(), value));
}

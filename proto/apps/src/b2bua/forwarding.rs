//! Executes the 3xx response of a callee whose transfers callring executes (SIP.md S13). The
//! Contact is routed as if that callee had dialled it, so the caller gets no address that it cannot
//! use.

use callring_app::{Callee, Command, Message, Reply, Source, Task};
use callring_base::cdr::{CdrTransfer, TransferKind};
use callring_sip::HeaderName;
use callring_sip::uri::user_address;

use super::router::Router;
use super::state::Call;
use super::{forking, plan, transfer};
use crate::common::{is_among, uri_of};

/// The maximum number of times that one call or transfer is forwarded.
const FORWARDS_MAX: u8 = 5;

/// Forwards the call if the current leg's `response` requests it and its UA may. Returns `None` if
/// not, and otherwise the task of the new route's webhook or the failure of this target.
pub(super) fn on_redirect(
    router: &dyn Router,
    call: &mut Call<'_>,
    response: &Message,
    invite: &Message,
) -> Option<Result<Option<Task>, Reply>> {
    // 305 names a proxy and 380 another service.
    response
        .status()
        .filter(|status| (300..=302).contains(status))?;
    let user = Callee::of(&call.state.trying).map(|one| one.user.to_owned());
    let source = Source {
        user: user.as_deref(),
        ..call.source()
    };
    if !transfer::is_executed(router, call, source) {
        return None;
    }
    let by = user.as_deref().map(user_address);
    let by = by.unwrap_or_else(|| format!("<{}>", uri_of(&call.dialog().remote_uri)));
    let contact = response.contact();
    let to = contact.as_ref().map_or("", |one| one.uri.without_headers());
    let request = plan::invite_for(to, &by, &Vec::new(), &[]);
    let routed = match &request {
        _ if call.state.tail.extension().forwards >= FORWARDS_MAX => Err(Reply::new(482)),
        Some(request) => plan::apply(router, call, (request, source), invite),
        None => Err(Reply::new(400)),
    };
    let status = routed.as_ref().map_or_else(|one| one.status, |_| 302);
    let record = CdrTransfer::new(TransferKind::Forward, uri_of(&by), to, status);
    call.push_command(Command::Transfer(Box::new(record)));
    let Ok(task) = routed else {
        transfer::warn(
            call,
            &format!("{by} cannot forward the call to {to}: {status}"),
        );
        return Some(Err(Reply::new(if status == 482 { 482 } else { 480 })));
    };
    forking::on_answered(call);
    call.state.tail.update(|extension| {
        (extension.forwards, extension.has_rung) = (extension.forwards + 1, false);
    });
    (call.state.refusal, call.state.replaces) = (None, None);
    let rules = &mut call.state.rules;
    let is_set = rules
        .add
        .iter()
        .any(|(name, _)| is_among(name, &["Diversion"]));
    if !is_set && rules.forwards((HeaderName::from_bytes(b"Diversion"), "Diversion")) {
        // RFC 5806 4: the reason is the only part of the UA's own value that can be trusted.
        let own = response.header_named("Diversion").unwrap_or_default();
        let mut reasons = ["unconditional", "user-busy", "no-answer"].into_iter();
        let reason = reasons
            .find(|one| own.contains(one))
            .unwrap_or("deflection");
        let value = format!("{by};reason={reason};counter=1");
        rules.add.push(("Diversion".to_owned(), value));
    }
    Some(Ok(task))
}

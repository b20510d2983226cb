//! Builds the requests that end a dialog or an INVITE transaction for which no call has state
//! (SIP.md S3.4).
//!
//! A response to our INVITE can arrive after its call has ended or has been lost with a failed
//! node. The requests are then built from the response alone:
//!
//! - A 2xx that creates a dialog which no call wants is *orphaned*. [`ack_and_bye`] confirms that
//!   dialog and ends it (RFC 3261 13.2.2.4, 15.1.1).
//! - A rejection, or a 2xx in a dialog that has already ended, needs only the ACK of [`late_ack`].
//! - A provisional response shows that the callee is still ringing. [`late_cancel`] stops that.

use std::net::SocketAddr;

use bytes::Bytes;
use callring_base::flow::Flow;

use super::dialog::{Dialog, next_hop, next_hop_of, request_flow};
use super::digest::{DigestClient, SignedRequest};
use super::header::{HeaderName, NameAddr, without_tag};
use super::message::Message;
use super::method::Method;
use super::nat::is_callee_behind_nat;
use super::write::RequestBuilder;

/// The ACK and BYE that end the dialog of an orphaned 2xx, to be sent in that order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckAndBye {
    /// The ACK for the 2xx.
    pub ack: Bytes,
    /// The BYE.
    pub bye: Bytes,
    /// The next hop, if it is a routable IP address. Otherwise both go to the source of the 2xx.
    pub next_hop: Option<SocketAddr>,
}

/// Builds the ACK for a final response to an INVITE that was still pending when its call ended. The
/// UAS retransmits the response until it gets an ACK (RFC 3261 17.1.1.3). Returns `None` for any
/// other message.
///
/// This does not end a dialog. A 2xx whose dialog still needs a BYE gets [`ack_and_bye`] instead.
#[must_use]
pub fn late_ack(response: &Message) -> Option<Bytes> {
    if response.status()? < 200 || response.cseq().method != Method::Invite {
        return None;
    }

    let contact = response.contact().map(|contact| contact.uri);
    // The response lacks the Request-URI, so fall back to the To URI. The UAS matches by branch.
    let to = response.header(HeaderName::To)?;
    let to_uri = NameAddr::parse(to).ok()?.uri;
    let uri = contact.unwrap_or(to_uri).without_headers();
    request_for_response(response, RequestBuilder::new(Method::Ack, uri).to(to))
}

/// Marks the Route value that holds the INVITE's Request-URI in a synthesised 180.
///
/// A cluster member makes up a 180 to pass a pending INVITE to another member, which can then
/// cancel it. A CANCEL must repeat the INVITE's Request-URI and routes, and a real response has
/// neither. The Route values of the synthesised 180 are therefore the INVITE's route set, followed
/// by the Request-URI with this parameter. No application forwards Route, so the caller never sees
/// them.
pub(crate) const TARGET_PARAMETER: &str = ";request-uri";

/// Builds the CANCEL for an orphaned INVITE that is still ringing (RFC 3261 9.1). Returns `None`
/// unless `response` is a 101 to 199 response to an INVITE.
#[must_use]
pub fn late_cancel(response: &Message) -> Option<Bytes> {
    let is_ringing = matches!(response.status()?, 101..=199);
    if !is_ringing || response.cseq().method != Method::Invite {
        return None;
    }

    let to = without_tag(response.header(HeaderName::To)?);

    // Only a synthesised 180 has the INVITE's routes and Request-URI. For any other response, the
    // To URI stands in for the Request-URI.
    let mut routes: Vec<&str> = response.values(HeaderName::Route).collect();
    let target = routes.pop().filter(|last| last.ends_with(TARGET_PARAMETER));
    if target.is_none() {
        routes.clear();
    }

    let uri = NameAddr::parse(target.unwrap_or(&to)).ok()?.uri;
    let cancel = RequestBuilder::new(Method::Cancel, uri.without_headers());
    request_for_response(response, cancel.routes(routes).to(&*to))
}

/// Completes a request in the transaction of `response`, from the response alone.
fn request_for_response<'a>(response: &'a Message, request: RequestBuilder<'a>) -> Option<Bytes> {
    request
        .via_value(response.values(HeaderName::Via).next()?)
        .from(response.header(HeaderName::From)?)
        .call_id(response.call_id())
        .cseq(response.cseq_number())
        .build()
        .ok()
}

/// Builds the BYE for a dialog that no leg runs. Returns it with the flow to send it on, which is
/// `base_flow` directed to the dialog's next hop.
#[must_use]
pub fn bye_in(dialog: &Dialog, base_flow: &Flow, branch: &str) -> Option<(Flow, Bytes)> {
    request_in(dialog, Method::Bye, base_flow, branch)
}

/// Like [`bye_in`], for any request without a body that is not a target refresh.
#[must_use]
pub fn request_in(
    dialog: &Dialog,
    method: Method,
    base_flow: &Flow,
    branch: &str,
) -> Option<(Flow, Bytes)> {
    let hop = next_hop(dialog);
    let flow = request_flow(base_flow, dialog, &hop);

    let request = dialog.request(method, hop, &flow, branch);
    let bytes = request
        .cseq(dialog.local_seq.checked_add(1)?)
        .build()
        .ok()?;
    Some((flow, bytes))
}

/// Rebuilds the BYE of an [`AckAndBye`] with credentials after a challenge (RFC 3261 22.2).
/// `client` must already have processed that challenge.
#[must_use]
pub fn bye_with_credentials(
    bye: &Message,
    flow: &Flow,
    branch: &str,
    client: &mut DigestClient,
) -> Option<Bytes> {
    let signed = SignedRequest {
        method: Method::Bye.as_str(),
        uri: bye.request_uri(),
        body: b"",
    };
    let credentials = client.authorization_fields(&signed, branch);

    RequestBuilder::new(Method::Bye, bye.request_uri())
        .via(flow.transport(), flow.advertise.as_ref(), branch)
        .from(bye.header(HeaderName::From)?)
        .to(bye.header(HeaderName::To)?)
        .call_id(bye.call_id())
        .cseq(bye.cseq_number().checked_add(1)?)
        .routes(bye.headers(HeaderName::Route))
        .headers(&credentials)
        .build()
        .ok()
}

/// Builds the ACK and BYE that end the dialog created by `response`, to be sent on `flow` with one
/// branch each. Returns `None` if `response` is not a 2xx to an INVITE or lacks a usable Contact.
#[must_use]
pub fn ack_and_bye(response: &Message, flow: &Flow, branches: [&str; 2]) -> Option<AckAndBye> {
    let success = matches!(response.status(), Some(200..=299));
    if !success || response.cseq().method != Method::Invite {
        return None;
    }

    let contact = response.contact()?;
    // RFC 3261 12.1.2: the route set of a UAC is Record-Route in reverse order.
    let mut routes = response.owned_values(HeaderName::RecordRoute);
    routes.reverse();
    let hop = next_hop_of(contact.uri.as_str(), &routes);
    let behind_nat = routes.is_empty() && is_callee_behind_nat(&contact.uri, None, flow.remote);

    let invite_cseq = response.cseq_number();
    let [ack_branch, bye_branch] = branches;
    let write = |method: Method, branch: &str, cseq: u32| {
        RequestBuilder::new(method, hop.uri.as_str())
            .via(flow.transport(), flow.advertise.as_ref(), branch)
            .from(response.header(HeaderName::From).unwrap_or_default())
            .to(response.header(HeaderName::To).unwrap_or_default())
            .call_id(response.call_id())
            .cseq(cseq)
            .routes(hop.routes.iter().map(String::as_str))
            .build()
            .ok()
    };

    Some(AckAndBye {
        ack: write(Method::Ack, ack_branch, invite_cseq)?,
        bye: write(Method::Bye, bye_branch, invite_cseq.checked_add(1)?)?,
        next_hop: if behind_nat { None } else { hop.address() },
    })
}

//! Recognises a UA behind NAT from its Contact and its SDP.

use std::net::IpAddr;

use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_sip::Uri;
use callring_sip::dialog::{Dialog, DialogRole};
use callring_sip::nat::is_hidden;

/// Returns whether an engine can send to a dialog's UA only after it has received from it.
pub(super) fn is_behind_nat(dialog: &Dialog) -> bool {
    has_translated_contact(dialog) || has_hidden_media(&dialog.session.remote, &dialog.flow)
}

/// Returns whether the signalling of a caller that passed no proxy shows a NAT. Its SDP may then
/// have a public address from STUN, which a symmetric NAT does not honour.
fn has_translated_contact(dialog: &Dialog) -> bool {
    // A dialog with a GRUU is treated like one behind NAT, wherever its UA is.
    let is_translated = dialog.is_behind_nat()
        && dialog.orientation == DialogRole::Uas
        && !dialog.remote_target.contains(";gr");
    let is_hidden =
        dialog.route_set.is_empty() && has_hidden_host(&dialog.remote_target, &dialog.flow);
    is_translated || is_hidden
}

pub(super) fn has_hidden_host(uri: &str, flow: &Flow) -> bool {
    let host = Uri::parse(uri).ok().and_then(|uri| uri.host.ip());
    host.is_some_and(|host| is_hidden(host, flow.remote.ip()))
}

/// Returns whether the SDP that came over `flow` has an address that only its sender's own network
/// can reach. The call at the other end of an internal dialog looks after its own party.
pub(super) fn has_hidden_media(sdp: &[u8], flow: &Flow) -> bool {
    let text = String::from_utf8_lossy(sdp);
    let mut addresses = text.lines().filter_map(|line| {
        let address = line.strip_prefix("c=IN ")?.split_whitespace().nth(1)?;
        address.parse::<IpAddr>().ok()
    });
    !is_internal(flow) && addresses.any(|address| is_hidden(address, flow.remote.ip()))
}

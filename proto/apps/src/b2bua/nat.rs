//! Recognises a UA behind NAT from its Contact and its SDP.

use std::net::IpAddr;

use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_sip::Uri;
use callring_sip::dialog::{Dialog, DialogRole};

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

/// Returns whether `address` is private, and outside the subnet of the `source` that has advertised
/// it. The subnet's size is unknown, so a /24 or a /64 is assumed.
fn is_hidden(address: IpAddr, source: IpAddr) -> bool {
    match (address.to_canonical(), source.to_canonical()) {
        (IpAddr::V4(address), source) => {
            // The shared space of RFC 6598, and the addresses of 464XLAT and DS-Lite (RFC 7335).
            let is_carrier_nat = matches!(address.octets(), [100, 64..128, ..] | [192, 0, 0, 0..8]);
            let is_in_subnet = matches!(source, IpAddr::V4(source)
                if source.to_bits() >> 8 == address.to_bits() >> 8);
            (address.is_private() || address.is_link_local() || is_carrier_nat) && !is_in_subnet
        }
        (IpAddr::V6(address), source) => {
            let is_in_subnet = matches!(source, IpAddr::V6(source)
                if source.to_bits() >> 64 == address.to_bits() >> 64);
            (address.is_unique_local() || address.is_unicast_link_local()) && !is_in_subnet
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_address_outside_the_senders_subnet_is_hidden() {
        for (address, source, expected) in [
            ("192.168.1.5", "198.51.100.7", true),
            ("192.168.1.5", "10.0.0.2", true),
            ("100.64.0.2", "198.51.100.7", true),
            ("192.0.0.4", "2001:db8::1", true),
            ("fd00::5", "2001:db8::1", true),
            ("fd00::5", "fd00::6", false),
            ("10.0.0.5", "::ffff:10.0.0.6", false),
            ("203.0.113.5", "198.51.100.7", false),
            ("0.0.0.0", "198.51.100.7", false),
        ] {
            let found = is_hidden(address.parse().unwrap(), source.parse().unwrap());
            assert_eq!(found, expected, "{address} from {source}");
        }
    }
}

//! The Record-Route of a proxied subscription (SIP.md S14). It contains the endpoint's flow and the
//! server's address, protected by a MAC, so any member can forward the dialog's requests without a
//! lookup.

use std::net::SocketAddr;

use callring_base::flow::{Flow, Transport};
use callring_sip::dialog::{contact_value, next_hop_of};
use callring_sip::header::{HeaderName, NameAddr};
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::registrar::flow_to_bind;
use callring_sip::resolve::Target;
use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};

use crate::shard::common::codec;

/// The URI parameter that identifies our values. One of them has the route as its value.
const PARAM: &str = "callring";
const MAC_BYTES: usize = 8;

/// The two ends of a subscription. Later layouts may only append fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DialogRoute {
    pub(crate) endpoint: Flow,
    pub(crate) server: SocketAddr,
    pub(crate) transport: Transport,
    /// Whether the endpoint is the subscriber. Otherwise it is the notifier.
    pub(crate) endpoint_subscribes: bool,
}

fn mac(sealer: &Sealer, call_id: &str, route: &[u8]) -> [u8; MAC_BYTES] {
    let hash = sealer.fingerprint(&[b"route", call_id.as_bytes(), route]);
    u64::try_from(hash >> 64)
        .expect("64 bits are left")
        .to_be_bytes()
}

fn value_with(flow: &Flow, param: &str) -> String {
    let address = contact_value(flow, false);
    format!("{};lr;{PARAM}={param}>", address.trim_end_matches('>'))
}

/// Returns our parameter in a Route value, if it has one.
fn param_of(value: &str) -> Option<&str> {
    NameAddr::parse(value).ok()?.uri.param(PARAM)
}

impl DialogRoute {
    /// Returns the route of an endpoint's SUBSCRIBE, which goes from `flow` to `server`.
    pub(crate) fn for_endpoint(request: &Message, flow: &Flow, server: Target) -> Self {
        Self {
            endpoint: flow_to_bind(request, flow),
            server: server.address,
            transport: server.transport,
            endpoint_subscribes: true,
        }
    }

    /// Returns the route of a server's SUBSCRIBE, which goes from `flow` to `endpoint`.
    pub(crate) fn for_server(request: &Message, flow: &Flow, endpoint: &Flow) -> Self {
        // If the server has opened the connection, it does not listen on that source port. Its
        // Contact then gives the port.
        let contact = if flow.is_stream() && !flow.is_ours() {
            request.contact()
        } else {
            None
        };
        let listening_address = contact
            .and_then(|contact| next_hop_of(contact.uri.as_str(), &[]).address())
            .filter(|address| address.ip() == flow.remote.ip());

        Self {
            endpoint: endpoint.clone(),
            server: listening_address.unwrap_or(flow.remote),
            transport: flow.transport(),
            endpoint_subscribes: false,
        }
    }

    /// Returns our Route value for the side that uses `flow`.
    pub(crate) fn route_value(&self, sealer: &Sealer, call_id: &str, flow: &Flow) -> String {
        let mut bytes = codec::encode(self);
        bytes.extend(mac(sealer, call_id, &bytes));
        value_with(flow, &BASE64URL_NOPAD.encode(&bytes))
    }

    /// Puts our Record-Route before the other header fields of `request`, which has `arrived` on
    /// one flow and leaves on `out`. Different addresses get a value each (RFC 5658).
    pub(crate) fn add_record_route(
        &self,
        sealer: &Sealer,
        request: &Message,
        out: &Flow,
        arrived: &Flow,
        headers: &mut Vec<(String, String)>,
    ) {
        let differs =
            (out.transport(), &out.advertise) != (arrived.transport(), &arrived.advertise);
        let first = self.route_value(sealer, request.call_id(), out);
        let values = [first]
            .into_iter()
            .chain(differs.then(|| value_with(arrived, "0")));
        headers.splice(..0, values.map(|value| ("Record-Route".to_owned(), value)));
    }

    /// Returns the route in a request's Route values, and the values that follow ours.
    pub(crate) fn of(sealer: &Sealer, request: &Message) -> Option<(Self, Vec<String>)> {
        let values = request.values(HeaderName::Route);
        let route = values
            .clone()
            .filter_map(param_of)
            .take(2)
            .find_map(|text| {
                let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
                let (route, given) = bytes.split_last_chunk()?;
                if mac(sealer, request.call_id(), route) != *given {
                    return None;
                }
                postcard::from_bytes(route).ok()
            })?;

        let has_our_param = |value: &&str| param_of(value).is_some();
        let rest = values
            .skip_while(|value| !has_our_param(value))
            .skip_while(has_our_param);
        Some((route, rest.map(str::to_owned).collect()))
    }
}

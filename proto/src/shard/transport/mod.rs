//! The SIP transport layer: selects the member and flow for a message, and sends it.

mod dialog_route;
mod egress;
mod external_media;
mod holders;
mod inbound;
mod layer;
mod own_addresses;
mod resolve;
mod select_flow;
mod sender;
mod stateless_response;
mod virtual_ip;

pub(crate) use self::dialog_route::DialogRoute;
pub(crate) use self::egress::note_final_response;
pub(crate) use self::inbound::InboundRequest;
pub(crate) use self::layer::{TransportLayer, UNSPECIFIED};
pub(crate) use self::resolve::{
    DnsLookups, DnsRequester, DnsResult, UnresolvedRequest, order_targets, usable_first,
};
pub(crate) use self::select_flow::{AddressStatus, FlowSelector, Reconnect};
pub(crate) use self::sender::{NO_FIELDS, Sender};
pub(crate) use self::stateless_response::{build_probe, build_stateless};

//! The events of a call's timeline, which `callring why` shows. Nodes store and exchange them as
//! JSON.
//!
//! They are reported for every call and are not replicated. They never contain digits, spoken text
//! or credentials.

use std::net::SocketAddr;

use callring_app::inactivity::MediaEndpoint;
use callring_base::cdr::TransferKind;
use callring_sip::effect::LegId;
use serde::{Deserialize, Serialize};

/// Something that has happened to a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum CallEvent {
    /// A route has matched.
    Routed {
        /// Its name or number.
        route: String,
    },
    /// An outgoing leg has started.
    Dialled {
        /// The new leg.
        leg: LegId,
        /// The Request-URI.
        target: String,
        /// The peer that the leg counts towards.
        peer: Option<String>,
    },
    /// A target was not dialled, because its peer is down or at a limit.
    Skipped {
        /// The Request-URI.
        target: String,
        /// The target's peer.
        peer: String,
    },
    /// The INVITE of an outgoing leg has got a response other than 100, or has timed out.
    Response {
        /// The leg.
        leg: LegId,
        /// Its remote address.
        remote: Option<SocketAddr>,
        /// `None` after a timeout.
        status: Option<u16>,
    },
    /// The caller's INVITE was answered.
    Answered,
    /// An endpoint has put its leg on hold, or has resumed it.
    Hold {
        /// The leg.
        leg: LegId,
        /// Whether callring has dialled that leg.
        is_outgoing: bool,
        /// False if the leg is resumed.
        is_held: bool,
    },
    /// A transfer or a forwarding has its outcome.
    Transfer {
        /// How it was requested.
        method: TransferKind,
        /// The URI of the party that requested it.
        by: String,
        /// The URI that this party named.
        to: String,
        /// 200 if the target has answered, 302 if the call was forwarded, or else the failure.
        status: u16,
    },
    /// An endpoint has hung up a call that may continue without it.
    HungUp {
        /// The leg.
        leg: LegId,
        /// Whether callring has dialled that leg.
        is_outgoing: bool,
    },
    /// A webhook application has responded to an event.
    Webhook {
        /// The kind of the event.
        event: String,
        /// The names of the commands in the response.
        commands: Vec<String>,
        /// The time until the response, in milliseconds.
        took_ms: u32,
    },
    /// A prompt has started.
    Prompt {
        /// Its file or URL. It is `None` for spoken text.
        name: Option<String>,
    },
    /// The call's media engine has failed, has lost the call's session, or is being drained.
    EngineLost {
        /// Its `ng` address.
        engine: String,
        /// Whether it still works, and is only being drained.
        is_draining: bool,
    },
    /// A service that the call uses has failed. It is listed with the call's errors.
    Error {
        /// The kind of service.
        service: String,
        /// Its URL, file or task function.
        target: String,
        /// What has failed, and why.
        text: String,
    },
    /// The application has named the leg of an endpoint at a media engine. This labels the leg's
    /// audio quality, and is not stored.
    MediaNamed {
        /// The endpoint.
        endpoint: MediaEndpoint,
        /// The application's name for the leg.
        name: String,
        /// The leg's peer.
        peer: Option<String>,
    },
}

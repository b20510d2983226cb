//! The signal by which a node reports that an endpoint sends no media (SIP.md S11.1).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::signal::{decode_hex, encode_hex};

/// An endpoint, as a media engine knows it. See [`crate::App::leg_of_media`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MediaEndpoint {
    /// The endpoint of this line of a remote application's call.
    Line(u16),
    /// The caller of a relayed call.
    Caller,
    /// The callee of a relayed call.
    Callee,
}

/// What an [`Inactivity`] signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InactivityStep {
    /// Starts a probe.
    Probe,
    /// Starts a probe only if the endpoint has sent an Allow header. It has never sent media, and
    /// may be a load generator that ends its call on an unexpected request.
    ProbeIfCapable,
    /// Continues the probe, because the endpoint has sent no media since it was started.
    Continue,
}

/// Reports that an endpoint sends no media. The call accepts the signal while its probe of that
/// endpoint has no response, and rejects it otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inactivity {
    /// The endpoint.
    pub endpoint: MediaEndpoint,
    /// What the call is to do.
    pub step: InactivityStep,
}

impl Inactivity {
    const HEAD: &'static [u8] = br#"{"callring_inactivity":""#;

    /// Encodes this as a signal's body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        encode_hex(Self::HEAD, self)
    }

    /// Decodes a signal's body. Returns `None` if it is of another kind.
    #[must_use]
    pub fn read(body: &[u8]) -> Option<Self> {
        decode_hex(Self::HEAD, body)
    }
}

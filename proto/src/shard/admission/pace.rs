//! How the runtime limits the time that a shard spends on new requests (SIP.md S3.10).

/// Whether a shard serves new requests on arrival. A *new request* is one outside a dialog that
/// starts a call, registers or is proxied.
///
/// The core has no clock, so it cannot measure what a request costs. A runtime that sets a pace
/// must call [`crate::shard::Shard::serve_queued_request`] whenever it has time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pace {
    /// All are served. This suits virtual time, in which work takes no time.
    #[default]
    Unlimited,
    /// The next one is served, unless others are queued.
    ServeOne,
    /// All are queued.
    Queue,
}

impl Pace {
    /// Returns whether a new request may be served now, and counts it if so.
    pub(crate) fn try_serve(&mut self) -> bool {
        match self {
            Self::Unlimited => true,
            Self::ServeOne => {
                *self = Self::Queue;
                true
            }
            Self::Queue => false,
        }
    }
}

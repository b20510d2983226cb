//! Items of earlier releases, kept so that programs written for them still compile.
//!
//! `gate`, `lane` and `liveness` wrap types that are now private, so that those are free to change
//! their interfaces.

mod cluster_methods;
#[doc(hidden)]
pub mod gate;
#[doc(hidden)]
pub mod lane;
#[doc(hidden)]
pub mod liveness;

use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

use crate::api::Gauges;
use crate::dispatch::Cluster;
use crate::sabotage::{Break, Sabotage};

impl<HeldOutput> Cluster<HeldOutput> {
    /// Age of a replica's state in seconds, or 0 if this member has no replica of the call.
    #[doc(hidden)]
    #[deprecated(note = "use `state_age_ms`")]
    #[must_use]
    pub fn copy_age_s(&self, key: CallId, now: Instant) -> u32 {
        match self.record(key) {
            Some((_, false)) => self.state_age_ms(key, now) / 1_000,
            _ => 0,
        }
    }

    /// Gauges over all records. The crate's own tests use it too.
    #[doc(hidden)]
    #[cfg_attr(not(test), deprecated(note = "use `gauges_in(0, 1).0`"))]
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        self.gauges_in(0, 1).0
    }

    /// Does nothing.
    #[doc(hidden)]
    #[deprecated(note = "remove the call: `Cluster` no longer depends on a link's wire version")]
    pub fn on_wire(&mut self, _member: MemberId, _version: u8) {}
}

impl Sabotage {
    /// The rule that is broken, if any.
    #[doc(hidden)]
    #[deprecated(note = "use `breaks`")]
    #[must_use]
    pub const fn broken(self) -> Option<Break> {
        cfg_select! {
            any(test, debug_assertions, feature = "sabotage") => self.broken,
            _ => None,
        }
    }
}

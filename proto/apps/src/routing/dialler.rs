//! The parts of placing a call that routes and webhook applications share.
//!
//! `rights` checks that the party that chose a target may call it, and starts the leg. `forking`
//! rings all bindings of a registered user. This module decides which of a plan's targets is next,
//! which responses lead to it, and which failure the caller finally receives (RFC 3261 16.7).

pub(crate) mod forking;
pub(crate) mod internal;
pub(crate) mod rights;
pub(crate) mod ringing;
mod tls;

use std::ops::RangeInclusive;
use std::time::Duration;

use callring_app::Call;
use serde::{Deserialize, Serialize};

use crate::common::peer_table;

/// The responses of a server that lead to the next target by default.
const RETRY_ON: [RangeInclusive<u16>; 5] = [300..=399, 408..=408, 430..=430, 480..=480, 500..=599];

/// When a call moves on to its next target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailoverPolicy {
    /// The responses that lead to the next target. By default these are 3xx, 408, 430, 480 and 5xx
    /// from a server, and all but 6xx from a user's phones. A timeout always does.
    pub retry_on: Option<Vec<RangeInclusive<u16>>>,
    /// If true, a target that has sent a provisional response other than 100 is the last.
    pub stops_after_ringing: bool,
    /// How long a server that is not the last target may take to send a response other than 100.
    pub progress_timeout: Option<Duration>,
}

impl FailoverPolicy {
    /// Returns whether a rejection with `status` leads to the next target. `is_user` is whether it
    /// came from a registered user's phones, rather than from a server.
    pub(crate) fn fails_over(&self, status: u16, is_user: bool) -> bool {
        let lists =
            |ranges: &[RangeInclusive<u16>]| ranges.iter().any(|range| range.contains(&status));
        match &self.retry_on {
            Some(listed) => lists(listed),
            None if is_user => status < 600,
            None => lists(&RETRY_ON),
        }
    }
}

/// Removes and returns the next target. Those that have recently timed out follow the others, and
/// those that are down come last.
pub(crate) fn take_target<S>(call: &Call<'_, S>, targets: &mut Vec<String>) -> Option<String> {
    if targets.is_empty() {
        return None;
    }

    let is_up = |target: &String| !call.is_target_down(target);
    let next = targets
        .iter()
        .position(|target| is_up(target) && !peer_table(call).has_target_timed_out(target))
        .or_else(|| targets.iter().position(is_up));
    Some(targets.remove(next.unwrap_or(0)))
}

/// Returns whether `target` has recently timed out, and is tried only because another target has
/// rejected the call with `failure`. It then gets the short timeout, even as the last target.
pub(crate) fn is_last_resort<S>(call: &Call<'_, S>, target: &str, failure: Option<u16>) -> bool {
    failure.is_some_and(|status| status != 408) && peer_table(call).has_target_timed_out(target)
}

/// Returns the target as `registered:USER` if it is a URI of one of the registrar's domains, and
/// otherwise unchanged.
pub(crate) fn resolve_local<S>(call: &Call<'_, S>, target: String) -> String {
    let registered = peer_table(call).registered_target(&target);
    registered.unwrap_or(target)
}

/// Returns whether a failure replaces the best one so far (RFC 3261 16.7): the best is a 6xx, or
/// else the latest of the lowest class.
pub(crate) fn is_better(status: u16, best: Option<u16>) -> bool {
    best.is_none_or(|best| status >= 600 || (best < 600 && status / 100 <= best / 100))
}

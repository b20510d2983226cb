//! How long a target rings, and which further targets would only ring the same person again.

use std::time::Duration;

use callring_sip::Uri;

use crate::routing::Router;

/// The default ring timeout of a target that another callee can follow.
pub(crate) const RING_BEFORE_NEXT: Duration = Duration::from_mins(1);
/// The default ring timeout of an emergency call, and of a server that no other callee follows.
/// Their early media may be a queue's announcement, so the caller decides how long to wait.
pub(crate) const RING_MAX: Duration = Duration::from_hours(1);
/// A number with fewer significant digits is an extension, which is unique only at its own server.
const PUBLIC_NUMBER_DIGITS_MIN: usize = 7;

/// Returns whether a failure with `status` after ringing comes from the network. Otherwise the
/// callee has declined the call or has not answered it.
pub(crate) const fn is_network_failure(status: u16) -> bool {
    status / 100 == 5
}

/// Returns whether two targets lead to the same person, as one number does through two carriers.
pub(crate) fn is_same_callee(router: &dyn Router, first: &str, second: &str) -> bool {
    if first == second {
        return true;
    }
    let user_of = |target| Uri::parse(target).ok().filter(Uri::is_sip)?.user;
    let (Some(first_user), Some(second_user)) = (user_of(first), user_of(second)) else {
        return false;
    };

    // Carriers differ in the prefixes that they expect, such as `+49`, `0049` and `0`.
    if let (Some(first), Some(second)) = (public_number(first_user), public_number(second_user)) {
        return first.ends_with(second) || second.ends_with(first);
    }
    if first_user != second_user {
        return false;
    }

    // A name that is not a PBX's user, such as `ivr`, is a service that each server has of its own.
    let is_extension = first_user.bytes().all(|byte| byte.is_ascii_digit());
    (is_extension && router.peer_of(first) == router.peer_of(second))
        || (router.is_pbx(first) && router.is_pbx(second))
}

/// Returns whether a target is a public telephone number, as opposed to a user or an extension.
pub(crate) fn is_public_number(target: &str) -> bool {
    let user = Uri::parse(target)
        .ok()
        .filter(Uri::is_sip)
        .and_then(|uri| uri.user_text());
    user.is_some_and(|user| public_number(&user).is_some())
}

/// Returns the significant digits of a user part that is a public telephone number.
fn public_number(user: &str) -> Option<&str> {
    let (number, _parameters) = user.split_once(';').unwrap_or((user, ""));
    let digits = number.trim_start_matches(['+', '0']);
    let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
    (is_number && digits.len() >= PUBLIC_NUMBER_DIGITS_MIN).then_some(digits)
}

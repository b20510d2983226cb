//! The methods, extensions and event packages that a call supports.

use crate::scan;

/// The Allow value: the methods that a call handles.
pub const ALLOW: &str =
    "INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE, PRACK, REFER, SUBSCRIBE, NOTIFY, MESSAGE";
/// Option tags that a request may require (RFC 3261 20.32).
pub const SUPPORTED: &[&str] = &["timer", "100rel", "replaces"];
/// The Supported value that a call sends. It is also stored in the replicated state of calls, so it
/// must not change.
pub const SUPPORTED_VALUE: &str = "timer, 100rel";
/// The Allow-Events value inside a call, where this is the only event package.
pub const EVENTS: &str = "refer";

/// The event package that an Event value names (RFC 6665 8.2.1).
#[must_use]
pub fn package(event: &str) -> &str {
    let (package, _) = scan::cut_before(event, b';');
    scan::trim(package)
}

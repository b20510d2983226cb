//! Decides which header fields are forwarded between legs: all except those specific to a leg, hop
//! or dialog (RFC 3261 8.1.1, 16.6, 20).
//!
//! A route narrows that with `pass` and `drop`, and can add fields of its own. A few fields are
//! forwarded regardless, because a message with a certain method or status is useless without them.
//! Fields that depend on trust are filtered afterwards, in `identity`.

use callring_app::{Message, Method};
use callring_sip::screening::unsupported;
use callring_sip::{Field, HeaderName};
use serde::{Deserialize, Serialize};

use crate::common::{Fields, is_per_leg};

/// Returns the per-leg fields that are forwarded anyway, because a response with this status is
/// useless without them (RFC 3261 21).
const fn required_by_status(status: u16) -> &'static [HeaderName] {
    match status {
        300..=399 => &[HeaderName::Contact],
        401 => &[HeaderName::WwwAuthenticate],
        407 => &[HeaderName::ProxyAuthenticate],
        405 => &[HeaderName::Allow],
        420 => &[HeaderName::Unsupported],
        422 => &[HeaderName::MinSe],
        404 | 413 | 480 | 486 | 500 | 503 | 600 | 603 => &[HeaderName::RetryAfter],
        _ => &[],
    }
}

/// Returns whether a message of this method is useless without the field, so that `pass` need not
/// list it (RFC 3515 2.1, RFC 6665 8.2).
fn is_essential(method: &Method, name: HeaderName) -> bool {
    use HeaderName::{Accept, AllowEvents, Event, Expires, MinExpires, ReferTo, SubscriptionState};
    match method {
        Method::Refer => name == ReferTo,
        Method::Notify => matches!(name, Event | SubscriptionState),
        Method::Subscribe => matches!(name, Event | Accept | AllowEvents | Expires | MinExpires),
        _ => false,
    }
}

/// Forwards `Supported: replaces`. RFC 3891 works through the B2BUA, but UAs use it only if it is
/// advertised.
fn supported_replaces(message: &Message) -> Option<(String, String)> {
    let supported = message.lists(HeaderName::Supported, "replaces");
    supported.then(|| ("Supported".to_owned(), "replaces".to_owned()))
}

/// Returns a Require field with the extensions that callring does not implement, which the other UA
/// must then support (for example RFC 7866 6.1.1).
pub(crate) fn forwarded_require(request: &Message) -> Option<(String, String)> {
    let tags = unsupported(request)?;
    Some(("Require".to_owned(), tags))
}

/// Returns whether a field with this name is per-leg and therefore never forwarded.
pub fn is_reserved(name: &str) -> bool {
    is_per_leg(HeaderName::from_bytes(name.as_bytes()))
}

/// Which header fields are forwarded between legs, in both directions, and which are added to the
/// outgoing INVITE. A name that ends in `*` matches as a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderPolicy {
    /// If not empty, only these fields are forwarded.
    pub pass: Vec<String>,
    /// These fields are not forwarded. [`HeaderPolicy::set_address`] also stores its values here.
    pub drop: Vec<String>,
    /// Names and values added to the callee's INVITE. They replace forwarded fields of the same
    /// name.
    pub add: Vec<(String, String)>,
}

/// An address in the outgoing INVITE that a route can replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressField {
    /// From. A caller that requests privacy stays anonymous outside the trust domain.
    From,
    /// To.
    To,
    /// The identity that is asserted for an authenticated user whose From is replaced (RFC 3325).
    AssertedIdentity,
}

/// Returns whether `rule` matches a field's name, which is written as `text`.
fn matches_rule(rule: &str, name: HeaderName, text: &str) -> bool {
    let full = match name {
        HeaderName::Other => text,
        known => known.as_str(), // It may have arrived in compact form.
    };

    match rule.strip_suffix('*') {
        Some(prefix) => full
            .get(..prefix.len())
            .is_some_and(|head| head.eq_ignore_ascii_case(prefix)),
        None => rule.eq_ignore_ascii_case(full),
    }
}

fn copy_fields(message: &Message, wanted: impl Fn(&Field<'_>) -> bool) -> Fields {
    let copy = |field: Field<'_>| (field.full_name().to_owned(), field.value.to_owned());
    message.fields().filter(wanted).map(copy).collect()
}

impl HeaderPolicy {
    /// Returns whether a field with this name, which is written as `text`, is forwarded.
    pub(crate) fn forwards(&self, name: HeaderName, text: &str) -> bool {
        let is_passed =
            self.pass.is_empty() || self.pass.iter().any(|rule| matches_rule(rule, name, text));
        !is_per_leg(name) && is_passed && !self.drops(name, text)
    }

    /// Returns whether `drop` lists a field with this name, which is written as `text`.
    pub(crate) fn drops(&self, name: HeaderName, text: &str) -> bool {
        self.drop.iter().any(|rule| matches_rule(rule, name, text))
    }

    /// Returns the fields of `message` that are forwarded, in order.
    #[doc(hidden)]
    pub fn passed(&self, message: &Message) -> Vec<(String, String)> {
        copy_fields(message, |field| {
            self.forwards(field.name, field.name_text)
                || (is_essential(message.method(), field.name)
                    && !self.drops(field.name, field.name_text))
        })
    }

    /// Returns the fields of a response that are forwarded, in order.
    pub(crate) fn response_headers(&self, response: &Message) -> Fields {
        let mut fields = self.passed(response);
        let needed = required_by_status(response.status().unwrap_or(0));
        fields.extend(copy_fields(response, |field| needed.contains(&field.name)));
        if matches!(response.status(), Some(101..=299)) {
            fields.extend(supported_replaces(response));
        }
        fields
    }

    /// Adds the configured fields and `Supported: replaces` to the forwarded fields of an INVITE.
    pub(crate) fn with_added(&self, mut fields: Fields, invite: &Message) -> Fields {
        fields.retain(|(text, _)| {
            let name = HeaderName::from_bytes(text.as_bytes());
            !self
                .add
                .iter()
                .any(|(added, _)| matches_rule(added, name, text))
        });

        fields.extend(self.add.iter().cloned());
        fields.extend(supported_replaces(invite));
        fields
    }
}

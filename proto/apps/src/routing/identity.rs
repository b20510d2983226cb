//! Caller identity at the boundary of a trust domain: asserted identity (RFC 3325), privacy (RFC
//! 3323, RFC 7044 10.1) and topology hiding.
//!
//! Each [`Party`] has a [`Trust`] level, which the router assigns, and remembers the privacy that
//! it has requested. An [`IdentityFilter`] pairs the sender of a message with its recipient. It
//! removes the header fields that the sender may not assert or the recipient may not see, and
//! replaces host names in From and To that are internal to a site.

use std::net::IpAddr;

use callring_app::{Callee, Message, Source};
use callring_sip::stateless_proxy::is_trust_domain_header;
use callring_sip::uri::{unescape, user_address};
use callring_sip::{HeaderName, NameAddr, Uri};
use serde::{Deserialize, Serialize};

use crate::common::{Fields, is_among};
use crate::media::relay_session::CallSide;
use crate::routing::header_policy::{AddressField, HeaderPolicy};
use crate::routing::router::Router;

const ASSERTED: &str = "P-Asserted-Identity";
const PRIVACY: &str = "Privacy";
/// Fields that assert a party's identity.
const IDENTITY_FIELDS: [&str; 2] = [ASSERTED, "Remote-Party-ID"];
/// Fields that record where a call was diverted.
const HISTORY: [&str; 2] = ["Diversion", "History-Info"];
/// Other fields that can identify an anonymous party (RFC 3323 5.3, RFC 5379 4.1).
const PERSONAL: [&str; 12] = [
    "Call-Info",
    "Geolocation",
    "Identity",
    "Identity-Info",
    "In-Reply-To",
    "Organization",
    "Referred-By",
    "Reply-To",
    "Server",
    "Subject",
    "User-Agent",
    "Warning",
];
/// Optional fields that are dropped if they name an internal host.
const HOST_FIELDS: [&str; 6] = [
    "Alert-Info",
    "Call-Info",
    "Error-Info",
    "In-Reply-To",
    "Reply-To",
    "Warning",
];
/// DNS labels of names that are meaningful only inside one site (RFC 6762 G, RFC 8375).
const INTERNAL_LABELS: [&str; 9] = [
    "arpa",
    "corp",
    "home",
    "internal",
    "intranet",
    "lan",
    "local",
    "localdomain",
    "private",
];
/// RFC 3323 4.1.1.3.
pub(crate) const ANONYMOUS: &str = "\"Anonymous\" <sip:anonymous@anonymous.invalid>";

/// The trust level of a party.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Trust {
    /// Its identity assertions are dropped, and it receives none.
    #[default]
    Untrusted,
    /// An authenticated local user. Its assertions are dropped, but it receives identities that are
    /// not marked private.
    User,
    /// Inside the trust domain. Its assertions are accepted, and it receives everything, because it
    /// enforces privacy itself.
    Trusted,
}

impl Trust {
    /// Returns the trust level of the UA at `target`.
    pub(crate) fn of_target(router: &dyn Router, target: &str) -> Self {
        Self::of(router.trusts_target(target), Callee::of(target).is_some())
    }

    const fn of(is_trusted: bool, is_user: bool) -> Self {
        match (is_trusted, is_user) {
            (true, _) => Self::Trusted,
            (false, true) => Self::User,
            (false, false) => Self::Untrusted,
        }
    }
}

/// The trust level and privacy requests of one side. A request lasts for the whole call, because
/// few UAs repeat it in a BYE.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Party {
    trust: Trust,
    hides_name: bool,
    hides_history: bool,
}

impl Party {
    pub(crate) fn new(trust: Trust) -> Self {
        Self {
            trust,
            ..Self::default()
        }
    }

    /// Returns whether the party is a local user or a PBX's phone that is not a trusted peer.
    pub(crate) fn is_user(self) -> bool {
        self.trust == Trust::User
    }

    pub(crate) const fn hides_name(self) -> bool {
        self.hides_name
    }

    /// Classifies the sender of an initial request.
    pub(crate) fn from_request(router: &dyn Router, request: &Message, source: Source<'_>) -> Self {
        let trusted = router.trusts_caller(request, source);
        let is_user = source.user.is_some() || router.is_caller_unverified(request, source);
        let mut party = Self::new(Trust::of(trusted, is_user));
        party.record_privacy(request);
        party
    }

    /// Records the privacy requests in `message`. They are accepted from any party, because they
    /// hide only that party's own identity.
    fn record_privacy(&mut self, message: &Message) {
        let fields = message.fields();
        let requested = fields.filter(|field| field.name == HeaderName::Privacy);
        for privacy in requested.flat_map(|field| field.value.split([';', ','])) {
            self.hides_name |= is_among(privacy.trim(), &["id", "user", "header"]);
            self.hides_history |= is_among(privacy.trim(), &["history", "header"]);
        }

        self.hides_name |= message.fields().any(|field| {
            is_among(field.name_text, &["Remote-Party-ID"]) && is_marked_private(field.value)
        });
    }
}

/// Both ends of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parties {
    pub(crate) caller: Party,
    /// The target that is being tried or has answered.
    pub(crate) callee: Party,
}

impl Parties {
    /// Records the sender's privacy requests in `message` and returns the filter for forwarding it.
    pub(crate) fn filter_for(&mut self, sender: CallSide, message: &Message) -> IdentityFilter {
        let (from, to) = match sender {
            CallSide::Caller => (&mut self.caller, self.callee),
            CallSide::Callee => (&mut self.callee, self.caller),
        };

        from.record_privacy(message);
        IdentityFilter { from: *from, to }
    }
}

/// Filters identity information in a message that goes from one party to the other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdentityFilter {
    pub(crate) from: Party,
    pub(crate) to: Party,
}

impl IdentityFilter {
    /// Returns the fields that the recipient may see.
    pub(crate) fn filter_fields(self, mut fields: Fields) -> Fields {
        fields.retain(|(name, value)| self.passes(name, value));
        for (name, value) in &mut fields {
            if self.from.trust != Trust::Trusted && is_among(name, &["Refer-To", "r"]) {
                *value = strip_identity_headers(value);
            }
        }
        fields
    }

    /// Returns whether forwarding this message would give the recipient the sender's asserted
    /// identity.
    pub(crate) fn reveals_identity(self, message: &Message) -> bool {
        IDENTITY_FIELDS.into_iter().any(|name| {
            let identity = message.header_named(name);
            identity.is_some_and(|identity| self.passes(name, identity))
        })
    }

    /// Returns the fields to forward from an initial request whose sender authenticated as `user`.
    pub(crate) fn initial_headers(
        self,
        policy: &HeaderPolicy,
        request: &Message,
        user: Option<&str>,
    ) -> Fields {
        let mut fields = self.filter_fields(policy.passed(request));

        // RFC 3325 5, 6: assert the authenticated identity, never the one that the UA claims. If
        // the recipient is a user's phone, the field is added only to replace one that the caller
        // has sent. The phone would display P-Asserted-Identity instead of From, and only From has
        // the caller's display name.
        let claims_identity = request.header_named(ASSERTED).is_some();
        let required_trust = if claims_identity {
            Trust::User
        } else {
            Trust::Trusted
        };
        let asserts = self.from.trust == Trust::User && self.to.trust >= required_trust;
        if let Some(user) = user.filter(|user| user.contains('@'))
            && asserts
            && policy.forwards(HeaderName::PAssertedIdentity, ASSERTED)
        {
            // If the route's From applies, so does the identity that the route asserts with it.
            let route_identity = match self.route_from(policy, request) {
                Some(_) => policy.address(AddressField::AssertedIdentity),
                None => None,
            };
            let identity = route_identity.map_or_else(|| user_address(user), str::to_owned);
            fields.push((ASSERTED.to_owned(), identity));
        }

        // The operator configured the added fields, so any recipient gets them unless privacy
        // applies.
        let mut fields = policy.with_added(fields, request);
        fields.retain(|(name, value)| !self.is_private(name, value));
        if self.from.hides_name || has_anonymous_from(request) {
            self.apply_privacy(&mut fields, policy, request);
        }

        fields
    }

    /// Applies the caller's request for privacy to `fields`. An untrusted callee receives no
    /// identity. A trusted peer does, and gets `Privacy: id` with it, because it may otherwise pass
    /// the identity on (RFC 3325 7).
    fn apply_privacy(self, fields: &mut Fields, policy: &HeaderPolicy, request: &Message) {
        let waives_privacy = fields
            .iter()
            .filter(|(name, _)| is_among(name, &[PRIVACY]))
            .flat_map(|(_, value)| value.split([';', ',']))
            .any(|value| is_among(value.trim(), &["none"]));
        if waives_privacy {
            return;
        }

        let is_identity = |name: &str| is_among(name, &IDENTITY_FIELDS);
        if self.to.trust != Trust::Trusted {
            return fields.retain(|(name, _)| !is_identity(name));
        }

        let reveals_identity = fields.iter().any(|(name, _)| is_identity(name))
            || self.route_from(policy, request).is_some();
        // A route for emergency calls drops Privacy, so that the number is shown.
        let route_drops_privacy = policy.drops(HeaderName::Privacy, PRIVACY);
        let has_privacy = fields.iter().any(|(name, _)| is_among(name, &[PRIVACY]));
        let lacks_privacy_id = !has_privacy || !self.from.hides_name;

        if reveals_identity && lacks_privacy_id && !route_drops_privacy {
            match fields
                .iter_mut()
                .find(|(name, _)| is_among(name, &[PRIVACY]))
            {
                Some((_, value)) => value.push_str(";id"),
                None => fields.push((PRIVACY.to_owned(), "id".to_owned())),
            }
        }
    }

    /// Returns whether this field is forwarded to the recipient.
    fn passes(self, name: &str, value: &str) -> bool {
        let allowed = if is_trust_domain_header(name) {
            let is_displayed = is_among(name, &IDENTITY_FIELDS) || is_among(name, &HISTORY);
            let required_trust = if is_displayed {
                Trust::User
            } else {
                Trust::Trusted
            };
            self.from.trust == Trust::Trusted && self.to.trust >= required_trust
        } else {
            self.to.trust != Trust::Untrusted || !names_internal_host(name, value)
        };
        allowed && !self.is_private(name, value)
    }

    /// Returns whether the sender's privacy requests keep this field from the recipient.
    pub(crate) fn is_private(self, name: &str, value: &str) -> bool {
        if self.to.trust == Trust::Trusted {
            return false;
        }
        if is_among(name, &HISTORY) {
            return self.from.hides_history || is_marked_private(value);
        }

        // Subject, Referred-By and Identity have compact forms.
        let lists: [&[&str]; 3] = [&IDENTITY_FIELDS, &PERSONAL, &["s", "b", "y"]];
        self.from.hides_name && lists.iter().any(|list| is_among(name, list))
    }

    /// Returns the route's From, unless it would identify a caller that withholds its identity.
    fn route_from<'r>(self, policy: &'r HeaderPolicy, request: &Message) -> Option<&'r str> {
        let from = policy.address(AddressField::From)?;
        let is_withheld = if self.from.hides_name {
            self.to.trust != Trust::Trusted
        } else {
            // Without a Privacy header, not even a trusted peer would hide the new address.
            has_anonymous_from(request)
        };
        if is_withheld { None } else { Some(from) }
    }

    /// Like `addresses`, with the route's replacements, which are sent as configured. `callee` is
    /// set if the INVITE goes to a registered user.
    pub(crate) fn routed_addresses(
        self,
        policy: &HeaderPolicy,
        request: &Message,
        received: [String; 2],
        target: &str,
        callee: Option<Callee<'_>>,
        ours: &str,
    ) -> [String; 2] {
        let [from, to] = self.addresses(received, target, ours);
        // The address-of-record selects the account on a UA with several.
        let to = callee.map_or(to, |callee| user_address(callee.user));

        // If the route sets From, a caller can only withhold it, and not choose another.
        let from = match policy.address(AddressField::From) {
            Some(_) => self
                .route_from(policy, request)
                .unwrap_or(ANONYMOUS)
                .to_owned(),
            None => from,
        };
        let to = policy.address(AddressField::To).map_or(to, str::to_owned);

        [from, to]
    }

    /// Returns From and To for an INVITE to `target`, given those that were `received`. `ours` is
    /// our address as the caller knows it.
    pub(crate) fn addresses(self, received: [String; 2], target: &str, ours: &str) -> [String; 2] {
        let [from, to] = received;
        let is_hidden = self.from.hides_name && self.to.trust != Trust::Trusted;
        let from = if is_hidden {
            ANONYMOUS.to_owned()
        } else {
            from
        };

        let our_uri = format!("sip:{ours}");
        let (Ok(target_uri), Ok(our_uri)) = (Uri::parse(target), Uri::parse(&our_uri)) else {
            return [from, to];
        };
        let target_host = target_uri.host.as_str();
        let our_host = our_uri.host.as_str();

        let is_target_public = !is_internal_host(target_host);
        let is_untrusted = self.to.trust == Trust::Untrusted;
        // An internal host is hidden from a public target. From an untrusted target on a private
        // network, only internal names are hidden, and IP addresses are not. A local user sees
        // both.
        let must_hide = |host: &str| {
            let is_name = ip_address(host).is_none();
            let is_outsider = is_target_public || (is_untrusted && is_name);
            is_outsider && self.to.trust != Trust::User && is_internal_host(host)
        };

        // A trusted site's internal host names cannot be recognised, so all of them are hidden.
        let leaves_trust_domain = self.from.trust == Trust::Trusted && is_untrusted;
        let must_hide_in_from = |host: &str| {
            host != target_host
                && (must_hide(host) || (leaves_trust_domain && !host.ends_with(".invalid")))
        };

        // A hidden host in From becomes ours, unless that must be hidden too. In To, it becomes the
        // target's.
        let hides_ours = is_target_public && is_internal_host(our_host);
        let from_host = if hides_ours { target_host } else { our_host };
        let from = replace_host(&from, from_host, must_hide_in_from).unwrap_or(from);
        let to = replace_host(&to, target_host, must_hide).unwrap_or(to);
        [from, to]
    }
}

/// Returns whether From is a placeholder for a withheld identity (RFC 3323 4.1.1.3).
pub(crate) fn has_anonymous_from(request: &Message) -> bool {
    request.from().is_ok_and(|from| {
        is_among(from.uri.user.unwrap_or_default(), &["anonymous"])
            || is_among(from.uri.host.as_str(), &["anonymous.invalid"])
    })
}

/// Removes identity headers from a Refer-To URI. A PBX would copy them into its INVITE, where they
/// would be trusted.
fn strip_identity_headers(refer_to: &str) -> String {
    let whole = NameAddr::parse(refer_to).map_or("", |address| address.uri.as_str());
    let Some((bare, headers)) = whole.split_once('?') else {
        return refer_to.to_owned();
    };

    let allowed = headers.split('&').filter(|header| {
        let mut names = header.split('?').filter_map(|part| part.split('=').next());
        !names.any(|name| is_trust_domain_header(&unescape(name)))
    });

    let kept = format!("{bare}?{}", allowed.collect::<Vec<_>>().join("&"));
    refer_to.replace(whole, kept.trim_end_matches('?'))
}

/// Returns whether a value carries its own privacy marker (RFC 5806 4, RFC 7044 10.1.1).
fn is_marked_private(value: &str) -> bool {
    value
        .split([';', '?', '&', ',', '>'])
        .filter_map(|part| part.split_once('='))
        .any(|(name, level)| {
            let level = level.trim().trim_matches('"');
            is_among(name.trim(), &["privacy"]) && !is_among(level, &["off", "none"])
        })
}

/// Parses a host that is an IP address, with or without brackets.
fn ip_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether a host is meaningful only inside one site.
fn is_internal_host(host: &str) -> bool {
    match ip_address(host).map(|address| address.to_canonical()) {
        Some(IpAddr::V4(ip)) => {
            let shared = matches!(ip.octets(), [100, 64..128, ..]); // RFC 6598
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || shared
        }
        Some(IpAddr::V6(ip)) => {
            ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()
        }
        None => {
            // Skip the second-level label, which is a registered name: home.nl is public.
            let mut labels = host.trim_end_matches('.').rsplit('.').enumerate();
            !host.contains('.')
                || labels.any(|(nth, label)| nth != 1 && is_among(label, &INTERNAL_LABELS))
        }
    }
}

/// Returns whether this is one of the [`HOST_FIELDS`], and names an internal host.
fn names_internal_host(name: &str, value: &str) -> bool {
    let words = value.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c));
    let dotted = words.filter(|word| word.trim_matches('.').contains('.'));
    let parts = value.split(['[', ']']);
    let bracketed = parts.filter(|word| ip_address(word).is_some());

    is_among(name, &HOST_FIELDS) && dotted.chain(bracketed).any(is_internal_host)
}

/// Returns a From or To value with `host` in place of its own, or `None` if `must_hide` is false
/// for the value's own host. Parameters other than `user` are dropped, because they may name hosts
/// too.
fn replace_host(value: &str, host: &str, must_hide: impl Fn(&str) -> bool) -> Option<String> {
    let NameAddr { display, uri, .. } = NameAddr::parse(value).ok()?;
    if !uri.is_sip() || !must_hide(uri.host.as_str()) {
        return None;
    }

    let (scheme, _) = uri.as_str().split_once(':')?;
    // A backslash in a name without quotes is not an escape.
    let display = display.map(|name| match value.starts_with('"') {
        true => format!("\"{name}\" "),
        false => format!("\"{}\" ", name.replace('\\', "\\\\")),
    });

    let user = uri.user.map(|user| format!("{user}@"));
    let user_param = uri
        .param("user")
        .map(|user_param| format!(";user={user_param}"));
    let [display, user, user_param] = [display, user, user_param].map(Option::unwrap_or_default);
    Some(format!("{display}<{scheme}:{user}{host}{user_param}>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_headers_are_stripped_from_untrusted_refer_to() {
        let filter = IdentityFilter {
            from: Party::default(),
            to: Party::new(Trust::Trusted),
        };
        for (input, expected) in [
            ("<sip:a@h?%50-Asserted-Identity=x>", "<sip:a@h>"),
            (
                "<sip:a@h?diversion=x&Replaces=c%3Bto-tag%3D1>;x",
                "<sip:a@h?Replaces=c%3Bto-tag%3D1>;x",
            ),
        ] {
            let fields = filter.filter_fields(vec![("Refer-To".into(), input.into())]);
            assert_eq!(fields[0].1, expected);
        }
    }
}

//! Zero-copy parsing of `sip:`, `sips:`, `tel:`, `urn:` and other URIs (RFC 3261 19.1, 25.1; RFC
//! 3966; RFC 5118 for IPv6).
//!
//! A [`Uri`] consists of slices of its text, which keep their escapes. Parameters and headers are
//! split only on access. The parser accepts more characters than the grammar, as real URIs need.
//! [`UriBuf`] is the owned form, and [`Uri::is_equivalent`] implements the RFCs' comparison rules.

use std::fmt;
use std::iter;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use super::scan::{self, ByteSet, SyntaxError, byte_set};

/// A URI's scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme<'a> {
    /// RFC 3261 19.1.
    Sip,
    /// RFC 3261 19.1.
    Sips,
    /// RFC 3966.
    Tel,
    /// RFC 8141.
    Urn,
    /// Any other, as received.
    Other(&'a str),
}

/// A host: a name, an IPv4 address, or an IPv6 one in brackets.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    text: &'a str,
}

/// A URI that borrows its text. `==` compares the parts as received; [`Uri::is_equivalent`] applies
/// the RFCs' comparison rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uri<'a> {
    /// The scheme.
    pub scheme: Scheme<'a>,
    /// The user part of a `sip:` or `sips:` URI, still escaped.
    pub user: Option<&'a str>,
    /// The password, still escaped.
    pub password: Option<&'a str>,
    /// The host; empty unless the scheme is `sip` or `sips`.
    pub host: Host<'a>,
    /// The port.
    pub port: Option<u16>,
    /// See [`Uri::opaque`].
    opaque: &'a str,
    /// The parameters, with their leading `;`.
    params: &'a str,
    /// The text after `?`.
    headers: Option<&'a str>,
    /// The whole URI.
    raw: &'a str,
}

impl<'a> Host<'a> {
    pub(super) const fn new(text: &'a str) -> Self {
        Self { text }
    }

    /// Parses `host[:port]`, allowing white space around the colon.
    pub(super) fn with_port(text: &'a str) -> Result<(Self, Option<u16>), SyntaxError> {
        if let Some(plain) = Self::plain(text) {
            return Ok(plain);
        }

        let error = SyntaxError::new("a host is no name and no address");
        let (host, rest) = if text.starts_with('[') {
            let at = scan::find(text, b']').ok_or(error)?;
            text.split_at_checked(at.saturating_add(1)).ok_or(error)?
        } else {
            scan::cut_before(text, b':')
        };
        let host = Self {
            text: scan::trim(host),
        };
        if !host.is_well_formed() {
            return Err(error);
        }

        let rest = scan::trim(rest);
        if rest.is_empty() {
            return Ok((host, None));
        }

        let error = SyntaxError::new("a port is no number below 65536");
        let port = scan::number(scan::trim(rest.strip_prefix(':').ok_or(error)?)).ok_or(error)?;
        Ok((host, Some(u16::try_from(port).map_err(|_| error)?)))
    }

    /// Fast path: a name or IPv4 address with an optional port and no white space.
    fn plain(text: &'a str) -> Option<(Self, Option<u16>)> {
        let length = NAME.span(text.as_bytes());
        let (host, rest) = text.split_at_checked(length)?;
        let host = Self { text: host };

        if rest.is_empty() {
            return (length > 0).then_some((host, None));
        }
        let port = scan::number(rest.strip_prefix(':')?)?;
        let port = u16::try_from(port).ok()?;
        (length > 0).then_some((host, Some(port)))
    }

    /// The host as received, an IPv6 address with its brackets.
    #[must_use]
    pub const fn as_str(&self) -> &'a str {
        self.text
    }

    /// The IP address, if the host is a literal one.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        let inner = self
            .text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'));
        let text = inner.unwrap_or(self.text);
        if let Ok(address) = text.parse() {
            return Some(address);
        }

        // RFC 5118 4.10: the grammar of RFC 3261 leads to three colons before an IPv4 tail.
        text.replacen(":::", "::", 1)
            .parse::<Ipv6Addr>()
            .ok()
            .map(IpAddr::V6)
    }

    fn is_well_formed(&self) -> bool {
        let Some(bracketed) = self.text.strip_prefix('[') else {
            return !self.text.is_empty() && NAME.contains_all(self.text);
        };
        let Some(address) = bracketed.strip_suffix(']') else {
            return false;
        };

        let is_ipv6_byte = |byte: u8| byte.is_ascii_hexdigit() || matches!(byte, b':' | b'.');
        address.contains(':') && address.bytes().all(is_ipv6_byte)
    }
}

impl PartialEq for Host<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.text.eq_ignore_ascii_case(other.text)
            || self.ip().is_some_and(|address| Some(address) == other.ip())
    }
}

impl Eq for Host<'_> {}

impl fmt::Display for Host<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text)
    }
}

impl<'a> Uri<'a> {
    /// Parses a URI. For an unknown scheme, the rest of the text is [`Uri::opaque`].
    ///
    /// # Errors
    /// If the scheme is missing, a character is not allowed, or the host or port is invalid.
    pub fn parse(text: &'a str) -> Result<Self, SyntaxError> {
        let no_scheme = SyntaxError::new("a URI has no scheme");
        let (scheme, rest) = match text.strip_prefix("sip:") {
            Some(rest) => (Scheme::Sip, rest),
            None => {
                let (scheme, rest) = scan::cut(text, b':').ok_or(no_scheme)?;
                if !is_scheme(scheme) {
                    return Err(no_scheme);
                }
                (Scheme::parse(scheme), rest)
            }
        };

        let invalid = SyntaxError::new("a URI is empty or has characters that no URI has");
        // `user` stays empty if there is no `@`, or if a password precedes it.
        let user_len = USER.span(rest.as_bytes());
        let (user, after_user) = match rest.as_bytes().get(user_len) {
            Some(b'@') => rest.split_at_checked(user_len).ok_or(invalid)?,
            _ => ("", rest),
        };

        let mut uri = Self {
            scheme,
            user: None,
            password: None,
            host: Host::new(""),
            port: None,
            opaque: rest,
            params: "",
            headers: None,
            raw: text,
        };

        // Fast path for the common `user@host` form.
        if uri.is_sip()
            && !user.is_empty()
            && let Some(hostport) = after_user.strip_prefix('@')
            && let Some((host, port)) = Host::plain(hostport)
        {
            uri.user = Some(user);
            uri.host = host;
            uri.port = port;
            return Ok(uri);
        }

        if rest.is_empty() || !ALLOWED.contains_all(after_user) {
            return Err(invalid);
        }

        match uri.scheme {
            Scheme::Sip | Scheme::Sips if !user.is_empty() => {
                let host = after_user.strip_prefix('@').unwrap_or(after_user);
                uri.with_host(Some(user), None, host)
            }
            Scheme::Sip | Scheme::Sips => uri.with_userinfo_and_host(rest),
            Scheme::Tel => Ok(uri.with_tel_number(rest)),
            Scheme::Urn | Scheme::Other(_) => Ok(uri),
        }
    }

    /// Completes a SIP URI from the text after its scheme, which may have a user and a password.
    fn with_userinfo_and_host(self, rest: &'a str) -> Result<Self, SyntaxError> {
        match scan::cut(rest, b'@') {
            Some((userinfo, hostport)) => {
                let (user, password) = match scan::cut(userinfo, b':') {
                    Some((user, password)) => (user, Some(password)),
                    None => (userinfo, None),
                };
                self.with_host(Some(user), password, hostport)
            }
            None => self.with_host(None, None, rest),
        }
    }

    /// Completes a SIP URI from `hostport`, which may be followed by parameters and headers.
    fn with_host(
        mut self,
        user: Option<&'a str>,
        password: Option<&'a str>,
        hostport: &'a str,
    ) -> Result<Self, SyntaxError> {
        self.user = user;
        self.password = password;
        if let Some((host, port)) = Host::plain(hostport) {
            self.host = host;
            self.port = port;
            return Ok(self);
        }

        let (hostport, headers) = match scan::cut(hostport, b'?') {
            Some((before, headers)) => (before, Some(headers)),
            None => (hostport, None),
        };
        let (hostport, params) = scan::cut_before(hostport, b';');
        (self.host, self.port) = Host::with_port(hostport)?;
        self.params = params;
        self.headers = headers;
        Ok(self)
    }

    fn with_tel_number(mut self, rest: &'a str) -> Self {
        (self.opaque, self.params) = scan::cut_before(rest, b';');
        self
    }

    /// The whole URI, as received.
    #[must_use]
    pub const fn as_str(&self) -> &'a str {
        self.raw
    }

    /// The text after the scheme. For a `tel:` URI, it is the number without parameters.
    #[must_use]
    pub const fn opaque(&self) -> &'a str {
        self.opaque
    }

    /// Whether the scheme is `sip` or `sips`.
    #[must_use]
    pub const fn is_sip(&self) -> bool {
        matches!(self.scheme, Scheme::Sip | Scheme::Sips)
    }

    /// The user part, unescaped once.
    #[must_use]
    pub fn user_text(&self) -> Option<String> {
        self.user.map(unescape)
    }

    /// The parameters in order, as name and optional value. Empty ones are skipped.
    pub fn params(&self) -> impl Iterator<Item = (&'a str, Option<&'a str>)> + Clone + use<'a> {
        self.params
            .split(';')
            .filter(|param| !param.is_empty())
            .map(|param| match scan::cut(param, b'=') {
                Some((name, value)) => (name, Some(value)),
                None => (param, None),
            })
    }

    /// The value of the first parameter called `name`, ignoring case. It is empty if the parameter
    /// has no value.
    #[must_use]
    pub fn param(&self, name: &str) -> Option<&'a str> {
        let (_, value) = self
            .params()
            .find(|(param, _)| param.eq_ignore_ascii_case(name))?;
        Some(value.unwrap_or_default())
    }

    /// Whether the URI has the parameter `lr` (RFC 3261 19.1.1: a loose router).
    #[must_use]
    pub fn is_loose(&self) -> bool {
        self.param("lr").is_some()
    }

    /// Headers in order: name and value, with their escapes.
    pub fn headers(&self) -> impl Iterator<Item = (&'a str, &'a str)> + Clone + use<'a> {
        let headers = self.headers.unwrap_or_default();
        headers
            .split('&')
            .filter(|header| !header.is_empty())
            .map(|header| scan::cut(header, b'=').unwrap_or((header, "")))
    }

    /// The URI without its headers, for use as a Request-URI.
    #[must_use]
    pub fn without_headers(&self) -> &'a str {
        let headers_len = self
            .headers
            .map_or(0, |headers| headers.len().saturating_add(1));
        let length = self.raw.len().saturating_sub(headers_len);
        self.raw.get(..length).unwrap_or(self.raw)
    }

    /// Whether the URI has a `?` and headers after it.
    #[must_use]
    pub const fn has_headers(&self) -> bool {
        self.headers.is_some()
    }
}

impl<'a> Scheme<'a> {
    fn parse(text: &'a str) -> Self {
        let is = |name| text.eq_ignore_ascii_case(name);
        if is("sip") {
            Self::Sip
        } else if is("sips") {
            Self::Sips
        } else if is("tel") {
            Self::Tel
        } else if is("urn") {
            Self::Urn
        } else {
            Self::Other(text)
        }
    }
}

/// The bytes allowed in a host name. The underscore is invalid but occurs in practice.
pub(super) const NAME: ByteSet = byte_set!(is_name_byte);

const fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')
}

/// The bytes allowed in a user part, excluding the delimiters `:` and `@`.
pub(super) const USER: ByteSet = byte_set!(is_user_byte);

pub(super) const fn is_user_byte(byte: u8) -> bool {
    is_allowed(byte) && !matches!(byte, b':' | b'@')
}

/// The bytes allowed in a URI. This exceeds the grammar, as real URIs do.
const ALLOWED: ByteSet = byte_set!(is_allowed);

const fn is_allowed(byte: u8) -> bool {
    byte > b' ' && !matches!(byte, b'<' | b'>' | b'"' | 0x7f)
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'))
}

/// Percent-encodes all of the decoded `text` except letters, digits and the bytes in `plain`. This
/// is the inverse of [`unescape`].
#[must_use]
pub fn escape(text: &str, plain: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || plain.contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push('%');
            data_encoding::HEXUPPER.encode_append(&[byte], &mut out);
        }
    }
    out
}

/// The characters besides letters and digits that need no escaping in a user part (RFC 3261 25.1).
pub const USER_UNRESERVED: &[u8] = b"-_.!~*'()&=+$,;?/";

/// The name-addr `<sip:name@domain>` of a user, given as `name@domain` with a decoded name.
#[must_use]
pub fn user_address(user: &str) -> String {
    let user = crate::registrar::proxied::bare_user(user);
    match user.rsplit_once('@') {
        Some((name, domain)) => format!("<sip:{}@{domain}>", escape(name, USER_UNRESERVED)),
        None => format!("<sip:{}>", escape(user, USER_UNRESERVED)),
    }
}

/// Decodes `%HH` escapes once. Malformed escapes are kept, and invalid UTF-8 is replaced.
#[must_use]
pub fn unescape(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        match escaped_byte(rest) {
            Some((byte, after)) => {
                bytes.push(byte);
                rest = after;
            }
            None => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Decodes a leading `%HH`, and returns the byte with the remaining text.
#[must_use]
pub fn escaped_byte(text: &[u8]) -> Option<(u8, &[u8])> {
    let (&[b'%', high, low], rest) = text.split_first_chunk::<3>()? else {
        return None;
    };
    let digit = |byte: u8| {
        char::from(byte)
            .to_digit(16)
            .and_then(|digit| u8::try_from(digit).ok())
    };
    let byte = digit(high)?.checked_mul(16)?.checked_add(digit(low)?)?;
    Some((byte, rest))
}

impl fmt::Display for Uri<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.raw)
    }
}

/// An owned, validated URI.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct UriBuf {
    text: Arc<str>,
}

impl UriBuf {
    /// The URI as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Parses the URI into its parts.
    ///
    /// # Errors
    /// Never in practice, since the text was validated on construction.
    pub fn view(&self) -> Result<Uri<'_>, SyntaxError> {
        Uri::parse(&self.text)
    }
}

impl FromStr for UriBuf {
    type Err = SyntaxError;
    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        Uri::parse(text).map(Self::from)
    }
}

impl From<Uri<'_>> for UriBuf {
    fn from(uri: Uri<'_>) -> Self {
        Self {
            text: Arc::from(uri.raw),
        }
    }
}

impl fmt::Display for UriBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for UriBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl serde::Serialize for UriBuf {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> serde::Deserialize<'de> for UriBuf {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A URI with more parameters or headers is equivalent only to identical text, which bounds the
/// cost of comparison.
const PARTS_MAX: usize = 32;

/// URIs differ if only one of them has one of these parameters (RFC 3261 19.1.4).
const MUST_BE_IN_BOTH: [&str; 5] = ["user", "ttl", "method", "maddr", "transport"];

impl Uri<'_> {
    /// Whether the URIs are equivalent under RFC 3261 19.1.4, or RFC 3966 4 for `tel:`. `==`
    /// compares the text instead. The relation is not transitive, so it cannot serve for map keys.
    #[must_use]
    pub fn is_equivalent(&self, other: &Uri<'_>) -> bool {
        if self.raw == other.raw {
            return true;
        }
        match (self.scheme, other.scheme) {
            (Scheme::Sip, Scheme::Sip) | (Scheme::Sips, Scheme::Sips) => {
                same_part(self.user, other.user)
                    && same_part(self.password, other.password)
                    && self.host == other.host
                    && self.port == other.port
                    && same_params(self, other)
                    && same_headers(self, other)
            }
            // RFC 3966 4: the numbers match without their visual separators.
            (Scheme::Tel, Scheme::Tel) => {
                digits(self.opaque).eq(digits(other.opaque)) && same_params(self, other)
            }
            (Scheme::Urn, Scheme::Urn) => self.opaque == other.opaque,
            (Scheme::Other(mine), Scheme::Other(theirs)) => {
                mine.eq_ignore_ascii_case(theirs) && self.opaque == other.opaque
            }
            _ => false,
        }
    }
}

/// The bytes of a telephone number in lower case, without visual separators.
fn digits(number: &str) -> impl Iterator<Item = u8> {
    number
        .bytes()
        .filter(|byte| !matches!(byte, b'-' | b'.' | b'(' | b')'))
        .map(|byte| byte.to_ascii_lowercase())
}

/// Whether two user parts or passwords are equivalent. Case matters.
fn same_part(mine: Option<&str>, theirs: Option<&str>) -> bool {
    match (mine, theirs) {
        (None, None) => true,
        (Some(mine), Some(theirs)) => canonical(mine).eq(canonical(theirs)),
        _ => false,
    }
}

/// The unescaped bytes of `text`, each with whether it is an escaped reserved character. Only
/// reserved characters differ from their escapes.
fn canonical(text: &str) -> impl Iterator<Item = (u8, bool)> {
    let mut rest = text.as_bytes();
    iter::from_fn(move || {
        if let Some((byte, after)) = escaped_byte(rest) {
            rest = after;
            return Some((byte, is_reserved(byte)));
        }
        let (&byte, after) = rest.split_first()?;
        rest = after;
        Some((byte, false))
    })
}

/// RFC 3261 25.1 `reserved`.
const fn is_reserved(byte: u8) -> bool {
    matches!(
        byte,
        b';' | b'/' | b'?' | b':' | b'@' | b'&' | b'=' | b'+' | b'$' | b','
    )
}

/// Whether two texts are equivalent, ignoring case.
fn same_text(mine: &str, theirs: &str) -> bool {
    let lowercase =
        |text| canonical(text).map(|(byte, escaped)| (byte.to_ascii_lowercase(), escaped));
    lowercase(mine).eq(lowercase(theirs))
}

fn same_params(mine: &Uri<'_>, theirs: &Uri<'_>) -> bool {
    if mine.params().nth(PARTS_MAX).is_some() || theirs.params().nth(PARTS_MAX).is_some() {
        return false;
    }
    params_match(mine, theirs) && params_match(theirs, mine)
}

/// Whether each parameter of `uri` has the same value in `other`, or may be missing from it.
fn params_match(uri: &Uri<'_>, other: &Uri<'_>) -> bool {
    uri.params().all(|(name, value)| {
        let value = value.unwrap_or_default();
        match other.params().find(|(found, _)| same_text(found, name)) {
            Some((_, found)) => same_text(found.unwrap_or_default(), value),
            None => !MUST_BE_IN_BOTH.iter().any(|never| same_text(name, never)),
        }
    })
}

/// Whether both URIs have the same headers, in any order.
fn same_headers(mine: &Uri<'_>, theirs: &Uri<'_>) -> bool {
    let count = mine.headers().take(PARTS_MAX).count();
    if count != theirs.headers().take(PARTS_MAX).count() || count == PARTS_MAX {
        return false;
    }

    let has_header = |uri: &Uri<'_>, name: &str, value: &str| {
        uri.headers().any(|(other_name, other_value)| {
            same_text(other_name, name) && canonical(other_value).eq(canonical(value))
        })
    };
    mine.headers()
        .all(|(name, value)| has_header(theirs, name, value))
        && theirs
            .headers()
            .all(|(name, value)| has_header(mine, name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_password_host_and_port_are_found() {
        // `|` separates the parts, and `-` stands for a missing one.
        for (text, expected) in [
            ("sip:h", "-|-|h|-"),
            ("sip:john.doe@example.com", "john.doe|-|example.com|-"),
            ("SIPS:a:p.w@h:5061;lr", "a|p.w|h|5061"),
            ("sip:user;par=u%40x@h", "user;par=u%40x|-|h|-"),
            ("sip:[2001:db8::10]:5070", "-|-|[2001:db8::10]|5070"),
            ("sip:[2001:db8::10:5070]", "-|-|[2001:db8::10:5070]|-"),
            (
                "sip:u@[2001:db8:::192.0.2.1]",
                "u|-|[2001:db8:::192.0.2.1]|-",
            ),
            (
                "sip:1_u.~(to-be!)&i's+it$/c?,/;;*:&it=1@h",
                "1_u.~(to-be!)&i's+it$/c?,/;;*|&it=1|h|-",
            ),
            ("tel:+1-201;phone-context=x", "-|-||-"),
        ] {
            let uri = Uri::parse(text).unwrap();
            let port = uri.port.map(|port| port.to_string());
            let parts = [
                uri.user,
                uri.password,
                Some(uri.host.as_str()),
                port.as_deref(),
            ];
            assert_eq!(parts.map(|part| part.unwrap_or("-")).join("|"), expected);
        }
    }

    #[test]
    fn parameters_and_headers_are_found() {
        let parse = |text| Uri::parse(text).unwrap();
        let uri = parse("sip:a@h;transport=tcp;lr;x=a,b=c?Subject=p%20q&To=sip:z");
        assert_eq!(uri.param("TRANSPORT"), Some("tcp"));
        let found = ["lr", "x", "y"].map(|name| uri.param(name));
        assert_eq!(found, [Some(""), Some("a,b=c"), None]);
        let headers: Vec<_> = uri.headers().collect();
        assert_eq!(headers, [("Subject", "p%20q"), ("To", "sip:z")]);
        let tel = parse("tel:+1201;phone-context=x");
        assert_eq!(tel.opaque(), "+1201");
        assert_eq!(tel.param("phone-context"), Some("x"));
        assert_eq!(parse("urn:service:sos").opaque(), "service:sos");
        assert_eq!(parse("soap.beep://h").scheme, Scheme::Other("soap.beep"));
        assert!(!parse("sip:h").has_headers());
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for bad in [
            "",
            "sip:",
            "sip",
            ":x",
            "<sip:a@h>",
            "sip:a@h; lr",
            "sip:a@",
            "sip:a@h:",
            "sip:a@h:65536",
            "sip:2001:db8::10",
            "sip:[::1",
            "sip:a@b@c",
            "sip:h\u{7f}",
            "1sip:h",
            "sip:a b@h",
        ] {
            assert!(Uri::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn escapes_are_resolved_once() {
        assert_eq!(
            unescape("sips%3Auser%40example.com"),
            "sips:user@example.com"
        );
        assert_eq!(unescape("v%61lue%25%34%31"), "value%41");
        assert_eq!(unescape("%Z%4"), "%Z%4");
        assert_eq!(unescape("null-%00-null"), "null-\0-null");
    }

    #[test]
    fn hosts_compare_as_addresses_and_without_case() {
        let ip = |text| Host::new(text).ip();
        assert_eq!(ip("[2001:db8:::192.0.2.1]"), ip("[2001:db8::192.0.2.1]"));
        assert!(ip("[2001:db8:::192.0.2.1]").is_some());
        assert_eq!(Host::new("[2001:DB8::0:1]"), Host::new("[2001:db8::1]"));
        assert_eq!(Host::new("Example.COM"), Host::new("example.com"));
        assert_ne!(Host::new("example.com"), Host::new("192.0.2.1"));
    }

    /// Compares two URIs, and asserts that the comparison is symmetric.
    fn equivalent(mine: &str, theirs: &str) -> bool {
        let (mine, theirs) = (Uri::parse(mine).unwrap(), Uri::parse(theirs).unwrap());
        assert_eq!(mine.is_equivalent(&theirs), theirs.is_equivalent(&mine));
        mine.is_equivalent(&theirs)
    }

    #[test]
    fn equivalence_examples_of_rfc_3261_hold() {
        let carol = |rest| format!("sip:carol@chicago.com{rest}");
        let bob = |rest| format!("sip:bob@biloxi.com{rest}");
        assert!(equivalent(
            "sip:%61lice@atlanta.com;transport=TCP",
            "sip:alice@AtlanTa.CoM;Transport=tcp"
        ));
        assert!(equivalent(&carol(""), &carol(";newparam=5")));
        assert!(equivalent(&carol(";newparam=5"), &carol(";security=on")));
        assert!(equivalent(
            "sip:biloxi.com;transport=tcp;method=REGISTER?to=sip:bob%40biloxi.com",
            "sip:biloxi.com;method=REGISTER;transport=tcp?to=sip:bob%40biloxi.com"
        ));
        assert!(equivalent(
            "sip:alice@atlanta.com?subject=project%20x&priority=urgent",
            "sip:alice@atlanta.com?priority=urgent&subject=project%20x"
        ));
        assert!(!equivalent(
            "SIP:ALICE@AtLanTa.CoM;Transport=udp",
            "sip:alice@AtLanTa.CoM;Transport=UDP"
        ));
        assert!(!equivalent(&bob(""), &bob(":5060")));
        assert!(!equivalent(&bob(""), &bob(";transport=udp")));
        assert!(!equivalent(&bob(""), &bob(":6000;transport=tcp")));
        assert!(!equivalent(&carol(""), &carol("?Subject=next%20meeting")));
        assert!(!equivalent(
            "sip:bob@phone21.boxesbybob.com",
            "sip:bob@192.0.2.4"
        ));
        assert!(!equivalent(&carol(";security=on"), &carol(";security=off")));
    }

    #[test]
    fn escapes_of_reserved_characters_and_schemes_differ() {
        assert!(!equivalent("sip:a%2Cb@h", "sip:a,b@h"));
        assert!(!equivalent("sip:a@h", "sips:a@h"));
        assert!(!equivalent("sip:a@h", "sip:h"));
        assert!(equivalent("tel:+1-201-555", "tel:+1201555"));
        assert!(equivalent("sip:[2001:db8::1]", "sip:[2001:DB8:0::1]"));
        assert!(equivalent("isbn:29", "ISBN:29"));
    }
}

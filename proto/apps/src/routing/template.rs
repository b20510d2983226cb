//! Substitutes capture groups and variables into a route's URI, address and header templates.
//!
//! A placeholder is written `$1`, `$name` or `${name}`, and `$$` is a dollar sign.
//!
//! The caller controls the substituted text. It is escaped for its position (RFC 3261 25.1), so
//! that it stays inside the component that the template gives it. In `sip:$1@192.0.2.1`, for
//! example, it cannot change the destination. A template can also leave more to the caller. In
//! `sip:$1`, a capture supplies everything after the scheme, including the host. In a header value,
//! a capture outside quotes and angle brackets is copied unescaped.

use std::net::IpAddr;

use callring_sip::Uri;
pub(super) use callring_sip::uri::USER_UNRESERVED;
use callring_sip::uri::escaped_byte;

/// The longest From or To that a template may yield, in bytes.
const ADDRESS_MAX: usize = 1_024;

/// The replacement for a placeholder.
pub(super) enum Value<'a> {
    /// Text from a message, which may contain percent escapes.
    Captured(&'a str),
    /// Text without escapes, such as a user name.
    Decoded(String),
    /// An IP address.
    Address(IpAddr),
    /// The placeholder stays as it is written.
    Literal,
    /// The request has no such value, for this reason.
    Missing(&'static str),
}

/// Returns the value of the placeholder with this name.
pub(super) type Values<'v, 'a> = &'v dyn Fn(&str) -> Value<'a>;

/// The syntactic position of a placeholder in a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UriPosition {
    /// The whole URI, or everything after the scheme.
    Whole,
    /// The user part, or the password.
    User,
    /// The whole host, with an optional port.
    Host,
    /// Part of a host, or a port.
    HostPart,
    /// A parameter's name or value.
    Param,
    /// Inside a quoted string.
    Quoted,
    /// Anywhere else in a header value.
    Text,
}

/// Expands a target template to a Request-URI. The error is the reason why it is not a valid one.
pub(super) fn expand_target(template: &str, values: Values<'_, '_>) -> Result<String, String> {
    let uri = expand(template, values, uri_position)?;
    check_uri(&uri).map(|()| uri)
}

/// Checks a URI for use as a Request-URI, or in From or To (RFC 3261 19.1.1).
pub(super) fn check_uri(text: &str) -> Result<(), String> {
    let fault = match Uri::parse(text) {
        Err(_) => "is not a valid URI",
        Ok(uri) if uri.has_headers() => "contains URI headers",
        Ok(uri) if uri.user == Some("") => "has an empty user part",
        Ok(_) => return Ok(()),
    };
    Err(format!("\"{}\" {fault}", text.escape_debug()))
}

/// Expands a header value template.
pub(super) fn expand_value(template: &str, values: Values<'_, '_>) -> Result<String, String> {
    expand(template, values, |before, after| {
        if is_quoted(before) {
            return UriPosition::Quoted;
        }
        let uri = before.rsplit_once('<').map(|(_, uri)| uri);
        match uri.filter(|uri| !uri.contains(['>', '"'])) {
            Some(uri) => uri_position(uri, after.split('>').next().unwrap_or_default()),
            None => UriPosition::Text,
        }
    })
}

/// A template for From or To. Its two parts are expanded separately, so neither can affect the
/// other, and nothing can follow them.
pub(super) struct AddressTemplate<'t> {
    /// The display name, as the content of a quoted string.
    display: String,
    pub(super) uri: &'t str,
}

impl<'t> AddressTemplate<'t> {
    /// Parses `"Name" <URI>`, `Name <URI>`, `<URI>` or `URI`.
    pub(super) fn parse(template: &'t str) -> Result<Self, String> {
        let template = template.trim();
        if template.contains(char::is_control) {
            return Err("it contains a line break or another control character".to_owned());
        }

        let Some((name, rest)) = template.rsplit_once('<') else {
            return Ok(Self {
                display: String::new(),
                uri: template,
            });
        };
        let uri = rest.strip_suffix('>');
        let uri = uri.ok_or("it must end with the `>` that closes the URI")?;

        let name = name.trim();
        let display = match name.strip_prefix('"') {
            None if name.contains(['<', '>']) => return Err("it has more than one URI".to_owned()),
            None => quote(name),
            Some(rest) => {
                // Find the quote that closes the display name. For each quote after the opening
                // one, test the text up to and including it. After an escaped quote that text still
                // ends inside the quoted string, and after the closing quote it does not. The
                // closing quote must be the last character of the name.
                let closing_quote = name
                    .match_indices('"')
                    .skip(1)
                    .map(|(index, _)| index)
                    .find(|index| !name.get(..=*index).is_some_and(is_quoted));
                let is_closed = closing_quote.is_some_and(|index| index + 1 == name.len());
                match rest.strip_suffix('"') {
                    Some(display) if is_closed => display.to_owned(),
                    _ => return Err("its display name has unbalanced quotes".to_owned()),
                }
            }
        };

        Ok(Self { display, uri })
    }

    /// Expands the template to a name-addr. An empty display name is left out.
    pub(super) fn expand(&self, values: Values<'_, '_>) -> Result<String, String> {
        let uri = expand_target(self.uri, values)?;
        let display = expand(&self.display, values, |_, _| UriPosition::Quoted)?;
        let address = match display.trim_start() {
            "" => format!("<{uri}>"),
            display => format!("\"{display}\" <{uri}>"),
        };

        if address.len() > ADDRESS_MAX {
            return Err(format!("the address is longer than {ADDRESS_MAX} bytes"));
        }
        Ok(address)
    }
}

/// Returns the names of the placeholders in a template.
pub(super) fn placeholders(mut template: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        loop {
            let (_, reference) = template.split_once('$')?;
            let (name, after) = split_placeholder_name(reference);
            if !name.is_empty() {
                template = after;
                return Some(name);
            }
            template = reference.strip_prefix('$').unwrap_or(reference);
        }
    })
}

/// Replaces each placeholder with `1`, so that the rest of a template can be checked.
pub fn with_sample_values(template: &str) -> String {
    let sample = expand(template, &|_| Value::Captured("1"), |_, _| {
        UriPosition::Text
    });
    sample.expect("captured text is always valid as plain text")
}

/// Returns whether `text` ends inside a quoted string.
fn is_quoted(text: &str) -> bool {
    let mut bytes = text.bytes();
    let mut open = false;
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => open = !open,
            b'\\' if open => drop(bytes.next()),
            _ => {}
        }
    }
    open
}

/// Classifies the position between two parts of a URI template.
fn uri_position(before: &str, after: &str) -> UriPosition {
    let Some((_, rest)) = before.split_once(':') else {
        return UriPosition::Whole;
    };

    let host_part = match rest.split_once('@') {
        Some((_, host_part)) => host_part,
        None if after.contains('@') => return UriPosition::User,
        None if rest.is_empty() && after.is_empty() => return UriPosition::Whole,
        None => rest,
    };

    let ends_host = after.is_empty() || after.starts_with([';', ':']);
    match host_part {
        _ if host_part.contains(';') => UriPosition::Param,
        "" if ends_host => UriPosition::Host,
        _ => UriPosition::HostPart,
    }
}

/// Replaces the placeholders of a template. `position` classifies each by the text before and
/// after it.
fn expand(
    template: &str,
    values: Values<'_, '_>,
    position: impl Fn(&str, &str) -> UriPosition,
) -> Result<String, String> {
    let mut out = String::with_capacity(template.len());
    let mut rest = template;

    while let Some((plain, reference)) = rest.split_once('$') {
        out.push_str(plain);
        let before = template.get(..template.len() - reference.len() - 1);
        let (name, after) = split_placeholder_name(reference);
        let position = position(before.unwrap_or_default(), after);
        let value = (!name.is_empty()).then(|| values(name));

        let text = match value.unwrap_or(Value::Literal) {
            Value::Captured(text) => escape_captured(text, position),
            Value::Decoded(text) => escape_decoded(&text, position),
            Value::Address(address) => escape_captured(&address.to_string(), position),
            Value::Missing(reason) => return Err(format!("${{{name}}} has no value: {reason}")),
            // This `$` starts no placeholder, or is the first half of `$$`.
            Value::Literal => {
                out.push('$');
                rest = reference.strip_prefix('$').unwrap_or(reference);
                continue;
            }
        };

        let invalid_value =
            || format!("the value of ${{{name}}} is not valid in that part of a URI");
        out.push_str(&text.ok_or_else(invalid_value)?);
        rest = after;
    }

    out.push_str(rest);
    Ok(out)
}

/// Splits `text` into the name of a placeholder (`1`, `name` or `{name}`) and the remainder.
fn split_placeholder_name(text: &str) -> (&str, &str) {
    let braced = text.strip_prefix('{').and_then(|text| text.split_once('}'));
    braced.unwrap_or_else(|| {
        let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        text.split_at(text.bytes().take_while(|byte| is_name(byte)).count())
    })
}

/// Escapes `text` for `position`. Returns `None` if no escaping makes it valid there.
fn escape_captured(text: &str, position: UriPosition) -> Option<String> {
    let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    match position {
        UriPosition::Whole => (!text.contains(['<', '>', '"'])).then(|| text.to_owned()),
        UriPosition::User => Some(percent_encode(text, USER_UNRESERVED)),
        UriPosition::Param => Some(percent_encode(text, b"-_.!~*'()[]/:&+$")),
        UriPosition::HostPart => text.bytes().all(is_host).then(|| text.to_owned()),
        UriPosition::Host => {
            let is_host = |byte: u8| is_host(byte) || b"[]:".contains(&byte);
            text.bytes().all(is_host).then(|| text.to_owned())
        }
        UriPosition::Quoted => Some(quote(text)),
        UriPosition::Text => Some(text.to_owned()),
    }
}

/// Like `escape_captured`, for a [`Value::Decoded`]. Such text has no percent escapes, so a `%` in
/// it is literal. Unlike captured text, it never supplies the structure of a URI or a header, such
/// as a scheme or a port.
fn escape_decoded(text: &str, position: UriPosition) -> Option<String> {
    let encoded = || text.replace('%', "%25");
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    match position {
        UriPosition::Quoted => Some(quote(text)),
        UriPosition::User | UriPosition::Param => escape_captured(&encoded(), position),
        UriPosition::Text => Some(percent_encode(&encoded(), b"-_.!~*'+")),
        UriPosition::Whole | UriPosition::Host | UriPosition::HostPart => {
            text.bytes().all(is_plain).then(|| text.to_owned())
        }
    }
}

/// Escapes `text` for a quoted string. Control characters become spaces.
fn quote(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    text.replace(char::is_control, " ")
}

/// Percent-encodes everything except letters, digits and `plain`. Existing escapes are kept.
pub fn percent_encode(text: &str, plain: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for (index, byte) in text.bytes().enumerate() {
        let is_escape = text
            .as_bytes()
            .get(index..)
            .and_then(escaped_byte)
            .is_some();
        if byte.is_ascii_alphanumeric() || plain.contains(&byte) || is_escape {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use callring_sip::NameAddr;
    use regex_lite::{Captures, Regex};

    use super::*;

    fn groups<'a>(captures: &Captures<'a>) -> impl Fn(&str) -> Value<'a> {
        |name| {
            let numbered = name.parse().ok().and_then(|number| captures.get(number));
            let group = numbered.or_else(|| captures.name(name));
            Value::Captured(group.map_or("", |group| group.as_str()))
        }
    }

    // A caller controls only the component that the template leaves to it.
    #[test]
    fn capture_is_escaped_for_its_position() {
        // The columns are pattern, text, template and result. `-` means that there is no result.
        for case in [
            "^sip:(.*)@  sip:1234@198.51.100.66:5070;x=@h  sip:$1@192.0.2.1  \
             sip:1234%40198.51.100.66%3A5070;x=@192.0.2.1",
            "^sip:([^@]*)@  sip:%2B49:pw@h  sip:00${1}0@192.0.2.1  sip:00%2B49%3Apw0@192.0.2.1",
            "^sip:(?<who>.*)@  sip:a%4@h  sip:$who@192.0.2.1  sip:a%254@192.0.2.1",
            "sip:(.*)  sip:a;b=c@d?e  sip:x@192.0.2.1;u=$1;lr  \
             sip:x@192.0.2.1;u=a%3Bb%3Dc%40d%3Fe;lr",
            // The caller chooses the host, but nothing after it.
            "@(.*)  sip:a@192.0.2.7:5070  sip:x@$1;lr  sip:x@192.0.2.7:5070;lr",
            "@(.*)  sip:a@192.0.2.7;maddr=h  sip:x@$1  -",
            "@(.*)  sip:a@192.0.2.7:1  sip:x@$1:5060  -",
            "sip:(.*)@  sip:7:1@h  sip:192.0.2.$1  -",
            "sip:(.*)@  sip:7@h  sip:192.0.2.$1:5070  sip:192.0.2.7:5070",
            // The caller chooses the whole URI.
            ".*  sip:a@192.0.2.7;lr  $0  sip:a@192.0.2.7;lr",
            "sip:(.*)  sip:a@192.0.2.7;lr  sip:$1  sip:a@192.0.2.7;lr",
            ".*  sip:a@192.0.2.7?Route=x  $0  -",
            ".*  nobody  $0  -",
            ".*  sip:@192.0.2.7  $0  -",
            "^sip:(\\d*)  sip:a@h  sip:$1@192.0.2.1  -",
            ".*  a  sip:$9$$@192.0.2.7  sip:$@192.0.2.7",
        ] {
            let columns: Vec<&str> = case.split_whitespace().collect();
            let [pattern, text, template, expected] = columns.try_into().unwrap();
            let captures = Regex::new(pattern).unwrap().captures(text).unwrap();
            let expanded = expand_target(template, &groups(&captures));
            assert_eq!(expanded.as_deref().unwrap_or("-"), expected, "{case}");
        }
        let expanded = expand_target("sip:a$$b@h", &|_| Value::Literal);
        assert_eq!(expanded.as_deref(), Ok("sip:a$b@h"));
    }

    #[test]
    fn capture_cannot_change_host_port_or_parameters() {
        let all = Regex::new("(?s).*").unwrap();
        let pieces = "@|:|;|?|%|%4|5060|h.example|\"|<|>| |\r\n|é|[::1]|=".split('|');
        let pieces: Vec<&str> = pieces.collect();
        for number in 0..16_usize.pow(3) {
            let text = [0, 4, 8].map(|shift| pieces[number >> shift & 15]).concat();
            let captures = all.captures(&text).unwrap();
            let expanded =
                expand_target("sip:x$0y@192.0.2.1:5070;a=$0;lr", &groups(&captures)).unwrap();
            let uri = Uri::parse(&expanded).unwrap();
            let address = (uri.host.as_str(), uri.port);
            assert_eq!(address, ("192.0.2.1", Some(5070)), "{expanded}");
            assert_eq!(uri.params().count(), 2, "{expanded}");
            assert_eq!(uri.password, None, "{expanded}");
        }
    }

    #[test]
    fn header_values_are_escaped_like_uris() {
        let all = Regex::new(".*").unwrap();
        let captures = all.captures("a\"@b>").unwrap();
        let expanded = expand_value("\"x $0\" <sip:$0@192.0.2.1;u=$0>;of=$0", &groups(&captures));
        let expected = "\"x a\\\"@b>\" <sip:a%22%40b%3E@192.0.2.1;u=a%22%40b%3E>;of=a\"@b>";
        assert_eq!(expanded.as_deref(), Ok(expected));
    }

    #[test]
    fn no_value_changes_the_structure_of_an_address() {
        let template = AddressTemplate::parse("\"x $0\" <sip:x$0@h.example;user=phone>").unwrap();
        let pieces = "@|:|;tag=1|?|%|%0a|\\|,|\"|<|>| |\r\n|é|\0|$0".split('|');
        let pieces: Vec<&str> = pieces.collect();
        for number in 0..16_usize.pow(3) {
            let text = [0, 4, 8].map(|shift| pieces[number >> shift & 15]).concat();
            let captured = template.expand(&|_| Value::Captured(&text));
            let decoded = template.expand(&|_| Value::Decoded(text.clone())).unwrap();
            for expanded in [&captured.unwrap(), &decoded] {
                let uri = NameAddr::parse(expanded).unwrap().uri;
                assert_eq!((uri.host.as_str(), uri.params().count()), ("h.example", 1));
                assert!(expanded.ends_with(&format!("\" <{}>", uri.as_str())));
                assert!(!expanded.contains(char::is_control), "{expanded:?}");
            }
            let user = NameAddr::parse(&decoded).unwrap().uri.user_text();
            assert_eq!(user, Some(format!("x{text}")));
        }
    }

    #[test]
    fn address_templates_are_normalised_or_rejected() {
        for (template, expected) in [
            ("sip:$1@h;user=phone", Some("<sip:7@h;user=phone>")),
            (
                "Desk, B\u{fc}ro $1<tel:+$1>",
                Some("\"Desk, B\u{fc}ro 7\" <tel:+7>"),
            ),
            (r#""a \"<b>\"" <sip:h>"#, Some(r#""a \"<b>\"" <sip:h>"#)),
            ("\"\" <sip:h>", Some("<sip:h>")),
            ("<sip:h>;tag=1", None),
            ("<sip:a@h>, <sip:b@h>", None),
            ("\"a <sip:h>", None),
            ("\"a\" \"b\" <sip:h>", None),
            (r#""a\" <sip:h>"#, None),
            ("a\r\nX: y <sip:h>", None),
            ("<sip:h?Subject=x>", None),
            ("+4930123", None),
        ] {
            let parsed = AddressTemplate::parse(template);
            let expanded = parsed.and_then(|address| address.expand(&|_| Value::Captured("7")));
            assert_eq!(expanded.ok().as_deref(), expected, "{template}");
        }
        let template = AddressTemplate::parse("$1 <sip:h>").unwrap();
        let long = template.expand(&|_| Value::Decoded("a".repeat(ADDRESS_MAX)));
        assert_eq!(long.unwrap_err(), "the address is longer than 1024 bytes");
    }
}

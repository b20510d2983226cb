//! Parses the `Digest` parameters of WWW-Authenticate, Authorization and their Proxy- equivalents,
//! in which a comma does not separate header values (RFC 3261 20.7, 20.44, 25.1).

use smallvec::SmallVec;

use crate::scan;

/// The maximum number of parameters (typically up to eleven). A value with more is rejected.
const FIELDS_MAX: usize = 32;

/// Parameter names and values. Quotes are stripped but escapes are kept, so that both sides hash
/// the same bytes (RFC 7616 3.3).
#[derive(Debug)]
pub(super) struct DigestParams<'a>(SmallVec<(&'a str, &'a str), 12>);

impl<'a> DigestParams<'a> {
    /// Returns `None` if the scheme is not `Digest`, or a parameter is malformed or duplicated.
    pub(super) fn parse(value: &'a str) -> Option<Self> {
        let value = scan::trim(value);
        let (scheme, parameters) = value.split_once([' ', '\t'])?;
        if !scheme.eq_ignore_ascii_case("Digest") {
            return None;
        }

        let mut fields = Self(SmallVec::new());
        let mut rest = Some(parameters);
        while let Some(text) = rest {
            let (field, after) = scan::split_outside_quotes(text, b',');
            rest = after;
            let field = scan::trim(field);
            if field.is_empty() {
                continue;
            }

            let (name, value) = scan::cut(field, b'=')?;
            let name = scan::trim(name);
            let value = scan::trim(value);
            let value = match scan::quoted_string(value) {
                Some((content, "")) => content,
                None if !value.contains('"') => value,
                _ => return None,
            };

            let is_duplicate = fields.get(name).is_some();
            if is_duplicate || fields.0.len() == FIELDS_MAX || !scan::is_token(name) {
                return None;
            }
            fields.0.push((name, value));
        }
        Some(fields)
    }

    /// The value of the parameter `name`, ignoring case.
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .iter()
            .find(|(param_name, _)| param_name.eq_ignore_ascii_case(name))
            .map(|(_, value)| *value)
    }
}

/// The realm of a digest challenge or credentials value.
#[must_use]
pub fn realm_of(value: &str) -> Option<&str> {
    DigestParams::parse(value)?.get("realm")
}

/// The user name of a credentials value, still escaped.
#[doc(hidden)]
#[must_use]
pub fn username_of(value: &str) -> Option<&str> {
    DigestParams::parse(value)?.get("username")
}

/// The nonce of a digest challenge or credentials value.
#[must_use]
pub fn nonce_of(value: &str) -> Option<&str> {
    DigestParams::parse(value)?.get("nonce")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_found_in_any_case_and_spacing() {
        let text = " digest  Realm = \"a, \\\"b\\\"\" ,, nonce=\"\"\t, QOP=auth,uri=\"sip:a;b=c\"";
        let fields = DigestParams::parse(text).unwrap();
        for (name, expected) in [
            ("realm", Some("a, \\\"b\\\"")),
            ("NONCE", Some("")),
            ("qop", Some("auth")),
            ("uri", Some("sip:a;b=c")),
            ("opaque", None),
        ] {
            assert_eq!(fields.get(name), expected, "{name}");
        }
    }

    #[test]
    fn malformed_duplicate_or_non_digest_values_are_rejected() {
        let many = (0..=FIELDS_MAX).fold(String::new(), |text, at| format!("{text}a{at}=1,"));
        for bad in [
            "",
            "Digest",
            "Basic realm=\"a\"",
            "Digest realm",
            "Digest realm=\"a",
            "Digest realm=\"a\"b",
            "Digest realm=\"a\", Realm=\"b\"",
            "Digest =1",
            "Digest a b=1",
            &format!("Digest {many}"),
        ] {
            assert!(DigestParams::parse(bad).is_none(), "{bad}");
        }
    }
}

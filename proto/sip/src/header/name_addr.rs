//! Parses name-addr and addr-spec values, as in From, To, Contact and Route (RFC 3261 20.10, 20.20,
//! 25.1).

use std::borrow::Cow;

use super::params::unescape;
use crate::header::Params;
use crate::scan::{self, SyntaxError};
use crate::uri::Uri;

/// One value of From, To, Contact, Route, Record-Route, Refer-To and the like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameAddr<'a> {
    /// The display name, if any, without quotes but with its escapes.
    pub display: Option<&'a str>,
    /// The URI.
    pub uri: Uri<'a>,
    /// The header's parameters; without angle brackets every parameter is the header's.
    pub params: Params<'a>,
}

impl<'a> NameAddr<'a> {
    /// Parses a single value, not a list.
    ///
    /// # Errors
    /// If quotes or brackets are unbalanced, or the URI or a parameter is malformed.
    pub fn parse(text: &'a str) -> Result<Self, SyntaxError> {
        Self::parse_with_tag(text).map(|(address, _)| address)
    }

    /// Parses a value and extracts its tag in a single pass over the parameters.
    pub(crate) fn parse_with_tag(text: &'a str) -> Result<(Self, Option<&'a str>), SyntaxError> {
        let text = scan::trim(text);
        if text.starts_with('"') {
            let malformed = SyntaxError::new("a display name's quotes do not close");
            let (display, rest) = scan::quoted_string(text).ok_or(malformed)?;
            return Self::bracketed(Some(display), scan::trim(rest));
        }

        match scan::find(text, b'<') {
            Some(0) => Self::bracketed(None, text),
            Some(at) => {
                let malformed =
                    SyntaxError::new("an address has no display name before its brackets");
                let (display, rest) = text.split_at_checked(at).ok_or(malformed)?;
                let display = scan::trim(display);

                // The `<` may be inside a quoted parameter of a URI without brackets.
                if display.contains('"') {
                    return Self::bare(text);
                }

                // Be lenient: user agents put parentheses and UTF-8 in unquoted names. A comma or
                // semicolon would make the value ambiguous.
                if display.contains([',', ';', '>']) {
                    return Err(SyntaxError::new("a display name needs quotes"));
                }
                Self::bracketed((!display.is_empty()).then_some(display), rest)
            }
            None => Self::bare(text),
        }
    }

    /// Parses `<uri>` and its parameters.
    fn bracketed(
        display: Option<&'a str>,
        rest: &'a str,
    ) -> Result<(Self, Option<&'a str>), SyntaxError> {
        let malformed = SyntaxError::new("an address's angle brackets do not close");
        let (uri, params) = rest
            .strip_prefix('<')
            .and_then(|rest| scan::cut(rest, b'>'))
            .ok_or(malformed)?;

        Self {
            display,
            uri: Uri::parse(uri)?,
            params: Params::new(params),
        }
        .checked()
    }

    /// Parses a URI without angle brackets, and its parameters.
    fn bare(text: &'a str) -> Result<(Self, Option<&'a str>), SyntaxError> {
        // RFC 3261 20.10: without brackets, parameters belong to the header, and the URI must not
        // contain a comma or question mark.
        let (uri, params) = scan::cut_before(text, b';');
        let uri = Uri::parse(scan::trim(uri))?;
        if uri.as_str().contains(['?', ',']) {
            return Err(SyntaxError::new(
                "a URI with a comma or question mark needs brackets",
            ));
        }

        Self {
            display: None,
            uri,
            params: Params::new(params),
        }
        .checked()
    }

    /// Checks the parameters, and returns the address with its tag.
    fn checked(self) -> Result<(Self, Option<&'a str>), SyntaxError> {
        let mut tag = None;
        let mut well_formed = self.params.has_valid_start();
        for (param, is_well_formed) in self.params.walk() {
            well_formed &= is_well_formed;
            if param.name.len() == 3 && param.is("tag") {
                tag = tag.or(Some(param.value.unwrap_or_default()));
            }
        }

        if well_formed {
            Ok((self, tag))
        } else {
            Err(SyntaxError::new("an address's parameters are torn"))
        }
    }

    /// The `tag` parameter.
    #[must_use]
    pub fn tag(&self) -> Option<&'a str> {
        self.params.value("tag")
    }

    /// The display name without its escapes.
    #[must_use]
    pub fn display_text(&self) -> Option<Cow<'a, str>> {
        self.display.map(unescape)
    }
}

/// A From or To value without its tag, otherwise byte for byte.
#[must_use]
pub fn without_tag(value: &str) -> Cow<'_, str> {
    let Ok(address) = NameAddr::parse(value) else {
        return Cow::Borrowed(value);
    };
    if address.tag().is_none() {
        return Cow::Borrowed(value);
    }

    let params = address.params.as_str();
    let value = value.trim_end_matches([' ', '\t']);
    let address_len = value.len().saturating_sub(params.len());
    let without_params = value.get(..address_len).unwrap_or(value);

    let mut text = String::from(without_params.trim_end_matches([' ', '\t']));

    for param in address.params.iter().filter(|param| !param.is("tag")) {
        text.push(';');
        text.push_str(param.raw);
    }
    Cow::Owned(text)
}

/// A From or To value with its tag set to `tag`.
#[must_use]
pub fn with_tag(value: &str, tag: &str) -> String {
    let mut text = without_tag(value).into_owned();
    text.push_str(";tag=");
    text.push_str(tag);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_address_forms_are_parsed() {
        // The display name, URI and tag. `-` stands for a missing one.
        for (text, expected) in [
            ("sip:a@h;tag=1;x=2", "-|sip:a@h|1"),
            ("<sip:a@h;tag=1>", "-|sip:a@h;tag=1|-"),
            (
                "<tel:+123;phone-context=x>;tag=1",
                "-|tel:+123;phone-context=x|1",
            ),
            ("caller<sip:c@h>; tag = 3", "caller|sip:c@h|3"),
            (r#""J \\\"" <sip:j@h> ;  tag = 9"#, r#"J \"|sip:j@h|9"#),
            (r#""a <b>, c" <sip:a@h>"#, "a <b>, c|sip:a@h|-"),
            ("A. Bell <sip:a.g.bell@h>;tag=q", "A. Bell|sip:a.g.bell@h|q"),
            (
                "<http://www.example.com>;tag=3",
                "-|http://www.example.com|3",
            ),
        ] {
            let address = NameAddr::parse(text).unwrap();
            let name = address.display_text();
            let parts = [name.as_deref(), Some(address.uri.as_str()), address.tag()];
            assert_eq!(parts.map(|part| part.unwrap_or("-")).join("|"), expected);
        }
    }

    #[test]
    fn malformed_values_are_rejected() {
        for bad in [
            "",
            "alan@h",
            r#""Mr. J <sip:j@h>"#,
            "Watson, Thomas <sip:t@h>",
            "< sip:t@h >",
            "<sip:t@h",
            "<sip:t@h>;;;;",
            "<sip:t@h>, <sip:u@h>",
            "sip:t@h?Route=%3Csip:x%3E",
            "<>",
        ] {
            assert!(NameAddr::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn changing_the_tag_preserves_other_parameters() {
        let with = r#""B, \"x" <sip:b@h;tag=no> ; a=1 ;tag=77;z"#;
        assert_eq!(without_tag(with), r#""B, \"x" <sip:b@h;tag=no>;a=1;z"#);
        assert_eq!(with_tag("sip:b@h", "9"), "sip:b@h;tag=9");
        assert_eq!(with_tag("<sip:b@h>;tag=1", "9"), "<sip:b@h>;tag=9");
        assert!(matches!(
            without_tag("<sip:b@h> ; x"),
            Cow::Borrowed("<sip:b@h> ; x")
        ));
    }
}

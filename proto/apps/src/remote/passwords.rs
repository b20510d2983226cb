//! Hides the passwords of URLs, which Twilio's applications use for HTTP authentication.

use std::borrow::Cow;

/// Replaces the login of each HTTP URL in a text, which may be JSON or XML.
#[doc(hidden)]
#[must_use]
pub fn hide_passwords(text: &str) -> Cow<'_, str> {
    let (mut hidden, mut copied) = (String::new(), 0);
    for (at, separator) in text.match_indices("://") {
        let start = at + separator.len();
        let scheme = text[..at].rsplit(|letter: char| !letter.is_ascii_alphabetic());
        let is_http = scheme.take(1).any(|scheme| {
            scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
        });

        let authority = text[start..]
            .split(['/', '?', '#', '"', '\\', ' ', '<'])
            .next();
        if let Some(length) = authority
            .filter(|_| is_http)
            .and_then(|text| text.rfind('@'))
        {
            hidden.extend([&text[copied..start], "(secret)"]);
            copied = start + length;
        }
    }

    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(hidden + &text[copied..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logins_of_http_urls_are_hidden() {
        let text = r#"["https://a:b@c@h/x@y","HTTP://t@h","https://h","sip:a@h","ws://h/@"]"#;
        assert_eq!(
            hide_passwords(text),
            r#"["https://(secret)@h/x@y","HTTP://(secret)@h","https://h","sip:a@h","ws://h/@"]"#
        );
    }
}

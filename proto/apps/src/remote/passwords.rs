//! Hides the passwords of URLs, which Twilio's applications use for HTTP authentication.

use std::borrow::Cow;

/// Replaces the login of each HTTP URL in a text, which may be JSON or XML.
#[doc(hidden)]
#[must_use]
pub fn hide_passwords(text: &str) -> Cow<'_, str> {
    let mut hidden = String::new();
    // The length of the prefix of `text` that `hidden` covers.
    let mut copied = 0;

    for (scheme_end, separator) in text.match_indices("://") {
        let scheme = text[..scheme_end]
            .rsplit(|letter: char| !letter.is_ascii_alphabetic())
            .next()
            .unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
            continue;
        }

        let start = scheme_end + separator.len();
        let authority = text[start..]
            .split(['/', '?', '#', '"', '\\', ' ', '<'])
            .next()
            .unwrap_or_default();
        if let Some(login_length) = authority.rfind('@') {
            hidden.extend([&text[copied..start], "(secret)"]);
            copied = start + login_length;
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

//! Recognises URI patterns that are valid regular expressions but cannot match what was meant.
//!
//! A route's pattern is applied to the whole URI, whereas other dial plans match only the number.
//! Four mistakes are recognised: an Asterisk pattern, an unescaped `+`, a pattern that ends after
//! the number, and a pattern that starts with the number.

/// The schemes with which a pattern for a whole URI may start.
const SCHEMES: [&str; 3] = ["sip", "tel", "urn"];

const WHOLE: &str = "the pattern is applied to the whole URI, such as sip:0301234@example.com";

/// Returns a warning with a remedy if `pattern` is a common mistake.
pub(super) fn check(pattern: &str) -> Option<String> {
    if let Some(translated) = from_asterisk(pattern) {
        return Some(format!(
            "this is an Asterisk pattern, but a regular expression for the whole URI is expected; \
             write '^sip:({translated})@'"
        ));
    }
    if pattern.contains("sip:+") || pattern.contains("tel:+") {
        return Some("`+` repeats the colon before it; write `\\+` for a plus sign".to_owned());
    }

    // A pattern that is not anchored at the start can match anywhere in the URI.
    let body = pattern.strip_prefix('^')?;
    match body.strip_prefix("sip:") {
        Some(after_scheme) => check_missing_host(after_scheme),
        None => check_missing_scheme(body),
    }
}

/// Recognises a pattern such as `^sip:123$`, given its text after `^sip:`.
fn check_missing_host(after_scheme: &str) -> Option<String> {
    let number = after_scheme.strip_suffix('$')?;
    is_number(number)
        .then(|| format!("{WHOLE}, so a host follows the number; write '^sip:{number}@'"))
}

/// Recognises a pattern such as `^123`, given its text after `^`.
fn check_missing_scheme(body: &str) -> Option<String> {
    // Opening brackets are skipped, to find what the first character of a match must be.
    let start = body
        .trim_start_matches("(?:")
        .trim_start_matches(['(', '[']);
    let starts_with_user = start.starts_with(|first: char| first.is_ascii_digit())
        || ["\\d", "\\+", "\\*", "#", "+", "*"]
            .iter()
            .any(|prefix| start.starts_with(prefix))
        || body.starts_with(|first: char| first.is_ascii_alphabetic());
    let matches_colon = body.replace("(?:", "").contains(':');
    if !starts_with_user || matches_colon {
        return None;
    }

    let remedy = match body.strip_suffix('$').filter(|user| !user.contains('@')) {
        Some(user) => format!("^sip:{user}@"),
        None => format!("^sip:{body}"),
    };
    let lower = body.to_ascii_lowercase();
    let names_scheme = SCHEMES.iter().any(|scheme| lower.contains(scheme));
    (!names_scheme).then(|| format!("{WHOLE}, which starts with its scheme; write '{remedy}'"))
}

/// Returns whether a pattern can match only digits and signs.
fn is_number(pattern: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_digit() || "\\+*#?-()[]{},".contains(letter);
    pattern.replace("\\d", "").chars().all(is_plain)
}

/// Translates a pattern of an Asterisk dial plan, such as `_0X.`, to a regular expression.
fn from_asterisk(pattern: &str) -> Option<String> {
    let body = pattern.strip_prefix('_').filter(|body| !body.is_empty())?;

    let mut in_class = false;
    let mut regex = String::new();
    for letter in body.chars() {
        in_class = letter == '[' || (in_class && letter != ']');
        match letter {
            'X' | 'x' => regex.push_str("\\d"),
            'Z' | 'z' => regex.push_str("[1-9]"),
            'N' | 'n' => regex.push_str("[2-9]"),
            '.' => regex.push_str("[^@]+"),
            '!' => regex.push_str("[^@]*"),
            '-' if !in_class => {}
            '+' | '*' => regex.extend(['\\', letter]),
            '0'..='9' | '#' | '[' | ']' | '-' => regex.push(letter),
            _ => return None,
        }
    }

    Some(regex)
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_ends_with;

    use super::*;

    #[test]
    fn mistakes_get_a_corrected_pattern() {
        for (pattern, remedy) in [
            ("^0[0-9]+$", "'^sip:0[0-9]+@'"),
            (r"^(\+49\d+)", r"'^sip:(\+49\d+)'"),
            (r"^[1-9]\d\d$", r"'^sip:[1-9]\d\d@'"),
            ("^alice@", "'^sip:alice@'"),
            (r"^sip:(0\d{3,})$", r"'^sip:(0\d{3,})@'"),
            ("_0X.", r"'^sip:(0\d[^@]+)@'"),
            ("_+1N-[2-4]!", r"'^sip:(\+1[2-9][2-4][^@]*)@'"),
            ("^sip:+49", r"`\+` for a plus sign"),
        ] {
            assert_ends_with(&check(pattern).expect(pattern), remedy);
        }
    }

    #[test]
    fn working_patterns_get_no_warning() {
        let patterns = r"^sip:0\d+@ ^sips?:1 ^(sip|tel):\+49 ^.*@h$ bob _test ^[a-z]+:1 ^(.*)$
                         ^sip:10\.0\.0\.1$ ^urn:service:sos$ ^mailto:a 0\d+ ^\w+:1";
        for pattern in patterns.split_whitespace() {
            assert_eq!(check(pattern), None, "{pattern}");
        }
    }
}

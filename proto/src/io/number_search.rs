//! Matches a telephone number, as people write it, against the URIs of calls.

use std::net::IpAddr;

/// A national number has at least this many digits.
const NATIONAL_DIGITS_MIN: usize = 6;
const COUNTRY_CODE_DIGITS_MAX: usize = 3;

/// What a user has typed to find a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NumberSearch {
    /// A telephone number. It matches a user part whose digits contain it.
    Number {
        /// Its digits, without a trunk prefix or an international prefix.
        digits: String,
        /// If true, the national form of the number matches too.
        has_country_code: bool,
    },
    /// Any other text. It matches a URI that contains it.
    Text(String),
}

impl NumberSearch {
    /// Interprets a text such as `+49 (0)30 555-1008`, `030 5551008` or `alice@example.com`.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let text = text.trim();
        let digits = text
            .replace("(0)", "")
            .replace(|letter: char| !letter.is_ascii_digit(), "");
        // A pasted number may have any kind of dash or space, and invisible marks.
        let is_of_uri = |letter: char| letter.is_alphabetic() || "@:;=_*#".contains(letter);
        let is_written_number = !text.trim_start_matches("tel:").contains(is_of_uri);
        if digits.is_empty() || !is_written_number || text.parse::<IpAddr>().is_ok() {
            return Self::Text(text.to_owned());
        }

        // The zeros of an extension such as 007 are not a prefix.
        let significant = digits.trim_start_matches('0');
        let is_extension = significant.len() < NATIONAL_DIGITS_MIN;
        Self::Number {
            has_country_code: text.contains('+') || digits.starts_with("00"),
            digits: if is_extension { &digits } else { significant }.to_owned(),
        }
    }

    /// Returns the digits in the user part of a URI.
    pub fn digits_of(uri: &str) -> impl Iterator<Item = char> {
        let user = match uri.split_once('@') {
            Some((user, _)) => user,
            None => uri.strip_prefix("tel:").unwrap_or_default(),
        };
        let number = user.chars().take_while(|letter| *letter != ';');
        number.filter(char::is_ascii_digit)
    }

    /// Returns a text that every match contains, for a quick first selection. For a number, it is
    /// contained in the match's [digits](Self::digits_of).
    #[must_use]
    pub fn required_text(&self) -> &str {
        match self {
            Self::Number { digits, .. } => self.national_forms().last().unwrap_or(digits),
            Self::Text(text) => text,
        }
    }

    /// Returns the number without its country code, for each length that this code may have.
    fn national_forms(&self) -> impl Iterator<Item = &str> {
        let international = match self {
            Self::Number {
                digits,
                has_country_code: true,
            } => digits,
            _ => "",
        };
        (1..=COUNTRY_CODE_DIGITS_MAX)
            .filter_map(|length| international.get(length..))
            .filter(|national| national.len() >= NATIONAL_DIGITS_MIN)
    }

    /// Returns whether the URI matches.
    #[must_use]
    pub fn matches(&self, uri: &str) -> bool {
        match self {
            Self::Text(text) => uri.contains(text.as_str()),
            Self::Number { digits, .. } => {
                let found = String::from_iter(Self::digits_of(uri));
                let significant = found.trim_start_matches('0');
                found.contains(digits.as_str())
                    || self.national_forms().any(|form| form == significant)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_write_a_number_finds_every_form_of_it() {
        let texts = [
            "+49 30 555 1008",
            "+49 (0)30 555-1008",
            "0049305551008",
            "(030) 555 10 08",
            "030/5551008",
            "5551008",
            "tel:+49305551008",
            "\u{202a}030\u{2013}555\u{202f}1008\u{202c}",
        ];
        let uris = [
            "sip:+49305551008@example.com;user=phone",
            "sip:0305551008@192.0.2.1:5060",
            "tel:+49-30-555-1008;ext=7",
        ];
        for text in texts {
            let search = NumberSearch::new(text);
            for uri in uris {
                assert!(search.matches(uri), "{text} {uri}");
                let digits = String::from_iter(NumberSearch::digits_of(uri));
                assert!(digits.contains(search.required_text()), "{text} {uri}");
            }
        }
    }

    #[test]
    fn other_numbers_and_hosts_do_not_match() {
        let matches = |text, uri| NumberSearch::new(text).matches(uri);
        assert!(!matches("+49 30 555 1008", "sip:0405551008@example.com"));
        assert!(!matches("007", "sip:17@example.com"));
        assert!(!matches("5060", "sip:alice@192.0.2.1:5060"));
        assert!(matches("192.0.2.1", "sip:alice@192.0.2.1:5060"));
        assert!(matches("ali", "sip:alice@192.0.2.1:5060"));
    }
}

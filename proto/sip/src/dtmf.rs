//! Parses DTMF digits sent in INFO requests. Both body formats are de facto conventions, not
//! standards.

use super::message::Message;
use super::method::Method;

impl Message {
    /// The DTMF digit (`0` to `9`, `*`, `#`, `A` to `D`) in an INFO request of type
    /// `application/dtmf-relay` (`Signal=5`) or `application/dtmf` (`5`).
    ///
    /// Digits sent as RTP events (RFC 4733) go to the media endpoint and do not appear here.
    #[must_use]
    pub fn digit(&self) -> Option<char> {
        if *self.method() != Method::Info {
            return None;
        }

        let media_type = self.content_type()?.split(';').next()?.trim();
        let body = std::str::from_utf8(self.body()).ok()?;
        let signal = if media_type.eq_ignore_ascii_case("application/dtmf-relay") {
            body.lines().find_map(|line| {
                let (name, value) = line.split_once('=')?;
                name.trim().eq_ignore_ascii_case("Signal").then_some(value)
            })?
        } else if media_type.eq_ignore_ascii_case("application/dtmf") {
            body
        } else {
            return None;
        };

        parse_digit(signal.trim())
    }
}

/// Parses a digit given as a character or as an event code (RFC 4733 3.2).
fn parse_digit(signal: &str) -> Option<char> {
    let mut chars = signal.chars();
    match (chars.next()?, chars.next(), signal) {
        (digit @ ('0'..='9' | '*' | '#'), None, _) => Some(digit),
        (digit @ ('a'..='d' | 'A'..='D'), None, _) => Some(digit.to_ascii_uppercase()),
        (_, _, "10") => Some('*'),
        (_, _, "11") => Some('#'),
        (_, _, "12") => Some('A'),
        (_, _, "13") => Some('B'),
        (_, _, "14") => Some('C'),
        (_, _, "15") => Some('D'),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(method: &str, kind: &str, body: &str, expected: Option<char>) {
        let text = format!(
            "{method} sip:a@h SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
             From: <sip:b@h>;tag=1\r\nTo: <sip:a@h>;tag=2\r\nCall-ID: 1\r\nCSeq: 1 {method}\r\n\
             Content-Type: {kind}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let message = Message::parse(text.into()).unwrap();
        assert_eq!(message.digit(), expected, "{method} {kind} {body:?}");
    }

    #[test]
    fn digits_are_parsed_from_both_info_formats() {
        let relay = "application/dtmf-relay";
        check("INFO", relay, "Signal=5\r\nDuration=160\r\n", Some('5'));
        check("INFO", relay, "Duration=160\nsignal= *", Some('*'));
        check("INFO", relay, "Signal=11\r\n", Some('#'));
        check("INFO", "Application/DTMF ;x=1", "d\r\n", Some('D'));
        check("INFO", relay, "Signal=16\r\n", None); // a hook flash
        check("INFO", relay, "Signal=\u{e4}\r\n", None);
        check("INFO", relay, "5", None);
        check("INFO", "text/plain", "5", None);
        check("MESSAGE", "application/dtmf", "5", None);
    }
}

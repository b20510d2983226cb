//! The SDP `o=` line: its version increases by one if and only if the SDP changes (RFC 3264 8, RFC
//! 8866 5.2).
//!
//! The rest of the SDP is opaque. SDP without a parsable `o=` line is left unchanged.

use bytes::Bytes;

/// SDP split around the version in its `o=` line. The fields are in the order of the text.
struct SplitSdp<'a> {
    lines_before: &'a [u8],
    /// `o=<username> <sess-id> `, with the trailing space.
    session: &'a [u8],
    version: u64,
    /// ` <nettype> <addrtype> <unicast-address>`, with the leading space.
    address: &'a [u8],
    /// The line ending of the `o=` line, and the lines after it.
    lines_after: &'a [u8],
}

impl<'a> SplitSdp<'a> {
    /// Returns `None` if there is no `o=` line, or its version is not a decimal `u64`.
    fn parse(body: &'a [u8]) -> Option<Self> {
        let start = if body.starts_with(b"o=") {
            0
        } else {
            let found = body.windows(3).position(|window| window == b"\no=")?;
            found.checked_add(1)?
        };
        let (lines_before, rest) = body.split_at_checked(start)?;
        let end = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
        let (line, lines_after) = rest.split_at_checked(end.unwrap_or(rest.len()))?;

        // o=<username> <sess-id> <sess-version> <nettype> <addrtype> <unicast-address>
        let mut spaces = line.iter().enumerate().filter(|(_, byte)| **byte == b' ');
        let (second_space, _) = spaces.by_ref().nth(1)?;
        let (third_space, _) = spaces.next()?;
        let session = line.get(..=second_space)?;
        let number = line.get(second_space.checked_add(1)?..third_space)?;
        if number.is_empty() || !number.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let version = std::str::from_utf8(number).ok()?;

        Some(Self {
            lines_before,
            session,
            version: version.parse().ok()?,
            address: line.get(third_space..)?,
            lines_after,
        })
    }

    fn eq_ignoring_origin(&self, other: &Self) -> bool {
        (self.lines_before, self.lines_after) == (other.lines_before, other.lines_after)
    }
}

/// Returns the version in the `o=` line.
#[must_use]
pub fn version(sdp: &[u8]) -> Option<u64> {
    SplitSdp::parse(sdp).map(|parts| parts.version)
}

/// Whether two SDP bodies are equal apart from their `o=` lines.
#[must_use]
pub fn same_except_origin(left: &[u8], right: &[u8]) -> bool {
    match (SplitSdp::parse(left), SplitSdp::parse(right)) {
        (Some(left), Some(right)) => left.eq_ignoring_origin(&right),
        _ => left == right,
    }
}

/// Rewrites SDP to follow `last`, the previously sent SDP. It gets the same `o=` line, with the
/// version incremented if anything else differs.
#[must_use]
pub fn with_next_version(last: &[u8], sdp: &[u8]) -> Bytes {
    let unchanged = || Bytes::copy_from_slice(sdp);
    let (Some(old), Some(new)) = (SplitSdp::parse(last), SplitSdp::parse(sdp)) else {
        return unchanged();
    };

    if old.eq_ignoring_origin(&new) {
        return Bytes::copy_from_slice(last);
    }

    let version = old.version.saturating_add(1);
    // The new SDP may already have the required `o=` line.
    if (old.session, version, old.address) == (new.session, new.version, new.address) {
        return unchanged();
    }

    let version = version.to_string();
    let parts: [&[u8]; 5] = [
        new.lines_before,
        old.session,
        version.as_bytes(),
        old.address,
        new.lines_after,
    ];
    Bytes::from(parts.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(last: &str, new: &str, expected: &str) {
        let text = |text: &str| text.replace('|', "\r\n");
        let actual = with_next_version(text(last).as_bytes(), text(new).as_bytes());
        assert_eq!(actual, text(expected).as_bytes(), "{new} after {last}");
    }

    // Each case gives the previous SDP, the new SDP and the result that RFC 3264 8 requires.
    #[test]
    fn version_increments_only_on_change() {
        let last = "v=0|o=- 7 3 IN IP4 h|s=-|m=audio 9|";
        check(last, last, last);
        // Not raised without a change, not lowered, not skipped.
        check(last, "v=0|o=- 7 4 IN IP4 h|s=-|m=audio 9|", last);
        check(last, "v=0|o=- 7 1 IN IP4 h|s=-|m=audio 9|", last);
        let held = "v=0|o=- 7 4 IN IP4 h|s=-|m=audio 9|a=sendonly|";
        check(last, held, held);
        for other in ["3", "1", "9", "99999999999999999999"] {
            let input = format!("v=0|o=- 7 {other} IN IP4 h|s=-|m=audio 9|a=sendonly|");
            if other.len() < 20 {
                check(last, &input, held);
            } else {
                check(last, &input, &input); // the version overflows u64
            }
        }
        // A different origin in mid-session is replaced with the original.
        check(last, "v=0|o=x 8 1 IN IP6 g|s=-|m=audio 9|a=sendonly|", held);
    }

    #[test]
    fn sdp_without_origin_is_unchanged() {
        check("", "v=0|o=- 7 1 IN IP4 h|", "v=0|o=- 7 1 IN IP4 h|");
        check("v=0|", "v=0|s=-|", "v=0|s=-|");
        check("v=0|o=- 7 1 IN IP4 h|", "v=0|s=-|", "v=0|s=-|");
        check("o=- 7 1 IN IP4 h", "o=- 7", "o=- 7");
        assert_eq!(version(b"v=0\no=- 7 12 IN IP4 h\n"), Some(12));
        assert_eq!(version(b"v=0\no=- 7  12 IN IP4 h\n"), None);
    }
}

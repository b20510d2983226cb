//! Removes REFER from the Allow header of messages to peers that are configured not to be offered
//! REFER.
//!
//! This is done when a message is sent, so it covers stateless responses and the messages in a
//! record, and a leg stores nothing for it.

use bytes::Bytes;

/// Returns the message without REFER in its Allow headers. callring has written the message, so its
/// headers are not folded.
pub(super) fn without_refer(message: &[u8]) -> Bytes {
    const NAME: &[u8] = b"Allow:";
    let mut out = Vec::with_capacity(message.len());
    let mut in_body = false;
    for line in message.split_inclusive(|byte| *byte == b'\n') {
        in_body |= line == b"\r\n";
        match line.split_at_checked(NAME.len()) {
            Some((name, value)) if !in_body && name.eq_ignore_ascii_case(NAME) => {
                let methods = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
                let kept: Vec<_> = methods.filter(|method| *method != b"REFER").collect();
                out.extend_from_slice(b"Allow: ");
                out.extend(kept.join(b", ".as_slice()));
                out.extend_from_slice(b"\r\n");
            }
            _ => out.extend_from_slice(line),
        }
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refer_in_allow_headers_is_removed() {
        let message = |allow: &str| {
            format!("SIP/2.0 200 OK\r\n{allow}\r\nAllow-Events: refer\r\n\r\nAllow: REFER\r\n")
        };
        for (given, sent) in [
            ("Allow: BYE, REFER, NOTIFY", "Allow: BYE, NOTIFY"),
            ("allow:REFER,BYE", "Allow: BYE"),
            (
                "Allow: PREFER\r\nAllow: BYE, REFER",
                "Allow: PREFER\r\nAllow: BYE",
            ),
            ("CSeq: 1 REFER", "CSeq: 1 REFER"),
        ] {
            assert_eq!(without_refer(message(given).as_bytes()), message(sent));
        }
    }
}

//! Removes secrets from an application's state before the admin interface shows it.
//!
//! The state is formatted with `Debug`, and may hold SDP or whole SIP messages. A read-only token
//! can fetch it, but must reveal neither SRTP keys nor digest responses.

use std::sync::LazyLock;

use regex_lite::Regex;

/// Matches an SDES key (RFC 4568 6.1), an ICE password, a digest response, or a list of bytes that
/// is long enough to encode one. The first group is the part that stays.
static SECRET: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = concat!(
        r#"(?i)(inline:|ice-pwd:|\bresponse=\\*"?)[a-z0-9+/=]+"#,
        r"|\b(?:\d{1,3}, ){29}(?:\d{1,3}, )*\d{1,3}\b"
    );
    Regex::new(pattern).expect("the pattern is valid")
});

pub(super) fn mask(app_state: &str) -> String {
    SECRET.replace_all(app_state, "${1}***").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_digest_responses_are_masked() {
        let sdp =
            "a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:d0Rm+/dmcm==|2^20\r\na=ice-pwd:x9z\r\n";
        let state = (sdp, "Digest response=\"6629fae4\"", sdp.as_bytes(), [1, 2]);
        assert_eq!(
            mask(&format!("{state:?}")),
            concat!(
                r#"("a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:***|2^20\r\na=ice-pwd:***\r\n", "#,
                r#""Digest response=\"***\"", [***], [1, 2])"#
            )
        );
    }
}

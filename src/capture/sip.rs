//! Masks a SIP message in place, line by line, without parsing it: a malformed message may be the
//! bug. In SDP the media, codecs and addresses are kept; of other bodies only the length.
//!
//! Masking never changes a length, so Content-Length stays correct. The functions receive a line
//! with its final CR. `blank` overwrites text, whereas [`Mask`] replaces it with a pseudonym.

use super::event::Text;
use super::mask::{Mask, blank, is_among, prefix_len};

/// Header fields without personal data, except in their parameters and comments.
const SAFE_HEADERS: &str = "accept accept-encoding allow allow-events c content-disposition \
    content-encoding content-length content-type cseq e event expires flow-timer k l max-forwards \
    mime-version min-expires min-se o proxy-require rack reason recv-info refer-sub require \
    retry-after rseq session-expires subscription-state supported u unsupported x";
/// Header fields that are kept entirely, because they have no parameters or comments.
const VERBATIM_HEADERS: &str = "date privacy";
/// The SDP attributes that are kept.
const SAFE_SDP_ATTRIBUTES: &str = "extmap fmtp group maxptime mid ptime rtcp rtcp-fb rtpmap setup";

pub(super) fn mask_message(mask: &mut Mask, text: &mut Text) {
    let mut bytes = text.bytes().to_vec();
    let mut expects_start_line = true;
    let mut in_body = false;
    // A continuation line belongs to the header field of the line before it.
    let mut name = Vec::new();
    let mut content_type = Vec::new();

    for line in bytes.split_mut(|byte| *byte == b'\n') {
        if line.is_empty() || line == b"\r" {
            // Empty lines before the start line are skipped. The first one after it ends the
            // headers.
            in_body = !expects_start_line;
        } else if in_body {
            mask_body_line(line, &mut content_type);
        } else if expects_start_line {
            expects_start_line = false;
            mask_start_line(mask, line);
        } else {
            let is_continuation = line[0].is_ascii_whitespace();
            let mut value_at = 0;
            if !is_continuation {
                value_at = colon_offset(line).map_or(0, |length| length + 1);
                name = line[..value_at.saturating_sub(1)].trim_ascii().to_vec();
            }
            if is_among("content-type c", &name) {
                content_type.extend(line[value_at..].to_ascii_lowercase());
            }
            mask_field(mask, &name, &mut line[value_at..]);
        }
    }

    *text = Text::of(&bytes);
}

/// Returns the offset of the colon, if the line starts with a header name.
fn colon_offset(line: &[u8]) -> Option<usize> {
    let name_length = prefix_len(line, |byte| {
        byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
    });
    let colon =
        name_length + prefix_len(&line[name_length..], |byte| byte == b' ' || byte == b'\t');
    let is_name = line.first()?.is_ascii_alphabetic() && line.get(colon) == Some(&b':');
    is_name.then_some(colon)
}

fn mask_start_line(mask: &mut Mask, line: &mut [u8]) {
    const VERSION: &[u8] = b"SIP/2.0";
    if line.starts_with(VERSION) {
        // Some servers put the user in the reason phrase.
        let reason_at = line.len().min("SIP/2.0 200".len());
        let reason = &mut line[reason_at..];
        let is_plain = |byte: &u8| byte.is_ascii_alphabetic() || b" -/\r".contains(byte);
        if !reason.iter().all(is_plain) {
            blank(reason);
        }
        return;
    }

    // Mask the Request-URI, which lies between the method and the version. Either may be missing.
    let method_length = prefix_len(line, |byte| byte.is_ascii_uppercase());
    let method_length = if line.get(method_length) == Some(&b' ') {
        method_length
    } else {
        0
    };

    let end = line.trim_ascii_end().len();
    let has_version = line[method_length.min(end)..end].ends_with(VERSION);
    let end = if has_version {
        end - VERSION.len()
    } else {
        line.len()
    };
    mask.mask_sip(&mut line[method_length..end]);
}

/// Masks the value of the header field `name`.
fn mask_field(mask: &mut Mask, name: &[u8], value: &mut [u8]) {
    if is_among("user-agent server", name) {
        mask_user_agent(value);
    } else if is_among("v via", name) {
        for via in value.split_mut(|byte| *byte == b',') {
            if via.trim_ascii_start().starts_with(b"SIP") {
                mask_parameters(mask, via);
            } else {
                mask.mask_sip(via);
            }
        }
    } else if is_among(SAFE_HEADERS, name) {
        mask_parameters(mask, value);
    } else if !is_among(VERBATIM_HEADERS, name) {
        mask.mask_header(name, value);
    }
}

/// Masks parameters and comments.
fn mask_parameters(mask: &mut Mask, value: &mut [u8]) {
    let kept_length = prefix_len(value, |byte| !b";(\"".contains(&byte));
    mask.mask_sip(&mut value[kept_length..]);
}

/// Keeps the make, model and version. Many phones follow them with a MAC address or the owner's
/// name.
fn mask_user_agent(value: &mut [u8]) {
    let comment_at = prefix_len(value, |byte| byte != b'(');
    blank(&mut value[comment_at..]);

    let words = value[..comment_at].split_mut(u8::is_ascii_whitespace);
    for (index, word) in words.filter(|word| !word.is_empty()).enumerate() {
        let is_version = word.contains(&b'.') && !word[1..].iter().any(u8::is_ascii_alphabetic);
        // A run of more than six hexadecimal digits may be a MAC address or a serial number.
        let has_serial = word
            .split(|byte| !byte.is_ascii_hexdigit() && !b":-".contains(byte))
            .any(|run| run.len() > 6);
        let is_make_or_model = index < 2;
        if has_serial || !(is_make_or_model || is_version) {
            blank(word);
        }
    }
}

/// Masks a body line. `content_type` is that of the message; for a multipart body, that of the
/// current part follows after a newline.
fn mask_body_line(line: &mut [u8], content_type: &mut Vec<u8>) {
    let types = String::from_utf8_lossy(content_type).into_owned();
    // A body that is not multipart is its own only part.
    let (whole, part) = types.split_once('\n').unwrap_or((&types, &types));
    let lower = String::from_utf8_lossy(line).trim().to_ascii_lowercase();

    if whole.contains("multipart/") {
        let boundary = lower.strip_prefix("--").map(|rest| rest.trim_matches('-'));
        if boundary.is_some_and(|boundary| whole.contains(boundary)) {
            // A new part begins, and its type is not known yet.
            *content_type = format!("{whole}\n").into_bytes();
            return;
        } else if lower.starts_with("content-type:") && part.is_empty() {
            // This header gives the part's type. Only its parameters are overwritten.
            content_type.extend(lower.bytes());
            let parameters_at = prefix_len(line, |byte| !b";(".contains(&byte));
            blank(line.get_mut(parameters_at + 1..).unwrap_or_default());
            return;
        }
    }

    if part.contains("/sdp") {
        mask_sdp_line(line);
    } else if part.contains("/dtmf") {
        mask_dtmf_line(line, &lower);
    } else if part.contains("/sipfrag") && line.starts_with(b"SIP/2.0 ") {
        let reason_at = line.len().min("SIP/2.0 200".len());
        blank(&mut line[reason_at..]);
    } else {
        blank(line);
    }
}

/// Replaces the digits in a line of a DTMF body with 0, because they may be a PIN. The terminators
/// `*` and `#` reveal nothing, and are kept. `lower` is the line, trimmed and in lower case.
fn mask_dtmf_line(line: &mut [u8], lower: &str) {
    if lower.starts_with("duration") {
        return;
    }

    let value_at = if lower.starts_with("signal") {
        "signal".len()
    } else {
        0
    };
    for byte in &mut line[value_at..] {
        if !b"*#= \r".contains(byte) {
            *byte = b'0';
        }
    }
}

/// Masks an SDP line (RFC 8866).
pub(super) fn mask_sdp_line(line: &mut [u8]) {
    const VALUE_START: usize = "a=".len();
    const KEY_METHOD: &[u8] = b"inline:";

    let end = line.len();
    // The name of an attribute ends at the colon.
    let colon = prefix_len(line, |byte| byte != b':');
    let overwritten = match &*line {
        [b'v' | b'c' | b'b' | b't' | b'm', b'=', ..] => return,
        // The origin's first word is a user name.
        [b'o', b'=', ..] => VALUE_START..prefix_len(line, |byte| byte != b' '),
        [b'a', b'=', ..] if is_among(SAFE_SDP_ATTRIBUTES, &line[VALUE_START..colon]) => return,
        // Keep the crypto suite, and mask the key.
        [b'a', b'=', ..] if line.starts_with(b"a=crypto:") => {
            let method_at = line
                .windows(KEY_METHOD.len())
                .position(|word| word == KEY_METHOD);
            method_at.map_or(colon + 1, |at| at + KEY_METHOD.len())..end
        }
        // Any other attribute with a value keeps only its name.
        [b'a', b'=', ..] if colon < end => colon + 1..end,
        // A flag, such as `a=sendrecv`.
        [b'a', b'=', rest @ ..] if !rest.iter().any(u8::is_ascii_digit) => return,
        [b'a'..=b'z', b'=', ..] => VALUE_START..end,
        // This is not an SDP line.
        _ => 0..end,
    };
    blank(&mut line[overwritten]);
}

//! Items of earlier releases, kept so that programs written for them still compile.

mod leg_methods;

/// Whether a Content-Type value is `application/sdp`.
#[doc(hidden)]
#[deprecated(note = "use `dialog::sdp_of`, which also finds SDP in multipart bodies")]
#[must_use]
pub fn is_sdp(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    media_type.eq_ignore_ascii_case("application/sdp")
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;

    #[test]
    fn is_sdp_ignores_case_and_parameters() {
        assert!(is_sdp("application/sdp"));
        assert!(is_sdp(" Application/SDP ;charset=utf-8"));
        assert!(!is_sdp("application/sdpx"));
        assert!(!is_sdp("multipart/mixed;type=application/sdp"));
        assert!(!is_sdp(""));
    }
}

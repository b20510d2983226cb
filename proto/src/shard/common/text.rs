//! Bounds the texts that CDRs and trace events copy from messages.

/// The maximum length of such a text, in bytes.
const TEXT_BYTES_MAX: usize = 512;

/// Shortens a text to [`TEXT_BYTES_MAX`].
pub(crate) fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

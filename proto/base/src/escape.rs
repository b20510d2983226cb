//! Escapes and truncates untrusted text for logging, so that it cannot inject line breaks, terminal
//! control sequences or bidirectional overrides.

use std::fmt::{self, Write as _};

/// The number of characters after which the text is truncated.
const CHARS_MAX: usize = 200;

/// Displays untrusted text escaped and truncated.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(pub &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Fast path for short, printable ASCII.
        let plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'\\';
        if self.0.len() <= CHARS_MAX && self.0.bytes().all(plain) {
            return f.write_str(self.0);
        }

        for (index, character) in self.0.chars().enumerate() {
            if index == CHARS_MAX {
                return write!(f, "..({} bytes)", self.0.len());
            }

            // `escape_debug` would escape quotes too, which do no harm here.
            if matches!(character, '"' | '\'') {
                f.write_char(character)?;
            } else {
                write!(f, "{}", character.escape_debug())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_long_text_is_truncated() {
        let hostile = "a\r\nb\u{1b}[2J\u{9b}\u{202e}\"\u{e4}";
        let escaped = Escaped(hostile).to_string();
        assert_eq!(escaped, r#"a\r\nb\u{1b}[2J\u{9b}\u{202e}"ä"#);
        let long = "x".repeat(100_000);
        assert_eq!(
            Escaped(&long).to_string(),
            format!("{}..(100000 bytes)", "x".repeat(200))
        );
    }
}

//! Sanitises log output: whatever its fields contain, each event is one line of bounded length
//! without terminal controls.

use std::borrow::Cow;
use std::io::{self, Write};

/// The maximum length of a text line. JSON is never truncated, because that would make it
/// unparsable.
const BYTES_MAX: usize = 8 * 1024;

/// A writer that sanitises each event and passes it to `output` in a single write.
pub(super) struct SanitizingWriter<W> {
    pub(super) output: W,
    /// True if long lines are truncated.
    pub(super) truncates: bool,
}

impl<W: Write> Write for SanitizingWriter<W> {
    /// Expects one whole event per call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        // Fast path: nearly all events are one line of printable ASCII.
        let is_plain = event.split_last().is_some_and(|(last, line)| {
            *last == b'\n' && line.iter().all(|byte| matches!(byte, b' '..=b'~'))
        });
        if is_plain && (!self.truncates || event.len() <= BYTES_MAX) {
            self.output.write_all(event)?;
            return Ok(event.len());
        }

        let text = String::from_utf8_lossy(event);
        let mut line = escape(text.trim_end_matches('\n'));
        if self.truncates && line.len() > BYTES_MAX {
            let end = line.floor_char_boundary(BYTES_MAX);
            line = format!("{}.. ({} bytes)", &line[..end], line.len()).into();
        }

        self.output.write_all(format!("{line}\n").as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// Escapes line breaks, terminal controls and bidirectional marks, in a form that is also valid
/// JSON.
fn escape(text: &str) -> Cow<'_, str> {
    let needs_escape = |character: char| {
        character.is_control()
            || matches!(character, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}')
            || matches!(character, '\u{2066}'..='\u{2069}')
    };
    if !text.contains(needs_escape) {
        return text.into();
    }

    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if needs_escape(character) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

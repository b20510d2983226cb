//! Reads the text files that users write, as editors and shells save them.
//!
//! A file may be UTF-8 or UTF-16, with or without a byte order mark (BOM), and may end its lines
//! with LF, CRLF or CR. The caller always gets UTF-8 with LF and without a BOM. Other encodings
//! cannot be told apart, so they are rejected with the first line that is affected.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

const MIB: u64 = 1 << 20;

/// The size limit of a configuration file. 10,000 routes take about 1 MiB.
pub const CONFIG_MAX: u64 = 16 * MIB;
/// The size limit of a users file. A million users take about 64 MiB.
pub const USERS_MAX: u64 = 256 * MIB;
/// The size limit of a file of certificates. All public CAs together take about 0.2 MiB.
pub const PEM_MAX: u64 = 4 * MIB;
/// The size limit of a file with a password, a private key, secrets or tokens.
pub const SECRET_MAX: u64 = 4 * MIB;

const BOM: char = '\u{feff}';

/// A file that cannot be read as text. It is displayed as `FILE: CAUSE` or `FILE:LINE: CAUSE`.
#[derive(Debug)]
pub struct TextFileError {
    /// The file, as the user named it.
    pub path: PathBuf,
    /// Why the file was rejected.
    pub cause: TextFileCause,
}

/// Why a file cannot be read as text.
#[derive(Debug, thiserror::Error)]
pub enum TextFileCause {
    /// The file cannot be opened or read.
    #[error("cannot be read: {0}")]
    Io(io::Error),
    /// The file is larger than its limit, which is given in bytes.
    #[error("is larger than the limit of {} for this kind of file", size(*.0))]
    TooLarge(u64),
    /// The line with this number is in an 8-bit encoding, or is damaged.
    #[error("is not valid UTF-8, but perhaps Latin-1 or Windows-1252; save the file as UTF-8")]
    NotUtf8(usize),
    /// The line with this number has half of a UTF-16 character.
    #[error("is not valid UTF-16; save the file as UTF-8")]
    NotUtf16(usize),
    /// The file has a NUL character.
    #[error("is a binary file; expected text in UTF-8 or UTF-16")]
    Binary,
}

impl TextFileError {
    /// Whether the file does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(&self.cause, TextFileCause::Io(error) if error.kind() == io::ErrorKind::NotFound)
    }

    /// The number of the offending line, from 1.
    #[must_use]
    pub fn line(&self) -> Option<usize> {
        match self.cause {
            TextFileCause::NotUtf8(line) | TextFileCause::NotUtf16(line) => Some(line),
            _ => None,
        }
    }
}

impl fmt::Display for TextFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let cause = &self.cause;
        match self.line() {
            Some(line) => write!(f, "{path}:{line}: this line {cause}"),
            None => write!(f, "{path}: {cause}"),
        }
    }
}

impl std::error::Error for TextFileError {}

impl From<TextFileError> for String {
    fn from(error: TextFileError) -> Self {
        error.to_string()
    }
}

/// Reads a text file of at most `limit` bytes.
///
/// # Errors
/// If the file cannot be read, is too large, or is neither UTF-8 nor UTF-16.
pub fn read(path: &Path, limit: u64) -> Result<String, TextFileError> {
    let bytes = read_bytes(path, limit)?;
    decode(&bytes).map_err(with_path(path))
}

/// Like [`read`], for a stream such as stdin. `name` appears in errors.
///
/// # Errors
/// As [`read`].
pub fn read_from(name: &str, source: impl Read, limit: u64) -> Result<String, TextFileError> {
    read_at_most(source, limit)
        .and_then(|bytes| decode(&bytes))
        .map_err(with_path(Path::new(name)))
}

/// Reads the bytes of a file, up to `limit`.
pub fn read_bytes(path: &Path, limit: u64) -> Result<Vec<u8>, TextFileError> {
    File::open(path)
        .map_err(TextFileCause::Io)
        .and_then(|file| {
            if file.metadata().is_ok_and(|meta| meta.len() > limit) {
                return Err(TextFileCause::TooLarge(limit));
            }
            // A pipe or a device has no length.
            read_at_most(file, limit)
        })
        .map_err(with_path(path))
}

fn with_path(path: &Path) -> impl FnOnce(TextFileCause) -> TextFileError {
    |cause| TextFileError {
        path: path.to_owned(),
        cause,
    }
}

fn read_at_most(source: impl Read, limit: u64) -> Result<Vec<u8>, TextFileCause> {
    let mut bytes = Vec::new();
    let length = source
        .take(limit.saturating_add(1))
        .read_to_end(&mut bytes)
        .map_err(TextFileCause::Io)?;
    if length as u64 > limit {
        return Err(TextFileCause::TooLarge(limit));
    }
    Ok(bytes)
}

/// The content of a file as UTF-8, with LF and without BOMs.
pub(crate) struct LossyText {
    /// Has U+FFFD in place of each malformed sequence.
    pub(crate) text: String,
    /// The encoding in which the file is malformed, if it is.
    malformed_in: Option<&'static Encoding>,
}

/// Converts the content of a file. Returns `None` if it is binary.
pub(crate) fn decode_lossy(bytes: &[u8]) -> Option<LossyText> {
    // A BOM overrides this. UTF-16 may lack one, and the NUL half of a first ASCII character then
    // gives the byte order.
    let default = match bytes {
        [1..=0x7f, 0, ..] => UTF_16LE,
        [0, 1..=0x7f, ..] => UTF_16BE,
        _ => UTF_8,
    };
    let (text, encoding, is_malformed) = default.decode(bytes);

    (!text.contains('\0')).then(|| LossyText {
        text: normalise(text.into_owned()),
        malformed_in: is_malformed.then_some(encoding),
    })
}

/// Like [`decode_lossy`], but rejects a malformed file.
fn decode(bytes: &[u8]) -> Result<String, TextFileCause> {
    let LossyText { text, malformed_in } = decode_lossy(bytes).ok_or(TextFileCause::Binary)?;
    let Some(encoding) = malformed_in else {
        return Ok(text);
    };

    let is_intact = |line: &&str| !line.contains(char::REPLACEMENT_CHARACTER);
    let line = 1 + text.lines().take_while(is_intact).count();
    Err(if encoding == UTF_8 {
        TextFileCause::NotUtf8(line)
    } else {
        TextFileCause::NotUtf16(line)
    })
}

fn normalise(mut text: String) -> String {
    if text.contains('\r') {
        text = text.replace("\r\n", "\n").replace('\r', "\n");
    }
    if !text.contains(BOM) {
        return text;
    }

    // `cat` leaves the BOM of each file at the start of a line.
    text.split_inclusive('\n')
        .map(|line| line.trim_start_matches(BOM))
        .collect()
}

fn size(bytes: u64) -> String {
    if bytes.is_multiple_of(MIB) {
        format!("{} MiB", bytes / MIB)
    } else {
        format!("{bytes} bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        Ok(read_from("f", bytes, 64)?)
    }

    #[test]
    fn every_unicode_encoding_and_line_ending_gives_the_same_text() {
        let plain = "a = \"Büro 🕿\"\nb\n";
        for bom in ["", "\u{feff}"] {
            for end in ["\n", "\r\n", "\r"] {
                let text = format!("{bom}{}", plain.replace('\n', end));
                let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [text.as_bytes(), &little, &big] {
                    assert_eq!(read(bytes).as_deref(), Ok(plain), "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn concatenated_files_lose_each_bom() {
        let text = read("\u{feff}a\r\n\u{feff}b\n".as_bytes());
        assert_eq!(text.as_deref(), Ok("a\nb\n"));
    }

    #[test]
    fn other_encodings_are_rejected_with_their_line() {
        for (bytes, expected) in [
            (
                &b"a\r\nb\r\n# B\xfcro"[..],
                "f:3: this line is not valid UTF-8",
            ),
            (
                b"\xff\xfea\0\n\0\0\xd8a\0",
                "f:2: this line is not valid UTF-16",
            ),
            (b"\xff\xfea\0b", "f:1: this line is not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "f: is a binary file"),
            (b"\x30\x82\x01\0\xff", "f: is a binary file"),
        ] {
            let error = read(bytes).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn reading_stops_at_the_limit() {
        assert!(read(&[b'a'; 64]).is_ok());
        let endless = read_from("f", io::repeat(b'a'), MIB).unwrap_err();
        let expected = "f: is larger than the limit of 1 MiB for this kind of file";
        assert_eq!(endless.to_string(), expected);
    }
}

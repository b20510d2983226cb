//! Reads the text files that users write, as editors and shells save them.
//!
//! A file may be UTF-8 or UTF-16, with or without a byte order mark (BOM), and may end its lines
//! with LF, CRLF or CR. The caller always gets UTF-8 with LF and without a BOM. Other encodings
//! cannot be told apart, so they are rejected with the first line that is affected.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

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
    decode(bytes).map_err(with_path(path))
}

/// Like [`read`], for a stream such as stdin. `name` appears in errors.
///
/// # Errors
/// As [`read`].
pub fn read_from(name: &str, source: impl Read, limit: u64) -> Result<String, TextFileError> {
    read_at_most(source, limit)
        .and_then(decode)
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

/// Converts the content of a file to UTF-8 with LF and without BOMs.
pub(crate) fn decode(bytes: Vec<u8>) -> Result<String, TextFileCause> {
    let text = match bytes.as_slice() {
        // Without a BOM, the NUL half of a first ASCII character gives the byte order.
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(&bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(&bytes, u16::from_be_bytes)?,
        _ if bytes.contains(&0) => return Err(TextFileCause::Binary),
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            TextFileCause::NotUtf8(last_line(&String::from_utf8_lossy(valid)))
        })?,
    };

    if text.contains('\0') {
        return Err(TextFileCause::Binary);
    }
    Ok(normalise(text))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextFileCause> {
    let (pairs, odd) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        match character {
            Ok(character) => text.push(character),
            Err(_) => return Err(TextFileCause::NotUtf16(last_line(&text))),
        }
    }

    match odd {
        [] => Ok(text),
        _ => Err(TextFileCause::NotUtf16(last_line(&text))),
    }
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

/// Returns the number of the line in which `text` ends.
fn last_line(text: &str) -> usize {
    1 + normalise(text.to_owned()).matches('\n').count()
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

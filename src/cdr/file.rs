//! Appends lines to the CDR file durably.
//!
//! The file is opened for each batch, so the next batch after a rotation creates a new one.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{Access, access};

/// CDRs are personal data, so other users may not read a new file.
const MODE: u32 = 0o640;

/// Appends complete `lines`, and returns when they are on disk.
pub(super) fn append(path: &Path, lines: &[u8]) -> Result<(), String> {
    try_append(path, lines).map_err(|error| describe(path, &error))
}

/// Creates the file unless it exists. A full disk is no error here, because CDRs are retried.
pub(super) fn create(path: &Path) -> Result<(), String> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    match open(path) {
        Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
            tracing::warn!("{}", describe(path, &error));
            Ok(())
        }
        opened => opened.map(drop).map_err(|error| describe(path, &error)),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(MODE)
        .open(path)
}

/// Checks that the file can be written or created, and changes nothing.
pub(super) fn check(path: &Path) -> Result<(), String> {
    let checked = match path.exists() {
        _ if path.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        true => access(path, Access::WRITE_OK).map_err(io::Error::from),
        false => access(directory(path), Access::WRITE_OK).map_err(io::Error::from),
    };
    checked.map_err(|error| describe(path, &error))
}

fn describe(path: &Path, error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "its directory does not exist".to_owned(),
        _ => error.to_string(),
    };
    format!("{}: cannot write the CDR file: {reason}", path.display())
}

fn directory(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

fn try_append(path: &Path, lines: &[u8]) -> io::Result<()> {
    let mut file = open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return file.write_all(lines); // a pipe or a terminal, such as /dev/stdout
    }

    let length = metadata.len();
    if length == 0 {
        // The new file's directory entry must be durable too. Not every file system can do that.
        let _ = File::open(directory(path)).and_then(|dir| dir.sync_all());
    } else if !ends_with_newline(path, length) {
        file.write_all(b"\n")?; // a crash has left half a line
    }

    file.write_all(lines)
        .and_then(|()| file.sync_data())
        .inspect_err(|_| {
            // The whole batch is retried, so the lines that have been written are removed again. If
            // a rotation has shortened the file meanwhile, `set_len` would extend it instead, and
            // is skipped.
            if file
                .metadata()
                .is_ok_and(|metadata| metadata.len() > length)
            {
                let _ = file.set_len(length);
            }
        })
}

/// Returns whether the last of the file's `length` bytes is a newline. Also returns true if the
/// file cannot be read.
fn ends_with_newline(path: &Path, length: u64) -> bool {
    let mut last = [0];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut last, length - 1));
    read.is_err() || last == *b"\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_line_does_not_spoil_the_next_and_errors_name_the_file() {
        let path = std::env::temp_dir().join(format!("callring-cdr-{}", std::process::id()));
        std::fs::write(&path, "{}\n{\"id").unwrap();
        // A start writes nothing, so it succeeds on a full disk.
        create(&path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"{}\n{\"id");
        append(&path, b"{\"a\":1}\n").unwrap();
        append(&path, b"{\"b\":2}\n").unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!(text, "{}\n{\"id\n{\"a\":1}\n{\"b\":2}\n");
        let error = append(Path::new("/dev/full"), b"{}\n").unwrap_err();
        assert!(error.starts_with("/dev/full: ") && error.contains("No space"));
        assert_eq!(check(&path), Ok(()));
        let absent = path.join("cdr.jsonl");
        assert_eq!(check(&absent), append(&absent, b""));
        assert!(
            check(&absent)
                .unwrap_err()
                .ends_with("its directory does not exist")
        );
    }
}

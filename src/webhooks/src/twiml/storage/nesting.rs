//! Keeps the directories of the index small.
//!
//! A file system cannot list a part of a directory, and the keys `index/ACCOUNT/KIND/82008/97901.…`
//! of one *period* of 28 hours have the same parent. Their files are therefore *nested*: another
//! slash follows the third digit of the name, as in `82008/979/01.…`. A directory then has at most
//! 1,000 directories, or the files of 100 seconds. The keys do not change.
//!
//! Release 0.1.2 writes *flat* files, whose paths are their keys, and its later pages skip nested
//! ones. Files are therefore nested only while no member runs it. A listing reads both forms, and
//! the flat files that it has met are then moved.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The digits of a period's name, and those of a key's name that select its subdirectory.
const PERIOD_DIGITS: usize = 5;
const SUBDIRECTORY_DIGITS: usize = 3;

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether a directory, given as a key with a final slash, is a period of the index.
pub(super) fn is_period(directory: &str) -> bool {
    match Vec::from_iter(directory.split('/'))[..] {
        ["index", _account, _kind, period, ""] => {
            period.len() == PERIOD_DIGITS && is_digits(period)
        }
        _ => false,
    }
}

/// Returns the nested path of a file in a period, relative to the period.
fn nested_name(name: &str) -> Option<String> {
    let (subdirectory, rest) = name.split_at_checked(SUBDIRECTORY_DIGITS)?;
    let has_time = is_digits(subdirectory) && rest.starts_with(|next: char| next.is_ascii_digit());
    has_time.then(|| format!("{subdirectory}/{rest}"))
}

/// Returns the nested path of a key, or `None` if it is no key of the index.
pub(super) fn nested_path(key: &str) -> Option<String> {
    let (period, name) = key.split_at(key.rfind('/')? + 1);
    let name = nested_name(name).filter(|_| is_period(period))?;
    Some(format!("{period}{name}"))
}

/// Runs an operation that creates the file `path`, and creates its directory if that is missing.
pub(super) fn in_directory<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    // A listing removes an empty subdirectory, and may do that between the two steps.
    for _ in 0..3 {
        match create() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                fs::create_dir_all(path.parent().unwrap_or(path))?;
            }
            result => return result,
        }
    }
    create()
}

/// Nests the flat files of a period, for as long as `may_nest` returns true.
pub(super) fn nest_files(period: &Path, may_nest: &dyn Fn() -> bool) -> io::Result<()> {
    for entry in fs::read_dir(period)?.take_while(|_| may_nest()) {
        let entry = entry?;
        let Some(name) = entry.file_name().to_str().and_then(nested_name) else {
            continue;
        };

        let nested = period.join(name);
        match in_directory(&nested, || fs::rename(entry.path(), &nested)) {
            // Another member has moved or deleted the file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

//! Locates what `test.sh` provides in the target directory.
//!
//! A test fails if its prerequisite is missing. `test.sh` does not start such a test and reports it
//! as skipped, provided that `cluster-tests/prerequisites.txt` lists it.

use std::path::{Path, PathBuf};

/// Returns the directory of the prerequisite `name`. `files` is `CARGO_TARGET_TMPDIR`.
#[must_use]
pub fn require(files: &Path, name: &str) -> PathBuf {
    let dir = files.with_file_name(name);
    if let Ok(reason) = std::fs::read_to_string(dir.join("missing")) {
        panic!("this test cannot run without {name}: {}", reason.trim());
    }
    dir
}

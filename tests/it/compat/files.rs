//! Reads and copies the files under `tests/golden`.
//!
//! Unit tests of private types include this file too.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

/// The release whose interfaces are recorded, and with which this build must interoperate.
pub(crate) const LAST_RELEASE: &str = "237f7e7f";

/// The releases that have written an issuer, a joined member, a revocation and a rotation.
pub(crate) const PKI_RELEASES: [&str; 2] = ["3bb3eee", "237f7e7f"];

pub(crate) fn path(name: &str) -> PathBuf {
    let above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut candidates = above.map(|dir| dir.join("tests/golden"));
    candidates.find(|dir| dir.is_dir()).unwrap().join(name)
}

pub(crate) fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Reads a file that records an interface of the last release.
pub(crate) fn read_interface(name: &str) -> String {
    read(&format!("{LAST_RELEASE}/{name}"))
}

/// A time at which all golden certificates and join tokens are valid.
pub(crate) fn valid_time() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_798_295_000)
}

/// A temporary copy of a golden directory, accessible only to its owner: git does not keep file
/// modes, and callring rejects secrets that others can read.
pub(crate) struct TempCopy(pub(crate) PathBuf);

impl TempCopy {
    pub(crate) fn of(name: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (pid, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let dir = std::env::temp_dir().join(format!("callring-golden-{pid}-{count}"));
        let _ = fs::remove_dir_all(&dir);
        copy(&path(name), &dir);
        Self(dir)
    }
}

impl Drop for TempCopy {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn copy(from: &Path, to: &Path) {
    if from.is_dir() {
        fs::create_dir(to).unwrap();
        fs::set_permissions(to, Permissions::from_mode(0o700)).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let name = entry.unwrap().file_name();
            copy(&from.join(&name), &to.join(&name));
        }
    } else {
        fs::copy(from, to).unwrap();
        fs::set_permissions(to, Permissions::from_mode(0o600)).unwrap();
    }
}

//! Replaces a file atomically, under a lock that excludes other edits.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};

use crate::cli::output;

/// The most symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;
/// The extended attribute that holds a file's access control list.
const ACL: &str = "system.posix_acl_access";
/// The largest extended attribute in Linux.
const XATTR_MAX: usize = 65_536;

/// A file that no other `LockedFile` can change. It need not exist.
pub(super) struct LockedFile {
    /// The file itself, and not a symbolic link to it.
    path: PathBuf,
    /// The lock is on the directory, because the file is replaced and may not exist yet.
    directory: File,
}

impl LockedFile {
    /// Waits until no other edit is in progress.
    pub(super) fn lock(path: &Path) -> Result<Self, String> {
        let path = follow_links(path);
        let parent = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));

        let failed = |error| format!("{}: cannot lock the directory: {error}", parent.display());
        let directory = File::open(parent).map_err(failed)?;
        match directory.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
            Err(TryLockError::WouldBlock) => {
                output::note(&format!("waiting for another edit in {}", parent.display()));
                directory.lock().map_err(failed)?;
            }
        }

        Ok(Self { path, directory })
    }

    /// Replaces the content, and keeps the owner, group, mode and access control list. A reader
    /// sees either all of the old content or all of the new, also after a crash.
    pub(super) fn replace(self, text: &str) -> Result<(), String> {
        let temporary = self.path.with_added_extension("callring-new");
        let written = self.write(&temporary, text);
        let shown = self.path.display();
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, &self.path)) {
            let _ = fs::remove_file(&temporary);
            return Err(format!(
                "{shown}: cannot be replaced: {error}; nothing was changed"
            ));
        }

        self.directory
            .sync_all()
            .map_err(|error| format!("{shown}: was replaced, but may not be on disk: {error}"))
    }

    fn write(&self, temporary: &Path, text: &str) -> io::Result<()> {
        // An edit that was killed may have left the file behind.
        let _ = fs::remove_file(temporary);
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(temporary)?;

        // Opening it for writing keeps a read-only file from being replaced.
        match OpenOptions::new().write(true).open(&self.path) {
            Ok(old) => copy_access(&old, &file)?,
            Err(error) if error.kind() == ErrorKind::NotFound => output::note(&format!(
                "note: creating {} with mode 0600; the user that runs the node must own it",
                self.path.display()
            )),
            Err(error) => return Err(error),
        }

        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}

/// Returns the file that `path` leads to, even if it does not exist yet.
fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&path) else {
            break;
        };
        path.pop();
        path.push(target);
    }
    path
}

fn copy_access(old: &File, new: &File) -> io::Result<()> {
    let metadata = old.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    fchown(new, Some(metadata.uid()), Some(metadata.gid()))
        .map_err(|error| io::Error::other(format!("its owner cannot be kept: {error}")))?;

    let mut acl = vec![0; XATTR_MAX];
    match fgetxattr(old, ACL, &mut acl[..]) {
        Ok(length) => fsetxattr(new, ACL, &acl[..length], XattrFlags::empty())?,
        // The new file may have inherited a list from the directory.
        Err(_) => drop(fremovexattr(new, ACL)),
    }

    new.set_permissions(metadata.permissions())
}

//! Keeps one history database usable and within its limits.
//!
//! A damaged file is set aside and replaced. While the file cannot be opened, a database in memory
//! takes its place.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use callring_proto::app::BoxError;
use rusqlite::ErrorCode;

use super::database::Database;
use super::part::Part;

/// The limits of one database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) file_bytes: u64,
    pub(super) memory_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Store {
    database: Database,
    /// The file that it should be in.
    path: Option<PathBuf>,
    /// Why it is in memory instead.
    open_error: Option<String>,
    /// Why the latest write has failed.
    write_error: Option<String>,
}

fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
    )
}

fn in_memory() -> Database {
    Database::open(None).expect("a database in memory needs only memory")
}

/// Creates the file if necessary, for its user alone. SQLite gives its log the same mode.
fn create(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory)?;
    }
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o600).open(path)?;
    Ok(())
}

/// Renames a damaged file, which replaces the previous damaged one.
fn set_aside(path: &Path, error: &rusqlite::Error) -> io::Result<()> {
    let damaged = path.with_extension("damaged");
    fs::rename(path, &damaged)?;
    tracing::warn!(
        file = %damaged.display(),
        %error,
        "the call history is damaged; it is set aside, and a new one is started"
    );

    match fs::remove_file(path.with_extension("sqlite-wal")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn open_file(path: &Path) -> Result<Database, BoxError> {
    create(path)?;
    match Database::open(Some(path)) {
        Err(error) if is_damage(&error) => {
            set_aside(path, &error)?;
            create(path)?;
            Ok(Database::open(Some(path))?)
        }
        result => Ok(result?),
    }
}

impl Store {
    pub(super) fn open(path: Option<PathBuf>) -> Self {
        let mut store = Self {
            database: in_memory(),
            path,
            open_error: None,
            write_error: None,
        };
        store.switch_to_file();
        store
    }

    /// Returns the file, if it is in use.
    fn file(&self) -> Option<&Path> {
        self.path.as_deref().filter(|_| self.open_error.is_none())
    }

    fn switch_to_file(&mut self) {
        let Some(path) = &self.path else {
            return;
        };

        match open_file(path) {
            Ok(database) => {
                self.database = database;
                self.open_error = None;
            }
            Err(error) => {
                let file = path.display();
                let text = format!("cannot open {file} ({error}), so it is lost at a restart");
                if self.open_error.is_none() {
                    tracing::warn!("the call history is kept in memory: {text}");
                }
                self.open_error = Some(text);
            }
        }
    }

    /// Tries again to open the file, if that has failed.
    pub(super) fn retry_file(&mut self) {
        if self.open_error.is_some() {
            self.switch_to_file();
        }
    }

    pub(super) fn problem(&self) -> Option<&String> {
        self.open_error.as_ref().or(self.write_error.as_ref())
    }

    /// Runs an operation, and replaces the file if the operation finds it damaged.
    pub(super) fn with<T>(
        &mut self,
        operation: impl FnOnce(&mut Database) -> rusqlite::Result<T>,
    ) -> Result<T, String> {
        let result = operation(&mut self.database);
        if let Err(error) = &result
            && is_damage(error)
            && let Some(path) = self.file().map(Path::to_owned)
        {
            self.database = in_memory();
            match set_aside(&path, error) {
                Ok(()) => self.switch_to_file(),
                Err(error) => self.open_error = Some(format!("its file is damaged ({error})")),
            }
        }
        result.map_err(|error| error.to_string())
    }

    /// Writes the parts. Returns false if they are lost.
    pub(super) fn write(&mut self, parts: &[Part], now_us: u64) -> bool {
        let error = self.with(|database| database.write(parts, now_us)).err();
        if let (Some(error), None) = (&error, &self.write_error) {
            tracing::warn!(error, "cannot write the call history; calls are left out");
        }

        self.write_error =
            error.map(|error| format!("cannot write it ({error}), so calls are left out"));
        self.write_error.is_none()
    }

    /// Returns the size limit of a database that has `bytes` now. A file takes at most half of the
    /// space that it has, because the store of the calls is usually on the same disk.
    fn size_limit(&self, limits: Limits, bytes: u64) -> u64 {
        let Some(path) = self.file() else {
            return limits.memory_bytes;
        };
        let free = rustix::fs::statvfs(path).map(|disk| disk.f_bavail * disk.f_frsize);
        let share = free.map_or(u64::MAX, |free| free.midpoint(bytes));
        limits.file_bytes.min(share)
    }

    /// Deletes the oldest calls until the database fits its limit. Returns its size.
    pub(super) fn fit(&mut self, limits: Limits) -> Result<u64, String> {
        let (bytes, _) = self.with(|database| database.bytes())?;
        let limit = self.size_limit(limits, bytes);
        if bytes <= limit {
            return Ok(bytes);
        }

        self.with(|database| {
            let any_time = i64::MAX.cast_unsigned();
            while database.bytes()?.1 > limit && database.delete_oldest(any_time)? {}
            database.shrink()?;
            Ok(database.bytes()?.0)
        })
    }

    /// Deletes the calls that were written before a time.
    pub(super) fn expire(&mut self, before_us: u64) -> Result<(), String> {
        self.with(|database| {
            while database.delete_oldest(before_us)? {}
            Ok(())
        })
    }
}

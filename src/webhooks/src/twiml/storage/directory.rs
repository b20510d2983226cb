//! A storage in a directory that all members have mounted.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use callring_runtime::http::OpenFile;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::util::{DirectoryThreads, spawn_blocking};

use super::walk::Walk;
use super::{Keys, Result, StorageError, nesting};

pub(super) struct Directory {
    root: PathBuf,
    threads: DirectoryThreads,
    /// Whether every member can list nested files: see [`nesting`].
    may_nest: Arc<AtomicBool>,
    /// Whether the flat files of a period are being moved.
    is_nesting: Arc<AtomicBool>,
}

impl Drop for Directory {
    /// Stops the move of files, which would delay the exit of the process.
    fn drop(&mut self) {
        self.allow_nesting(false);
    }
}

/// A file that is being written. It is removed unless it has been renamed.
struct PartialFile {
    path: PathBuf,
    threads: DirectoryThreads,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        self.threads
            .clone()
            .clean_up(move || drop(fs::remove_file(path)));
    }
}

/// Opens a file for writing, and creates its directory.
fn create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o640);
    nesting::in_directory(path, || options.open(path))
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self> {
        if !path.is_dir() {
            let reason = format!("{} is not a directory", path.display());
            return Err(StorageError(reason));
        }

        Ok(Self {
            root: path.to_owned(),
            threads: DirectoryThreads::of(path),
            may_nest: Arc::default(),
            is_nesting: Arc::default(),
        })
    }

    pub(super) fn allow_nesting(&self, is_allowed: bool) {
        self.may_nest.store(is_allowed, Relaxed);
    }

    fn error(&self, key: &str, error: &io::Error) -> StorageError {
        StorageError(format!("{}: {error}", self.root.join(key).display()))
    }

    /// Runs a file operation. `None` means that the file does not exist.
    async fn on_file<T: Send + 'static>(
        &self,
        key: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let path = self.root.join(key);
        let result = self.threads.clone().run(move || operation(&path)).await;
        match result.flatten() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some).map_err(|error| self.error(key, &error)),
        }
    }

    /// Like [`Self::on_file`], for an operation that needs its file or creates it.
    async fn on_existing<T: Send + 'static>(
        &self,
        key: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = self.on_file(key, operation).await?;
        result.ok_or_else(|| self.error(key, &ErrorKind::NotFound.into()))
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<()> {
        if bytes.is_empty() {
            let nested = nesting::nested_path(key).filter(|_| self.may_nest.load(Relaxed));
            let path = nested.as_deref().unwrap_or(key);
            self.on_existing(path, |path| create(path).map(drop)).await
        } else {
            self.upload(key, chunks::of(bytes)).await
        }
    }

    /// Writes a file so that no member reads a part of it.
    pub(super) async fn upload(&self, key: &str, chunks: Chunks) -> Result<()> {
        let extension = format!("{}.tmp", super::random_name()?);
        let threads = self.threads.clone();
        let created = self.on_existing(key, move |path| {
            let path = path.with_extension(extension);
            let file = OpenFile::new(create(&path)?, threads.clone());
            Ok((file, PartialFile { path, threads }))
        });
        let (file, partial) = created.await?;

        let written = file.write(chunks).await;
        written.map_err(|error| self.error(key, &error))?;
        self.on_existing(key, move |path| fs::rename(&partial.path, path))
            .await
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        self.on_file(key, |path| fs::read(path).map(Bytes::from))
            .await
    }

    pub(super) async fn length(&self, key: &str) -> Result<Option<u64>> {
        self.on_file(key, |path| Ok(path.metadata()?.len())).await
    }

    pub(super) async fn download(&self, key: &str, range: Range<u64>) -> Result<Chunks> {
        let threads = self.threads.clone();
        let opened = self.on_existing(key, move |path| {
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(range.start))?;
            Ok(OpenFile::new(file, threads))
        });
        let rest = opened.await?.into_chunks();
        Ok(chunks::section(rest, 0, range.end - range.start))
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        // The directory of one recording's parts is never used again.
        let has_own_directory = key.starts_with("parts/");
        let remove = move |path: &Path| {
            fs::remove_file(path)?;
            if has_own_directory && let Some(directory) = path.parent() {
                let _ = fs::remove_dir(directory); // It fails until the last part is gone.
            }
            Ok(())
        };
        self.on_file(key, remove).await?;

        // The flat file goes first, because it may be moving to the nested path.
        if let Some(nested) = nesting::nested_path(key) {
            self.on_file(&nested, remove).await?;
        }
        Ok(())
    }

    pub(super) async fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Keys> {
        let prefix = format!("{directory}/");
        let mut walk = Walk::new(after, limit);
        let visit = move |path: &Path| walk.visit(path, &prefix).map(|_| walk);
        let walk = self.on_existing(directory, visit).await?;

        if let Some(period) = walk.flat_period {
            self.nest_in_background(period);
        }
        Ok(Keys {
            has_more: walk.keys.len() == limit,
            keys: Vec::from_iter(walk.keys),
        })
    }

    /// Moves the flat files of one period at a time. A later listing finds those that remain.
    fn nest_in_background(&self, period: PathBuf) {
        if !self.may_nest.load(Relaxed) || self.is_nesting.swap(true, Relaxed) {
            return;
        }

        let (may_nest, is_nesting) = (self.may_nest.clone(), self.is_nesting.clone());
        drop(spawn_blocking(move || {
            if let Err(error) = nesting::nest_files(&period, &|| may_nest.load(Relaxed)) {
                let directory = period.display();
                tracing::warn!(%directory, %error, "cannot move files of the index in `storage`");
            }
            is_nesting.store(false, Relaxed);
        }));
    }
}

//! A storage in a directory that all members have mounted.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::util::spawn_blocking;

use super::{Keys, Result, StorageError};

pub(super) struct Directory(PathBuf);

/// A file that is being written. It is removed unless it has been renamed.
struct PartialFile(PathBuf);

impl Drop for PartialFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        drop(spawn_blocking(move || fs::remove_file(path)));
    }
}

/// Opens a file for writing, and creates its directory.
fn create(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o640);
    options.open(path)
}

/// Adds the keys below a directory that follow `after`, in order, until there are `limit`.
fn walk(
    path: &Path,
    key: &str,
    after: &str,
    limit: usize,
    keys: &mut Vec<String>,
) -> io::Result<()> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        let key = format!("{key}{}{slash}", entry.file_name().display());

        let may_follow = key.as_str() > after || (key.ends_with('/') && after.starts_with(&key));
        if may_follow {
            entries.push((key, entry.file_name()));
        }
    }
    entries.dyn_sort();

    for (key, name) in entries {
        if keys.len() == limit {
            break;
        } else if !key.ends_with('/') {
            keys.push(key);
        } else if let Err(error) = walk(&path.join(name), &key, after, limit, keys)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self> {
        if path.is_dir() {
            Ok(Self(path.to_owned()))
        } else {
            Err(StorageError(format!(
                "{} is not a directory",
                path.display()
            )))
        }
    }

    fn error(&self, key: &str, error: &io::Error) -> StorageError {
        StorageError(format!("{}: {error}", self.0.join(key).display()))
    }

    /// Runs a file operation. `None` means that the file does not exist.
    async fn on_file<T: Send + 'static>(
        &self,
        key: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let path = self.0.join(key);
        let result = spawn_blocking(move || operation(&path)).await;
        match result.map_err(io::Error::other).flatten() {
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
            self.on_existing(key, create).await.map(drop)
        } else {
            self.upload(key, chunks::of(bytes)).await
        }
    }

    /// Writes a file so that no member reads a part of it.
    pub(super) async fn upload(&self, key: &str, chunks: Chunks) -> Result<()> {
        let extension = format!("{}.tmp", super::random_name()?);
        let created = self.on_existing(key, move |path| {
            let partial = path.with_extension(extension);
            Ok((create(&partial)?, partial))
        });
        let (file, partial) = created.await?;
        let guard = PartialFile(partial.clone());

        let written = chunks::write(chunks, file).await;
        let file = written.map_err(|error| self.error(key, &error))?;
        let finish = move |path: &Path| file.sync_all().and_then(|()| fs::rename(partial, path));
        self.on_existing(key, finish).await?;
        drop(guard);
        Ok(())
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        self.on_file(key, |path| fs::read(path).map(Bytes::from))
            .await
    }

    pub(super) async fn length(&self, key: &str) -> Result<Option<u64>> {
        self.on_file(key, |path| Ok(path.metadata()?.len())).await
    }

    pub(super) async fn download(&self, key: &str, range: Range<u64>) -> Result<Chunks> {
        let opened = self.on_existing(key, move |path| {
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(range.start)).map(|_| file)
        });
        let rest = chunks::of_reader(Box::new(opened.await?));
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
        self.on_file(key, remove).await.map(drop)
    }

    pub(super) async fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Keys> {
        let key = format!("{directory}/");
        let after = after.to_owned();
        let listed = self.on_file(directory, move |path| {
            let mut keys = Vec::new();
            walk(path, &key, &after, limit, &mut keys).map(|()| keys)
        });

        let keys = listed.await?.unwrap_or_default();
        Ok(Keys {
            has_more: keys.len() == limit,
            keys,
        })
    }
}

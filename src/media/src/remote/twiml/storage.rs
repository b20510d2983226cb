//! The objects that all members share, in a directory or a bucket. Keys are relative paths.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use callring_proto::base::sort::DynSort as _;
use hyper::Method;

use super::config::StorageConfig;
use super::s3::S3;
use crate::http::Client;
use crate::util::spawn_blocking;

/// The most keys of one listing, as in a bucket.
const KEYS_MAX: usize = 1_000;

pub(super) struct Storage(Backend);

enum Backend {
    Directory(PathBuf),
    S3(S3),
}

/// Runs a file operation. `None` means that the file does not exist.
async fn on_file<T: Send + 'static>(
    path: PathBuf,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<Option<T>, String> {
    let run = move || match operation(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result
            .map(Some)
            .map_err(|error| format!("{}: {error}", path.display())),
    };
    spawn_blocking(run)
        .await
        .map_err(|error| error.to_string())?
}

/// Writes a file so that no member reads a part of it.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let partial = path.with_extension(format!(
        "{:016x}.tmp",
        getrandom::u64().map_err(io::Error::other)?
    ));
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o640)
        .open(&partial)?;
    let written = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&partial, path));
    written.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Adds the keys below a directory that follow `after`, in order.
fn walk(directory: &Path, key: &str, after: &str, keys: &mut Vec<String>) -> io::Result<()> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        entries.push(format!("{}{slash}", entry.file_name().display()));
    }
    entries.dyn_sort();

    for name in entries {
        let key = format!("{key}{name}");
        let is_later = key.as_str() > after;
        if keys.len() == KEYS_MAX {
            break;
        } else if name.ends_with('/') && (is_later || after.starts_with(&key)) {
            walk(&directory.join(name), &key, after, keys)?;
        } else if is_later {
            keys.push(key);
        }
    }
    Ok(())
}

impl Storage {
    pub(super) fn new(config: &StorageConfig, client: Client) -> Result<Self, String> {
        Ok(Self(match config {
            StorageConfig::S3(bucket) => Backend::S3(S3::new(bucket, client)?),
            StorageConfig::Directory(path) if path.is_dir() => Backend::Directory(path.clone()),
            StorageConfig::Directory(path) => {
                return Err(format!("storage: {} is not a directory", path.display()));
            }
        }))
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), String> {
        let stored = match &self.0 {
            Backend::Directory(root) => {
                on_file(root.join(key), move |path| write(path, &bytes)).await?
            }
            Backend::S3(bucket) => bucket.object(Method::PUT, key, bytes).await?.map(drop),
        };
        stored.ok_or_else(|| format!("cannot store {key}: its directory has been removed"))
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, String> {
        match &self.0 {
            Backend::Directory(root) => {
                on_file(root.join(key), |path| fs::read(path).map(Bytes::from)).await
            }
            Backend::S3(bucket) => bucket.object(Method::GET, key, Bytes::new()).await,
        }
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), String> {
        match &self.0 {
            Backend::Directory(root) => on_file(root.join(key), |path| fs::remove_file(path))
                .await
                .map(drop),
            Backend::S3(bucket) => bucket
                .object(Method::DELETE, key, Bytes::new())
                .await
                .map(drop),
        }
    }

    /// Returns up to 1,000 keys below a directory that follow `after`, in order.
    pub(super) async fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, String> {
        let (key, mut keys) = (format!("{directory}/"), Vec::new());
        let mut keys = match &self.0 {
            Backend::S3(bucket) => bucket.list(directory, after).await?,
            Backend::Directory(root) => {
                let after = after.to_owned();
                let list = move |path: &Path| walk(path, &key, &after, &mut keys).map(|()| keys);
                on_file(root.join(directory), list)
                    .await?
                    .unwrap_or_default()
            }
        };
        // A store that ignores `after` must not make its reader loop.
        keys.retain(|key| key.as_str() > after);
        keys.dyn_sort();
        Ok(keys)
    }
}

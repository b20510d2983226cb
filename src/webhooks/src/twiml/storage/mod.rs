//! A TwiML application's object storage, which all cluster members share. It is a directory or an
//! S3 bucket. Keys are relative paths.

pub(super) mod config;
mod directory;
mod nesting;
mod s3;
mod walk;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use callring_runtime::http::Client;
use callring_runtime::http::chunks::Chunks;
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use tokio::time::Instant;

use self::config::StorageConfig;
use self::directory::Directory;
use self::s3::S3;

/// The most keys of one listing of a bucket.
pub(super) const KEYS_MAX: usize = 1_000;

/// Why an operation has failed. It names the bucket or the directory, so it must not be passed on
/// to an API client.
#[derive(Debug, thiserror::Error)]
#[error("storage: {0}")]
pub struct StorageError(pub(super) String);

pub(super) type Result<T> = std::result::Result<T, StorageError>;

/// Returns a name that no other member chooses.
fn random_name() -> Result<String> {
    let random = getrandom::u64().map_err(|error| StorageError(error.to_string()))?;
    Ok(format!("{random:016x}"))
}

/// A part of the keys below a directory, in order.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) keys: Vec<String>,
    /// Whether later keys may exist.
    pub(super) has_more: bool,
}

pub(super) struct Storage {
    backend: Backend,
    errors: ServiceErrors,
    service: Service,
}

enum Backend {
    Directory(Directory),
    S3(Arc<S3>),
}

impl Storage {
    pub(super) fn new(
        config: &StorageConfig,
        client: Client,
        errors: ServiceErrors,
    ) -> Result<Self> {
        let (backend, name) = match config {
            StorageConfig::Directory(path) => (
                Backend::Directory(Directory::new(path)?),
                path.display().to_string(),
            ),
            StorageConfig::S3(bucket) => (
                Backend::S3(Arc::new(S3::new(bucket, client)?)),
                bucket.locations[0].bucket.base_url().to_string(),
            ),
        };

        Ok(Self {
            backend,
            errors,
            service: Service::new(ServiceKind::Storage, &name),
        })
    }

    /// Reports the result of an operation to the service errors, and returns it.
    fn reported<T>(&self, began: Instant, result: Result<T>) -> Result<T> {
        match &result {
            Ok(_) => self.errors.succeeded(&self.service, began),
            Err(StorageError(reason)) => self.errors.report(&self.service, None, reason),
        }
        result
    }

    /// Sets whether a directory may use the layout of [`nesting`]. At first it may not.
    pub(super) fn allow_nesting(&self, is_allowed: bool) {
        if let Backend::Directory(directory) = &self.backend {
            directory.allow_nesting(is_allowed);
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<()> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(directory) => directory.put(key, bytes).await,
            Backend::S3(bucket) => bucket.put(key, bytes).await,
        };
        self.reported(began, result)
    }

    /// Stores chunks of this total length. If they fail, the object does not change.
    pub(super) async fn upload(&self, key: &str, length: u64, chunks: Chunks) -> Result<()> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(directory) => directory.upload(key, chunks).await,
            Backend::S3(bucket) => bucket.upload(key, length, chunks).await,
        };
        self.reported(began, result)
    }

    /// Reads a small object.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(directory) => directory.get(key).await,
            Backend::S3(bucket) => bucket.get(key).await,
        };
        self.reported(began, result)
    }

    pub(super) async fn length(&self, key: &str) -> Result<Option<u64>> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(directory) => directory.length(key).await,
            Backend::S3(bucket) => bucket.length(key).await,
        };
        self.reported(began, result)
    }

    /// Reads a range within an object that exists.
    pub(super) async fn download(&self, key: &str, range: Range<u64>) -> Result<Chunks> {
        let began = Instant::now();
        let result = match &self.backend {
            _ if range.is_empty() => return Ok(callring_runtime::http::chunks::of("")),
            Backend::Directory(directory) => directory.download(key, range).await,
            Backend::S3(bucket) => bucket.download(key, range).await,
        };
        self.reported(began, result)
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(directory) => directory.delete(key).await,
            Backend::S3(bucket) => bucket.delete(key).await,
        };
        self.reported(began, result)
    }

    /// Returns up to `limit` keys below a directory that follow `after`.
    pub(super) async fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Keys> {
        let began = Instant::now();
        let result = match &self.backend {
            Backend::Directory(root) => root.list(directory, after, limit).await,
            Backend::S3(bucket) => bucket.list(directory, after, limit.min(KEYS_MAX)).await,
        };
        self.reported(began, result)
    }

    /// Writes, lists, reads and deletes an object.
    pub(super) async fn check(&self) -> Result<()> {
        let directory = "preflight";
        let key = format!("{directory}/{}", random_name()?);
        self.put(&key, key.clone().into()).await?;

        let listed = self.list(directory, "", KEYS_MAX).await;
        let read = self.get(&key).await;
        self.delete(&key).await?;

        let is_intact = listed?.keys.contains(&key) && read?.is_some_and(|bytes| bytes == key);
        if is_intact {
            Ok(())
        } else {
            Err(StorageError(format!(
                "{key} is missing after it has been written"
            )))
        }
    }
}

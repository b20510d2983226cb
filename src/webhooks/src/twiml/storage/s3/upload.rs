//! Uploads an object to a bucket, in parts if it is large.
//!
//! An upload holds one part in memory, so that a failed request repeats only that part. The object
//! appears when the upload is completed, and the parts of one that fails are deleted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::http::{HttpError, Url};
use callring_runtime::util::{BulkheadLimits, HandleExt as _};
use futures_util::TryStreamExt as _;
use hyper::header::ETAG;
use hyper::{Method, StatusCode};
use rusty_s3::actions::CreateMultipartUpload;
use rusty_s3::{Bucket, S3Action as _};
use tokio::runtime::Handle;

use super::{
    Result, S3, StorageError, VALIDITY, error, error_code, in_aws_namespace, refusal, url_of,
};

/// The smallest part that S3 accepts. Its 10,000 parts hold more than the largest WAV file.
pub(super) const PART_BYTES: usize = 5 << 20;
/// The running uploads hold up to 80 MiB.
pub(super) const LIMITS: BulkheadLimits = BulkheadLimits {
    running: 16,
    waiting: 512,
    hangs_after: Duration::from_mins(1),
};
/// The lowest rate that the time limit of a request allows for.
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
/// The time in which a store joins the parts.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(1);

/// Returns the time that a request gets for sending its body.
pub(super) const fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

/// Cuts a stream into parts of [`PART_BYTES`].
struct Parts {
    chunks: Chunks,
    /// The rest of a chunk that did not fit into the previous part.
    pending: Bytes,
}

impl Parts {
    /// Returns the next part, which is empty after the last.
    async fn next(&mut self) -> Result<Bytes> {
        let unreadable = |error: io::Error| StorageError(format!("cannot read an upload: {error}"));
        let mut part = Vec::new();
        while part.len() < PART_BYTES {
            if self.pending.is_empty() {
                match self.chunks.try_next().await.map_err(unreadable)? {
                    Some(chunk) => self.pending = chunk,
                    None => break,
                }
            }

            let length = self.pending.len().min(PART_BYTES - part.len());
            part.extend_from_slice(&self.pending.split_to(length));
        }
        Ok(part.into())
    }
}

/// A multipart upload that has been created. Dropping it aborts it, unless it has been completed.
struct Multipart {
    s3: Arc<S3>,
    /// The key, with the bucket's prefix.
    object: String,
    id: String,
    is_completed: bool,
}

impl Drop for Multipart {
    fn drop(&mut self) {
        let (false, Ok(runtime)) = (self.is_completed, Handle::try_current()) else {
            return;
        };

        let (s3, object, id) = (self.s3.clone(), self.object.clone(), self.id.clone());
        runtime.spawn_boxed(async move {
            if let Err(error) = s3.abort_upload(&object, &id).await {
                tracing::warn!(%error, "cannot delete the parts of a failed upload");
            }
        });
    }
}

impl Multipart {
    async fn create(s3: &Arc<S3>, key: &str) -> Result<Self> {
        let object = format!("{}{key}", s3.config.locations[0].prefix);
        let credentials = s3.credentials().await?;
        let action = s3
            .bucket()
            .create_multipart_upload(Some(&credentials), &object);
        let url = url_of(&action.sign(VALIDITY))?;

        let response = s3.send_buffered(Method::POST, &url, Bytes::new()).await?;
        let created = response
            .and_then(|response| in_aws_namespace("InitiateMultipartUploadResult", response.body()))
            .and_then(|document| CreateMultipartUpload::parse_response(&document).ok())
            .ok_or_else(|| error(&url, "the response has no UploadId"))?;
        Ok(Self {
            s3: s3.clone(),
            object,
            id: created.upload_id().to_owned(),
            is_completed: false,
        })
    }

    /// Stores a part, and returns its entity tag.
    async fn put_part(&self, number: u16, part: Bytes) -> Result<String> {
        let Self { s3, object, id, .. } = self;
        let credentials = s3.credentials().await?;
        let action = s3
            .bucket()
            .upload_part(Some(&credentials), object, number, id);
        let url = url_of(&action.sign(VALIDITY))?;

        let response = s3.send_buffered(Method::PUT, &url, part).await?;
        response
            .and_then(|response| Some(response.headers().get(ETAG)?.to_str().ok()?.to_owned()))
            .ok_or_else(|| error(&url, "the response has no ETag"))
    }

    /// Returns the URL and the body of the request that completes the upload.
    async fn completion(&self, etags: &[String]) -> Result<(Url, Bytes)> {
        let Self { s3, object, id, .. } = self;
        let credentials = s3.credentials().await?;
        let etags = etags.iter().map(String::as_str);
        let action = s3
            .bucket()
            .complete_multipart_upload(Some(&credentials), object, id, etags);

        let url = url_of(&action.sign(VALIDITY))?;
        let body = action.body().map_err(|reason| error(&url, reason))?;
        Ok((url, body.into()))
    }

    /// Joins the parts into the object `key`, which then has this `length`.
    async fn complete(mut self, key: &str, length: u64, etags: &[String]) -> Result<()> {
        let (url, body) = self.completion(etags).await?;
        let attempt = || async {
            let mut response = self.s3.exchange(&Method::POST, &url, &body).await?;
            // S3 sends the status 200 before it joins the parts, and a later error in the body.
            if response.status().is_success() && !error_code(response.body()).is_empty() {
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            }
            Ok(response)
        };
        let response = self.s3.send(&url, COMPLETION_TIMEOUT, attempt).await?;

        // The upload is unknown if an earlier attempt has completed it, and its response was lost.
        let is_unknown = error_code(response.body()) == "NoSuchUpload";
        self.is_completed = response.status().is_success()
            || (is_unknown && self.s3.length(key).await? == Some(length));
        if self.is_completed {
            Ok(())
        } else {
            Err(refusal(&url, response.status(), response.body()))
        }
    }
}

impl S3 {
    fn bucket(&self) -> &Bucket {
        &self.config.locations[0].bucket
    }

    pub(in super::super) async fn upload(
        self: &Arc<Self>,
        key: &str,
        length: u64,
        chunks: Chunks,
    ) -> Result<()> {
        let mut parts = Parts {
            chunks: chunks::section(chunks, 0, length),
            pending: Bytes::new(),
        };
        let upload = async {
            if length <= PART_BYTES as u64 {
                return self.put(key, parts.next().await?).await;
            }

            let multipart = Multipart::create(self, key).await?;
            let count = u16::try_from(length.div_ceil(PART_BYTES as u64));
            let count = count.map_err(|_| StorageError(format!("{key} is too large")))?;
            let mut etags = Vec::new();
            for number in 1..=count {
                etags.push(multipart.put_part(number, parts.next().await?).await?);
            }
            multipart.complete(key, length, &etags).await
        };

        let uploaded = self.uploads.run(Box::pin(upload)).await;
        uploaded.map_err(|refusal| StorageError(format!("{key}: {}", HttpError::from(refusal))))?
    }

    async fn abort_upload(&self, object: &str, id: &str) -> Result<()> {
        let credentials = self.credentials().await?;
        let action = self
            .bucket()
            .abort_multipart_upload(Some(&credentials), object, id);
        let url = url_of(&action.sign(VALIDITY))?;
        self.send_buffered(Method::DELETE, &url, Bytes::new())
            .await
            .map(drop)
    }
}

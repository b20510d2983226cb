//! Streams a range of an object from a bucket, and resumes it if its connection breaks.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::http::{Content, Retries};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use tokio::time::{sleep, timeout};

use super::{Result, S3, TIMEOUT, refusal};

/// The size of the part of an error that is read.
const ERROR_MAX: usize = 4 << 10;

struct Download {
    bucket: Arc<S3>,
    key: String,
    /// The bytes that have not been read yet.
    rest: Range<u64>,
    body: Chunks,
}

impl Download {
    async fn next_chunk(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let mut retries = Retries::within(TIMEOUT);
        loop {
            let error = match self.body.try_next().await {
                Ok(None) => return Ok(None),
                // The bytes before the range give empty chunks, which are no progress.
                Ok(Some(chunk)) if chunk.is_empty() => continue,
                Ok(Some(chunk)) => {
                    self.rest.start += chunk.len() as u64;
                    return Ok(Some((chunk, self)));
                }
                Err(error) => error,
            };

            match retries.next_pause(None) {
                Some(pause) if error.kind() != ErrorKind::UnexpectedEof => sleep(pause).await,
                // The object is shorter than the range, or no time is left.
                _ => return Err(error),
            }
            let resumed = self.bucket.request_range(&self.key, self.rest.clone());
            self.body = resumed.await.map_err(io::Error::other)?;
        }
    }
}

impl S3 {
    pub(in super::super) async fn download(
        self: &Arc<Self>,
        key: &str,
        range: Range<u64>,
    ) -> Result<Chunks> {
        let download = Download {
            body: self.request_range(key, range.clone()).await?,
            bucket: self.clone(),
            key: key.to_owned(),
            rest: range,
        };
        Ok(stream::try_unfold(download, Download::next_chunk).boxed())
    }

    async fn request_range(&self, key: &str, range: Range<u64>) -> Result<Chunks> {
        let url = &self.object_url(&Method::GET, key).await?;
        let bytes = format!("bytes={}-{}", range.start, range.end - 1);
        let attempt = || {
            let content = Content::new(&[("range", &bytes)], Bytes::new());
            self.client.stream(Method::GET, url, content, None)
        };
        let response = self.send(url, TIMEOUT, attempt).await?;

        let status = response.status();
        let body = response.into_body();
        if !status.is_success() {
            let body = timeout(TIMEOUT, chunks::collect(body, ERROR_MAX)).await;
            let body = body.ok().and_then(io::Result::ok).unwrap_or_default();
            return Err(refusal(url, status, &body));
        }

        // A server may ignore Range (RFC 9110 14.2).
        let is_partial = status == StatusCode::PARTIAL_CONTENT;
        let skipped = if is_partial { 0 } else { range.start };
        Ok(chunks::section(body, skipped, range.end - range.start))
    }
}

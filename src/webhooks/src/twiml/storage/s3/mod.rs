//! A storage in a bucket of an S3-compatible store. `rusty_s3` builds and signs the requests.
//!
//! A configured URL does not show whether its bucket is named in the path or in the host. Each
//! interpretation is a [`Location`]. Objects have the same URL in both, but listings do not, so
//! [`S3::list`] tries them in turn and remembers the one that works.
//!
//! Every request is safe to repeat, and is retried within its time limit.

mod download;
#[cfg(test)]
mod tests;
mod upload;

use std::fmt::Display;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::{Client, Content, HttpError, Retries, RetryOn, Url};
use callring_runtime::pki;
use callring_runtime::util::{Bulkhead, BulkheadLimits, DirectoryThreads};
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Response, StatusCode};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action as _};
use tokio::time::{Instant, timeout};

use super::config::{BucketConfig, Location};
use super::{Keys, Result, StorageError};

/// The size limit of a small object or a listing.
const RESPONSE_MAX: usize = 4 << 20;
/// The time for a response. It is below the 15 s of a request to the REST API.
const TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_LIMITS: BulkheadLimits = BulkheadLimits {
    running: 128,
    waiting: 1_024,
    hangs_after: Duration::from_secs(5),
};
/// The most responses of one listing. A store may return pages without keys.
const PAGES_MAX: usize = 1_000;
/// For how long a signature is valid. It allows for the usual difference of clocks.
const VALIDITY: Duration = Duration::from_secs(900);
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

pub(super) struct S3 {
    config: BucketConfig,
    client: Client,
    requests: Bulkhead,
    uploads: Bulkhead,
    /// The index of the location at which a listing has succeeded.
    working_location: OnceLock<usize>,
}

fn error(url: &Url, reason: impl Display) -> StorageError {
    StorageError(format!("{url}: {reason}"))
}

/// Returns the code in the body of an error. The rest may repeat the key's ID and the signature.
fn error_code(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let (_, rest) = text.split_once("<Code>").unwrap_or_default();
    rest.chars()
        .take_while(char::is_ascii_alphanumeric)
        .take(64)
        .collect()
}

fn refusal(url: &Url, status: StatusCode, body: &[u8]) -> StorageError {
    error(url, format!("{status} {}", error_code(body)).trim_end())
}

fn url_of(signed: &url::Url) -> Result<Url> {
    let url = signed.as_str().parse();
    url.map_err(|reason: &str| StorageError(reason.to_owned()))
}

/// Returns the document with this root element in the namespace of AWS. Stores differ in their
/// namespace, and the parsers accept only that one.
fn in_aws_namespace(root: &str, body: &[u8]) -> Option<String> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once(&format!("<{root}"))?;
    let (_, content) = rest.split_once('>')?;
    Some(format!(r#"<{root} xmlns="{NAMESPACE}">{content}"#))
}

fn parse_listing(body: &[u8]) -> Option<ListObjectsV2Response> {
    ListObjectsV2::parse_response(&in_aws_namespace("ListBucketResult", body)?).ok()
}

fn parse_credentials(text: &str) -> Option<Credentials> {
    match Vec::from_iter(text.split_whitespace())[..] {
        [id, secret] => Some(Credentials::new(id, secret)),
        [id, secret, token] => Some(Credentials::new_with_token(id, secret, token)),
        _ => None,
    }
}

fn read_credentials(path: &Path) -> Result<Credentials> {
    let text = pki::secret(path).map_err(|error| StorageError(error.to_string()))?;
    parse_credentials(&text).ok_or_else(|| {
        StorageError(format!(
            "{}: expected ACCESS_KEY_ID SECRET_ACCESS_KEY, and optionally SESSION_TOKEN",
            path.display()
        ))
    })
}

impl S3 {
    pub(super) fn new(config: &BucketConfig, client: Client) -> Result<Self> {
        read_credentials(&config.key_file)?;
        Ok(Self {
            config: config.clone(),
            client,
            requests: Bulkhead::new(REQUEST_LIMITS),
            uploads: Bulkhead::new(upload::LIMITS),
            working_location: OnceLock::new(),
        })
    }

    /// Reads the file for each request, so that a new key needs no reload.
    async fn credentials(&self) -> Result<Credentials> {
        let path = &self.config.key_file;
        let owned = path.clone();
        let read = DirectoryThreads::of_file(path).run(move || read_credentials(&owned));
        read.await
            .map_err(|error| StorageError(format!("{}: {error}", path.display())))?
    }

    /// Returns the signed URL of a request for an object, which is the same at each location.
    async fn object_url(&self, method: &Method, key: &str) -> Result<Url> {
        let Location { bucket, prefix } = &self.config.locations[0];
        let credentials = self.credentials().await?;
        let key = &format!("{prefix}{key}");
        let credentials = Some(&credentials);
        url_of(&match *method {
            Method::PUT => bucket.put_object(credentials, key).sign(VALIDITY),
            Method::HEAD => bucket.head_object(credentials, key).sign(VALIDITY),
            Method::DELETE => bucket.delete_object(credentials, key).sign(VALIDITY),
            _ => bucket.get_object(credentials, key).sign(VALIDITY),
        })
    }

    /// Makes the attempts of a request to `url` within the bucket's bulkhead and the time `limit`.
    async fn send<B, F>(
        &self,
        url: &Url,
        limit: Duration,
        attempt: impl FnMut() -> F,
    ) -> Result<Response<B>>
    where
        F: Future<Output = std::result::Result<Response<B>, HttpError>>,
    {
        let sent = Retries::within(limit).send(RetryOn::ServerErrors, attempt);
        let limited = async { self.requests.run(sent).await? };
        timeout(limit, Box::pin(limited))
            .await
            .map_err(|_| error(url, "no response"))?
            .map_err(|reason| error(url, reason))
    }

    /// Makes one attempt of a request whose response is small.
    async fn exchange(
        &self,
        method: &Method,
        url: &Url,
        body: &Bytes,
    ) -> std::result::Result<Response<Bytes>, HttpError> {
        let length = body.len().to_string();
        // A store needs the length of an empty body too.
        let mut headers = Vec::new();
        if matches!(*method, Method::PUT | Method::POST) {
            headers.push(("content-length", &*length));
        }

        let content = &mut || Content::new(&headers, body.clone());
        let target = (method.clone(), url);
        self.client
            .exchange(target, Some(&[]), content, RESPONSE_MAX)
            .await
    }

    /// Returns a successful response, or `None` for an object that does not exist.
    async fn send_buffered(
        &self,
        method: Method,
        url: &Url,
        body: Bytes,
    ) -> Result<Option<Response<Bytes>>> {
        let limit = TIMEOUT + upload::transfer_time(body.len());
        let response = self
            .send(url, limit, || self.exchange(&method, url, &body))
            .await?;

        let is_head = method == Method::HEAD;
        match response.status() {
            status if status.is_success() => Ok(Some(response)),
            StatusCode::NOT_FOUND if is_head || error_code(response.body()) == "NoSuchKey" => {
                Ok(None)
            }
            status => Err(refusal(url, status, response.body())),
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<()> {
        let url = self.object_url(&Method::PUT, key).await?;
        let response = self.send_buffered(Method::PUT, &url, bytes).await?;
        response.map(drop).ok_or_else(|| error(&url, "NoSuchKey"))
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let url = self.object_url(&Method::GET, key).await?;
        let response = self.send_buffered(Method::GET, &url, Bytes::new()).await?;
        Ok(response.map(Response::into_body))
    }

    pub(super) async fn length(&self, key: &str) -> Result<Option<u64>> {
        let url = self.object_url(&Method::HEAD, key).await?;
        let Some(response) = self.send_buffered(Method::HEAD, &url, Bytes::new()).await? else {
            return Ok(None);
        };

        response
            .headers()
            .get(CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .map(Some)
            .ok_or_else(|| error(&url, "no Content-Length"))
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        let url = self.object_url(&Method::DELETE, key).await?;
        self.send_buffered(Method::DELETE, &url, Bytes::new())
            .await
            .map(drop)
    }

    /// Lists at the location that has responded before, or else at the first that does.
    pub(super) async fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Keys> {
        let working_index = self.working_location.get().copied();
        let mut index = working_index.unwrap_or(0);
        let began = Instant::now();
        let mut listed = self.list_at(index, directory, after, limit).await;

        // The second location is tried only after a quick failure. Both are at one host, so after
        // a timeout it would not respond either.
        let is_refused = listed.is_err() && began.elapsed() < TIMEOUT;
        if is_refused && working_index.is_none() && self.config.locations.len() > 1 {
            index = 1;
            let other = self.list_at(index, directory, after, limit).await;
            listed = other.or(listed);
        }

        if listed.is_ok() {
            let _ = self.working_location.set(index);
        }
        listed
    }

    /// Follows the continuation tokens until it has `limit` keys or the listing ends.
    async fn list_at(
        &self,
        index: usize,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Keys> {
        let Location { bucket, prefix } = &self.config.locations[index];
        let credentials = self.credentials().await?;
        let mut keys = Vec::new();
        let mut token: Option<String> = None;

        for _ in 0..PAGES_MAX {
            let mut action = bucket.list_objects_v2(Some(&credentials));
            action.with_prefix(format!("{prefix}{directory}/"));
            action.with_max_keys(limit);
            match &token {
                Some(token) => action.with_continuation_token(token.clone()),
                None if after.is_empty() => {}
                None => action.with_start_after(format!("{prefix}{after}")),
            }
            let url = url_of(&action.sign(VALIDITY))?;

            let response = self.send_buffered(Method::GET, &url, Bytes::new()).await?;
            let page = response
                .and_then(|response| parse_listing(response.body()))
                .ok_or_else(|| error(&url, "the response is not a bucket's listing"))?;
            let next = page.next_continuation_token;
            if next.is_some() && next == token {
                return Err(error(&url, "the listing repeats its continuation token"));
            }

            let objects = page.contents.iter();
            let listed = objects.filter_map(|object| object.key.strip_prefix(prefix));
            // A store that ignores `after` must not make its reader loop.
            keys.extend(listed.filter(|key| *key > after).map(str::to_owned));
            if keys.len() >= limit || next.is_none() {
                let has_more = keys.len() > limit || next.is_some();
                keys.truncate(limit);
                return Ok(Keys { keys, has_more });
            }
            token = next;
        }

        let reason = format!("the listing of {directory} has more than {PAGES_MAX} short pages");
        Err(StorageError(reason))
    }
}

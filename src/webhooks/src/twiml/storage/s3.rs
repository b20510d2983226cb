//! A storage in a bucket of an S3-compatible store. `rusty_s3` builds and signs the requests.
//!
//! A configured URL does not show whether its bucket is named in the path or in the host. Each
//! interpretation is a [`Location`]. Objects have the same URL in both, but listings do not, so
//! [`S3::list`] tries them in turn and remembers the one that works.

use std::fmt::Display;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::http::{Client, Content, Url};
use callring_runtime::pki;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Response, StatusCode};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action as _};
use tokio::time::{Instant, timeout};

use super::config::{BucketConfig, Location};
use super::{Keys, Result, StorageError};

/// The size limits of a small object or a listing, and of the part of an error that is read.
const RESPONSE_MAX: usize = 4 << 20;
const ERROR_MAX: usize = 4 << 10;
/// The time for a response. It is below the 15 s of a request to the REST API.
const TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(110);
/// For how long a signature is valid. It allows for the usual difference of clocks.
const VALIDITY: Duration = Duration::from_secs(900);
const LIST_ROOT: &str = "<ListBucketResult";
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

pub(super) struct S3 {
    config: BucketConfig,
    client: Client,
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

/// Parses a listing. Stores differ in its namespace, and the parser accepts only that of AWS.
fn parse_listing(body: &[u8]) -> Option<ListObjectsV2Response> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once(LIST_ROOT)?;
    let (_, content) = rest.split_once('>')?;
    ListObjectsV2::parse_response(&format!(r#"{LIST_ROOT} xmlns="{NAMESPACE}">{content}"#)).ok()
}

fn parse_credentials(text: &str) -> Option<Credentials> {
    match Vec::from_iter(text.split_whitespace())[..] {
        [id, secret] => Some(Credentials::new(id, secret)),
        [id, secret, token] => Some(Credentials::new_with_token(id, secret, token)),
        _ => None,
    }
}

impl S3 {
    pub(super) fn new(config: &BucketConfig, client: Client) -> Result<Self> {
        let this = Self {
            config: config.clone(),
            client,
            working_location: OnceLock::new(),
        };
        this.credentials()?;
        Ok(this)
    }

    /// Reads the file for each request, so that a new key needs no reload.
    fn credentials(&self) -> Result<Credentials> {
        let path = &self.config.key_file;
        let text = pki::secret(path).map_err(|error| StorageError(error.to_string()))?;
        parse_credentials(&text).ok_or_else(|| {
            StorageError(format!(
                "{}: expected ACCESS_KEY_ID SECRET_ACCESS_KEY, and optionally SESSION_TOKEN",
                path.display()
            ))
        })
    }

    /// Returns the signed URL of a request for an object, which is the same at each location.
    fn object_url(&self, method: &Method, key: &str) -> Result<Url> {
        let Location { bucket, prefix } = &self.config.locations[0];
        let credentials = self.credentials()?;
        let key = &format!("{prefix}{key}");
        let credentials = Some(&credentials);
        url_of(&match *method {
            Method::PUT => bucket.put_object(credentials, key).sign(VALIDITY),
            Method::HEAD => bucket.head_object(credentials, key).sign(VALIDITY),
            Method::DELETE => bucket.delete_object(credentials, key).sign(VALIDITY),
            _ => bucket.get_object(credentials, key).sign(VALIDITY),
        })
    }

    /// Returns a successful response, or `None` for an object that does not exist.
    async fn send_buffered(
        &self,
        method: Method,
        url: &Url,
        body: Bytes,
    ) -> Result<Option<Response<Bytes>>> {
        let is_head = method == Method::HEAD;
        let length = body.len().to_string();
        // A store needs the length of an empty object too.
        let mut headers = Vec::new();
        if method == Method::PUT {
            headers.push(("content-length", &*length));
        }

        let content = &mut || Content::new(&headers, body.clone());
        let sent = self
            .client
            .exchange((method, url), Some(&[]), content, RESPONSE_MAX);
        let response = timeout(TIMEOUT, Box::pin(sent))
            .await
            .map_err(|_| error(url, "no response"))?
            .map_err(|reason| error(url, reason))?;

        match response.status() {
            status if status.is_success() => Ok(Some(response)),
            StatusCode::NOT_FOUND if is_head || error_code(response.body()) == "NoSuchKey" => {
                Ok(None)
            }
            status => Err(refusal(url, status, response.body())),
        }
    }

    /// Sends a request with a large body or a large response, without buffering either. Returns the
    /// response if it is successful.
    async fn send_streaming(
        &self,
        method: Method,
        key: &str,
        header: [&str; 2],
        upload: Option<Chunks>,
    ) -> Result<Response<Chunks>> {
        let url = &self.object_url(&method, key)?;
        let limit = upload.as_ref().map_or(TIMEOUT, |_| UPLOAD_TIMEOUT);
        let content = Content::new(&[header.into()], Bytes::new());
        let response = timeout(limit, self.client.stream(method, url, content, upload))
            .await
            .map_err(|_| error(url, "no response"))?
            .map_err(|reason| error(url, reason))?;

        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = chunks::collect(response.into_body(), ERROR_MAX).await;
        Err(refusal(url, status, &body.unwrap_or_default()))
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<()> {
        let url = self.object_url(&Method::PUT, key)?;
        let response = self.send_buffered(Method::PUT, &url, bytes).await?;
        response.map(drop).ok_or_else(|| error(&url, "NoSuchKey"))
    }

    pub(super) async fn upload(&self, key: &str, length: u64, chunks: Chunks) -> Result<()> {
        let header = ["content-length", &length.to_string()];
        let response = self
            .send_streaming(Method::PUT, key, header, Some(chunks))
            .await;
        response.map(drop)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let url = self.object_url(&Method::GET, key)?;
        let response = self.send_buffered(Method::GET, &url, Bytes::new()).await?;
        Ok(response.map(Response::into_body))
    }

    pub(super) async fn length(&self, key: &str) -> Result<Option<u64>> {
        let url = self.object_url(&Method::HEAD, key)?;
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

    pub(super) async fn download(&self, key: &str, range: Range<u64>) -> Result<Chunks> {
        let header = ["range", &format!("bytes={}-{}", range.start, range.end - 1)];
        let response = self.send_streaming(Method::GET, key, header, None).await?;

        // A server may ignore Range (RFC 9110 14.2).
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let skipped = if is_partial { 0 } else { range.start };
        Ok(chunks::section(
            response.into_body(),
            skipped,
            range.end - range.start,
        ))
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        let url = self.object_url(&Method::DELETE, key)?;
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

    async fn list_at(
        &self,
        index: usize,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Keys> {
        let Location { bucket, prefix } = &self.config.locations[index];
        let credentials = self.credentials()?;
        let mut action = bucket.list_objects_v2(Some(&credentials));
        action.with_prefix(format!("{prefix}{directory}/"));
        action.with_max_keys(limit);
        if !after.is_empty() {
            action.with_start_after(format!("{prefix}{after}"));
        }
        let url = url_of(&action.sign(VALIDITY))?;

        let response = self.send_buffered(Method::GET, &url, Bytes::new()).await?;
        let listing = response
            .and_then(|response| parse_listing(response.body()))
            .ok_or_else(|| error(&url, "the response is not a bucket's listing"))?;

        let keys = listing
            .contents
            .iter()
            .filter_map(|object| object.key.strip_prefix(prefix));
        // A store that ignores `after` must not make its reader loop.
        let keys = Vec::from_iter(keys.filter(|key| *key > after).map(str::to_owned));
        Ok(Keys {
            has_more: listing.next_continuation_token.is_some() && !keys.is_empty(),
            keys,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_may_have_a_session_token() {
        let token = |text| parse_credentials(text).map(|key| key.token().map(str::to_owned));
        assert_eq!(token("id secret\n"), Some(None));
        assert_eq!(token("id\r\nsecret\r\na/b=\r\n"), Some(Some("a/b=".into())));
        assert_eq!((token("id"), token("a b c d")), (None, None));
    }

    #[test]
    fn listing_is_read_in_any_namespace_and_nothing_else_is() {
        for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
            let body = format!(
                "<?xml version='1.0'?><ListBucketResult{namespace}><Name>b</Name>\
                 <Contents><Key>a/b</Key></Contents></ListBucketResult>"
            );
            let listing = parse_listing(body.as_bytes()).unwrap();
            assert_eq!(listing.contents[0].key, "a/b");
        }
        for body in ["", "<ListAllMyBucketsResult></ListAllMyBucketsResult>"] {
            assert!(parse_listing(body.as_bytes()).is_none());
        }
    }
}

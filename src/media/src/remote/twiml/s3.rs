//! The four requests to an S3-compatible store, signed with AWS Signature Version 4. The SDKs bring
//! an HTTP client of their own, which would ignore the node's proxies and CAs.

use std::time::Duration;

use bytes::Bytes;
use callring_apps::b2bua::template::percent_encode;
use data_encoding::HEXLOWER;
use hyper::{Method, StatusCode};
use ring::digest::{SHA256, digest};
use ring::hmac::{HMAC_SHA256, Key, sign};
use time::OffsetDateTime;

use super::config::Bucket;
use crate::http::{Client, Url, describe_response};
use crate::pki;
use crate::util::wall;

/// Four hours of two channels.
const OBJECT_MAX: usize = 512 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(100);
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

pub(super) struct S3 {
    bucket: Bucket,
    client: Client,
}

fn hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

/// Returns the Authorization header of a request whose `head` is its method, path and query on a
/// line each.
fn authorization(
    [id, secret, region]: [&str; 3],
    head: &str,
    [host, body_hash, time]: [&str; 3],
) -> String {
    let headers = format!("host:{host}\nx-amz-content-sha256:{body_hash}\nx-amz-date:{time}\n");
    let request = hash(format!("{head}\n{headers}\n{SIGNED_HEADERS}\n{body_hash}").as_bytes());
    let scope = format!("{}/{region}/s3/aws4_request", &time[..8]);
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request}");
    let mac = |key: Vec<u8>, part: &str| {
        sign(&Key::new(HMAC_SHA256, &key), part.as_bytes())
            .as_ref()
            .to_vec()
    };
    let signature = scope
        .split('/')
        .chain([&*text])
        .fold(format!("AWS4{secret}").into_bytes(), mac);
    let signature = HEXLOWER.encode(&signature);
    format!(
        "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
    )
}

impl S3 {
    pub(super) fn new(bucket: &Bucket, client: Client) -> Result<Self, String> {
        let this = Self {
            bucket: bucket.clone(),
            client,
        };
        this.credentials().map(|_| this)
    }

    /// Reads the file for each request, so that a new key needs no reload.
    fn credentials(&self) -> Result<[String; 2], String> {
        let path = &self.bucket.key_file;
        let text = pki::secret(path).map_err(|error| error.to_string())?;
        let words = Vec::from_iter(text.split_whitespace().map(str::to_owned));
        words.try_into().map_err(|_| {
            format!(
                "{}: expected ACCESS_KEY_ID SECRET_ACCESS_KEY",
                path.display()
            )
        })
    }

    /// Returns the body, or `None` for an object that does not exist.
    async fn request(
        &self,
        method: Method,
        (path, query): (&str, &str),
        body: Bytes,
    ) -> Result<Option<Bytes>, String> {
        let (
            Bucket {
                origin,
                name,
                region,
                ..
            },
            [id, secret],
        ) = (&self.bucket, self.credentials()?);
        let now = OffsetDateTime::UNIX_EPOCH + wall();
        let ((year, month, day), (hour, minute, second)) = (now.to_calendar_date(), now.to_hms());
        let time = format!(
            "{year}{:02}{day:02}T{hour:02}{minute:02}{second:02}Z",
            u8::from(month)
        );
        let (path, host, body_hash) = (
            format!("/{name}{path}"),
            origin.rsplit('/').next().unwrap_or_default(),
            hash(&body),
        );
        let signature = authorization(
            [&id, &secret, region],
            &format!("{method}\n{path}\n{query}"),
            [host, &body_hash, &time],
        );
        let url: Url = format!("{origin}{path}?{query}")
            .trim_end_matches('?')
            .parse()?;
        let headers = [
            ("authorization", &*signature),
            ("x-amz-content-sha256", &body_hash),
            ("x-amz-date", &time),
        ];
        let sent = tokio::time::timeout(
            REQUEST_TIMEOUT,
            self.client.send((method, &url), &headers, body, OBJECT_MAX),
        )
        .await;
        let response = sent
            .map_err(|_| format!("{url}: no response"))?
            .map_err(|error| format!("{url}: {error}"))?;
        match response.status() {
            status if status.is_success() => Ok(Some(response.into_body())),
            StatusCode::NOT_FOUND
                if String::from_utf8_lossy(response.body()).contains("NoSuchKey") =>
            {
                Ok(None)
            }
            _ => Err(describe_response(&url, &response)),
        }
    }

    pub(super) async fn object(
        &self,
        method: Method,
        key: &str,
        body: Bytes,
    ) -> Result<Option<Bytes>, String> {
        self.request(method, (&format!("/{}{key}", self.bucket.prefix), ""), body)
            .await
    }

    /// Returns up to 1,000 keys in a directory that follow `after`. Those of callring need no XML
    /// escapes.
    pub(super) async fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, String> {
        let own = &self.bucket.prefix;
        let encode = |key: &str| percent_encode(&format!("{own}{key}"), b"-_.");
        let mut query = format!("list-type=2&prefix={}", encode(&format!("{directory}/")));
        if !after.is_empty() {
            query += &format!("&start-after={}", encode(after));
        }

        let body = self
            .request(Method::GET, ("", &query), Bytes::new())
            .await?
            .unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let keys = text
            .split("<Key>")
            .skip(1)
            .filter_map(|rest| rest.split('<').next()?.strip_prefix(own));
        Ok(keys.map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example "GET Bucket Lifecycle" of the S3 API reference.
    #[test]
    fn signature_is_that_of_the_reference() {
        let key = [
            "AKIAIOSFODNN7EXAMPLE",
            "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
            "us-east-1",
        ];
        let headers = [
            "examplebucket.s3.amazonaws.com",
            &hash(b""),
            "20130524T000000Z",
        ];
        let header = authorization(key, "GET\n/\nlifecycle=", headers);
        assert!(
            header.ends_with("=fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            "{header}"
        );
    }
}

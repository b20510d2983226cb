//! An HTTP/1.1 client for the admin interface, with blocking and asynchronous methods. It opens one
//! connection per request.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http;
use callring_runtime::http::server::ErrorResponse;
use callring_runtime::http::server::access::{client_tls_config, host_of};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Method, StatusCode, Uri};
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The request timeout. It exceeds the time for which a node waits for other members (1 s) and for
/// its shards (2 s).
const TIMEOUT: Duration = Duration::from_secs(10);
/// The largest response body accepted.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A failed admin request. It displays as one human-readable line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The URL is not a valid admin URL.
    #[error("invalid admin URL \"{0}\"; expected a URL such as http://127.0.0.1:8060")]
    Url(String),
    /// The credentials do not suit the URL.
    #[error("{0}")]
    Credentials(String),
    /// No valid response arrived.
    #[error(
        "no response from {url}: {reason}; check that the node is running and that --admin is \
         correct"
    )]
    NoResponse {
        /// The node's URL.
        url: String,
        /// The underlying error.
        reason: String,
    },
    /// The node responded with an error status.
    #[error("{text}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The node's error message.
        text: String,
    },
}

/// The CA and token needed to reach a remote node.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The PEM CA of the node's certificate, required for `https://`.
    pub ca_pem: Option<Vec<u8>>,
    /// The bearer token.
    pub token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("ca_pem", &self.ca_pem.is_some())
            .field("token", &self.token.is_some())
            .finish()
    }
}

/// A client of one node.
#[derive(Clone)]
pub struct Client {
    /// The node's `host:port`.
    authority: String,
    /// The connector, and the name that the node's certificate must have; `None` for `http://`.
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// The Authorization header with the bearer token, if there is one.
    authorization: Option<HeaderValue>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.url()).finish()
    }
}

impl Client {
    /// Creates a client without credentials, for a local node.
    ///
    /// # Errors
    /// If the URL is not `http://HOST:PORT`.
    pub fn new(url: &str) -> Result<Self, ClientError> {
        Self::with(url, &Credentials::default())
    }

    /// Creates a client for an `http://` or `https://` admin URL.
    ///
    /// # Errors
    /// If the URL is invalid, or the credentials do not suit it.
    pub fn with(url: &str, credentials: &Credentials) -> Result<Self, ClientError> {
        let invalid_url = || ClientError::Url(url.escape_debug().to_string());
        let parsed: Uri = url.parse().map_err(|_| invalid_url())?;
        let (is_https, default_port) = match parsed.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(invalid_url()),
        };
        if !matches!(parsed.path(), "/" | "") || parsed.query().is_some() {
            return Err(invalid_url());
        }
        let authority = parsed.authority().ok_or_else(invalid_url)?;

        let authorization = match &credentials.token {
            None => None,
            Some(_) if !is_https && !is_loopback(authority.host()) => {
                let text = "the token would be sent unencrypted; use https:// for a remote node";
                return Err(ClientError::Credentials(text.to_owned()));
            }
            Some(token) => Some(authorization_header(token)?),
        };

        let tls = match &credentials.ca_pem {
            _ if !is_https => None,
            None => {
                let text = "https:// needs the CA of the node's certificate: --ca ca.pem";
                return Err(ClientError::Credentials(text.to_owned()));
            }
            Some(ca_pem) => {
                let config = client_tls_config(ca_pem).map_err(|reason| {
                    ClientError::Credentials(format!("invalid CA file: {reason}"))
                })?;
                let host = host_of(authority.as_str()).to_owned();
                let server_name = ServerName::try_from(host).map_err(|_| invalid_url())?;
                Some((TlsConnector::from(Arc::new(config)), server_name))
            }
        };

        Ok(Self {
            authority: match authority.port() {
                Some(_) => authority.to_string(),
                None => format!("{authority}:{default_port}"),
            },
            tls,
            authorization,
        })
    }

    fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.authority)
    }

    /// Sends a GET and decodes the JSON response. Blocks, so it must not run on an asynchronous
    /// runtime.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.decode(self.request_blocking(Method::GET, path, Bytes::new())?)
    }

    /// Sends a GET for a text resource such as `/metrics`. Blocks like [`Client::get`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn text(&self, path: &str) -> Result<String, ClientError> {
        let body = self.request_blocking(Method::GET, path, Bytes::new())?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends a POST and decodes the JSON response. Blocks, so it must not run on an asynchronous
    /// runtime.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn post<T: DeserializeOwned>(&self, path: &str, json: Bytes) -> Result<T, ClientError> {
        self.decode(self.request_blocking(Method::POST, path, json)?)
    }

    /// The asynchronous form of `get`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_async<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.decode(self.request(Method::GET, path, Bytes::new()).await?)
    }

    /// The asynchronous form of `post`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn post_async<T: DeserializeOwned>(
        &self,
        path: &str,
        json: Bytes,
    ) -> Result<T, ClientError> {
        self.decode(self.request(Method::POST, path, json).await?)
    }

    fn request_blocking(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes, ClientError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| self.no_response(error.to_string()))?;
        runtime.block_on(self.request(method, path, body))
    }

    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, ClientError> {
        match timeout(TIMEOUT, self.send_and_check_status(method, path, body)).await {
            Ok(result) => result,
            Err(_) => Err(self.no_response(format!("timed out after {} s", TIMEOUT.as_secs()))),
        }
    }

    /// Sends a request, and turns any status other than 2xx into an error.
    async fn send_and_check_status(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes, ClientError> {
        let (status, body) = self
            .send(method, path, body)
            .await
            .map_err(|reason| self.no_response(reason))?;
        if status.is_success() {
            return Ok(body);
        }
        Err(status_error(status, &body))
    }

    /// Opens a connection, sends one request on it, and returns the status and the body.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), String> {
        let mut request = http::request(&self.authority, method, path, body)?;
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }

        let describe = |error: std::io::Error| error.to_string();
        let stream = TcpStream::connect(&self.authority)
            .await
            .map_err(describe)?;
        match &self.tls {
            None => http::send(Box::new(stream), request, RESPONSE_BYTES_MAX).await,
            Some((tls, name)) => {
                let stream = tls.connect(name.clone(), stream).await.map_err(describe)?;
                http::send(Box::new(stream), request, RESPONSE_BYTES_MAX).await
            }
        }
    }

    fn decode<T: DeserializeOwned>(&self, body: Bytes) -> Result<T, ClientError> {
        serde_json::from_slice(&body).map_err(|error| {
            self.no_response(format!(
                "the body is not a callring admin response ({error})"
            ))
        })
    }

    fn no_response(&self, reason: String) -> ClientError {
        ClientError::NoResponse {
            url: self.url(),
            reason,
        }
    }
}

fn authorization_header(token: &str) -> Result<HeaderValue, ClientError> {
    let mut value =
        HeaderValue::from_bytes(format!("Bearer {token}").as_bytes()).map_err(|_| {
            ClientError::Credentials("the token contains invalid characters".to_owned())
        })?;
    value.set_sensitive(true);
    Ok(value)
}

/// Whether `host` is this machine, so that traffic to it never crosses a network.
fn is_loopback(host: &str) -> bool {
    let host = host_of(host);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn status_error(status: StatusCode, body: &[u8]) -> ClientError {
    let text = match serde_json::from_slice::<ErrorResponse>(body) {
        Ok(response) => response.error,
        Err(_) => format!("the node responded with {status}"),
    };

    ClientError::Rejected {
        status: status.as_u16(),
        text,
    }
}

/// Percent-encodes a path segment or query value, leaving only unreserved characters.
#[must_use]
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

impl Client {
    /// Builds `path?name=value&..` from the parameters that have a value.
    #[must_use]
    pub fn path(path: &str, parameters: &[(&str, Option<&str>)]) -> String {
        let mut full = path.to_owned();
        for (name, value) in parameters {
            if let Some(value) = value {
                full.push(if full.contains('?') { '&' } else { '?' });
                full.push_str(name);
                full.push('=');
                full.push_str(&escape(value));
            }
        }
        full
    }
}

//! HTTP/1.1 client with a keep-alive connection pool.
//!
//! It follows no redirects and sets no request timeout. Dropping a request closes its connection.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::connect::connect;
use super::url::{Origin, Url};
use crate::util::{Stream, locked, pem, spawn};

/// The maximum number of idle connections.
const POOL_MAX: usize = 256;
/// How long an idle connection is kept. This is shorter than typical firewall state timeouts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// An older connection is not reused, so that its host name is resolved again.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The size of a connection's buffer, which also limits a response's head.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Why an HTTP request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The host is reachable, but nothing listens on the port.
    #[error("connection refused")]
    Refused,
    /// The request was not sent, for the given reason.
    #[error("{0}")]
    Unreached(String),
    /// The exchange failed. The server may have received the request.
    #[error("{0}")]
    Broken(String),
    /// The response body exceeds this many bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

/// An HTTP client. Clones share its connection pool.
#[derive(Clone)]
pub struct Client(Arc<ClientInner>);

struct ClientInner {
    allow_plain: bool,
    /// Initialised on first use, which loads the system's root certificates.
    tls: OnceLock<Result<TlsConnector, String>>,
    /// Idle connections, least recently used first.
    pool: Mutex<VecDeque<PooledConnection>>,
}

struct PooledConnection {
    origin: Origin,
    sender: SendRequest<Full<Bytes>>,
    opened_at: Instant,
    last_used: Instant,
}

impl ClientInner {
    /// Locks the pool and evicts closed, expired and surplus connections from its front.
    fn lock_pool(&self) -> MutexGuard<'_, VecDeque<PooledConnection>> {
        let mut pool = locked(&self.pool);
        let stale = |one: &PooledConnection| {
            one.sender.is_closed() || one.last_used.elapsed() > IDLE_TIMEOUT
        };
        while pool.len() > POOL_MAX || pool.front().is_some_and(stale) {
            pool.pop_front();
        }
        pool
    }
}

impl Client {
    /// Creates a client that trusts the system's root certificates. Without `allow_plain`, `http`
    /// URLs must resolve to loopback.
    #[must_use]
    pub fn new(allow_plain: bool) -> Self {
        Self(Arc::new(ClientInner {
            allow_plain,
            tls: OnceLock::new(),
            pool: Mutex::default(),
        }))
    }

    /// Creates a client that trusts only the CAs in `ca_pem`.
    ///
    /// # Errors
    /// If `ca_pem` contains no PEM certificate.
    pub fn trusting(ca_pem: &[u8], allow_plain: bool) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pem::certificates(ca_pem)?);
        if roots.is_empty() {
            return Err("contains no certificate that can be used as a CA".into());
        }
        let client = Self::new(allow_plain);
        client.0.tls.get_or_init(|| connector(roots)).clone()?;
        Ok(client)
    }

    /// Sends a request and returns the response, whatever its status, with a body of up to `max`
    /// bytes. A request that fails on a pooled connection is retried once on a new one, because
    /// servers may close idle connections at any time.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn send(
        &self,
        (method, url): (Method, &Url),
        headers: &[(&str, &str)],
        body: Bytes,
        max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let agent = concat!("callring/", env!("CARGO_PKG_VERSION"));
        let own = [("host", &*url.authority), ("user-agent", agent)];
        let mut pooled = self.take_pooled(&url.origin).await;
        let (mut connection, response) = loop {
            let mut request = Request::builder().method(&method).uri(&url.path);
            for (name, value) in own.iter().chain(headers) {
                request = request.header(*name, *value);
            }
            let request = request
                .body(Full::new(body.clone()))
                .map_err(connect_error)?;
            let (mut connection, is_new) = match pooled.take() {
                Some(pooled) => (pooled, false),
                None => (Box::pin(self.open(&url.origin)).await?, true),
            };
            match connection.sender.send_request(request).await {
                Ok(response) => break (connection, response),
                Err(error) if is_new || error.is_parse() => return Err(broken(&error)),
                Err(_) => {}
            }
        };
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, max).collect().await {
            Ok(body) => body.to_bytes(),
            // An error status is still useful if its body is too long or unreadable.
            Err(_) if !head.status.is_success() => {
                return Ok(Response::from_parts(head, Bytes::new()));
            }
            Err(error) if error.is::<LengthLimitError>() => return Err(HttpError::TooLarge(max)),
            Err(error) => return Err(broken(&*error)),
        };
        if connection.opened_at.elapsed() < MAX_AGE {
            connection.last_used = Instant::now();
            self.0.lock_pool().push_back(connection);
        }
        Ok(Response::from_parts(head, body))
    }

    /// Checks that a connection can be opened, including the TLS handshake. Sends no request.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn reach(&self, url: &Url) -> Result<(), HttpError> {
        self.open(&url.origin).await.map(drop)
    }

    /// Takes the most recently used connection to `origin`, so that surplus ones expire.
    async fn take_pooled(&self, origin: &Origin) -> Option<PooledConnection> {
        loop {
            let mut found = {
                let mut pool = self.0.lock_pool();
                let index = pool.iter().rposition(|one| one.origin == *origin)?;
                pool.remove(index)?
            };
            if found.sender.ready().await.is_ok() {
                return Some(found);
            }
        }
    }

    async fn open(&self, origin: &Origin) -> Result<PooledConnection, HttpError> {
        let stream = connect(origin, self.0.allow_plain).await?;
        if !origin.secure {
            return self.handshake(origin, Box::new(stream)).await;
        }
        let tls = self.0.tls.get_or_init(|| connector(system_roots()?));
        let tls = tls.as_ref().map_err(connect_error)?;
        let name = ServerName::try_from(origin.host.clone()).map_err(connect_error)?;
        let stream = tls.connect(name, stream).await.map_err(connect_error)?;
        self.handshake(origin, Box::new(stream)).await
    }

    async fn handshake(
        &self,
        origin: &Origin,
        stream: Box<dyn Stream>,
    ) -> Result<PooledConnection, HttpError> {
        let mut builder = Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX);
        let result = builder.handshake(TokioIo::new(stream)).await;
        let (sender, mut connection) = result.map_err(connect_error)?;
        let shared = Arc::downgrade(&self.0);
        // The connection ends when its sender is dropped. Locking the pool periodically evicts idle
        // senders.
        spawn(async move {
            while timeout(IDLE_TIMEOUT, &mut connection).await.is_err() {
                if let Some(shared) = shared.upgrade() {
                    drop(shared.lock_pool());
                }
            }
        });
        let now = Instant::now();
        Ok(PooledConnection {
            origin: origin.clone(),
            sender,
            opened_at: now,
            last_used: now,
        })
    }
}

fn connect_error(error: impl ToString) -> HttpError {
    HttpError::Unreached(error.to_string())
}

fn broken(error: &dyn Error) -> HttpError {
    HttpError::Broken(
        error
            .source()
            .map_or_else(|| error.to_string(), ToString::to_string),
    )
}

fn connector(roots: RootCertStore) -> Result<TlsConnector, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    Ok(Arc::new(config.with_no_client_auth()).into())
}

/// Loads the system's root certificates, or those in `SSL_CERT_FILE`.
pub(crate) fn system_roots() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    let (good, _) = roots.add_parsable_certificates(found.certs);
    if good == 0 {
        let why = found.errors.first().map(ToString::to_string);
        let why = why.unwrap_or_else(|| "none found".into());
        return Err(format!(
            "cannot load the certificate authorities of this machine: {why}"
        ));
    }
    Ok(roots)
}

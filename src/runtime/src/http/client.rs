//! HTTP/1.1 client with a keep-alive connection pool.
//!
//! It follows no redirects and sets no request timeout. Dropping a request closes its connection.
//! A caller whose request is safe to repeat sends it with [`Retries`](super::Retries).
//!
//! After a complete response, a connection returns to the pool. A server may close it there at any
//! time, so a request can fail without having been processed. [`Client::exchange`] then repeats the
//! request on a new connection. A request that must not be repeated uses only a connection that is
//! new or has just been active.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::{
    AUTHORIZATION, HOST, HeaderName, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT,
};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::body::read_body;
#[cfg(feature = "server")]
use super::chunks::{self, Chunks};
use super::connect::connect;
use super::error::{HttpError, broken, connect_error, tls_error};
use super::proxy::Proxy;
use super::settings::{HttpSettings, SharedHttpSettings};
use super::url::{Origin, Url};
use crate::util::tls::provider;
use crate::util::{Stream, locked, pem, spawn};

/// The maximum number of idle connections.
const POOL_MAX: usize = 256;
/// How long an idle connection is kept. This is shorter than typical firewall state timeouts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request that must not be repeated uses no connection that has been idle for longer. Its server
/// could be closing it.
#[cfg(feature = "server")]
const NO_RETRY_IDLE_MAX: Duration = Duration::from_millis(900);
/// An older connection is not reused, so that its host name is resolved again.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The size of a connection's buffer, which also limits a response's head.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

type RequestBody = Either<Full<Bytes>, UnsyncBoxBody<Bytes, io::Error>>;

/// An HTTP client. Clones share its connection pool.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    settings: SharedHttpSettings,
}

/// The header fields and body of one request.
#[derive(Default)]
pub struct Content {
    pub headers: Vec<(String, String)>,
    pub body: Bytes,
}

impl Content {
    pub fn new(headers: &[(&str, &str)], body: Bytes) -> Self {
        let headers = headers
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        Self { headers, body }
    }
}

struct ClientInner {
    /// Whether `http` URLs may lead to other hosts than this one.
    allow_plain: bool,
    /// Initialised on first use, which loads the system's root certificates.
    tls: OnceLock<Result<Arc<ClientConfig>, String>>,
    /// Idle connections, least recently used first.
    pool: Mutex<VecDeque<PooledConnection>>,
}

struct PooledConnection {
    origin: Origin,
    /// The TLS settings that are configured for the URL that it was opened for. `None` if that URL
    /// uses the default.
    tls: Option<Arc<ClientConfig>>,
    /// The proxy that forwards its plain HTTP requests. `None` for a direct connection, and for a
    /// tunnel through a proxy.
    proxy: Option<Proxy>,
    sender: SendRequest<RequestBody>,
    opened_at: Instant,
    last_used: Instant,
}

impl PooledConnection {
    /// Builds a request to be sent on this connection.
    fn request(
        &self,
        method: &Method,
        url: &Url,
        authorization: Option<&str>,
        content: Content,
    ) -> Result<Request<RequestBody>, HttpError> {
        let agent = concat!("callring/", env!("CARGO_PKG_VERSION"));
        let mut request = Request::builder()
            .method(method)
            .uri(&url.path)
            .header(HOST, &url.authority);

        if let Some(proxy) = &self.proxy {
            // A proxy needs the whole URL (RFC 9112 3.2.2).
            request = request.uri(format!("http://{}{}", url.authority, url.path));
            if let Some(authorization) = &proxy.authorization {
                request = request.header(PROXY_AUTHORIZATION, authorization);
            }
        }

        let has_own = |wanted: HeaderName| {
            let mut names = content.headers.iter().map(|(name, _)| name);
            names.any(|name| name == wanted.as_str())
        };
        if !has_own(USER_AGENT) {
            request = request.header(USER_AGENT, HeaderValue::from_static(agent));
        }
        // Values are passed as bytes, because a string must be ASCII, which a cookie need not be.
        if !has_own(AUTHORIZATION)
            && let Some(authorization) = authorization
        {
            request = request.header(AUTHORIZATION, authorization.as_bytes());
        }
        for (name, value) in content.headers {
            request = request.header(name, value.as_bytes());
        }

        let body = Either::Left(Full::new(content.body));
        request.body(body).map_err(connect_error)
    }
}

impl ClientInner {
    /// Locks the pool and evicts closed, expired and surplus connections from its front.
    fn lock_pool(&self) -> MutexGuard<'_, VecDeque<PooledConnection>> {
        let mut pool = locked(&self.pool);
        let is_stale = |connection: &PooledConnection| {
            connection.sender.is_closed() || connection.last_used.elapsed() > IDLE_TIMEOUT
        };
        while pool.len() > POOL_MAX || pool.front().is_some_and(is_stale) {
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
        let inner = ClientInner {
            allow_plain,
            tls: OnceLock::new(),
            pool: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
            settings: SharedHttpSettings::default(),
        }
    }

    /// Returns the client with a node's proxies, credentials and CAs.
    pub fn with_settings(self, settings: &SharedHttpSettings) -> Self {
        Self {
            inner: self.inner,
            settings: settings.clone(),
        }
    }

    /// Returns the settings in effect.
    pub fn settings(&self) -> Arc<HttpSettings> {
        self.settings.current()
    }

    /// Creates a client that trusts only the CAs in `ca_pem`.
    ///
    /// # Errors
    /// If `ca_pem` contains no PEM certificate.
    pub fn trusting(ca_pem: &[u8], allow_plain: bool) -> Result<Self, String> {
        let client = Self::new(allow_plain);
        client
            .inner
            .tls
            .get_or_init(|| tls_config_trusting(ca_pem))
            .clone()?;
        Ok(client)
    }

    /// Sends a request and returns the response, whatever its status, with a body of up to `max`
    /// bytes after decompression. A request that fails on a pooled connection is retried once on a
    /// new one, because servers may close idle connections at any time.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn send(
        &self,
        method_and_url: (Method, &Url),
        headers: &[(&str, &str)],
        body: Bytes,
        max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let content = &mut || Content::new(headers, body.clone());
        self.exchange(method_and_url, None, content, max).await
    }

    /// Like [`Client::send`], but calls `content` for the headers and the body of each attempt.
    ///
    /// The settings can give an Authorization header to all URLs with some prefix. If the request's
    /// URL may come from outside the configuration, pass the caller's own URLs as
    /// `configured_urls`. The header is then sent only if the same entry of the settings applies to
    /// one of them.
    pub async fn exchange(
        &self,
        method_and_url: (Method, &Url),
        configured_urls: Option<&[Url]>,
        content: &mut (dyn FnMut() -> Content + Send),
        max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (method, url) = method_and_url;
        let settings = self.settings();
        let authorization = settings.authorization(url, configured_urls);
        let mut pooled = self.take_pooled(&url.origin, settings.tls(url)).await;

        let (connection, response) = loop {
            let (mut connection, is_new) = match pooled.take() {
                Some(pooled) => (pooled, false),
                None => (Box::pin(self.open_connection(url, &settings)).await?, true),
            };
            let request = connection.request(&method, url, authorization, content())?;
            match connection.sender.send_request(request).await {
                Ok(response) => break (connection, response),
                Err(error) if is_new || error.is_parse() => return Err(broken(&error)),
                // The server may have closed the pooled connection, so repeat on a new one.
                Err(_) => {}
            }
        };

        self.read_response(connection, response, max).await
    }

    /// Like [`Client::exchange`], but the server never gets the request twice. The body of an audio
    /// response is not read.
    #[cfg(feature = "server")]
    pub async fn exchange_once(
        &self,
        method_and_url: (Method, &Url),
        configured_urls: &[Url],
        content: Content,
        max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (method, url) = method_and_url;
        let settings = self.settings();
        let mut connection = match self.take_pooled(&url.origin, settings.tls(url)).await {
            Some(pooled) if pooled.last_used.elapsed() < NO_RETRY_IDLE_MAX => pooled,
            _ => Box::pin(self.open_connection(url, &settings)).await?,
        };

        let request = connection.request(
            &method,
            url,
            settings.authorization(url, Some(configured_urls)),
            content,
        )?;
        let response = connection.sender.try_send_request(request).await;
        // hyper returns the request if none of it was sent.
        let response = response.map_err(|mut failure| match failure.take_message() {
            Some(_) => connect_error(failure.into_error()),
            None => broken(&failure.into_error()),
        })?;

        let content_type = response.headers().get(hyper::header::CONTENT_TYPE);
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"audio/")) {
            return Ok(response.map(|_| Bytes::new()));
        }
        self.read_response(connection, response, max).await
    }

    /// Sends a request once, on a new connection and without the settings' Authorization. Neither
    /// the request's body nor the response's is buffered or decoded.
    ///
    /// If `upload` is given, it is sent instead of `content.body`, and `content.headers` must give
    /// its Content-Length.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub async fn stream(
        &self,
        method: Method,
        url: &Url,
        content: Content,
        upload: Option<Chunks>,
    ) -> Result<Response<Chunks>, HttpError> {
        let mut connection = Box::pin(self.open_connection(url, &self.settings())).await?;
        let mut request = connection.request(&method, url, None, content)?;
        if let Some(upload) = upload {
            *request.body_mut() = Either::Right(chunks::to_body(upload));
        }

        let response = connection.sender.send_request(request).await;
        let response = response.map_err(|error| broken(&error))?;
        Ok(response.map(|body| chunks::of_body(body, connection)))
    }

    /// Reads the body, and returns the connection to the pool.
    async fn read_response(
        &self,
        mut connection: PooledConnection,
        response: Response<Incoming>,
        max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = response.into_parts();
        let (mut body, error) = read_body(&head.headers, body, max).await;

        match error {
            Some(error) if head.status.is_success() => return Err(error),
            None if connection.opened_at.elapsed() < MAX_AGE => {
                connection.last_used = Instant::now();
                self.inner.lock_pool().push_back(connection);
            }
            // An error status is still useful if its body is too long or unreadable.
            _ => {}
        }

        if !head.status.is_success()
            && let Cow::Owned(redacted) = self.settings().redact(&body)
        {
            body = redacted.into();
        }
        Ok(Response::from_parts(head, body))
    }

    /// Checks that a connection can be opened, including the TLS handshake. Sends no request.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn reach(&self, url: &Url) -> Result<(), HttpError> {
        self.open_connection(url, &self.settings()).await.map(drop)
    }

    /// Takes a pooled connection to `origin` with these TLS settings. It chooses the most recently
    /// used, so that surplus ones expire.
    async fn take_pooled(
        &self,
        origin: &Origin,
        tls: Option<&Arc<ClientConfig>>,
    ) -> Option<PooledConnection> {
        let fits = |connection: &PooledConnection| {
            connection.origin == *origin
                && connection.tls.as_ref().map(Arc::as_ptr) == tls.map(Arc::as_ptr)
        };
        loop {
            let mut found = {
                let mut pool = self.inner.lock_pool();
                let index = pool.iter().rposition(fits)?;
                pool.remove(index)?
            };
            if found.sender.ready().await.is_ok() {
                return Some(found);
            }
        }
    }

    /// Opens a connection for a WebSocket, with TLS if the URL needs it. Its reads fail once the
    /// server has acknowledged nothing for `ack_limit`.
    #[cfg(feature = "server")]
    pub async fn open_stream(
        &self,
        url: &Url,
        ack_limit: Duration,
    ) -> Result<Box<dyn Stream>, HttpError> {
        let settings = self.settings();
        let wrap = |tcp: super::connect::QuickAckStream| -> Box<dyn Stream> {
            Box::new(super::ack_timeout::AckTimeout::new(tcp.stream, ack_limit))
        };

        let stream = match self.select_proxy(url, &settings).await? {
            // A WebSocket always needs a tunnel (RFC 6455 4.1), and `Proxy::connect` opens one only
            // for a `secure` origin. Setting the flag in this copy does not enable TLS, which
            // depends on `url` alone.
            Some(proxy) => {
                let origin = Origin {
                    secure: true,
                    ..url.origin.clone()
                };
                proxy.connect(&origin, wrap).await?
            }
            None => wrap(connect(&url.origin, self.inner.allow_plain).await?),
        };
        self.start_tls(stream, url, &settings).await
    }

    async fn select_proxy<'a>(
        &self,
        url: &Url,
        settings: &'a HttpSettings,
    ) -> Result<Option<&'a Proxy>, HttpError> {
        match settings.proxy_rule(url) {
            Some(rule) => rule.select(url, self.inner.allow_plain).await,
            None => Ok(None),
        }
    }

    /// Makes the TLS handshake, if the URL needs one.
    async fn start_tls(
        &self,
        stream: Box<dyn Stream>,
        url: &Url,
        settings: &HttpSettings,
    ) -> Result<Box<dyn Stream>, HttpError> {
        if !url.origin.secure {
            return Ok(stream);
        }

        let default = || self.inner.tls.get_or_init(|| tls_config_for(None));
        let tls = settings.tls(url).map_or_else(|| default().as_ref(), Ok);
        let tls = TlsConnector::from(tls.map_err(connect_error)?.clone());
        let name = ServerName::try_from(url.origin.host.clone()).map_err(connect_error)?;
        let stream = tls.connect(name, stream).await.map_err(tls_error)?;
        Ok(Box::new(stream))
    }

    /// Opens a new connection for `url`, through a proxy if one applies.
    async fn open_connection(
        &self,
        url: &Url,
        settings: &HttpSettings,
    ) -> Result<PooledConnection, HttpError> {
        let origin = &url.origin;
        let configured_tls = settings.tls(url);
        let proxy = self.select_proxy(url, settings).await?;
        let stream: Box<dyn Stream> = match proxy {
            Some(proxy) => proxy.connect(origin, |tcp| Box::new(tcp)).await?,
            None => Box::new(connect(origin, self.inner.allow_plain).await?),
        };

        let stream = self.start_tls(stream, url, settings).await?;
        let sender = self.start_http(stream).await?;

        let now = Instant::now();
        Ok(PooledConnection {
            origin: origin.clone(),
            tls: configured_tls.cloned(),
            proxy: if origin.secure { None } else { proxy.cloned() },
            sender,
            opened_at: now,
            last_used: now,
        })
    }

    /// Starts HTTP/1.1 on a stream, and spawns the task that drives the connection.
    async fn start_http(
        &self,
        stream: Box<dyn Stream>,
    ) -> Result<SendRequest<RequestBody>, HttpError> {
        let mut builder = Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX);
        let (sender, mut connection) = builder
            .handshake(TokioIo::new(stream))
            .await
            .map_err(connect_error)?;

        let shared = Arc::downgrade(&self.inner);
        // The connection ends when its sender is dropped. Locking the pool periodically evicts idle
        // senders.
        spawn(async move {
            while timeout(IDLE_TIMEOUT, &mut connection).await.is_err() {
                if let Some(shared) = shared.upgrade() {
                    drop(shared.lock_pool());
                }
            }
        });
        Ok(sender)
    }
}

/// Returns TLS settings that trust only the CAs in `ca_pem`.
pub fn tls_config_trusting(ca_pem: &[u8]) -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(pem::certificates(ca_pem)?);

    if roots.is_empty() {
        return Err("contains no certificate that can be used as a CA".into());
    }
    tls_config(roots)
}

/// Returns TLS settings that trust the CAs in `ca_pem`, or else the system's.
pub(crate) fn tls_config_for(ca_pem: Option<&[u8]>) -> Result<Arc<ClientConfig>, String> {
    ca_pem.map_or_else(|| tls_config(system_roots()?), tls_config_trusting)
}

fn tls_config(roots: RootCertStore) -> Result<Arc<ClientConfig>, String> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    Ok(Arc::new(config.with_no_client_auth()))
}

/// Loads the system's root certificates, or those in `SSL_CERT_FILE`.
pub(crate) fn system_roots() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    let (added, _) = roots.add_parsable_certificates(found.certs);
    if added == 0 {
        let reason = found
            .errors
            .first()
            .map_or_else(|| "none found".into(), ToString::to_string);
        return Err(format!(
            "cannot load the certificate authorities of this machine: {reason}"
        ));
    }
    Ok(roots)
}

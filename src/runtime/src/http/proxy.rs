//! Selects the HTTP proxy for a destination, as curl does, and opens tunnels through it.
//!
//! The proxies come from the environment, one per scheme, and `NO_PROXY` lists exempt hosts.
//! Loopback destinations are always reached directly. The destination is also resolved here if
//! possible, so that the proxy cannot be used to reach an address that the policy forbids.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::client::conn::http1::handshake;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use super::connect::{QuickAckStream, connect};
use super::error::HttpError;
use super::url::{Origin, Url, check_address};
use crate::dns::lookup_host;
use crate::util::{Stream, spawn};

/// The time limit for resolving a destination before the proxy is used. A network that needs a
/// proxy may have no DNS server for outside names.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// An HTTP proxy.
#[derive(Clone)]
pub(super) struct Proxy {
    origin: Origin,
    /// The value of Proxy-Authorization.
    pub(super) authorization: Option<HeaderValue>,
}

/// The proxy for one scheme.
pub struct ProxyRule {
    /// If the variable is unusable, requests fail with this error. They do not bypass the proxy.
    proxy: Result<Proxy, String>,
    /// Intercepts the destinations that are not exempt.
    matcher: Matcher,
}

#[cfg(feature = "server")]
impl ProxyRule {
    /// Parses `url`, the value of the environment variable `variable`. `exempt` is the value of
    /// `NO_PROXY`. Returns `None` if all hosts are exempt.
    pub fn new(variable: &str, url: &str, exempt: &str) -> Option<Self> {
        if exempt.split(',').any(|host| host.trim() == "*") {
            return None;
        }

        // hyper-util parses a proxy's URL only as part of a matcher, so one is built and queried.
        let parse = || {
            let any = hyper::Uri::from_static("http://example.com/");
            let parsed = Matcher::builder()
                .all(url.trim())
                .build_lossy()
                .intercept(&any)?;
            let Url { origin, .. } = parsed.uri().to_string().parse().ok()?;
            let authorization = parsed.basic_auth().cloned();
            if origin.secure {
                return None;
            }
            Some(Proxy {
                origin,
                authorization,
            })
        };

        // The value may contain a password, so the error does not quote it.
        let expected = "expected http://[USER:PASSWORD@]HOST:PORT";
        Some(Self {
            proxy: parse().ok_or_else(|| format!("{variable} is not usable: {expected}")),
            // Only this matcher's exemptions are used, so its proxy is a placeholder.
            matcher: Matcher::builder().all("proxy").no(exempt).build_lossy(),
        })
    }

    /// Returns the reason why the variable is unusable, if it is.
    pub fn error(&self) -> Option<&String> {
        self.proxy.as_ref().err()
    }
}

impl ProxyRule {
    /// Returns the proxy for a new connection to `url`, or `None` to connect directly.
    pub(super) async fn select(
        &self,
        url: &Url,
        allow_plain: bool,
    ) -> Result<Option<&Proxy>, HttpError> {
        let Origin { secure, host, port } = &url.origin;
        let uri = format!("http://{}/", url.authority).parse().ok();
        let is_exempt = uri.is_some_and(|uri| self.matcher.intercept(&uri).is_none());
        // Plain HTTP that is not allowed to leave this machine gets no proxy. The direct connection
        // then rejects any address but loopback.
        let is_forbidden_plain = !secure && !allow_plain;
        if is_exempt || is_forbidden_plain || host == "localhost" {
            return Ok(None);
        }

        let addresses: Vec<_> = match timeout(LOOKUP_TIMEOUT, lookup_host(host, *port)).await {
            Ok(Ok(found)) => found
                .iter()
                .map(|address| address.ip().to_canonical())
                .collect(),
            // The lookup has failed or timed out, but the proxy may still resolve the name.
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        if !addresses.is_empty() && addresses.iter().all(IpAddr::is_loopback) {
            return Ok(None);
        }

        // Forbidden plain HTTP has been excluded above.
        let allow_remote = true;
        for address in addresses {
            check_address(address, allow_remote)
                .map_err(|reason| HttpError::Unreached(reason.into()))?;
        }
        match &self.proxy {
            Ok(proxy) => Ok(Some(proxy)),
            Err(reason) => Err(HttpError::Unreached(reason.clone())),
        }
    }
}

impl Proxy {
    /// Connects to the proxy. If `to.secure` is set, returns a tunnel to that origin (RFC 9110
    /// 9.3.6). `wrap` is applied to the TCP stream before anything is sent.
    pub(super) async fn connect(
        &self,
        to: &Origin,
        wrap: impl FnOnce(QuickAckStream) -> Box<dyn Stream>,
    ) -> Result<Box<dyn Stream>, HttpError> {
        // The proxy itself is always reached over plain HTTP, wherever it is.
        let allow_plain = true;
        let stream = connect(&self.origin, allow_plain)
            .await
            .map_err(|error| self.error(&error))?;
        let stream = wrap(stream);
        if !to.secure {
            return Ok(stream);
        }

        let authority = to.host_and_port();
        let mut request = Request::connect(&authority).header(HOST, &authority);
        if let Some(authorization) = &self.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization);
        }
        let request = request
            .body(Full::<Bytes>::default())
            .map_err(|error| self.error(&error))?;

        let (mut sender, connection) = handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.error(&error))?;

        // The task ends with the upgrade, or when the request is dropped.
        spawn(async move { drop(connection.with_upgrades().await) });

        let response = sender
            .send_request(request)
            .await
            .map_err(|error| self.error(&error))?;
        if !response.status().is_success() {
            return Err(self.error(&format!("CONNECT returned {}", response.status())));
        }

        let tunnel = hyper::upgrade::on(response)
            .await
            .map_err(|error| self.error(&error))?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }

    fn error(&self, error: &dyn std::fmt::Display) -> HttpError {
        let proxy = self.origin.host_and_port();
        HttpError::Unreached(format!("proxy {proxy}: {error}"))
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;

    /// Selecting a proxy opens no connection, and these hosts need no DNS query.
    async fn select(proxy: &str, exempt: &str, url: &str, allow_plain: bool) -> String {
        let Some(rule) = ProxyRule::new("HTTPS_PROXY", proxy, exempt) else {
            return "direct".into();
        };
        match rule.select(&url.parse().unwrap(), allow_plain).await {
            Ok(Some(proxy)) => proxy.origin.host_and_port(),
            Ok(None) => "direct".into(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn loopback_and_exempt_hosts_are_not_proxied() {
        for (exempt, url, expected) in [
            ("", "https://192.0.2.1/", "p:3128"),
            ("", "http://192.0.2.1/", "p:3128"),
            ("", "https://127.0.0.9/", "direct"),
            ("", "https://[::1]:8/", "direct"),
            ("", "https://LocalHost/", "direct"),
            ("a, 192.0.2.0/24", "https://192.0.2.1:8/", "direct"),
            ("192.0.2.2", "https://192.0.2.1/", "p:3128"),
            ("2001:db8::1", "https://[2001:db8::1]/", "direct"),
            (".example.com", "https://a.example.com/", "direct"),
            ("example.com", "https://a.example.com:8/", "direct"),
            ("*", "https://192.0.2.1/", "direct"),
            (
                "",
                "https://[fe80::1]/",
                "link-local addresses are not allowed",
            ),
        ] {
            let selected = select("u:secret@p:3128", exempt, url, true).await;
            assert_eq!(selected, expected, "{exempt} {url}");
        }
        let plain = select("p:3128", "", "http://192.0.2.1/", false).await;
        assert_eq!(plain, "direct");
    }

    #[tokio::test]
    async fn unusable_proxy_is_not_bypassed() {
        for proxy in ["socks5://u:secret@p:1080", "https://p", "p:x", "a b"] {
            assert_eq!(
                select(proxy, "", "https://192.0.2.1/", true).await,
                "HTTPS_PROXY is not usable: expected http://[USER:PASSWORD@]HOST:PORT"
            );
        }
    }
}

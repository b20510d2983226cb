//! HTTP URL parsing, and the policy on permitted destinations. Does no DNS lookups.
//!
//! Link-local addresses are never permitted. Plain HTTP is permitted only to loopback, unless
//! `allow_plain` is set. A URL is checked when it is configured, and each address that it resolves
//! to is checked again before connecting.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use hyper::Uri;

/// An `http` or `https` URL without userinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub(super) origin: Origin,
    /// The authority as written, for the `Host` header.
    pub(super) authority: String,
    /// The path, including the query.
    pub(super) path: String,
}

/// The scheme, host and port that identify a connection's destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) secure: bool,
    pub(super) host: String,
    pub(super) port: u16,
}

impl FromStr for Url {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed: Uri = text.parse().map_err(|_| "not a valid URL")?;
        let (secure, default_port) = match parsed.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err("the URL must begin with http:// or https://"),
        };

        let authority = parsed.authority().ok_or("the URL has no host")?;
        if authority.as_str().contains('@') {
            return Err("the URL must not contain a user name or password");
        }
        let port = match authority.port_u16() {
            Some(port) => port,
            None if authority.as_str() == authority.host() => default_port,
            None => return Err("the URL has an invalid port"),
        };

        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .to_ascii_lowercase();
        let query = parsed.query().map(|query| format!("?{query}"));
        Ok(Self {
            origin: Origin { secure, host, port },
            authority: authority.to_string(),
            path: format!("{}{}", parsed.path(), query.unwrap_or_default()),
        })
    }
}

impl Origin {
    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    pub(super) fn host_and_port(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }
}

impl Url {
    /// Parses a `ws` or `wss` URL into the `http` or `https` URL of its upgrade request. Returns
    /// `None` for others.
    #[cfg(feature = "server")]
    pub fn of_websocket(text: &str) -> Option<Result<Self, &'static str>> {
        let rest = text.strip_prefix("ws")?;
        if !rest.starts_with("://") && !rest.starts_with("s://") {
            return None;
        }
        Some(format!("http{rest}").parse())
    }

    /// Returns `HOST:PORT`.
    pub fn host_and_port(&self) -> String {
        self.origin.host_and_port()
    }

    /// Returns whether the scheme is `https`.
    #[must_use]
    pub const fn is_secure(&self) -> bool {
        self.origin.secure
    }

    /// Returns whether this URL has the origin of `prefix`, and its path begins with the same
    /// segments.
    pub fn starts_with(&self, prefix: &Self) -> bool {
        let rest = self.path.strip_prefix(prefix.path.trim_end_matches('/'));
        self.origin == prefix.origin
            && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']))
    }

    /// Checks the destination policy, as far as that is possible without DNS.
    ///
    /// # Errors
    /// The reason why the URL is not permitted.
    pub fn allowed(&self, allow_plain: bool) -> Result<(), &'static str> {
        let Origin { secure, host, .. } = &self.origin;
        match host.parse() {
            Ok(address) => check_address(address, *secure || allow_plain),
            Err(_) if *secure || allow_plain || host == "localhost" => Ok(()),
            Err(_) => Err(PLAIN_HTTP_ERROR),
        }
    }
}

/// Omits the query, which may contain a secret.
impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.origin.secure { "https" } else { "http" };
        let path = self.path.split('?').next().unwrap_or_default();
        write!(f, "{scheme}://{}{path}", self.authority)
    }
}

const PLAIN_HTTP_ERROR: &str =
    "plain HTTP is allowed only to loopback addresses; use https://, or set allow_plain = true";

/// Checks whether a request may go to `address`. Unless `allow_remote` is set, it must be loopback.
pub(super) fn check_address(address: IpAddr, allow_remote: bool) -> Result<(), &'static str> {
    match address.to_canonical() {
        // Cloud metadata services serve instance credentials on link-local addresses.
        IpAddr::V4(address) if address.is_link_local() => {
            Err("link-local addresses are not allowed")
        }
        IpAddr::V6(address) if address.is_unicast_link_local() => {
            Err("link-local addresses are not allowed")
        }
        address if allow_remote || address.is_loopback() => Ok(()),
        _ => Err(PLAIN_HTTP_ERROR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_or_rejected_with_a_reason() {
        for (text, expected) in [
            ("http://127.0.0.1:9/r?x=1", "127.0.0.1 9 /r?x=1"),
            ("https://routes.example", "routes.example 443 /"),
            ("http://localhost?a", "localhost 80 /?a"),
            ("http://[::1]/a", "::1 80 /a"),
            ("a/b", "not a valid URL"),
            ("/b", "the URL must begin with http:// or https://"),
            (
                "http://me:pass@a/",
                "the URL must not contain a user name or password",
            ),
            ("https://a:99999/", "the URL has an invalid port"),
            ("http://10.0.0.1/", PLAIN_HTTP_ERROR),
            ("http://routes.example/", PLAIN_HTTP_ERROR),
            (
                "https://169.254.169.254/",
                "link-local addresses are not allowed",
            ),
            (
                "https://[::ffff:169.254.1.1]/",
                "link-local addresses are not allowed",
            ),
            ("https://[fe80::1]/", "link-local addresses are not allowed"),
        ] {
            let found = text.parse().and_then(|url: Url| {
                url.allowed(false)?;
                let Origin { host, port, .. } = url.origin;
                Ok(format!("{host} {port} {}", url.path))
            });
            assert_eq!(found.unwrap_or_else(str::to_owned), expected);
        }
    }
}

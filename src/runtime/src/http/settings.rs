//! The settings that all HTTP clients of a node share: proxies, and the credentials and CAs of
//! URLs. Credentials are never printed.
//!
//! Credentials and CAs are configured per URL prefix, and the longest matching prefix applies. A
//! reload replaces all settings at once, and a request keeps the ones that it started with.

use std::borrow::Cow;
use std::sync::{Arc, RwLock};

use rustls::ClientConfig;

use super::proxy::ProxyRule;
use super::url::Url;
use crate::util::read_locked;

/// The number of leading bytes by which a credential is recognised in a response.
const RECOGNISED_BYTES: usize = 16;

/// A handle to the current [`HttpSettings`]. Clones share them.
#[derive(Clone, Default)]
pub struct SharedHttpSettings(Arc<RwLock<Arc<HttpSettings>>>);

/// The settings, with the files that they name loaded.
#[derive(Default)]
pub struct HttpSettings {
    pub http_proxy: Option<ProxyRule>,
    pub https_proxy: Option<ProxyRule>,
    pub urls: Vec<UrlSettings>,
}

/// The settings of the URLs that begin with `prefix`.
pub struct UrlSettings {
    pub prefix: Url,
    /// The value of the Authorization header.
    pub authorization: Option<String>,
    pub tls: Option<Arc<ClientConfig>>,
}

impl SharedHttpSettings {
    pub(crate) fn current(&self) -> Arc<HttpSettings> {
        read_locked(&self.0).clone()
    }

    #[cfg(feature = "server")]
    pub fn replace(&self, settings: HttpSettings) {
        *crate::util::write_locked(&self.0) = Arc::new(settings);
    }
}

impl HttpSettings {
    pub(super) const fn proxy_rule(&self, url: &Url) -> Option<&ProxyRule> {
        match url.origin.secure {
            true => self.https_proxy.as_ref(),
            false => self.http_proxy.as_ref(),
        }
    }

    /// Returns the entry with the longest prefix of `url`, among those for which `has_setting` is
    /// true.
    fn longest_prefix(
        &self,
        url: &Url,
        has_setting: fn(&UrlSettings) -> bool,
    ) -> Option<&UrlSettings> {
        self.urls
            .iter()
            .filter(|entry| has_setting(entry) && url.starts_with(&entry.prefix))
            .max_by_key(|entry| entry.prefix.path.len())
    }

    pub(super) fn tls(&self, url: &Url) -> Option<&Arc<ClientConfig>> {
        self.longest_prefix(url, |entry| entry.tls.is_some())?
            .tls
            .as_ref()
    }

    /// Returns the Authorization header for `url`.
    ///
    /// A caller whose URL may come from outside the configuration passes its configured URLs as
    /// `configured_urls`. The header is then returned only if the same entry of `urls` applies to
    /// one of them, so that the request cannot use credentials that are meant for something else.
    pub fn authorization(&self, url: &Url, configured_urls: Option<&[Url]>) -> Option<&str> {
        let entry_of = |url| self.longest_prefix(url, |entry| entry.authorization.is_some());
        let entry = entry_of(url)?;

        let is_same = |other| entry_of(other).is_some_and(|found| std::ptr::eq(found, entry));
        if configured_urls.is_some_and(|urls| !urls.iter().any(is_same)) {
            return None;
        }
        entry.authorization.as_deref()
    }

    /// Cuts `body` off where it repeats a credential, so that it can be logged.
    pub fn redact<'a>(&self, body: &'a [u8]) -> Cow<'a, [u8]> {
        let entries = self.urls.iter();
        let values = entries.filter_map(|entry| entry.authorization.as_deref());
        redact_credentials(body, values)
    }
}

/// Ends `body` where it begins to quote the credential in one of the header `values`.
pub(crate) fn redact_credentials<'a, 'v>(
    body: &'a [u8],
    values: impl Iterator<Item = &'v str>,
) -> Cow<'a, [u8]> {
    let find = |value: &str| {
        let credential = value.split_once(' ').map_or(value, |(_, rest)| rest.trim());
        let start = credential.as_bytes().chunks(RECOGNISED_BYTES).next()?;
        body.windows(start.len()).position(|part| part == start)
    };

    match values.filter_map(find).min() {
        Some(end) => [&body[..end], b"[redacted]"].concat().into(),
        None => body.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> HttpSettings {
        let entry = |(prefix, value): (&str, &str)| UrlSettings {
            prefix: prefix.parse().unwrap(),
            authorization: Some(value.to_owned()),
            tls: None,
        };
        let entries = [
            ("https://a.example/menu", "Bearer menu-token"),
            ("https://a.example", "Bearer site-token"),
            ("https://b.example/cdr/", "Bearer 0123456789abcdef0123"),
        ];
        HttpSettings {
            urls: entries.map(entry).into(),
            ..HttpSettings::default()
        }
    }

    #[test]
    fn longest_prefix_of_whole_segments_applies() {
        let settings = settings();
        for (url, expected) in [
            ("https://a.example/menu", Some("Bearer menu-token")),
            ("https://A.example:443/menu/1?a", Some("Bearer menu-token")),
            ("https://a.example/menu?a", Some("Bearer menu-token")),
            ("https://a.example/menus", Some("Bearer site-token")),
            ("https://b.example/cdr", Some("Bearer 0123456789abcdef0123")),
            ("https://b.example/", None),
            ("http://a.example/menu", None),
            ("https://a.example:444/menu", None),
            ("https://a.example.net/menu", None),
        ] {
            let found = settings.authorization(&url.parse().unwrap(), None);
            assert_eq!(found, expected, "{url}");
        }
    }

    #[test]
    fn prompt_gets_only_a_credential_of_its_application() {
        let (settings, own) = (settings(), ["https://a.example/menu".parse().unwrap()]);
        let of = |url: &str| settings.authorization(&url.parse().unwrap(), Some(&own));
        assert_eq!(
            of("https://a.example/menu/a.wav"),
            Some("Bearer menu-token")
        );
        assert_eq!(of("https://a.example/a.wav"), None);
        assert_eq!(of("https://b.example/cdr/a.wav"), None);
    }

    #[test]
    fn repeated_credential_is_redacted() {
        let settings = settings();
        let redacted = settings.redact(b"bad token 0123456789abcdef01");
        assert_eq!(&*redacted, b"bad token [redacted]");
        assert_eq!(&*settings.redact(b"no Bearer"), b"no Bearer");
    }
}

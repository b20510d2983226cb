//! The cookies of one call (RFC 6265). They are sent only to the host that has set them.

use serde::{Deserialize, Serialize};
use url::Url;

/// The size limit of all cookies together. The oldest are dropped beyond it.
const BYTES_MAX: usize = 6 * 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Cookie {
    host: String,
    path: String,
    name: String,
    value: String,
    /// When it expires, in ms since the Unix epoch. `None` if it lasts for the whole call.
    until: Option<u64>,
    /// Whether it is sent only with HTTPS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_secure: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cookies(Vec<Cookie>);

/// Parses the Set-Cookie header of a response from `url`. Max-Age takes precedence over Expires,
/// and the default path is the URL's directory.
fn parse(url: &Url, header: &str, now: u64) -> Option<Cookie> {
    let (pair, attributes) = header.split_once(';').unwrap_or((header, ""));
    let mut attributes = attributes.to_owned();
    // Some servers write the time zone of Expires as UTC, +0000 or -0000. RFC 6265 5.1.1 ignores
    // the zone, so these forms are replaced with GMT before parsing.
    for zone in [" UTC", " +0000", " -0000"] {
        attributes = attributes.replace(zone, " GMT");
    }
    let parsed = cookie::Cookie::parse(format!("{pair};{attributes}")).ok()?;

    let to_ms = |seconds: i64| seconds.saturating_mul(1_000);
    let max_age = parsed
        .max_age()
        .map(|age| now.saturating_add_signed(to_ms(age.whole_seconds())));
    let expires = parsed
        .expires_datetime()
        .map(|time| to_ms(time.unix_timestamp()).max(0) as u64);

    let directory = url.path().rsplit_once('/').map(|(directory, _)| directory);
    let path = parsed.path().filter(|path| path.starts_with('/'));

    Some(Cookie {
        host: url.host_str()?.to_owned(),
        path: path.or(directory)?.trim_end_matches('/').to_owned(),
        name: parsed.name().to_owned(),
        value: parsed.value().to_owned(),
        until: max_age.or(expires),
        is_secure: parsed.secure() == Some(true),
    })
}

impl Cookies {
    /// Applies a Set-Cookie header. Returns false if a cookie was dropped for lack of space.
    pub(crate) fn set(&mut self, url: &str, header: &str, now: u64) -> bool {
        if let Some(new) = Url::parse(url)
            .ok()
            .and_then(|url| parse(&url, header, now))
        {
            self.0.retain(|cookie| {
                let is_same_name = (&cookie.host, &cookie.name) == (&new.host, &new.name);
                !is_same_name || cookie.path.trim_end_matches('/') != new.path
            });
            self.0.push(new);
        }

        self.0
            .retain(|cookie| cookie.until.is_none_or(|until| now < until));

        let count_before = self.0.len();
        let size = |cookie: &Cookie| serde_json::to_vec(cookie).map_or(0, |json| json.len());
        while self.0.iter().map(size).sum::<usize>() > BYTES_MAX {
            self.0.remove(0);
        }
        self.0.len() == count_before
    }

    /// Returns the Cookie header for a URL.
    pub(crate) fn header(&self, url: &str, now: u64) -> String {
        let Ok(url) = Url::parse(url) else {
            return String::new();
        };

        let applies = |cookie: &&Cookie| {
            let subpath = url.path().strip_prefix(cookie.path.trim_end_matches('/'));
            url.host_str() == Some(&cookie.host)
                && (!cookie.is_secure || url.scheme() == "https")
                && subpath.is_some_and(|subpath| subpath.is_empty() || subpath.starts_with('/'))
                && cookie.until.is_none_or(|until| now < until)
        };

        let pairs: Vec<String> = self
            .0
            .iter()
            .filter(applies)
            .map(|cookie| format!("{}={}", cookie.name, cookie.value))
            .collect();
        pairs.join("; ")
    }
}

//! The cookies of one call (RFC 6265). They are sent only to the host that has set them.

use std::time::{Duration, UNIX_EPOCH};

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
    /// When it expires, in ms since the Unix epoch.
    until: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cookies(Vec<Cookie>);

fn parse(url: &Url, header: &str, now: u64) -> Option<Cookie> {
    let mut parts = header
        .split(';')
        .map(|part| part.split_once('=').unwrap_or((part, "")));
    let (name, value) = parts.next()?;
    let attributes = Vec::from_iter(parts);
    let get = |wanted: &str| {
        let found = attributes
            .iter()
            .rfind(|(name, _)| name.trim().eq_ignore_ascii_case(wanted));
        found.map(|(_, value)| value.trim())
    };
    let max_age = get("Max-Age").and_then(|text| text.parse::<i64>().ok());
    let max_age = max_age.map(|seconds| now.saturating_add_signed(seconds.saturating_mul(1_000)));
    let expires =
        get("Expires").and_then(|text| httpdate::parse_http_date(&text.replace('-', " ")).ok());
    let expires = expires.map(|at| {
        at.duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO)
            .as_millis() as u64
    });
    let directory = url
        .path()
        .rsplit_once('/')
        .map_or("", |(directory, _)| directory);
    Some(Cookie {
        host: url.host_str()?.to_owned(),
        path: get("Path")
            .filter(|path| path.starts_with('/'))
            .unwrap_or(directory)
            .to_owned(),
        name: name.trim().to_owned(),
        value: value.trim().to_owned(),
        until: max_age.or(expires),
    })
}

impl Cookies {
    /// Applies a Set-Cookie header. Returns false if a cookie was dropped for lack of space.
    pub(crate) fn set(&mut self, url: &str, header: &str, now: u64) -> bool {
        if let Some(new) = Url::parse(url)
            .ok()
            .and_then(|url| parse(&url, header, now))
        {
            self.0.retain(|one| {
                (&one.host, &one.path, &one.name) != (&new.host, &new.path, &new.name)
            });
            self.0.push(new);
        }
        self.0
            .retain(|one| one.until.is_none_or(|until| now < until));
        let (count, size) = (self.0.len(), |one: &Cookie| {
            serde_json::to_vec(one).map_or(0, |json| json.len())
        });
        while self.0.iter().map(size).sum::<usize>() > BYTES_MAX {
            self.0.remove(0);
        }
        self.0.len() == count
    }

    /// Returns the Cookie header for a URL.
    pub(crate) fn header(&self, url: &str, now: u64) -> String {
        let Ok(url) = Url::parse(url) else {
            return String::new();
        };
        let applies = |one: &&Cookie| {
            let rest = url.path().strip_prefix(one.path.trim_end_matches('/'));
            url.host_str() == Some(&one.host)
                && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
                && one.until.is_none_or(|until| now < until)
        };
        Vec::from_iter(
            self.0
                .iter()
                .filter(applies)
                .map(|one| format!("{}={}", one.name, one.value)),
        )
        .join("; ")
    }
}

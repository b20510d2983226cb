//! Interprets HTTP responses: describes an error status for the log, and reads `Retry-After`.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use callring_proto::base::escape::Escaped;
use hyper::Response;

use super::Url;

/// Returns "URL returned STATUS: BODY", with the start of the body on one line. The URL's query may
/// be a secret, so it is left out, also where the body repeats it. `TaskError::http_status` reads
/// the status from this text.
pub fn describe_response(url: &Url, response: &Response<Bytes>) -> String {
    let mut body = String::from_utf8_lossy(response.body()).into_owned();
    if let Some((_, query)) = url.path.split_once('?')
        && !query.is_empty()
    {
        body = body.replace(query, "[redacted]");
    }

    let body = Vec::from_iter(body.split_whitespace()).join(" ");
    let separator = if body.is_empty() { "" } else { ": " };
    let status = response.status();
    format!("{url} returned {status}{separator}{}", Escaped(&body))
}

/// Parses Retry-After (RFC 9110 10.2.3).
pub fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let value = response.headers().get("retry-after")?.to_str().ok()?;
    value.parse().map(Duration::from_secs).ok().or_else(|| {
        let date = httpdate::parse_http_date(value).ok()?;
        date.duration_since(SystemTime::now()).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_the_status_and_the_start_of_the_body() {
        let url = "http://localhost/a?key=secret".parse().unwrap();
        let describe = |body: String| {
            let response = Response::builder().status(404).body(body.into());
            describe_response(&url, &response.unwrap())
        };
        let head = "http://localhost/a returned 404 Not Found";
        assert_eq!(describe(String::new()), head);
        assert_eq!(
            describe("no\r\n  /a?key=secret\u{1b}".into()),
            format!(r"{head}: no /a?[redacted]\u{{1b}}")
        );
        assert!(describe("x".repeat(9_000)).ends_with("x..(9000 bytes)"));
    }
}

//! The function `http-post`: JSON to a URL, and what comes back. It asks once; who wants it asked
//! again, or a fallback, says so with what it makes of the outcome.

use bytes::Bytes;
use callring_proto::app::TaskRun;
use callring_proto::base::limits::TASK_BYTES_MAX;
use callring_proto::base::task::Post;
use hyper::{Method, Uri};

use super::TaskResult;
use crate::http;

/// What the function is called.
pub const NAME: &str = Post::NAME;

/// The payload of a task that posts `json` to `url`.
#[must_use]
pub fn payload(url: &str, json: Vec<u8>) -> Bytes {
    let url = url.to_owned();
    Post { url, body: json }.payload()
}

/// Where `url` leads: `host:port`, and the path with its query.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn place(url: &str) -> Result<(String, String), &'static str> {
    let parsed: Uri = url.parse().map_err(|_| "it is no URL")?;
    if parsed.scheme_str() != Some("http") {
        return Err("it has to begin with http://");
    }
    let authority = parsed.authority().ok_or("it names no host")?;
    if authority.as_str().contains('@') {
        return Err("it must not have a user");
    }
    let authority = match authority.port() {
        Some(_) => authority.to_string(),
        None => format!("{authority}:80"),
    };
    let path = parsed.path_and_query().map_or("/", |path| path.as_str());
    Ok((authority, path.to_owned()))
}

/// One run: the body of a 200, or why there is none.
pub(crate) async fn run(run: TaskRun) -> TaskResult {
    let Post { url, body } = Post::read(&run.task.payload).ok_or("the payload is no post")?;
    let (authority, path) = place(&url).map_err(str::to_owned)?;
    let request = (Method::POST, &*path);
    let (status, answer) = http::exchange(&authority, request, body.into(), TASK_BYTES_MAX).await?;
    if status.is_success() {
        return Ok(answer);
    }
    Err(format!("{url} answered {status}"))
}

#[cfg(test)]
mod tests {
    use super::place;

    #[test]
    fn urls_lead_somewhere_or_say_why_not() {
        let check = |url: &str, expected: Result<(&str, &str), &str>| {
            let expected = expected.map(|(host, path)| (host.to_owned(), path.to_owned()));
            assert_eq!(place(url), expected, "{url}");
        };
        check("http://10.0.0.1:9/r?x=1", Ok(("10.0.0.1:9", "/r?x=1")));
        check("http://routes.example", Ok(("routes.example:80", "/")));
        check("http://[::1]/a", Ok(("[::1]:80", "/a")));
        check("https://a/b", Err("it has to begin with http://"));
        check("a/b", Err("it is no URL"));
        check("/b", Err("it has to begin with http://"));
        check("http://me:pass@a/", Err("it must not have a user"));
    }
}

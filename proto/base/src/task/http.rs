//! The built-in HTTP tasks: their constructors, their payload, and the request that a run sends.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Task, TaskOrigin, TaskRun};
use crate::extension::{ExtensionError, Extensions, Suffix, Tag};

/// The extension field of a [`Post`] with the method, if that is not POST.
const METHOD: Tag = 1;
/// The extension field of a [`Post`] with the application's header fields, if there are any.
const HEADERS: Tag = 2;

/// The header fields that the HTTP client sets itself, or that would break its connections.
const RESERVED_HEADERS: [&str; 5] = [
    "connection",
    "content-length",
    "host",
    "transfer-encoding",
    "upgrade",
];

/// The frozen start of an HTTP task's payload. Extension fields may follow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Post {
    /// The request's URL.
    pub url: String,
    /// The JSON request body.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

impl Post {
    /// The name of the task function for a POST without header fields of the application.
    pub const NAME: &'static str = "http-post";

    /// Serialises this as a task payload.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        postcard::to_vec(self)
            .expect("writing to a Vec cannot fail")
            .into()
    }

    /// Deserialises a task payload. Returns `None` if it is not a `Post`.
    #[must_use]
    pub fn read(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }
}

/// The request of an HTTP task. See [`TaskRun::http_request`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpRequest {
    /// The method, such as `POST`.
    pub method: String,
    /// The URL.
    pub url: String,
    /// The header fields, with their names in lower case.
    pub headers: Vec<(String, String)>,
    /// The JSON body. It is empty for GET and DELETE.
    pub body: Bytes,
}

impl HttpRequest {
    /// The name of the task function for a request whose payload has extension fields. A member
    /// that ignores those fields has no such function. It therefore fails the task, and does not
    /// send a different request.
    #[doc(hidden)]
    pub const FUNCTION: &'static str = "http-request";

    /// Returns the value of the first header field with this name, in any case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        let (_, value) = headers.find(|(other, _)| other.eq_ignore_ascii_case(name))?;
        Some(value)
    }

    /// Returns the request as the application has built it, or `None` for another kind of task.
    #[doc(hidden)]
    #[must_use]
    pub fn of(task: &Task) -> Option<Self> {
        if task.name != Post::NAME && task.name != Self::FUNCTION {
            return None;
        }
        Self::decode(&task.payload).ok()
    }

    fn decode(payload: &[u8]) -> Result<Self, ExtensionError> {
        let (Post { url, body }, suffix) = Suffix::split(payload)?;
        let fields = suffix.finish()?;
        Ok(Self {
            method: fields.get(METHOD)?.unwrap_or_else(|| "POST".to_owned()),
            url,
            headers: fields.get(HEADERS)?.unwrap_or_default(),
            body: body.into(),
        })
    }

    fn into_task(self) -> Task {
        let mut fields = Extensions::default();
        if self.method != "POST" {
            fields.set(METHOD, &self.method);
        }
        if !self.headers.is_empty() {
            fields.set(HEADERS, &self.headers);
        }

        let post = Post {
            url: self.url,
            body: self.body.into(),
        };
        if fields.is_empty() {
            return Task::new(Post::NAME, post.payload());
        }
        let payload = [&post.payload()[..], &fields.encode()].concat();
        Task::new(Self::FUNCTION, payload)
    }

    fn add_unless_present(&mut self, name: &str, value: String) {
        if self.header(name).is_none() {
            self.headers.push((name.to_owned(), value));
        }
    }
}

/// Omits the values of the header fields, which may be credentials.
impl fmt::Debug for HttpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.headers.iter().map(|(name, _)| name));
        f.debug_struct("HttpRequest")
            .field("method", &self.method)
            .field("url", &self.url)
            .field("headers", &names)
            .field("body", &self.body)
            .finish()
    }
}

impl Task {
    /// Creates a task that posts `body` to `url` as JSON, and returns the body of a 2xx response.
    ///
    /// The request has [`TaskRun::idempotency_key`] in its `Idempotency-Key` header, by which the
    /// server can recognise a repetition. The task fails if `body` cannot be serialised.
    #[must_use]
    pub fn post(url: &str, body: &impl Serialize) -> Self {
        Self::http("POST", url, serde_json::to_vec(body))
    }

    /// Like [`Task::post`], with the method PUT.
    #[must_use]
    pub fn put(url: &str, body: &impl Serialize) -> Self {
        Self::http("PUT", url, serde_json::to_vec(body))
    }

    /// Like [`Task::post`], with the method PATCH.
    #[must_use]
    pub fn patch(url: &str, body: &impl Serialize) -> Self {
        Self::http("PATCH", url, serde_json::to_vec(body))
    }

    /// Like [`Task::post`], with the method GET and no body.
    #[must_use]
    pub fn get(url: &str) -> Self {
        Self::http("GET", url, Ok(Vec::new()))
    }

    /// Like [`Task::post`], with the method DELETE and no body.
    #[must_use]
    pub fn delete(url: &str) -> Self {
        Self::http("DELETE", url, Ok(Vec::new()))
    }

    fn http(method: &str, url: &str, body: serde_json::Result<Vec<u8>>) -> Self {
        let body = match body {
            Ok(body) => body.into(),
            Err(error) => {
                let reason = format!("cannot serialise the body of the HTTP request: {error}");
                return Self::new(Post::NAME, Bytes::new()).invalid(reason);
            }
        };

        let request = HttpRequest {
            method: method.to_owned(),
            url: url.to_owned(),
            headers: Vec::new(),
            body,
        };
        request.into_task()
    }

    /// Adds a header field to an HTTP task. It replaces callring's own `Idempotency-Key`,
    /// `Content-Type`, `User-Agent` or `Authorization`.
    ///
    /// The value is replicated and stored with the call, but appears in no log, trace or admin
    /// response. The task fails without a request if the name is not a token, if the value is not
    /// printable ASCII, or if the field controls the connection, as `Host` and `Content-Length` do.
    #[must_use]
    pub fn header(self, name: &str, value: &str) -> Self {
        let name = name.to_ascii_lowercase();
        if let Err(reason) = check_header(&name, value) {
            return self.invalid(reason);
        }
        let Some(mut request) = HttpRequest::of(&self) else {
            let reason = format!(
                "task {:?} is not an HTTP request and has no headers",
                self.name
            );
            return self.invalid(reason);
        };

        request.headers.push((name, value.to_owned()));
        let Self { name, payload, .. } = request.into_task();
        Self {
            name,
            payload,
            ..self
        }
    }
}

/// Checks a header field (RFC 9110 5.1, 5.5). The error quotes neither the value nor an invalid
/// name, which may be a whole header line with its credentials.
fn check_header(name: &str, value: &str) -> Result<(), String> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_printable = |byte: u8| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\t');

    if name.is_empty() || !name.bytes().all(is_token) {
        Err("invalid HTTP header name: use only letters, digits and !#$%&'*+-.^_`|~".to_owned())
    } else if RESERVED_HEADERS.contains(&name) {
        Err(format!("a task cannot set the HTTP header {name}"))
    } else if !value.bytes().all(is_printable) {
        Err(format!(
            "the value of the HTTP header {name} is not printable ASCII"
        ))
    } else {
        Ok(())
    }
}

impl TaskRun {
    /// Returns the request that this run sends, including its `Idempotency-Key` and `Content-Type`,
    /// or `None` if it is not an HTTP task.
    #[must_use]
    pub fn http_request(&self) -> Option<HttpRequest> {
        let mut request = HttpRequest::of(&self.task)?;
        if !matches!(&*request.method, "GET" | "DELETE") {
            request.add_unless_present("content-type", "application/json".to_owned());
        }
        if self.origin != TaskOrigin::Shard {
            request.add_unless_present("idempotency-key", self.idempotency_key());
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const URL: &str = "http://h/";

    // Members of other releases must be able to read these bytes.
    #[test]
    fn plain_post_keeps_its_function_and_layout() {
        let task = Task::post(URL, &7);
        assert_eq!(task.name, "http-post");
        assert_eq!(task.payload[..], *b"\x09http://h/\x017");

        let task = Task::put(URL, &7).header("A", "b");
        assert_eq!(task.name, "http-request");
        let fields = b"\x02\x01\x04\x03PUT\x02\x05\x01\x01a\x01b";
        assert_eq!(task.payload, [b"\x09http://h/\x017", &fields[..]].concat());
    }

    #[test]
    fn invalid_request_has_a_reason_without_credentials() {
        let get = || Task::get(URL);
        let unserialisable = Task::post(URL, &BTreeMap::from([((1, 2), 3)]));
        for (task, reason) in [
            (unserialisable.header("A", "b"), "cannot serialise the body"),
            (
                get().header("Token: secret", ""),
                "invalid HTTP header name",
            ),
            (get().header("", "secret"), "invalid HTTP header name"),
            (get().header("A", "secret\r\nB: c"), "not printable ASCII"),
            (get().header("Host", "secret"), "cannot set"),
            (Task::new("own", "").header("A", "secret"), "not an HTTP"),
        ] {
            let error = task.error.expect(reason);
            assert!(error.contains(reason), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn debug_output_has_no_header_value() {
        let task = Task::get(URL).header("Authorization", "secret");
        let text = format!("{task:?} {:?}", HttpRequest::of(&task));
        assert!(text.contains("authorization") && !text.contains("secret"));
    }
}

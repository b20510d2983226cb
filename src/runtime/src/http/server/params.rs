//! The parameters of a request, in its query and its path.
//!
//! A GET may have no unknown parameter. A POST may have extra fields, such as a script's `reason`,
//! unless one looks like a mistyped or misplaced parameter: without it, the request would make
//! another change than the client intends.
//!
//! A route takes each of its parameters from [`Params`], and then calls [`Params::finish`], which
//! checks the fields that are left.

use axum::body::Bytes;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequest, Path, Query, Request};
use axum::http::{Method, Uri};
use callring_proto::base::ids::CallId;
use serde_json::{Map, Value};

use super::error::{HttpError, bad_request};

/// The number of rows in a list if no limit is given.
const DEFAULT_LIMIT: usize = 100;

/// Names and their values.
type Fields = Vec<(String, String)>;

/// The parameters of a route that does not read the body.
pub struct Params {
    is_post: bool,
    query: Fields,
    /// The fields in the body of a POST. They are checked, and never used.
    body: Fields,
    /// The route's parameters, whether or not the request has them.
    taken: Vec<&'static str>,
}

impl<S: Send + Sync> FromRequest<S> for Params {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &S) -> Result<Self, HttpError> {
        let Query(query) = Query::try_from_uri(request.uri())
            .map_err(|rejection| bad_request(rejection.body_text()))?;
        let is_post = request.method() == Method::POST;
        let body = match is_post {
            true => Bytes::from_request(request, state).await.ok(),
            false => None,
        };

        Ok(Self {
            is_post,
            query,
            body: body.as_deref().and_then(body_fields).unwrap_or_default(),
            taken: Vec::new(),
        })
    }
}

/// Parses a JSON object or a form. The content type is no guide, since `curl -d` sends both as
/// forms.
fn body_fields(body: &[u8]) -> Option<Fields> {
    if let Ok(object) = serde_json::from_slice::<Map<_, _>>(body) {
        let fields = object.into_iter().filter_map(|(name, value)| match value {
            Value::Null => None,
            Value::String(text) => Some((name, text)),
            other => Some((name, other.to_string())),
        });
        return Some(fields.collect());
    }

    let form = str::from_utf8(body)
        .ok()
        .filter(|form| form.contains('='))?;
    let uri: Uri = format!("/?{}", form.trim().replace(' ', "+"))
        .parse()
        .ok()?;
    Some(Query::try_from_uri(&uri).ok()?.0)
}

/// Whether `given` is probably meant as `parameter`. A match rejects the request, so this is
/// stricter than the suggestions for settings, which would take `note` for `move`.
fn resembles(given: &str, parameter: &str) -> bool {
    let [given, parameter] =
        [given, parameter].map(|name| name.to_ascii_lowercase().replace(['_', '-'], ""));
    let shorter = given.len().min(parameter.len());
    let is_prefix = given.starts_with(&parameter) || parameter.starts_with(&given);

    given == parameter
        || (shorter >= 4 && is_prefix)
        || (shorter >= 3 && strsim::osa_distance(&given, &parameter) == 1)
}

fn in_body(name: &str) -> HttpError {
    bad_request(format!(
        "the body has the field {name}; parameters go in the query string"
    ))
}

impl Params {
    fn value(&self, name: &str) -> Option<&String> {
        self.query
            .iter()
            .rfind(|(given, _)| given == name)
            .map(|(_, value)| value)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.query.iter().chain(&self.body).map(|(name, _)| &**name)
    }

    /// Declares `name` as a parameter of the route, and returns its value in the query.
    pub fn take(&mut self, name: &'static str) -> Option<String> {
        self.taken.push(name);
        self.value(name).cloned()
    }

    /// Takes a required parameter. `expected` describes it in the error.
    pub fn require(&mut self, name: &'static str, expected: &str) -> Result<String, HttpError> {
        match self.take(name) {
            Some(value) => Ok(value),
            None if self.names().any(|given| given == name) => Err(in_body(name)),
            None => Err(bad_request(format!(
                "the parameter {name} is missing; expected {expected}"
            ))),
        }
    }

    /// Rejects a field that is easily mistaken for a parameter of this route.
    pub fn forbid(&self, name: &str, advice: &str) -> Result<(), HttpError> {
        match self.names().any(|given| given == name) {
            true => Err(bad_request(format!("unknown parameter {name}; {advice}"))),
            false => Ok(()),
        }
    }

    /// Takes `limit`, which may be at most `max`.
    pub fn limit(&mut self, max: usize) -> Result<usize, HttpError> {
        let Some(limit) = self.take("limit") else {
            return Ok(DEFAULT_LIMIT);
        };
        limit
            .parse()
            .ok()
            .filter(|limit| (1..=max).contains(limit))
            .ok_or_else(|| bad_request(format!("limit must be a number from 1 to {max}")))
    }

    /// Takes `key`, a call key.
    pub fn key(&mut self) -> Result<Option<CallId>, HttpError> {
        self.take("key")
            .map(|key| key.parse())
            .transpose()
            .map_err(bad_request)
    }

    /// Checks the rest of the request, once the route has taken all its parameters.
    pub fn finish(self) -> Result<(), HttpError> {
        if self.is_post {
            return self.taken.iter().try_for_each(|name| self.check(name));
        }
        self.forbid_unknown_in_query()
    }

    /// Rejects any query parameter that was not taken.
    pub fn forbid_unknown_in_query(&self) -> Result<(), HttpError> {
        let unknown = self
            .query
            .iter()
            .map(|(name, _)| &**name)
            .filter(|name| !self.taken.contains(name))
            .min();
        match unknown {
            Some(name) => Err(bad_request(format!(
                "unknown parameter {}",
                name.escape_debug()
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a POST in which another field seems to set the parameter `name`.
    fn check(&self, name: &str) -> Result<(), HttpError> {
        let used = self.value(name);
        let has_other_value = |fields: &Fields| {
            fields
                .iter()
                .any(|(given, value)| given == name && Some(value) != used)
        };
        if has_other_value(&self.query) {
            return Err(bad_request(format!("the parameter {name} has two values")));
        }
        if has_other_value(&self.body) {
            return Err(in_body(name));
        }

        if used.is_some() {
            return Ok(());
        }
        let mistyped = self
            .names()
            .find(|given| !self.taken.contains(given) && resembles(given, name));
        match mistyped {
            Some(given) => Err(bad_request(format!(
                "unknown parameter {}; did you mean {name}, in the query string?",
                given.escape_debug()
            ))),
            None => Ok(()),
        }
    }
}

/// The unparsed path parameter, usually a call key.
pub type PathParam = Result<Path<String>, PathRejection>;

pub fn parse_path_key(key: PathParam) -> Result<CallId, HttpError> {
    let Path(key) = key.map_err(|error| bad_request(error.body_text()))?;
    key.parse().map_err(bad_request)
}

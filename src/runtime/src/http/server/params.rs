//! The parameters of a request, in its query and its path.

use std::collections::HashMap;

use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, Query};
use axum::http::Method;
use axum::http::request::Parts;
use callring_proto::base::ids::CallId;

use super::error::{HttpError, bad_request};

/// The number of rows in a list if no limit is given.
const DEFAULT_LIMIT: usize = 100;

/// The query parameters that a route has not taken yet.
pub struct Params(HashMap<String, String>);

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        let query = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
        let mut params = HashMap::new();
        for (name, value) in query.map_err(|why| bad_request(why.body_text()))?.0 {
            let is_changed = params.get(&name).is_some_and(|first| *first != value);
            if is_changed && parts.method == Method::POST {
                let name = name.escape_debug();
                return Err(bad_request(format!("the parameter {name} has two values")));
            }
            params.insert(name, value);
        }
        Ok(Self(params))
    }
}

/// Rejects a request with any query parameter. A route that changes state takes this or [`Params`],
/// so that a mistyped parameter is never ignored.
pub struct NoParams;

impl<S: Sync> FromRequestParts<S> for NoParams {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        Params::from_request_parts(parts, state).await?.finish()?;
        Ok(Self)
    }
}

impl Params {
    pub fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Takes a required parameter. `expected` describes it in the error.
    pub fn require(&mut self, name: &str, expected: &str) -> Result<String, HttpError> {
        let text = format!("the parameter {name} is missing; expected {expected}");
        self.take(name).ok_or_else(|| bad_request(text))
    }

    /// Takes `limit`, which may be at most `max`.
    pub fn limit(&mut self, max: usize) -> Result<usize, HttpError> {
        let Some(limit) = self.take("limit") else {
            return Ok(DEFAULT_LIMIT);
        };
        let limit = limit.parse().ok().filter(|limit| (1..=max).contains(limit));
        limit.ok_or_else(|| bad_request(format!("limit must be a number from 1 to {max}")))
    }

    /// Takes `key`, a call key.
    pub fn key(&mut self) -> Result<Option<CallId>, HttpError> {
        let key = self.take("key").map(|key| key.parse());
        key.transpose().map_err(bad_request)
    }

    /// Rejects the parameters that were not taken.
    pub fn finish(self) -> Result<(), HttpError> {
        let unknown = |name: &String| format!("unknown parameter {}", name.escape_debug());
        let text = self.0.keys().min().map(unknown);
        text.map_or(Ok(()), |text| Err(bad_request(text)))
    }
}

/// The unparsed path parameter, usually a call key.
pub type PathParam = Result<Path<String>, PathRejection>;

pub fn parse_path_key(key: PathParam) -> Result<CallId, HttpError> {
    let Path(key) = key.map_err(|error| bad_request(error.body_text()))?;
    key.parse().map_err(bad_request)
}

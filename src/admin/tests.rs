//! Tests the admin interface against untrusted clients: authorisation, connection limits and
//! malformed requests.

mod connections;
mod fuzz;
mod local_users;
mod matrix;
mod parameters;

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::{Extension, Router};
use callring_runtime::http::server::guard::ClientAddr;
use callring_runtime::http::server::listeners::LocalUser;

use super::server::router;
use super::service::fake::{FakeNode, handler_of};
use super::{Access, Tokens};

/// A token that may do everything, and one that may only read.
const ALL: &str = "all-0123456789abcdef";
const READ: &str = "read-0123456789abcdef";

fn tokens() -> Tokens {
    Tokens::parse(&format!("ann {ALL}\nprometheus {READ} read")).unwrap()
}

/// Builds the real router over a fake cluster.
fn app(access: Access) -> Router {
    let handler = handler_of(Arc::default(), 1);
    let remote = ClientAddr(([192, 0, 2, 1], 4711).into());
    let user = LocalUser(Ok(rustix::process::geteuid().as_raw()));
    router(handler, Arc::new(access))
        .layer(Extension(remote))
        .layer(Extension(user))
}

fn request(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Request<Body> {
    let start = Request::builder().method(method).uri(path);
    let built = headers.iter().fold(start, |request, (name, value)| {
        request.header(*name, *value)
    });
    built.body(Body::from(body.to_owned())).unwrap()
}

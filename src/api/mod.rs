//! The `[api]` listener for remote applications, whose logic runs in another program. It is
//! specified in `docs/api/openapi.json`. It shares the admin interface's connection handling, but
//! none of its routes or tokens.

mod auth;
mod call_list;
mod call_status;
mod calls;
mod conferences;
mod queues;
pub(crate) mod service;
mod streaming;
mod twilio;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::Method;
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, delete, get, post};
use callring_media::stream::Streams;
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::listen::{accept, has_member_at};
use callring_runtime::http::server::with_fallbacks;
use callring_runtime::node::Node;
use callring_webhooks::RemoteApps;
use tokio::net::TcpListener;

use crate::admin::AdminHandler;

/// The largest request body. It leaves room for the application's initial state in a request that
/// originates a call.
const BODY_BYTES_MAX: usize = 32 * 1024;

#[derive(Clone)]
struct Api {
    node: Node,
    apps: Arc<RemoteApps>,
    streams: Arc<Streams>,
    /// Finds and lists the calls of the whole cluster.
    call_finder: AdminHandler,
    /// Whether the listener is reachable from other machines.
    is_exposed: bool,
}

fn routes() -> [(Method, &'static str, MethodRouter<Api>); 14] {
    [
        (Method::GET, "/v1/calls", get(call_list::get)),
        (Method::POST, "/v1/calls", post(calls::originate)),
        (Method::DELETE, "/v1/calls/{key}", delete(calls::end)),
        (Method::GET, "/v1/calls/{key}", get(call_status::get)),
        (Method::POST, "/v1/calls/{key}/signal", post(calls::signal)),
        (Method::GET, "/v1/conferences", get(conferences::list)),
        (Method::GET, "/v1/conferences/{name}", get(conferences::get)),
        (
            Method::POST,
            "/v1/conferences/{name}",
            post(conferences::control),
        ),
        (Method::GET, "/v1/events", get(streaming::events)),
        (Method::GET, "/v1/queues", get(queues::list)),
        (Method::DELETE, "/v1/queues/{name}", delete(queues::remove)),
        (Method::GET, "/v1/queues/{name}", get(queues::get)),
        (
            Method::POST,
            "/v1/queues/{name}/agents",
            post(queues::set_login),
        ),
        (Method::GET, "/v1/workers/{app}", get(streaming::worker)),
    ]
}

/// Serves the API until the future is dropped. Each request is checked against the current
/// `access`.
async fn serve(listener: TcpListener, node: Node, streams: Arc<Streams>, access: Arc<Access>) {
    let is_exposed = !listener
        .local_addr()
        .is_ok_and(|address| address.ip().is_loopback());
    let api = Api {
        node: node.clone(),
        apps: streams.apps.clone(),
        streams,
        call_finder: call_status::call_finder(&node),
        is_exposed,
    };

    let mut router = Router::new();
    for (_, path, handler) in routes() {
        router = router.route(path, handler);
    }
    let router = with_fallbacks(router)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(access.clone(), auth::guard))
        .with_state(api.clone())
        .merge(twilio::router(api, access.clone()));

    let tls = move || access.tls();
    accept(
        "API",
        listener.into(),
        router,
        &|ip| has_member_at(&node.view(), ip),
        &tls,
        Box::pin(std::future::pending()),
    )
    .await;
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    /// The status codes are checked against the document by the tests that run real processes.
    #[test]
    fn openapi_document_lists_exactly_the_routes() {
        let text = include_str!("../../docs/api/openapi.json");
        let document: Value = serde_json::from_str(text).unwrap();
        let mut described = Vec::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys();
            described.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
        }
        assert_eq!(
            described,
            super::routes().map(|(method, path, _)| format!("{method} {path}"))
        );
    }
}

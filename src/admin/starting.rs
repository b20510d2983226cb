//! The admin interface of a node that is still starting. A start can take minutes if the node
//! restores its calls from a store (disk or Redis).
//!
//! The real router needs a running node, but probes and operators need a response before that. A
//! temporary server therefore accepts connections on the same socket. It holds each request for a
//! moment, and passes it to the real router if the start finishes in that time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use callring_runtime::http::server::HttpError;
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::guard::ClientAddr;
use callring_runtime::http::server::listen::accept;
use callring_runtime::http::server::listeners::Listeners;
use callring_runtime::store::Health;
use callring_runtime::util::spawn;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;
use tokio::time::timeout;

use super::auth::authenticate;
use super::server::router;
use super::service::AdminHandler;

/// A request waits this long for the start to finish. The CLI gives up after 2 s.
const START_WAIT: Duration = Duration::from_millis(1_500);

/// Serves `/healthz`, and rejects other requests with 503 and the reason.
pub(crate) struct Starting {
    /// Receives the real router when the node has started.
    started: watch::Sender<Option<Router>>,
    access: Access,
}

impl Starting {
    /// Accepts connections on a duplicate of `listener`, until this is finished or dropped.
    pub(crate) fn serve(
        listener: &Listeners,
        access: &Access,
        store: Option<Arc<Health>>,
    ) -> io::Result<Self> {
        let listener = listener.try_clone()?;
        let (started, mut receiver) = watch::channel(None);
        let waiting = receiver.clone();
        let tls_source = access.clone();
        let shared_access = Arc::new(access.clone());
        let app =
            Router::new().fallback(move |request| respond(waiting, store, shared_access, request));

        spawn(async move {
            // Also completes when the sender is dropped.
            let stop = Box::pin(async move { drop(receiver.changed().await) });
            // The membership is not known yet, so `|_| false` classifies no client as a member.
            accept(
                "admin",
                listener,
                app,
                &|_| false,
                &|| tls_source.tls(),
                stop,
            )
            .await;
        });

        let access = access.clone();
        Ok(Self { started, access })
    }

    /// Passes the waiting requests to the running node.
    pub(crate) fn finish(self, handler: &AdminHandler) {
        self.started
            .send_replace(Some(router(handler.clone(), Arc::new(self.access))));
    }
}

async fn respond(
    mut started: watch::Receiver<Option<Router>>,
    store: Option<Arc<Health>>,
    access: Arc<Access>,
    request: Request,
) -> Response {
    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    match request.uri().path() {
        "/healthz" => return "ok\n".into_response(),
        "/readyz" => return (unavailable, "starting\n").into_response(),
        _ => {}
    }

    let app = timeout(START_WAIT, async {
        started.wait_for(Option::is_some).await.ok()?.clone()
    });
    if let Ok(Some(app)) = app.await {
        let Ok(response) = TowerToHyperService::new(app).call(request).await;
        return response;
    }

    // Only a local client that could also read the status gets the details.
    let remote = request.extensions().get::<ClientAddr>();
    let is_local =
        remote.is_some_and(|ClientAddr(address)| address.ip().to_canonical().is_loopback());
    let reason = match store {
        Some(health) if is_local && authenticate(&access, &request).is_ok() => health.problem(),
        _ => None,
    };
    let reason = reason
        .map(|reason| format!(": {reason}"))
        .unwrap_or_default();
    HttpError(unavailable, format!("the node is starting{reason}")).into_response()
}

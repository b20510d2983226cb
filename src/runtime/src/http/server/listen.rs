//! Accepts HTTP and HTTPS connections for the admin interface and the API, with limits on their
//! number and lifetime.
//!
//! An idle or slow client occupies one connection slot for a limited time. Loopback clients have
//! separate slots, so a node under attack can still be administered.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Extension, Router};
use callring_proto::cluster::view::View;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::connection_slots::{ConnectionPermit, ConnectionSlots};
use super::guard::ClientAddr;
use super::listeners::{Accepted, Listeners, Via, is_plain};
use super::query_escaper::QueryEscaper;
use crate::util::{JoinSetExt as _, Stream};

/// The time limit for the TLS handshake, and then for the headers of each request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest header section of a request.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// After this time, a connection closes once its current response is complete.
const MAX_LIFETIME: Duration = Duration::from_secs(60);
/// The time allowed for producing and sending that last response.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(20);
/// A download may take longer, if it advances in this time. Socket buffers hide slow progress.
const DOWNLOAD_STALL: Duration = Duration::from_secs(300);
/// The delay after a failed `accept`, which avoids a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Whether a live member has this IP address.
pub fn has_member_at(view: &View, ip: IpAddr) -> bool {
    view.live().any(|member| member.cluster_addr.ip() == ip)
}

/// Serves `app` on the listener until `stop` completes. `name` identifies the listener in the log.
///
/// `is_member` and `tls` are called for each connection, so that changes of the membership and
/// renewed certificates take effect. If `tls` returns `None`, the connection uses plain HTTP.
pub async fn accept(
    name: &'static str,
    listener: Listeners,
    app: Router,
    is_member: &(dyn Fn(IpAddr) -> bool + Sync),
    tls: &(dyn Fn() -> Option<Arc<ServerConfig>> + Sync),
    mut stop: Pin<Box<dyn Future<Output = ()> + Send + '_>>,
) {
    let mut slots = ConnectionSlots::default();
    // Nothing is sent on this channel. Dropping the sender makes all connections finish.
    let (stop_sender, stopped) = watch::channel(());
    let mut connections = JoinSet::new();

    loop {
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            accepted = listener.accept() => accepted,
        };

        match accepted {
            Ok(accepted) => {
                let remote = accepted.remote;
                let ip = remote.ip().to_canonical();
                let Some(permit) = slots.acquire(ip, is_member(ip)) else {
                    tracing::warn!(%remote, "{name} connection refused: too many are open");
                    continue;
                };

                let app = app
                    .clone()
                    .layer(Extension(ClientAddr(remote)))
                    .layer(from_fn_with_state(permit.clone(), mark_busy));
                let tls = tls().map(TlsAcceptor::from);
                let stopped = stopped.clone();
                let _ = accepted.stream.set_nodelay(true); // a failure only adds latency

                connections.spawn_boxed(async move {
                    tokio::select! {
                        () = serve_connection(name, accepted, tls, app, stopped, &permit) => {}
                        () = permit.evicted() => {}
                    }
                });
                // In a flood, let the connection run before newer ones evict it.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an {name} connection; retrying");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }

    drop((listener, stop_sender));
    while connections.join_next().await.is_some() {}
}

/// Makes the TLS handshake if the client needs one, and then serves HTTP.
async fn serve_connection(
    name: &str,
    accepted: Accepted,
    tls: Option<TlsAcceptor>,
    mut app: Router,
    stopped: watch::Receiver<()>,
    permit: &ConnectionPermit,
) {
    let Accepted {
        stream,
        remote,
        via,
    } = accepted;
    match via {
        Via::Network => {}
        Via::MainLoopback(user) => app = app.layer(Extension(user)),
        // This client may use plain HTTP even if the server has TLS. Its first byte shows which.
        Via::ExtraLoopback(user) => match timeout(HEAD_TIMEOUT, is_plain(&stream)).await {
            Ok(true) => {
                let app = app.layer(Extension(user));
                return serve_http(Box::new(stream), app, stopped, Some(permit)).await;
            }
            Ok(false) => {}
            Err(_) => return,
        },
    }

    let Some(tls) = tls else {
        return serve_http(Box::new(stream), app, stopped, Some(permit)).await;
    };
    let reason = match timeout(HEAD_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(stream)) => return serve_http(Box::new(stream), app, stopped, Some(permit)).await,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    tracing::info!(%remote, why = reason, "{name} connection closed: TLS handshake failed");
}

/// Serves HTTP/1.1 until the client disconnects, is too slow, or exceeds the connection lifetime.
/// The connection also ends, after its current response, when the sender of `stopped` is dropped.
pub async fn serve_http(
    stream: Box<dyn Stream>,
    app: Router,
    mut stopped: watch::Receiver<()>,
    permit: Option<&ConnectionPermit>,
) {
    let stream = QueryEscaper::new(stream);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(app))
        .with_upgrades();

    // This never completes for a connection that has authenticated by the end of its lifetime.
    let lifetime_over = async {
        sleep(MAX_LIFETIME).await;
        if permit.is_some_and(ConnectionPermit::is_authenticated) {
            std::future::pending::<()>().await;
        }
    };
    tokio::pin!(connection);
    tokio::select! {
        // Any error is the client's: it disconnected, or sent invalid HTTP and got an error
        // response.
        _ = connection.as_mut() => return,
        () = lifetime_over => {
            connection.as_mut().graceful_shutdown();
            // A download may go on for as long as it advances.
            while permit.is_some_and(ConnectionPermit::take_progress) {
                tokio::select! {
                    _ = connection.as_mut() => return,
                    () = sleep(DOWNLOAD_STALL) => {}
                    _ = stopped.changed() => break,
                }
            }
        }
        // Completes only when the sender is dropped.
        _ = stopped.changed() => {}
    }

    connection.as_mut().graceful_shutdown();
    let _ = timeout(SHUTDOWN_GRACE, connection).await;
}

/// Middleware that protects a connection from eviction while a request is handled.
async fn mark_busy(
    State(permit): State<Arc<ConnectionPermit>>,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(permit.clone());
    permit.set_busy(true);
    let response = next.run(request).await;
    permit.set_busy(false);
    response
}

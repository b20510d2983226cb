//! The page of `callring dev`: its files, and the routes that its script uses.
//!
//! The page is a WebRTC phone, which registers and calls over the first node's WebSocket listener.
//! It also polls the journal and the cluster's state, and can have the owner of a call killed.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::sip::digest::Hash;
use callring_runtime::http::server::{HttpError, bad_request, conflict};
use callring_runtime::util::{spawn, wall};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::journal::Journal;
use super::nodes::Nodes;
use super::services::{DOMAIN, ha1};
use super::{relay, takeover};
use crate::admin::web_ui::{POLICY, StaticFile, serve_files};
use crate::admin::{Client, ClientError};

const FILES: [StaticFile; 10] = [
    StaticFile::new("/", "html", include_str!("page/index.html")),
    StaticFile::new("/dev.css", "css", include_str!("page/dev.css")),
    StaticFile::new("/dev.js", "javascript", include_str!("page/dev.js")),
    StaticFile::new("/audio.js", "javascript", include_str!("page/audio.js")),
    StaticFile::new("/http.js", "javascript", include_str!("page/http.js")),
    StaticFile::new("/phone.js", "javascript", include_str!("page/phone.js")),
    StaticFile::new("/ring.js", "javascript", include_str!("page/ring.js")),
    StaticFile::new("/sip.js", "javascript", include_str!("page/sip.js")),
    StaticFile::new(
        "/admin/page/page.css",
        "css",
        include_str!("../../admin/page/page.css"),
    ),
    StaticFile::new(
        "/admin/page/dom.js",
        "javascript",
        include_str!("../../admin/page/dom.js"),
    ),
];

/// The state that the routes share.
struct Page {
    nodes: Arc<Nodes>,
    journal: Arc<Journal>,
    admin: Client,
    /// Has one permit, which is held from a kill until that node runs again.
    failover: Arc<Semaphore>,
}

/// The inputs of the digest of a REGISTER, with the nonce count 1.
#[derive(Deserialize)]
struct Challenge {
    user: String,
    nonce: String,
    cnonce: String,
}

/// Computes the phone's response (RFC 7616 3.4.1), because browsers have no MD5.
async fn digest(Json(challenge): Json<Challenge>) -> Json<String> {
    let Challenge {
        user,
        nonce,
        cnonce,
    } = challenge;
    let request = Hash::Md5.of(&[b"REGISTER:sip", DOMAIN.as_bytes()]);
    let secret = ha1(&user);

    let parts = [&*secret, &nonce, "00000001", &cnonce, "auth", &request];
    Json(Hash::Md5.of(&parts.map(str::as_bytes)))
}

/// Returns the calls, registrations and nodes that the page shows.
async fn cluster(State(page): State<Arc<Page>>) -> Result<Json<Value>, HttpError> {
    let query = |path| page.admin.get_async::<Value>(path);
    let (calls, phones) = tokio::try_join!(
        query("/v1/calls?limit=200&running=true"),
        query("/v1/registrations")
    )
    .map_err(|error| HttpError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;

    Ok(Json(json!({
        "calls": calls["calls"],
        "registrations": phones["registrations"],
        "nodes": page.nodes.states(),
        "is_busy": page.failover.available_permits() == 0,
    })))
}

/// Opens a relay to this RTP port of the engine, and returns the address to which to send.
async fn open_relay(Path(port): Path<u16>) -> Result<Json<IpAddr>, HttpError> {
    let advice = |error| format!("connect to any network, which the browser needs ({error})");
    relay::open(port)
        .await
        .map(Json)
        .map_err(|error| HttpError(StatusCode::SERVICE_UNAVAILABLE, advice(error)))
}

/// Starts a failover of a call in the background. The journal reports its progress.
async fn kill_owner(
    State(page): State<Arc<Page>>,
    Path(key): Path<String>,
) -> Result<Json<()>, HttpError> {
    let key = key
        .parse()
        .map_err(|_| bad_request("expected a call key"))?;
    let permit = page
        .failover
        .clone()
        .try_acquire_owned()
        .map_err(|_| conflict("Wait until the last node that was killed runs again."))?;

    spawn(async move {
        if let Err(error) = takeover::run(page.nodes.clone(), &page.journal, key).await {
            page.journal
                .add("failover", &format!("It has failed: {error}"));
        }
        drop(permit);
    });
    Ok(Json(()))
}

/// Returns the routes of the page. `served` is the text with which it names the application.
pub(super) fn routes(
    nodes: &Arc<Nodes>,
    journal: &Arc<Journal>,
    served: String,
) -> Result<Router, ClientError> {
    let websocket = format!("ws://{}", nodes.addresses.websocket);
    let policy = POLICY.replace("connect-src", &format!("connect-src {websocket}"));
    // `run` identifies this run of `callring dev`. A page that is still open from an earlier run
    // reloads itself when it receives another value.
    let run = wall().as_millis();
    let settings = json!({
        "run": run,
        "served": served,
        "domain": DOMAIN,
        "websocket": websocket,
        "admin": format!("http://{}/", nodes.addresses.admin),
    });
    let entries = move |State(page): State<Arc<Page>>, Path(after): Path<u64>| async move {
        Json(json!({"run": run, "entries": page.journal.after(after)}))
    };

    let page = Page {
        nodes: nodes.clone(),
        journal: journal.clone(),
        admin: nodes.admin()?,
        failover: Arc::new(Semaphore::new(1)),
    };
    Ok(serve_files(&FILES, &policy)
        .route("/settings", get(Json(settings)))
        .route("/journal/{after}", get(entries))
        .route("/cluster", get(cluster))
        .route("/digest", post(digest))
        .route("/relays/{port}", post(open_relay))
        .route("/calls/{key}/kill-owner", post(kill_owner))
        .with_state(Arc::new(page)))
}

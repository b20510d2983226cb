//! The server of the admin interface, and the routes that belong to no feature.
//!
//! [`router`] lists all routes, and merges in those of capture, media, the registrar and tracing.
//! Every request first passes the authentication in `auth`. A handler here parses the parameters,
//! and leaves most of the work to [`AdminHandler`]. docs/admin-api.md describes the routes.

use std::io;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_apps::routing::{DryRun, TestCall};
use callring_proto::base::escape::Escaped;
use callring_proto::base::ids::NodeId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::CallFilter;
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::listen::{accept, has_member_at};
use callring_runtime::http::server::listeners::Listeners;
use callring_runtime::http::server::{
    HttpError, JsonResult, Params, PathParam, bad_request, conflict, not_found, parse_path_key,
    sse, with_fallbacks,
};
use callring_runtime::node::ready;
use callring_runtime::node::{RevocationReport, RevokeError};
use callring_runtime::util::blocking;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::api::{
    CallResponse, CallsResponse, DetailedPeer, DetailedStatus, Draining, Flow, FlowsResponse,
    MembersResponse, RingResponse, SafeToStop, SettingsResponse, StatusResponse,
};
use super::auth::guard;
use super::convert::with_registrations;
use super::fan_out::{MemberQuery, MemberReply, content_of};
use super::flows::{FLOWS_MAX, FlowFilter};
use super::service::{AdminHandler, CALLS_MAX, no_such_call};
use super::{duties, metrics, reload, secrets, servers, sources, watch};
use crate::{capture, registrar, trace};

/// The largest request body. The only large bodies are signals for an application.
const BODY_BYTES_MAX: usize = 16 * 1024;

type Handler = State<AdminHandler>;

/// Serves the admin interface until `stop` completes, then finishes the requests in progress.
///
/// # Errors
/// If the listener is not on loopback, and `access` lacks TLS or tokens.
pub async fn serve(
    listener: TcpListener,
    handler: AdminHandler,
    access: Access,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_on(listener.into(), handler, access, stop).await
}

/// Like [`serve`], but `listener` may include a second socket on loopback, for local clients.
pub(crate) async fn serve_on(
    listener: Listeners,
    handler: AdminHandler,
    access: Access,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // This fails if a listener beyond loopback lacks TLS or tokens.
    access
        .suffices(listener.local_addr()?)
        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;

    let tls_source = access.clone();
    let mut tokens = access.watch_tokens();
    let node_api = handler.fan_out.node_api.clone();
    let app = router(handler.clone(), Arc::new(access));
    // A client whose token is still valid opens its event stream again.
    let close_streams_on_new_tokens = async {
        while tokens.changed().await.is_ok() {
            handler.watchers.close_all();
        }
    };
    let collect_problems = || async { handler.problems(&handler.fan_out.summaries().await) };
    // The snapshots for `GET /v1/watch` and the problems for `/metrics` are produced for as long as
    // the server runs.
    let stop = async {
        tokio::select! {
            () = stop => {}
            () = watch::run(&handler) => {}
            () = handler.problem_cache.refresh(collect_problems) => {}
            () = close_streams_on_new_tokens => {}
        }
        // Shutdown would otherwise wait for the watchers' event streams.
        handler.watchers.close_all();
    };

    accept(
        "admin",
        listener,
        app,
        &|ip| has_member_at(&node_api.view(), ip),
        &|| tls_source.tls(),
        Box::pin(stop),
    )
    .await;
    Ok(())
}

/// Builds the admin router. Each request must carry the `ClientAddr` extension.
pub(super) fn router(handler: AdminHandler, access: Arc<Access>) -> Router {
    let router = super::web_ui::routes()
        .merge(capture::admin::routes())
        .merge(callring_media::admin::routes())
        .merge(super::queues::routes())
        .merge(registrar::admin::routes())
        .merge(trace::admin::routes())
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics_text))
        .route("/v1/status", get(status))
        .route("/v1/watch", get(watch))
        .route("/v1/members", get(members))
        .route("/v1/members/forget", post(forget))
        .route("/v1/peers", get(peers))
        .route("/v1/peers/servers", get(servers::list))
        .route("/v1/peers/drain", post(servers::drain))
        .route("/v1/peers/undrain", post(servers::undrain))
        .route("/v1/config", get(settings))
        .route("/v1/drain", get(drain_state).post(drain))
        .route("/v1/undrain", post(undrain))
        .route("/v1/leave", post(leave))
        .route("/v1/reload", post(reload::this_node))
        .route("/v1/members/reload", post(reload::all_members))
        .route("/v1/peers/register", post(servers::register))
        .route("/v1/revoke", post(revoke))
        .route("/v1/safe-to-stop", get(safe_to_stop))
        .route("/v1/routes/test", get(test_route))
        .route("/v1/ring", get(ring))
        .route("/v1/flows", get(flows))
        .route("/v1/duties", get(duties::list))
        .route("/v1/sources", get(sources::list))
        .route("/v1/sources/ban", post(sources::ban))
        .route("/v1/sources/unban", post(sources::unban))
        .route("/v1/calls", get(calls))
        .route("/v1/calls/{key}", get(call))
        .route("/v1/calls/{key}/hangup", post(hangup))
        .route("/v1/calls/{key}/signal", post(signal));

    with_fallbacks(router)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(access, guard))
        .with_state(handler)
}

/// The liveness probe, which fails if a shard does not respond.
async fn healthz(handler: Handler) -> Response {
    match handler.unresponsive_shards().await {
        0 => "ok\n".into_response(),
        count => {
            let text = format!("unresponsive shards: {count}\n");
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    }
}

/// The readiness probe, which also fails while the node is draining or cut off from the majority.
async fn readyz(handler: Handler) -> Response {
    let unresponsive_shards = handler.unresponsive_shards().await;
    let view = handler.fan_out.node_api.view();
    match ready::check(&view, handler.is_cut_off(), unresponsive_shards) {
        Ok(()) => "ok\n".into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn metrics_text(handler: Handler) -> Response {
    let mut text = metrics::render(&handler.metrics().await);
    text += &callring_media::engine::metrics::render(&handler.fan_out.merge_media_reports(&[]));
    text += &trace::metrics::render(&handler.fan_out.history_stats(), &handler.fan_out.quality());
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response()
}

async fn watch(handler: Handler) -> Result<Response, HttpError> {
    let Some(snapshots) = handler.watchers.subscribe() else {
        let text = "too many clients are watching this node";
        return Err(HttpError(StatusCode::TOO_MANY_REQUESTS, text.into()));
    };
    Ok(sse::response(snapshots))
}

/// Returns the name and version of this node's program, unless it advertises only callring's.
fn program_version(handler: &AdminHandler) -> Option<String> {
    let view = handler.fan_out.node_api.view();
    let version = &view.node(view.me.node)?.meta.version;
    version.contains(' ').then(|| version.to_string())
}

async fn status(handler: Handler) -> Response {
    #[derive(Serialize)]
    struct Body {
        #[serde(flatten)]
        status: DetailedStatus,
        unreachable: Vec<String>,
    }

    let replies = handler.fan_out.summaries().await;
    let StatusResponse {
        status,
        unreachable,
    } = handler.status_of(&replies);

    let total = replies.total();
    let status = DetailedStatus {
        status,
        virtual_ips: replies.virtual_ips(),
        registrations: total.registrations,
        subscriptions: total.subscriptions,
        missing_registrations: total.missing_registrations,
        incomplete: !replies.is_complete(),
        program: program_version(&handler),
    };

    Json(Body {
        status,
        unreachable,
    })
    .into_response()
}

async fn members(handler: Handler) -> Json<MembersResponse> {
    Json(handler.members().await)
}

async fn peers(handler: Handler) -> Response {
    #[derive(Serialize)]
    struct Body {
        peers: Vec<DetailedPeer>,
        incomplete: bool,
        unreachable: Vec<String>,
    }

    let replies = handler.fan_out.summaries().await;
    let peers = with_registrations(replies.peers(), &replies.total().duties);
    Json(Body {
        peers,
        incomplete: !replies.is_complete(),
        unreachable: replies.into_unreachable(),
    })
    .into_response()
}

async fn settings(handler: Handler) -> Json<SettingsResponse> {
    Json(handler.settings().await)
}

async fn safe_to_stop(handler: Handler) -> Json<SafeToStop> {
    Json(handler.safe_to_stop().await)
}

async fn drain_state(handler: Handler) -> Json<Draining> {
    Json(handler.drain_state().await)
}

async fn drain(handler: Handler, params: Params) -> JsonResult<Draining> {
    forbid_other_drain_params(&params)?;
    Ok(Json(handler.set_draining(true).await))
}

async fn undrain(handler: Handler, params: Params) -> JsonResult<Draining> {
    forbid_other_drain_params(&params)?;
    Ok(Json(handler.set_draining(false).await))
}

/// Rejects the parameters of similar routes. A request that was meant for a peer's server or a
/// media engine would otherwise drain this node.
fn forbid_other_drain_params(params: &Params) -> Result<(), HttpError> {
    params.forbid("address", "it belongs to the routes below /v1/peers")?;
    params.forbid("move", "it belongs to /v1/peers/drain")?;
    params.forbid("engine", "it belongs to the routes below /v1/media")?;
    params.forbid("hang_up", "it belongs to /v1/leave")?;
    Ok(())
}

async fn leave(handler: Handler, mut params: Params) -> JsonResult<Draining> {
    let hang_up = params.take("hang_up");
    params.finish()?;

    let node = handler.fan_out.node_api.node();
    match hang_up.as_deref() {
        Some("true") => {
            if let Some(node) = node {
                node.hang_up_at_stop();
            }
        }
        Some("false") | None => {}
        Some(_) => return Err(bad_request("hang_up must be true or false")),
    }

    Ok(Json(handler.leave().await))
}

/// Makes every member stop counting a dead member towards the majority. Responds with the members.
/// `unreachable` names those that have not confirmed the request.
async fn forget(handler: Handler, mut params: Params) -> JsonResult<MembersResponse> {
    let name = params.require("name", "the name of a member")?;
    params.finish()?;

    let view = handler.fan_out.node_api.view();
    let shown = Escaped(&name);
    let member = view.node(NodeId::of(&name));
    // If this node has started after the member failed, its own view lacks the member. Other
    // members may still have reported it as down (`is_absentee`), or list it as down now.
    let is_known = member.is_some()
        || view.is_absentee(NodeId::of(&name))
        || handler
            .fan_out
            .summaries()
            .await
            .down_elsewhere()
            .contains(&name);
    if !is_known {
        let text = format!("there is no member {shown}; `callring members` lists them");
        return Err(not_found(text));
    }

    if member.is_some_and(|member| member.state.is_live()) {
        let advice = "stop it with `callring leave`, or wait until it is declared down";
        return Err(conflict(format!("{shown} is not down; {advice}")));
    }

    let replies = handler.fan_out.query_all(MemberQuery::Forget(name)).await;
    let mut members = handler.members().await;
    members.unreachable = replies.unreachable;
    Ok(Json(members))
}

async fn revoke(handler: Handler, mut params: Params) -> JsonResult<RevocationReport> {
    let line = params.require("line", "a line of the file `revoked`")?;
    params.finish()?;

    let node = handler.fan_out.node_api.node();
    let node = node.ok_or_else(|| conflict(RevokeError::Standalone))?;
    node.revoke(&line).await.map(Json).map_err(conflict)
}

async fn test_route(handler: Handler, mut params: Params) -> JsonResult<DryRun> {
    let mut call = TestCall::default();
    call.uri = params.require("uri", "a Request-URI or a number")?;
    call.from = params.take("from");
    call.to = params.take("to");
    call.peer = params.take("peer");
    call.user = params.take("user");
    call.source = params
        .take("source")
        .map(|address| address.parse())
        .transpose()
        .map_err(|_| bad_request("source must be an IP address"))?;
    let headers = params.take("headers").unwrap_or_default();
    call.headers = headers.lines().map(str::to_owned).collect();
    params.finish()?;

    let tester = handler.route_tester.clone();
    let tester = tester.ok_or_else(|| conflict("this node's own application routes its calls"))?;
    let report = blocking(move || tester(&call)).await;
    report.map(Json).map_err(bad_request)
}

async fn ring(handler: Handler, mut params: Params) -> JsonResult<RingResponse> {
    let key = params.key()?;
    params.finish()?;
    Ok(Json(handler.ring(key)))
}

async fn calls(handler: Handler, mut params: Params) -> JsonResult<CallsResponse> {
    let limit = params.limit(CALLS_MAX)?;
    let state = params
        .take("state")
        .map(|state| serde_json::from_value(Value::String(state)))
        .transpose()
        .map_err(|_| {
            bad_request("state must be queued, early, answered, confirmed, legless or ending")
        })?;

    let running = params
        .take("running")
        .map_or(Ok(false), |text| text.parse());
    let running = running.map_err(|_| bad_request("running must be true or false"))?;

    let filter = CallFilter {
        limit,
        running,
        number: params.take("number"),
        owner: params.take("owner").map(|name| NodeId::of(&name)),
        from: params.take("from"),
        to: params.take("to"),
        peer: params.take("peer"),
        call_id: params.take("call_id"),
        app_version: params.take("app_version"),
        ..state.map_or_default(CallFilter::in_state)
    };

    params.finish()?;
    Ok(Json(handler.calls(filter).await))
}

async fn call(handler: Handler, key: PathParam) -> JsonResult<CallResponse> {
    let key = parse_path_key(key)?;
    match handler.find_call(key, &[]).await {
        Ok(call) => Ok(Json(CallResponse {
            app_state: secrets::mask(&call.app_state),
            quality: handler.quality(key, &call).await,
            ..call
        })),
        Err(unreachable) => {
            // If an unreachable member may have the only copy of the call, the response is 503
            // instead of 404.
            handler.check_coverage(&unreachable).await?;
            Err(not_found(no_such_call(key, &unreachable)))
        }
    }
}

async fn hangup(handler: Handler, key: PathParam) -> JsonResult<Value> {
    signal(handler, key, Ok(Bytes::from_static(b"{\"hangup\":{}}"))).await
}

async fn signal(
    handler: Handler,
    key: PathParam,
    body: Result<Bytes, BytesRejection>,
) -> JsonResult<Value> {
    let body = body.map_err(|error| HttpError(error.status(), error.body_text()))?;

    // Parse fully: a syntax-only check would accept numbers that no application can parse.
    if let Err(error) = serde_json::from_slice::<Value>(&body) {
        return Err(bad_request(format!("the body is not valid JSON: {error}")));
    }

    let key = parse_path_key(key)?;
    handler.signal(key, body).await.map_err(conflict)?;
    Ok(Json(json!({ "key": key.to_string() })))
}

/// Lists the open connections of all members.
async fn flows(handler: Handler, mut params: Params) -> JsonResult<FlowsResponse> {
    let limit = params.limit(FLOWS_MAX)?;
    let of = params.take("of");
    params.finish()?;

    let query = MemberQuery::Flows(FlowFilter { of, limit });
    let replies = handler.fan_out.query_all(query).await;
    let replies = replies.select(content_of!(MemberReply::Flows));

    let mut flows = Vec::new();
    for (node, found) in replies.by_node {
        let member = replies.view.name(node).to_string();
        flows.extend(found.into_iter().map(|flow| Flow {
            member: member.clone(),
            ..flow
        }));
    }

    flows.dyn_sort_by_key(|flow| flow.age_s);
    let more = flows.len() > limit;
    flows.truncate(limit);

    Ok(Json(FlowsResponse {
        flows,
        more,
        unreachable: replies.unreachable,
    }))
}

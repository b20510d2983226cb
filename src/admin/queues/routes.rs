//! The admin routes of queues. A request may omit `app` if only one queue has its `name`.

use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::queues::{CallerSelection, QueueName};
use callring_runtime::http::server::{
    HttpError, JsonResult, Params, bad_request, conflict, not_found,
};
use callring_runtime::node::Node;
use serde_json::{Value, json};

use super::json::{ChangedLogin, QueueDetail, QueueList};
use super::requests::{self, PAGE_MAX, parse_skip, queue_name};
use crate::admin::AdminHandler;

type Handler = State<AdminHandler>;

const STATES: &str = "available, paused or logged_out";

pub(in crate::admin) fn routes() -> Router<AdminHandler> {
    Router::new()
        .route("/v1/queues", get(list))
        .route("/v1/queues/show", get(show))
        .route("/v1/queues/agents", post(set_login))
        .route("/v1/queues/remove", post(remove))
}

fn node_of(handler: &AdminHandler) -> Result<&Node, HttpError> {
    let node = handler.fan_out.node_api.node();
    node.ok_or_else(|| not_found("this node has no queues"))
}

/// The parameters that select a queue.
struct Selector {
    app: Option<String>,
    name: String,
}

impl Selector {
    fn take(params: &mut Params) -> Result<Self, HttpError> {
        Ok(Self {
            name: params.require("name", "the name of a queue")?,
            app: params.take("app"),
        })
    }

    async fn find(self, node: &Node) -> Result<QueueName, HttpError> {
        let Self { app, name } = self;
        if let Some(app) = app {
            return queue_name(&app, name);
        }

        let queues = requests::list(node, None).await?.queues;
        let named = queues.iter().filter(|queue| queue.name == name);
        let apps: Vec<&str> = named.map(|queue| &*queue.app).collect();
        match apps[..] {
            [app] => queue_name(app, name),
            [] => Err(not_found(format!(
                "there is no queue {name:?}; a login that names the application (--app) \
                 creates one"
            ))),
            _ => Err(conflict(format!(
                "the applications {} each have a queue {name:?}; name one of them (--app)",
                apps.join(", ")
            ))),
        }
    }
}

async fn list(handler: Handler, mut params: Params) -> JsonResult<QueueList> {
    let app = params.take("app");
    params.finish()?;
    requests::list(node_of(&handler)?, app).await.map(Json)
}

async fn show(handler: Handler, mut params: Params) -> JsonResult<QueueDetail> {
    let selector = Selector::take(&mut params)?;
    let callers = CallerSelection::Range {
        skip: parse_skip(params.take("skip").as_deref())?,
        limit: params.limit(PAGE_MAX)?,
    };
    params.finish()?;

    let node = node_of(&handler)?;
    let queue = selector.find(node).await?;
    requests::show(node, queue, callers).await.map(Json)
}

async fn set_login(handler: Handler, mut params: Params) -> JsonResult<ChangedLogin> {
    let selector = Selector::take(&mut params)?;
    let agent = params.require("agent", "a target such as registered:201@sip.example.com")?;
    let state = serde_json::from_value(params.require("state", STATES)?.into())
        .map_err(|_| bad_request(format!("state must be {STATES}")))?;
    params.finish()?;

    let node = node_of(&handler)?;
    let queue = selector.find(node).await?;
    let streams = handler.fan_out.streams.as_ref();
    if streams.is_none_or(|streams| streams.apps.app(&queue.app).is_none()) {
        let reason = format!("there is no application {:?}", queue.app);
        return Err(not_found(reason));
    }

    let changed = requests::set_login(node, queue, agent, state);
    changed.await.map(Json)
}

async fn remove(handler: Handler, mut params: Params) -> JsonResult<Value> {
    let selector = Selector::take(&mut params)?;
    params.finish()?;

    let node = node_of(&handler)?;
    let queue = selector.find(node).await?;
    requests::remove(node, queue.clone()).await?;
    Ok(Json(json!(queue)))
}

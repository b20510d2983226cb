//! Sends requests to the host of the queues, and turns its errors into HTTP errors.

use axum::http::StatusCode;
use callring_apps::remote::{agent_of, check_queue_name};
use callring_proto::queues::{CallerSelection, Login, QueueError, QueueName, Request, Status};
use callring_runtime::http::server::{HttpError, bad_request};
use callring_runtime::node::Node;
use callring_webhooks::queue::check_target;

use super::json::{ChangedLogin, Queue, QueueDetail, QueueList};

/// The most callers in one response.
pub(crate) const PAGE_MAX: usize = 1_000;

pub(crate) fn queue_name(app: &str, name: String) -> Result<QueueName, HttpError> {
    check_queue_name(&name).map_err(|reason| bad_request(format!("name: {reason}")))?;
    let app = app.to_owned();
    Ok(QueueName { app, name })
}

/// Parses the parameter `skip`, which is the number of callers to leave out.
pub(crate) fn parse_skip(given: Option<&str>) -> Result<usize, HttpError> {
    let skip = given.map_or(Ok(0), str::parse);
    skip.map_err(|_| bad_request("skip must be a non-negative integer"))
}

async fn send(node: &Node, request: Request) -> Result<Status, HttpError> {
    node.queues(request).await.map_err(|error| {
        let status = match error {
            QueueError::UnknownUser => StatusCode::BAD_REQUEST,
            QueueError::NoQueue => StatusCode::NOT_FOUND,
            QueueError::NotEmpty | QueueError::TooManyAgents | QueueError::DirectoryFull => {
                StatusCode::CONFLICT
            }
            QueueError::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        };
        HttpError(status, error.to_string())
    })
}

fn unexpected_response() -> HttpError {
    let reason = "the host of the queues has sent an unexpected response";
    HttpError(StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
}

/// Lists the queues of one application or of all.
pub(crate) async fn list(node: &Node, app: Option<String>) -> Result<QueueList, HttpError> {
    let Status::List(queues, mut trunks) = send(node, Request::List(app)).await? else {
        return Err(unexpected_response());
    };
    trunks.retain(|trunk| trunk.waiting > 0);
    let queues = queues.into_iter().map(Queue::from).collect();
    Ok(QueueList { queues, trunks })
}

pub(crate) async fn show(
    node: &Node,
    queue: QueueName,
    callers: CallerSelection,
) -> Result<QueueDetail, HttpError> {
    match send(node, Request::Show(queue, callers)).await? {
        Status::Queue(detail) => Ok(detail.into()),
        _ => Err(unexpected_response()),
    }
}

/// Logs the agent `target` in, pauses it or logs it out.
pub(crate) async fn set_login(
    node: &Node,
    queue: QueueName,
    target: String,
    state: Login,
) -> Result<ChangedLogin, HttpError> {
    let invalid = |reason| bad_request(format!("agent: {reason}"));
    let agent = agent_of(&target).map_err(invalid)?;
    // An agent must be able to leave after `dial_to` has been narrowed.
    if state == Login::Available {
        check_target(&target, |order| node.check_originate(&queue.app, order)).map_err(invalid)?;
    }

    send(node, Request::SetLogin(queue.clone(), agent, state)).await?;
    Ok(ChangedLogin {
        app: queue.app,
        name: queue.name,
        agent: target,
        state,
    })
}

pub(crate) async fn remove(node: &Node, queue: QueueName) -> Result<(), HttpError> {
    send(node, Request::Remove(queue)).await.map(drop)
}

//! The `http-post` task: posts JSON to a URL and returns the response body. It makes one attempt.
//! Retries and fallbacks are up to the application.

use bytes::Bytes;
use callring_proto::app::TaskRun;
use callring_proto::base::ids::TASK;
use callring_proto::base::limits::TASK_BYTES_MAX;
use callring_proto::base::task::Post;
use hyper::Method;

use super::TaskResult;
use crate::http::{Client, Url, describe_response};
use crate::service_errors::{Service, ServiceErrors, ServiceKind, call_of};

/// The task's name.
pub const NAME: &str = Post::NAME;

/// Returns the payload of a task that posts `json` to `url`.
#[must_use]
pub fn payload(url: &str, json: Vec<u8>) -> Bytes {
    let url = url.to_owned();
    Post { url, body: json }.payload()
}

/// Returns the webhook that a run posts to.
pub(crate) fn service(run: &TaskRun, errors: &ServiceErrors) -> Service {
    let Some(Post { url, .. }) = Post::read(&run.task.payload) else {
        return Service::new(ServiceKind::Task, &NAME);
    };

    let kind = match run.key.kind() {
        Some(TASK) => ServiceKind::PeriodicTask,
        // A task whose key belongs to no call and has no kind is a lookup in the users directory.
        None if call_of(run.key).is_none() => ServiceKind::Users,
        _ => errors.webhook_kind(&url),
    };
    Service::new(kind, &url)
}

/// Posts the request. Returns the body of a 2xx response, or an error message.
pub(crate) async fn run(client: Client, run: TaskRun) -> TaskResult {
    let Post { url, body } =
        Post::read(&run.task.payload).ok_or("the payload is not an HTTP POST task")?;
    let url: Url = url.parse()?;

    let json = [("content-type", "application/json")];
    let response = client
        .send((Method::POST, &url), &json, body.into(), TASK_BYTES_MAX)
        .await
        .map_err(|error| error.to_string())?;

    if response.status().is_success() {
        return Ok(response.into_body());
    }
    Err(describe_response(&url, &response))
}

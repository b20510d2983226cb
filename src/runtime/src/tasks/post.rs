//! The HTTP tasks: each run sends a request and returns the response body. A task runs at least
//! once, so its request is safe to repeat, and a run does that while the server is overloaded.
//! While a call lasts, further retries and fallbacks are up to its application.

use std::sync::Arc;

use bytes::Bytes;
use callring_proto::app::{HttpRequest, TaskRun};
use callring_proto::base::ids::TASK;
use callring_proto::base::limits::TASK_BYTES_MAX;
use callring_proto::base::task::Post;
use hyper::Method;

use super::TaskResult;
use crate::http::{
    Client, HttpError, Retries, RetryOn, Url, describe_response, redact_credentials,
};
use crate::service_errors::{Service, ServiceErrors, ServiceKind, call_of};
use crate::util::Bulkheads;

/// The fewest bytes of a header value that count as a credential when a response quotes them.
const CREDENTIAL_BYTES_MIN: usize = 4;

/// The name of the task that posts JSON.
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

/// Sends the request. Returns the body of a 2xx response, or an error message. Each kind of
/// service has its own bulkhead for a host in `hosts`.
pub(crate) async fn run(
    client: Client,
    hosts: Arc<Bulkheads>,
    kind: ServiceKind,
    run: TaskRun,
) -> TaskResult {
    let request = run.http_request();
    let request = request.ok_or("the payload is not an HTTP request")?;
    let url: Url = request.url.parse()?;
    let method = request.method.parse::<Method>();
    let method = method.map_err(|error| error.to_string())?;

    let headers = request.headers.iter();
    let headers = Vec::from_iter(headers.map(|(name, value)| (&**name, &**value)));
    let attempt = || {
        let target = (method.clone(), &url);
        client.send(target, &headers, request.body.clone(), TASK_BYTES_MAX)
    };
    let sent = Retries::within(run.task.timeout).send(RetryOn::Overload, attempt);

    let host = hosts.of(&format!("{} {}", kind.name(), url.host_and_port()));
    let response = host.run(sent).await.map_err(HttpError::from).flatten();
    let response = response.map_err(|error| error.to_string())?;

    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let response = response.map(|body| redact(&body, &run));
    Err(describe_response(&url, &response))
}

/// Ends an error response where it begins to quote one of the application's header values, which
/// may be credentials. The error is logged.
fn redact(body: &Bytes, run: &TaskRun) -> Bytes {
    let headers = HttpRequest::of(&run.task).map(|request| request.headers);
    let values = headers.iter().flatten().map(|(_, value)| &**value);
    let credentials = values.filter(|value| value.len() >= CREDENTIAL_BYTES_MIN);
    redact_credentials(body, credentials).into_owned().into()
}

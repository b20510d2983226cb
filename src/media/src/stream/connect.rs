//! Connects an audio stream to a bot. A stream can have several bot URLs, and uses the first that
//! accepts the connection.
//!
//! A call can connect to its bot before it is answered. That *early* connection waits here until
//! the call's stream takes it. The streams of a node also share which URLs have just failed, and
//! try those last.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_runtime::util::{locked, spawn};
use callring_webhooks::{BotUrl, RemoteApp};
use tokio::time::{Instant, sleep};
use tungstenite::protocol::frame::coding::CloseCode;

use super::Streams;
use super::connection::Connection;
use super::host::HostedStream;

/// The pause after all URLs have failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// An early connection is closed if no stream takes it within this time.
const EARLY_MAX: Duration = Duration::from_secs(10);
/// A URL is tried after the others for this long after it has failed.
const AVOID_FOR: Duration = Duration::from_secs(10);
/// The most failed URLs that are remembered.
const AVOIDED_MAX: usize = 1_024;

/// A connection that was made before its call was answered.
struct EarlyConnection {
    connection: Connection,
    url: String,
}

/// An open connection to one of a stream's bots.
pub(super) struct ConnectedBot {
    pub(super) connection: Connection,
    /// The position of the bot's URL among those of the stream.
    pub(super) url_index: usize,
}

/// What the streams of a node share about bots.
#[derive(Default)]
pub(crate) struct Bots {
    early: Mutex<HashMap<CallId, EarlyConnection>>,
    /// When each URL of each application last failed.
    failures: Mutex<HashMap<(&'static str, String), Instant>>,
}

/// The call for which a connection is made.
#[derive(Clone, Copy)]
pub(super) struct ConnectContext<'a> {
    bots: &'a Bots,
    app: &'a RemoteApp,
    call: CallId,
}

impl<'a> ConnectContext<'a> {
    pub(super) fn of(stream: &'a HostedStream) -> Self {
        Self {
            bots: &stream.bots,
            app: &stream.app,
            call: stream.params.call,
        }
    }
}

impl Bots {
    fn is_avoided(&self, app: &RemoteApp, url: &BotUrl) -> bool {
        locked(&self.failures)
            .get(&(app.config.settings.name, url.to_string()))
            .is_some_and(|at| at.elapsed() < AVOID_FOR)
    }
}

/// Reports that a bot has failed, and avoids its URL for [`AVOID_FOR`].
pub(super) fn report_failure(context: ConnectContext<'_>, url: &BotUrl, error: &str) {
    let ConnectContext { bots, app, call } = context;

    let mut failures = locked(&bots.failures);
    failures.retain(|_, at| at.elapsed() < AVOID_FOR);
    if failures.len() < AVOIDED_MAX {
        failures.insert((app.config.settings.name, url.to_string()), Instant::now());
    }
    drop(failures);

    let service = Service::new(ServiceKind::Stream, url);
    app.errors.report(&service, Some(call), &error);
}

/// Tries each URL once, beginning at the index `first`, and stops after `deadline`. The URLs that
/// have failed recently come last.
async fn try_each(
    context: ConnectContext<'_>,
    urls: &[BotUrl],
    first: usize,
    deadline: Instant,
) -> Result<ConnectedBot, String> {
    let ConnectContext { bots, app, .. } = context;
    let mut order = Vec::from_iter((first..).map(|at| at % urls.len()).take(urls.len()));
    order.sort_by_cached_key(|index| bots.is_avoided(app, &urls[*index]));

    let mut last_error = String::new();
    for index in order {
        let url = &urls[index];
        let began = Instant::now();
        match Connection::open(app, url).await {
            Ok(connection) => {
                let service = Service::new(ServiceKind::Stream, url);
                app.errors.succeeded(&service, began);
                app.errors.succeeded(&service.invalid_responses(), began);
                return Ok(ConnectedBot {
                    connection,
                    url_index: index,
                });
            }
            Err(error) => {
                report_failure(context, url, &error);
                last_error = format!("{url}: {error}");
            }
        }

        if Instant::now() >= deadline {
            break;
        }
    }

    Err(last_error)
}

/// Takes the call's early connection, or tries the URLs in turn for as long as the application's
/// setting `patience_s` allows.
pub(super) async fn connect(stream: &HostedStream, first: usize) -> Result<ConnectedBot, String> {
    let app = &*stream.app;
    let call = stream.params.call;
    let early = locked(&stream.bots.early).remove(&call);
    if let Some(EarlyConnection { connection, url }) = early
        && let Some(index) = stream
            .urls
            .iter()
            .position(|candidate| candidate.text == url)
    {
        return Ok(ConnectedBot {
            connection,
            url_index: index,
        });
    }

    let deadline = Instant::now() + app.config.settings.patience;
    loop {
        match try_each(ConnectContext::of(stream), &stream.urls, first, deadline).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            result => {
                return result
                    .map_err(|error| format!("no bot was reachable within patience_s; {error}"));
            }
        }
    }
}

/// Runs the task [`CONNECT_BOT`](callring_apps::media_commands::CONNECT_BOT).
pub(crate) async fn connect_early(
    streams: Arc<Streams>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let (name, urls): (String, Vec<String>) = postcard::from_bytes(&run.task.payload)?;
    let app = &streams.apps.app(&name).ok_or("no such application")?;
    let call = run.key;

    let deadline = Instant::now() + app.config.settings.patience;
    let connect = async {
        let urls = app.config.stream_urls(&urls)?;
        let context = ConnectContext {
            bots: &streams.bots,
            app,
            call,
        };
        let ConnectedBot {
            connection,
            url_index,
        } = try_each(context, &urls, 0, deadline)
            .await
            .map_err(|error| {
                locked(&app.stream_counters).failed += 1;
                format!("no bot was reachable; {error}")
            })?;

        let url = urls[url_index].text.clone();
        locked(&streams.bots.early).insert(call, EarlyConnection { connection, url });

        // Close the connection if no stream takes it in time.
        let bots = streams.bots.clone();
        spawn(async move {
            sleep(EARLY_MAX).await;
            let unused = locked(&bots.early).remove(&call);
            if let Some(early) = unused {
                early.connection.close(CloseCode::Away).await;
            }
        });
        Ok::<(), String>(())
    };

    Ok(postcard::to_vec(&connect.await)?)
}

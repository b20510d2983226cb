//! Connects to the first of a stream's bots that accepts, also before the stream is opened.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use tokio::time::{Instant, sleep};
use tungstenite::protocol::frame::coding::CloseCode;

use super::Streams;
use super::connection::Connection;
use super::host::HostedStream;
use crate::remote::BotUrl;
use crate::remote::RemoteApp;
use crate::service_errors::{Service, ServiceKind};
use crate::util::{locked, spawn};

/// The pause after all URLs have failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// An early connection is closed if no stream takes it within this time.
const EARLY_MAX: Duration = Duration::from_secs(10);
/// A URL is tried after the others for this long after it has failed.
const AVOID_FOR: Duration = Duration::from_secs(10);
const AVOIDED_MAX: usize = 1_024;

/// What the streams of a node share about bots.
#[derive(Default)]
pub(super) struct Bots {
    /// The connections that were made before their calls were answered, each with its URL.
    early: Mutex<HashMap<CallId, (Connection, String)>>,
    /// When each URL of each application last failed.
    failures: Mutex<HashMap<(&'static str, String), Instant>>,
}

/// The call for which a connection is made.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    bots: &'a Bots,
    app: &'a RemoteApp,
    call: CallId,
}

impl<'a> Caller<'a> {
    pub(super) fn of(stream: &'a HostedStream) -> Self {
        Self {
            bots: &stream.bots,
            app: &stream.app,
            call: stream.new.call,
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
pub(super) fn report_failure(caller: Caller<'_>, url: &BotUrl, error: &str) {
    let Caller { bots, app, call } = caller;

    let mut failures = locked(&bots.failures);
    failures.retain(|_, at| at.elapsed() < AVOID_FOR);
    if failures.len() < AVOIDED_MAX {
        failures.insert((app.config.settings.name, url.to_string()), Instant::now());
    }
    drop(failures);

    let service = Service::new(ServiceKind::Stream, url);
    app.errors.report(&service, Some(call), &error);
}

/// Tries each URL once, from the one at `first`, but none after `end`. Returns the connection and
/// the index of its URL.
async fn try_each(
    caller: Caller<'_>,
    urls: &[BotUrl],
    first: usize,
    end: Instant,
) -> Result<(Connection, usize), String> {
    let Caller { bots, app, .. } = caller;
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
                return Ok((connection, index));
            }
            Err(error) => {
                report_failure(caller, url, &error);
                last_error = format!("{url}: {error}");
            }
        }

        if Instant::now() >= end {
            break;
        }
    }

    Err(last_error)
}

/// Takes the call's early connection, or tries the URLs in turn until `patience_s` has passed.
pub(super) async fn connect(
    stream: &HostedStream,
    first: usize,
) -> Result<(Connection, usize), String> {
    let app = &*stream.app;
    let call = stream.new.call;
    let early = locked(&stream.bots.early).remove(&call);
    if let Some((connection, url)) = early
        && let Some(index) = stream.urls.iter().position(|known| known.text == url)
    {
        return Ok((connection, index));
    }

    let end = Instant::now() + app.config.settings.patience;
    loop {
        match try_each(Caller::of(stream), &stream.urls, first, end).await {
            Err(_) if Instant::now() < end => sleep(RETRY_DELAY).await,
            result => {
                return result
                    .map_err(|error| format!("no bot was reachable within patience_s; {error}"));
            }
        }
    }
}

/// Runs the task [`CONNECT_BOT`](callring_apps::media_commands::CONNECT_BOT).
pub(in crate::media) async fn connect_early(
    streams: Arc<Streams>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let (name, urls): (String, Vec<String>) = postcard::from_bytes(&run.task.payload)?;
    let app = streams.apps.app(&name).ok_or("no such application")?;
    let call = run.key;

    let end = Instant::now() + app.config.settings.patience;
    let connect = async {
        let urls = app.config.stream_urls(&urls)?;
        let caller = Caller {
            bots: &streams.bots,
            app,
            call,
        };
        let (connection, index) = try_each(caller, &urls, 0, end).await.map_err(|error| {
            locked(&app.stream_counters).failed += 1;
            format!("no bot was reachable; {error}")
        })?;

        locked(&streams.bots.early).insert(call, (connection, urls[index].text.clone()));
        let bots = streams.bots.clone();
        spawn(async move {
            sleep(EARLY_MAX).await;
            let unused = locked(&bots.early).remove(&call);
            if let Some((connection, _)) = unused {
                connection.close(CloseCode::Away).await;
            }
        });
        Ok::<(), String>(())
    };

    Ok(postcard::to_stdvec(&connect.await)?)
}

//! Call detail records: the `[cdr]` settings, and the task functions that write CDRs to a file and
//! post them to a URL. The core queues and retries them (PROTOCOL.md rule 33).

pub(crate) mod config;
mod file;
pub(crate) mod metrics;
mod record;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use callring_proto::app::{CdrSink, TaskRun};
use callring_proto::base::cdr::{CdrReceipt, RevisedCdr};
use callring_proto::base::ids::CallId;
use callring_proto::io::CdrSinkSummary;
use hyper::Method;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub use self::config::CdrConfig;
use crate::http::{Client, Url, describe_response};
use crate::service_errors::{Service, ServiceErrors, ServiceKind};
use crate::tasks::Tasks;
use crate::util::{JoinSetExt as _, locked, spawn_blocking};

/// The time limit for one HTTP request.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response body.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The node's CDR sinks.
#[derive(Clone, Debug)]
pub(crate) struct CdrWriter {
    config: Arc<Mutex<CdrConfig>>,
    /// Held while the file is written. A write that blocks thus occupies only one thread.
    file_lock: Arc<tokio::sync::Mutex<()>>,
}

impl CdrWriter {
    /// Creates the writer, and the file if it does not exist.
    pub(crate) fn open(config: &CdrConfig) -> Result<Self, String> {
        let writer = Self {
            config: Arc::default(),
            file_lock: Arc::default(),
        };
        writer.prepare(config)?();
        Ok(writer)
    }

    /// Checks that the file of `config` can be written, and creates it if necessary. Returns the
    /// function that switches to `config`.
    pub(crate) fn prepare(&self, config: &CdrConfig) -> Result<impl FnOnce() + use<>, String> {
        if let Some(path) = &config.file {
            file::create(path)?;
        }
        let (current, config) = (self.config.clone(), config.clone());
        Ok(move || *locked(&current) = config)
    }

    /// Adds the task function of each sink.
    pub(crate) fn add_tasks(&self, tasks: Tasks) -> Tasks {
        let (file, url, client) = (self.clone(), self.clone(), tasks.http_client());
        let (errors, path) = (tasks.errors().clone(), self.config.clone());
        tasks
            .with_service(CdrSink::File.function(), move |_| {
                let path = locked(&path).file.clone()?;
                Some(Service::new(ServiceKind::Cdr, &path.display()))
            })
            .with_service(CdrSink::Url.function(), |_| None)
            .with(CdrSink::File.function(), move |run| {
                file.clone().write(run, SystemTime::now())
            })
            .with(CdrSink::Url.function(), move |run| {
                let sink = (client.clone(), errors.clone());
                url.clone().post(sink, run, SystemTime::now())
            })
    }

    async fn write(self, run: TaskRun, now: SystemTime) -> Result<Vec<u8>, String> {
        let path = locked(&self.config).file.clone();
        let path = path.ok_or("[cdr] `file` is not set")?;
        let mut lines = Vec::new();
        for (_, json) in render(&run, now)? {
            lines.extend(json);
            lines.push(b'\n');
        }
        let guard = self.file_lock.lock_owned().await;
        let written = spawn_blocking(move || {
            let _guard = guard;
            file::append(&path, &lines)
        });
        written.await.map_err(|error| error.to_string())??;
        serde_json::to_vec(&CdrReceipt::default()).map_err(|error| error.to_string())
    }

    async fn post(
        self,
        (client, errors): (Client, ServiceErrors),
        run: TaskRun,
        now: SystemTime,
    ) -> Result<Vec<u8>, String> {
        let url = locked(&self.config).url.clone();
        let url = url.ok_or("[cdr] `url` is not set")?;
        let mut requests = JoinSet::new();
        let (service, began) = (Service::new(ServiceKind::Cdr, &url), Instant::now());
        for (index, (call, json)) in render(&run, now)?.into_iter().enumerate() {
            let (client, url) = (client.clone(), url.clone());
            requests.spawn_boxed(async move { (index, call, post_one(&client, &url, json).await) });
        }
        let mut receipt = CdrReceipt::default();
        while let Some(joined) = requests.join_next().await {
            if let (index, call, Err(why)) = joined.map_err(|error| error.to_string())? {
                errors.report(&service, call, &why);
                receipt.failed.push(index);
                receipt.error.get_or_insert(why);
            }
        }
        errors.succeeded(&service, began);
        serde_json::to_vec(&receipt).map_err(|error| error.to_string())
    }
}

/// Describes a failing sink for `callring status`.
pub(crate) fn problem(state: &CdrSinkSummary) -> Option<String> {
    let (sink, pending, error) = (&state.sink, state.pending, state.error.as_ref()?);
    let dropped = match state.dropped_total {
        0 => String::new(),
        count => format!(", and {count} were written to the log instead"),
    };
    Some(format!(
        "cannot deliver CDRs to [cdr] `{sink}` ({error}); queued for a retry: {pending}{dropped}"
    ))
}

/// A CDR's call and its JSON.
type RenderedCdr = (Option<CallId>, Vec<u8>);

/// Renders the CDRs of a task that started at `now`.
fn render(run: &TaskRun, now: SystemTime) -> Result<Vec<RenderedCdr>, String> {
    let cdrs = serde_json::from_slice::<Vec<RevisedCdr>>(&run.task.payload);
    let json = |revised: &RevisedCdr| {
        let json = serde_json::to_vec(&record::CdrRecord::new(revised, now))?;
        Ok((revised.aged.cdr.id.parse().ok(), json))
    };
    let all = cdrs.and_then(|cdrs| cdrs.iter().map(json).collect());
    all.map_err(|error| error.to_string())
}

async fn post_one(client: &Client, url: &Url, json: Vec<u8>) -> Result<(), String> {
    let headers = [("content-type", "application/json")];
    let sent = client.send(
        (Method::POST, url),
        &headers,
        json.into(),
        RESPONSE_BYTES_MAX,
    );
    let response = timeout(POST_TIMEOUT, sent).await;
    let limit_s = POST_TIMEOUT.as_secs();
    let response = response.map_err(|_| format!("{url}: no response in {limit_s} s"))?;
    let response = response.map_err(|error| format!("{url}: {error}"))?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(describe_response(url, &response))
}

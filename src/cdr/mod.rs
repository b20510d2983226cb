//! Call detail records: the `[cdr]` settings, and the task functions that write CDRs to a file and
//! post them to a URL.
//!
//! A *sink* is a destination for CDRs: the file or the URL. The sans-IO core queues the CDRs and
//! retries them until the sink confirms them (PROTOCOL.md rule 33). It passes a batch to the task
//! function of each sink, which returns a [`CdrReceipt`] that lists the CDRs that have failed. The
//! file takes a batch as a whole, whereas the URL gets one request for each CDR. The core reports
//! only the age of a CDR, from which the timestamps are computed here.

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
use callring_runtime::http::{Client, Url, describe_response};
use callring_runtime::quality::QualityLedger;
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::tasks::Tasks;
use callring_runtime::util::{JoinSetExt as _, locked, spawn_blocking};
use hyper::Method;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub use self::config::CdrConfig;

/// The time limit for one HTTP request.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response body.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The node's CDR sinks.
#[derive(Clone, Debug)]
pub(crate) struct CdrWriter {
    /// The current settings. Each task reads them when it runs, so a retry follows a reload.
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
        let apply = writer.prepare(config)?;
        apply();
        Ok(writer)
    }

    /// Checks that the file of `config` can be written, and creates it if necessary. Returns the
    /// function that switches to `config`.
    pub(crate) fn prepare(&self, config: &CdrConfig) -> Result<impl FnOnce() + use<>, String> {
        match config.file.as_deref().map(file::create) {
            // Deliveries are retried, and `callring status` reports their failure.
            Some(Err(reason)) if config.default_file().is_some() => tracing::warn!("{reason}"),
            Some(Err(reason)) => return Err(reason),
            Some(Ok(())) | None => {}
        }

        let current = self.config.clone();
        let config = config.clone();
        Ok(move || *locked(&current) = config)
    }

    /// Adds the task function of each sink.
    pub(crate) fn add_tasks(&self, tasks: Tasks) -> Tasks {
        let config = self.config.clone();
        let file_writer = self.clone();
        let url_writer = self.clone();
        let client = tasks.http_client();
        let errors = tasks.errors().clone();
        let file_quality = tasks.quality().clone();
        let url_quality = tasks.quality().clone();

        tasks
            .with_service(CdrSink::File.function(), move |_| {
                let path = locked(&config).file.clone()?;
                Some(Service::new(ServiceKind::Cdr, &path.display()))
            })
            // `post` reports the errors itself, so that each is attributed to the call of its CDR.
            .with_service(CdrSink::Url.function(), |_| None)
            .with(CdrSink::File.function(), move |run| {
                let cdrs = render(run, SystemTime::now(), file_quality.clone());
                let writer = file_writer.clone();
                async move { writer.append(cdrs.await?).await }
            })
            .with(CdrSink::Url.function(), move |run| {
                let cdrs = render(run, SystemTime::now(), url_quality.clone());
                let (writer, client, errors) = (url_writer.clone(), client.clone(), errors.clone());
                async move { writer.post(client, errors, cdrs.await?).await }
            })
    }

    /// Appends the task's CDRs to the file, and returns the serialised receipt.
    async fn append(self, cdrs: Vec<RenderedCdr>) -> Result<Vec<u8>, String> {
        let path = locked(&self.config).file.clone();
        let path = path.ok_or("[cdr] `file` is not set")?;

        let mut lines = Vec::new();
        for cdr in cdrs {
            lines.extend(cdr.json);
            lines.push(b'\n');
        }

        // The blocking thread owns the guard, so the lock stays held even if this future is
        // dropped.
        let guard = self.file_lock.lock_owned().await;
        let written = spawn_blocking(move || {
            let _guard = guard;
            file::append(&path, &lines)
        });
        written.await.map_err(|error| error.to_string())??;

        serde_json::to_vec(&CdrReceipt::default()).map_err(|error| error.to_string())
    }

    /// Posts the task's CDRs concurrently, and returns the serialised receipt, which lists those
    /// that have failed.
    async fn post(
        self,
        client: Client,
        errors: ServiceErrors,
        cdrs: Vec<RenderedCdr>,
    ) -> Result<Vec<u8>, String> {
        let url = locked(&self.config).url.clone();
        let url = url.ok_or("[cdr] `url` is not set")?;

        let service = Service::new(ServiceKind::Cdr, &url);
        let began = Instant::now();
        let mut requests = JoinSet::new();
        for (index, RenderedCdr { call, json }) in cdrs.into_iter().enumerate() {
            let client = client.clone();
            let url = url.clone();
            requests.spawn_boxed(async move { (index, call, post_one(&client, &url, json).await) });
        }

        let mut receipt = CdrReceipt::default();
        while let Some(joined) = requests.join_next().await {
            if let (index, call, Err(reason)) = joined.map_err(|error| error.to_string())? {
                errors.report(&service, call, &reason);
                receipt.failed.push(index);
                receipt.error.get_or_insert(reason);
            }
        }

        errors.succeeded(&service, began);
        serde_json::to_vec(&receipt).map_err(|error| error.to_string())
    }
}

/// Describes a failing sink for `callring status`.
pub(crate) fn problem(state: &CdrSinkSummary) -> Option<String> {
    let CdrSinkSummary { sink, pending, .. } = state;
    let error = state.error.as_ref()?;
    let dropped = match state.dropped_total {
        0 => String::new(),
        count => format!(", and {count} were written to the log instead"),
    };
    Some(format!(
        "cannot deliver CDRs to [cdr] `{sink}` ({error}); queued for a retry: {pending}{dropped}"
    ))
}

/// Describes a sink that a member lacks although others have it, for `callring status`.
pub(crate) fn missing_sink_problem(sink: CdrSink) -> String {
    format!(
        "has no [cdr] `{}`, unlike other members, so it writes the CDRs for that sink to its log; \
         set it there and run `callring reload`",
        sink.name()
    )
}

struct RenderedCdr {
    /// The CDR's call, to which a failed delivery is attributed.
    call: Option<CallId>,
    json: Vec<u8>,
}

/// Renders the CDRs of a task that started at `now`.
async fn render(
    run: TaskRun,
    now: SystemTime,
    quality: QualityLedger,
) -> Result<Vec<RenderedCdr>, String> {
    let cdrs: Vec<RevisedCdr> =
        serde_json::from_slice(&run.task.payload).map_err(|error| error.to_string())?;
    let key_of = |revised: &RevisedCdr| revised.aged.cdr.id.parse().ok();
    let keys = Vec::from_iter(cdrs.iter().filter_map(key_of));
    quality.await_last_samples(&keys).await;

    let render_cdr = |revised: &RevisedCdr| RenderedCdr {
        call: key_of(revised),
        json: serde_json::to_vec(&record::CdrRecord::new(revised, now, &quality))
            .expect("all keys are strings"),
    };
    Ok(cdrs.iter().map(render_cdr).collect())
}

async fn post_one(client: &Client, url: &Url, json: Vec<u8>) -> Result<(), String> {
    let headers = [("content-type", "application/json")];
    let sent = client.send(
        (Method::POST, url),
        &headers,
        json.into(),
        RESPONSE_BYTES_MAX,
    );
    let response = timeout(POST_TIMEOUT, sent)
        .await
        .map_err(|_| format!("{url}: no response in {} s", POST_TIMEOUT.as_secs()))?
        .map_err(|error| format!("{url}: {error}"))?;

    if response.status().is_success() {
        return Ok(());
    }
    Err(describe_response(url, &response))
}

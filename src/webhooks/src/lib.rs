//! Delivers call events to webhook applications, by HTTP or to WebSocket workers on any member. A
//! *worker* is a process of an application that connects to a member and handles events over that
//! connection. A *watcher* is a client that only observes events. Only the built-in modules
//! `agent`, `conference`, `queue` and `twiml` interpret events.
//!
//! `deliver` runs the attempts for one event within a `concurrency_limit`. It sends them to the
//! URLs in `endpoints`, or to a worker from the `pool`, and `health` judges their outcomes.
//! `cluster_sync` lets every member use the workers that are connected to the others.
//!
//! This crate is an internal part of `callring`. Its items may change in any release.

#![allow(
    missing_docs,
    reason = "no item of this crate is in the documented API"
)]

mod agent;
pub mod audio;
mod bot_url;
mod call_history;
mod cluster_sync;
mod concurrency_limit;
mod conference;
pub mod config;
mod deliver;
mod dial_to_lint;
mod endpoints;
mod health;
pub mod http_client_config;
pub mod member_paths;
pub mod metrics;
mod pool;
pub mod queue;
mod recording_post;
mod registry;
mod signing;
pub mod speech;
mod stats;
pub mod stream_config;
pub mod twiml;
pub(crate) mod watchers;
mod webhook_client;
pub mod worker;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use async_trait::async_trait;
use callring_apps::media_commands::DELIVER_RECORDING;
use callring_apps::remote::hide_passwords;
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, REFRESH_EVENT, SEND_CALLBACK, SEND_SIGNAL,
};
use callring_proto::base::ids::CallId;
use callring_runtime::http::Url;
use callring_runtime::node::Node;
use callring_runtime::quality::QualityLedger;
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::tasks::Tasks;
use callring_runtime::util::{Bulkhead, BulkheadLimits, Bulkheads, locked};
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub use self::bot_url::BotUrl;
use self::cluster_sync::{Advertisements, ClusterSync};
use self::concurrency_limit::{ConcurrencyLimit, RUNS_MAX};
use self::conference::PinTally;
use self::config::RemoteConfig;
pub use self::deliver::EXCHANGE_TARGET;
use self::endpoints::Endpoints;
use self::health::CircuitBreaker;
use self::pool::WorkerPool;
use self::registry::Registry;
pub use self::signing::auth_token_warning;
use self::speech::recogniser::utterance_limit;
use self::speech::transcription::TranscriptionQueue;
pub use self::stats::AppStats;
use self::stats::{DeliveryCounters, StreamCounters};
use self::twiml::Twiml;
pub use self::twiml::config::default_account_sid;
use self::watchers::Watchers;
pub use self::webhook_client::WebhookClient;
pub use self::webhook_client::basic_authorization;

/// The size limit for a response: state, commands and whitespace.
const RESPONSE_BYTES_MAX: usize = 48 * 1024;

/// A node's webhook applications, and the delivery of events to them.
pub struct RemoteApps {
    registry: Mutex<Registry>,
    /// The queues of messages about workers and watchers to the other members.
    cluster_sync: ClusterSync,
    /// The node-wide limit on delivery *runs*. A run is one execution of the task that delivers an
    /// event, with its retries.
    capacity: Semaphore,
    /// Limits the concurrent signals (messages) that calls send to each other.
    signals: ConcurrencyLimit,
    /// Limits the open TwiML callbacks to each host.
    callback_hosts: Bulkheads,
    stream_capacity: OnceLock<Weak<dyn StreamCapacity>>,
}

/// What the built-in `agent` needs of the members that host audio streams.
#[async_trait]
pub trait StreamCapacity: Send + Sync {
    /// Checks that a member could host a stream for this call. It reserves nothing.
    async fn check(&self, app: &RemoteApp, call: CallId) -> Result<(), String>;
}

/// Each forwarded request holds a connection to the API listener, and a body of up to 1 MiB.
const UPSTREAM_LIMITS: BulkheadLimits = BulkheadLimits {
    running: 128,
    ..BulkheadLimits::WEBHOOK_HOST
};

/// One webhook application, with its endpoints, workers and watchers. A reload that changes its
/// settings creates another instance, with which it shares the fields that are in an [`Arc`].
pub struct RemoteApp {
    /// Its `[app.NAME]` settings.
    pub config: RemoteConfig,
    /// The HTTP client for its URLs.
    pub outlet: WebhookClient,
    pub errors: ServiceErrors,
    quality: QualityLedger,
    pub twiml: Option<Twiml>,
    /// The destination of all events, except those for `cdr`.
    events: Destination,
    /// The destination of CDRs. It is separate, so that an outage of the billing system causes no
    /// calls to be rejected.
    cdr: Option<Destination>,
    pool: Arc<WorkerPool>,
    workers_health: Arc<Mutex<CircuitBreaker>>,
    pub(crate) watchers: Arc<Watchers>,
    /// What each other member has last advertised about this application.
    advertisements: Arc<Mutex<Advertisements>>,
    delivery_counters: Arc<Mutex<DeliveryCounters>>,
    pins: Arc<PinTally>,
    /// Limits the utterances that are open at the recogniser.
    utterances: Bulkhead,
    transcriptions: Arc<TranscriptionQueue>,
    /// Limits the requests that the REST API has forwarded to `upstream_url`.
    pub upstream: Bulkhead,
    pub stream_counters: Arc<Mutex<StreamCounters>>,
}

/// A destination for events: webhook URLs, or workers if there are none.
struct Destination {
    limit: ConcurrencyLimit,
    endpoints: Endpoints,
}

impl RemoteApp {
    fn new(config: &RemoteConfig, tasks: &Tasks) -> Result<Self, String> {
        let destination = |urls: &[Url]| Destination {
            limit: ConcurrencyLimit::new(config.max_asked),
            endpoints: Endpoints::new(urls),
        };
        let outlet = WebhookClient::with_settings(config, tasks.http_settings())?;
        let twiml = config
            .twiml
            .as_ref()
            .map(|twiml| Twiml::new(twiml, &outlet.client, tasks.errors()));

        Ok(Self {
            config: config.clone(),
            twiml: twiml.transpose()?,
            outlet,
            errors: tasks.errors().clone(),
            quality: tasks.quality().clone(),
            events: destination(&config.urls),
            cdr: config
                .cdr
                .as_ref()
                .map(std::slice::from_ref)
                .map(destination),
            pool: Arc::new(WorkerPool::new(config.settings.name)),
            workers_health: Arc::default(),
            watchers: Arc::default(),
            advertisements: Arc::default(),
            delivery_counters: Arc::default(),
            pins: Arc::default(),
            utterances: utterance_limit(config.max_asked, &config.speech),
            transcriptions: Arc::new(TranscriptionQueue::new()),
            upstream: Bulkhead::new(UPSTREAM_LIMITS),
            stream_counters: Arc::default(),
        })
    }

    /// Returns the node's record of the errors of outside services.
    #[doc(hidden)]
    pub const fn errors(&self) -> &ServiceErrors {
        &self.errors
    }

    /// Reports that a call's prompt cannot be loaded or played. `name` is its file or URL.
    pub fn prompt_failed(&self, call: CallId, name: &str, error: &dyn Display) {
        let service = Service::new(ServiceKind::Prompt, &name);
        self.errors.report(&service, Some(call), error);
    }

    /// Reports that a prompt is playing, so that `callring status` no longer lists it as failing.
    pub fn prompt_started(&self, name: &str) {
        let service = Service::new(ServiceKind::Prompt, &name);
        self.errors.succeeded(&service, Instant::now());
    }

    /// Reports a recording that will not be delivered, although its task returns no error.
    pub fn recording_failed(&self, call: CallId, error: &dyn Display) {
        self.errors
            .report(&self.recording_service(), Some(call), error);
    }

    /// Reports that audio cannot be recorded. The destination of uploads has no part in that.
    pub fn recorder_failed(&self, call: CallId, error: &dyn Display) {
        self.errors
            .report(&self.recorder_service(), Some(call), error);
    }

    /// Clears such an error if it is older than a successful recording, which `began` then.
    pub fn recorder_succeeded(&self, began: Instant) {
        self.errors.succeeded(&self.recorder_service(), began);
    }

    fn recorder_service(&self) -> Service {
        Service::new(ServiceKind::Recording, &self.config.settings.name).described_as("recording")
    }

    /// Returns an event or a response for logs and watchers. The passwords in a TwiML application's
    /// JSON are hidden.
    fn without_passwords<'a>(&self, json: &'a str) -> Cow<'a, str> {
        match self.twiml {
            Some(_) => hide_passwords(json),
            None => Cow::Borrowed(json),
        }
    }

    /// Returns the body of an application's response for an error message, or a placeholder if it
    /// may contain a transcript that must not be logged.
    fn quotable_body<'a>(&self, body: &'a [u8]) -> &'a [u8] {
        if self.config.speech.is_confidential() && !body.is_empty() {
            b"(hidden without `log_transcripts`)"
        } else {
            body
        }
    }

    fn recording_service(&self) -> Service {
        match &self.config.recordings {
            Some(url) => Service::new(ServiceKind::Recording, url),
            None => Service::new(ServiceKind::Recording, &self.config.settings.name),
        }
    }

    pub fn stats(&self) -> AppStats {
        let counters = locked(&self.delivery_counters).clone();
        let mut stats = AppStats {
            app: self.config.settings.name,
            counters,
            streams: locked(&self.stream_counters).clone(),
            workers: self.pool.local_capacities().len(),
            wrong_pins: self.pins.wrong.load(Relaxed),
            pin_refusals: self.pins.refused.load(Relaxed),
            ..AppStats::default()
        };

        for destination in self.cdr.iter().chain([&self.events]) {
            let load = destination.limit.load();
            stats.in_flight += load.in_flight;
            stats.waiting += load.waiting;
            stats.urls_down += destination.endpoints.down_count();
        }
        stats
    }
}

impl RemoteApps {
    /// Creates the applications and reads their CA and secret files.
    ///
    /// # Errors
    /// The first file that is unusable.
    pub fn new(configs: &[RemoteConfig]) -> Result<Arc<Self>, String> {
        let tasks = Tasks::new();
        if let Some(config) = configs.first() {
            tasks.http_settings().replace(config.http.load()?);
        }
        Self::of_node(configs, &tasks)
    }

    /// Like [`RemoteApps::new`], with the service errors and HTTP settings of a node's `tasks`.
    pub fn of_node(configs: &[RemoteConfig], tasks: &Tasks) -> Result<Arc<Self>, String> {
        let apps = Arc::new(Self {
            registry: Mutex::default(),
            cluster_sync: ClusterSync::default(),
            capacity: Semaphore::new(RUNS_MAX),
            signals: ConcurrencyLimit::new(RUNS_MAX),
            callback_hosts: Bulkheads::new(BulkheadLimits::WEBHOOK_HOST),
            stream_capacity: OnceLock::new(),
        });
        apps.prepare_reload(configs, &BTreeSet::new(), tasks)?();
        Ok(apps)
    }

    /// Adds the tasks that the calls of webhook applications run to `tasks`.
    #[must_use]
    pub fn tasks(self: &Arc<Self>, tasks: Tasks) -> Tasks {
        let for_events = self.clone();
        let for_signals = self.clone();
        let for_uploads = self.clone();
        let for_refreshes = self.clone();
        let for_callbacks = self.clone();

        // A fenced task runs only while no other member may have taken its call over.
        tasks
            .fenced(&[DELIVER_EVENT, SEND_CALLBACK, SEND_SIGNAL])
            .with_service(DELIVER_EVENT, |_| None)
            .with_service(SEND_CALLBACK, |_| None)
            .with(SEND_CALLBACK, move |run| {
                twiml::send_callback(for_callbacks.clone(), run)
            })
            .with(REFRESH_EVENT, move |run| {
                std::future::ready(deliver::refresh_event(&for_refreshes, &run))
            })
            .with_service(DELIVER_RECORDING, move |run| {
                Some(for_uploads.recording_service(&run.task.payload))
            })
            .with(DELIVER_EVENT, move |run| {
                deliver::deliver_event(for_events.clone(), run)
            })
            .with(SEND_SIGNAL, move |run| {
                deliver::send_signal(for_signals.clone(), run)
            })
    }

    /// Returns the service to which the upload task with this payload posts.
    fn recording_service(&self, payload: &[u8]) -> Service {
        // The application's name is the first field in every version of the payload.
        let name = postcard::take_from_bytes::<&str>(payload).ok();
        match name.and_then(|(name, _)| self.app(name)) {
            Some(app) => app.recording_service(),
            None => Service::new(ServiceKind::Task, &DELIVER_RECORDING),
        }
    }

    pub fn set_stream_capacity(&self, capacity: Weak<dyn StreamCapacity>) {
        self.stream_capacity.get_or_init(|| capacity);
    }

    /// Returns the node, once it has started.
    pub fn node(&self) -> Option<&Node> {
        self.cluster_sync.node()
    }
}

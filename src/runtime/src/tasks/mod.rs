//! The registry of functions that durable tasks run, both built-in and an embedder's. A *durable
//! task* is an operation, such as an HTTP request, that the node performs at least once for an
//! application. Unlike the sans-IO core, these functions may wait, open connections and read
//! clocks. Results return to the core as bytes.

pub mod post;

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::app::{BoxError, HttpRequest, TaskRun};
use callring_proto::base::sort::DynSort as _;

use crate::http::{Client, SharedHttpSettings};
#[cfg(feature = "server")]
use crate::quality::QualityLedger;
use crate::service_errors::{Service, ServiceErrors, ServiceKind};
use crate::util::{BulkheadLimits, Bulkheads};

/// The result of a run: bytes for [`callring_proto::app::Event::Task`], or an error message.
#[doc(hidden)]
pub type TaskResult = Result<Bytes, String>;

type Function = dyn Fn(TaskRun) -> Pin<Box<dyn Future<Output = TaskResult> + Send>> + Send + Sync;

/// Returns the service that a run uses, or `None` if the function reports its errors itself.
type ServiceOf = dyn Fn(&TaskRun) -> Option<Service> + Send + Sync;

/// The task functions, by name.
#[derive(Clone, Default)]
pub struct Tasks {
    functions: HashMap<String, Arc<Function>>,
    /// For some functions, the service that their errors are reported under. The default is the
    /// function's own name.
    services: HashMap<&'static str, Arc<ServiceOf>>,
    /// The functions that are paused and dropped when their call may have another owner.
    fenced: Vec<&'static str>,
    errors: ServiceErrors,
    http: SharedHttpSettings,
    #[cfg(feature = "server")]
    quality: QualityLedger,
}

impl Tasks {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a registry with the functions of the HTTP tasks, such as `Task::post`. The built-in
    /// applications need them.
    #[must_use]
    pub fn builtin() -> Self {
        let mut tasks = Self::new();
        let client = tasks.http_client();
        let hosts = Arc::new(Bulkheads::new(BulkheadLimits::WEBHOOK_HOST));
        for name in [post::NAME, HttpRequest::FUNCTION] {
            let (client, hosts, errors) = (client.clone(), hosts.clone(), tasks.errors.clone());
            let function = move |run| {
                let kind = post::service(&run, &errors).kind;
                post::run(client.clone(), hosts.clone(), kind, run)
            };

            let errors = tasks.errors.clone();
            tasks = tasks
                .with(name, function)
                .with_service(name, move |run| Some(post::service(run, &errors)));
        }
        tasks
    }

    /// Adds a function, replacing any with the same name.
    ///
    /// Each run is spawned on the node's runtime and aborted at its timeout. A durable task runs at
    /// least once and sometimes twice, and all its runs have the same
    /// [`TaskRun::idempotency_key`]. The application receives an error as text.
    ///
    /// ```
    /// # mod callring { pub use {callring_proto::app::TaskRun, callring_runtime::tasks::Tasks}; }
    /// use callring::{TaskRun, Tasks};
    ///
    /// async fn read(run: TaskRun) -> std::io::Result<Vec<u8>> {
    ///     std::fs::read(String::from_utf8_lossy(&run.task.payload).as_ref())
    /// }
    ///
    /// let tasks = Tasks::builtin().with("read", read);
    /// ```
    #[must_use]
    pub fn with<R, B, E>(
        mut self,
        name: &str,
        function: impl Fn(TaskRun) -> R + Send + Sync + 'static,
    ) -> Self
    where
        R: Future<Output = Result<B, E>> + Send + 'static,
        B: Into<Bytes>,
        E: Into<BoxError>,
    {
        let function: Arc<Function> = Arc::new(move |run| {
            let future = function(run);
            Box::pin(async move {
                future
                    .await
                    .map(Into::into)
                    .map_err(|error| error.into().to_string())
            })
        });

        self.functions.insert(name.to_owned(), function);
        self
    }

    /// Sets the service under which the errors of the function `name` are reported.
    #[doc(hidden)]
    pub fn with_service(
        mut self,
        name: &'static str,
        service: impl Fn(&TaskRun) -> Option<Service> + Send + Sync + 'static,
    ) -> Self {
        self.services.insert(name, Arc::new(service));
        self
    }

    /// Makes these functions run only while the node may act for their call, and not while another
    /// member may have taken it over. They must tolerate being paused, dropped and restarted at any
    /// `await`. For other functions, this is checked only when they start.
    #[doc(hidden)]
    #[must_use]
    pub fn fenced(mut self, names: &[&'static str]) -> Self {
        self.fenced.extend(names);
        self
    }

    pub(crate) fn is_fenced(&self, run: &TaskRun) -> bool {
        self.fenced.contains(&&*run.task.name)
    }

    /// Returns the service that a run uses, or `None` if its function reports its errors itself.
    pub(crate) fn service(&self, run: &TaskRun) -> Option<Service> {
        match self.services.get(&*run.task.name) {
            Some(service) => service(run),
            None => Some(Service::new(ServiceKind::Task, &run.task.name)),
        }
    }

    /// Returns the record of service errors of the node that runs these tasks.
    #[doc(hidden)]
    pub const fn errors(&self) -> &ServiceErrors {
        &self.errors
    }

    /// Returns the audio quality of the calls of the node that runs these tasks.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub const fn quality(&self) -> &QualityLedger {
        &self.quality
    }

    /// Returns the HTTP settings of the node that runs these tasks.
    #[doc(hidden)]
    pub const fn http_settings(&self) -> &SharedHttpSettings {
        &self.http
    }

    /// Creates a client with the node's HTTP settings, which allows plain HTTP.
    #[doc(hidden)]
    pub fn http_client(&self) -> Client {
        Client::new(true).with_settings(&self.http)
    }

    /// Returns the future of one run, or `None` if no function has the task's name.
    pub(crate) fn begin(
        &self,
        run: TaskRun,
    ) -> Option<impl Future<Output = TaskResult> + Send + use<>> {
        let function = self.functions.get(&run.task.name)?;
        Some(function(run))
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<&String> = self.functions.keys().collect();
        names.dyn_sort();
        f.debug_list().entries(names).finish()
    }
}

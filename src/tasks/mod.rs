//! The registry of functions that durable tasks run, both built-in and an embedder's. Unlike the
//! core, they may wait, open connections and read clocks. Results return to the core as bytes.

pub mod post;

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::app::{BoxError, TaskRun};

/// The result of a run: bytes for [`callring_proto::app::Event::Task`], or an error message.
#[doc(hidden)] // public in earlier releases
pub type TaskResult = Result<Bytes, String>;

type Function = dyn Fn(TaskRun) -> Pin<Box<dyn Future<Output = TaskResult> + Send>> + Send + Sync;

/// The task functions, by name.
#[derive(Clone, Default)]
pub struct Tasks {
    functions: HashMap<String, Arc<Function>>,
}

impl Tasks {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a registry with the function that the built-in applications use: [`post`].
    #[must_use]
    pub fn builtin() -> Self {
        let client = crate::http::Client::new(true);
        Self::new().with(post::NAME, move |run| post::run(client.clone(), run))
    }

    /// Adds a function, replacing any with the same name.
    ///
    /// Each run is spawned on the node's runtime and aborted at its timeout. A durable task runs at
    /// least once and sometimes twice: [`TaskRun::number`] and [`TaskRun::epoch`] tell the runs
    /// apart. The application receives an error as text.
    ///
    /// ```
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
            let done = function(run);
            Box::pin(async move {
                let done = done.await;
                done.map(Into::into)
                    .map_err(|reason| reason.into().to_string())
            })
        });
        self.functions.insert(name.to_owned(), function);
        self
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
        names.sort();
        f.debug_list().entries(names).finish()
    }
}

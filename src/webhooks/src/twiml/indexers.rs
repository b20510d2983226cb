//! Maintains the index of each TwiML application's storage, as reloads add and replace them.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_proto::cluster::view::View;
use callring_runtime::util::JoinSetExt as _;
use tokio::task::JoinSet;

use super::archive::Archive;
use crate::RemoteApp;

/// The task that completes the index of one archive. Dropping it ends the task.
struct Indexer {
    archive: Arc<Archive>,
    _task: JoinSet<()>,
}

impl Indexer {
    fn start(archive: &Arc<Archive>) -> Self {
        let mut task = JoinSet::new();
        task.spawn_boxed(archive.clone().complete_index());
        Self {
            archive: archive.clone(),
            _task: task,
        }
    }
}

/// The indexers, by the name of their application.
#[derive(Default)]
pub(crate) struct Indexers(BTreeMap<&'static str, Indexer>);

impl Indexers {
    /// Runs one indexer for the archive of each of `apps`, and passes `view` to those archives.
    pub(crate) fn update(&mut self, apps: &[Arc<RemoteApp>], view: &View) {
        let mut previous = std::mem::take(&mut self.0);
        for app in apps {
            let Some(archive) = app.twiml.as_ref().and_then(|twiml| twiml.storage.as_ref()) else {
                continue;
            };
            archive.on_view(view);

            let name = app.config.settings.name;
            let running = previous.remove(name);
            let running = running.filter(|indexer| Arc::ptr_eq(&indexer.archive, archive));
            let indexer = running.unwrap_or_else(|| Indexer::start(archive));
            self.0.insert(name, indexer);
        }
    }
}

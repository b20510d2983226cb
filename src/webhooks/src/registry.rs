//! Finds a node's applications by name, and replaces them at a reload.
//!
//! A [`RemoteApp`] never changes its settings. A reload installs a successor, which the next event
//! of each call uses. A stream or a room keeps the instance with which it has started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use callring_runtime::tasks::Tasks;
use callring_runtime::util::locked;

use crate::config::RemoteConfig;
use crate::signing::Secrets;
use crate::{RemoteApp, RemoteApps};

type AppsByName = BTreeMap<&'static str, Arc<RemoteApp>>;

#[derive(Default)]
pub(crate) struct Registry {
    configured: AppsByName,
    /// The applications that a reload has removed, which still serve their running calls. Their
    /// files may be gone, and are not read again.
    removed: AppsByName,
}

impl Registry {
    fn install(&mut self, configured: AppsByName) {
        self.removed.append(&mut self.configured);
        self.removed
            .retain(|name, _| !configured.contains_key(name));
        self.configured = configured;
    }
}

impl RemoteApp {
    /// Takes over the workers, watchers, counters and running deliveries of `previous`.
    fn succeed(mut self, previous: &Self) -> Self {
        self.events.limit.share_runs(&previous.events.limit);
        if let Some((cdr, previous)) = self.cdr.as_mut().zip(previous.cdr.as_ref()) {
            cdr.limit.share_runs(&previous.limit);
        }
        // The streams of `previous` must follow a rotation too.
        self.outlet.secrets = previous.outlet.secrets.clone();

        Self {
            pool: previous.pool.clone(),
            workers_health: previous.workers_health.clone(),
            watchers: previous.watchers.clone(),
            advertisements: previous.advertisements.clone(),
            delivery_counters: previous.delivery_counters.clone(),
            pins: previous.pins.clone(),
            transcriptions: previous.transcriptions.clone(),
            stream_counters: previous.stream_counters.clone(),
            ..self
        }
    }
}

impl RemoteApps {
    /// Returns the configured applications.
    pub fn apps(&self) -> impl Iterator<Item = Arc<RemoteApp>> + use<> {
        Vec::from_iter(locked(&self.registry).configured.values().cloned()).into_iter()
    }

    /// Returns the configured and the removed applications.
    pub(crate) fn all_apps(&self) -> Vec<Arc<RemoteApp>> {
        let registry = locked(&self.registry);
        let all = registry
            .configured
            .values()
            .chain(registry.removed.values());
        all.cloned().collect()
    }

    /// Returns the application with this name, even if a reload has removed it.
    #[must_use]
    pub fn app(&self, name: &str) -> Option<Arc<RemoteApp>> {
        let registry = locked(&self.registry);
        let found = registry.configured.get(name);
        found.or_else(|| registry.removed.get(name)).cloned()
    }

    /// Reads the files of `configs`, and returns a closure that makes them the configured
    /// applications. One that exists and is not in `changed` gets only its secrets again.
    ///
    /// # Errors
    /// The first file that is unusable.
    pub fn prepare_reload<'a>(
        &'a self,
        configs: &[RemoteConfig],
        changed: &BTreeSet<&'static str>,
        tasks: &Tasks,
    ) -> Result<impl FnOnce() + use<'a>, String> {
        let mut prepared = Vec::new();
        for config in configs {
            let name = config.settings.name;
            let app = match self.app(name) {
                Some(app) if !changed.contains(name) => app,
                Some(previous) => Arc::new(RemoteApp::new(config, tasks)?.succeed(&previous)),
                None => Arc::new(RemoteApp::new(config, tasks)?),
            };
            prepared.push((app, Secrets::read(config)?));
        }

        Ok(move || {
            let mut configured = BTreeMap::new();
            for (app, secrets) in prepared {
                *locked(&app.outlet.secrets) = secrets;
                configured.insert(app.config.settings.name, app);
            }
            locked(&self.registry).install(configured);
            self.cluster_sync.changed.notify_one();
        })
    }
}

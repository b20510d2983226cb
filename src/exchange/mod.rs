//! The shell of applications in any language: how their calls' questions reach them.
//!
//! | file | what lives there |
//! |---|---|
//! | `outlet` | requests in an application's name, signed |
//!
//! May use the node's public door. Must not know what an event or a command means.

mod outlet;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

pub use self::outlet::Outlet;
use crate::config::RemoteConfig;

/// All of a node's remote applications.
pub struct Exchange {
    apps: BTreeMap<&'static str, Arc<Application>>,
}

/// One of them.
pub struct Application {
    /// Its `[app.NAME]`.
    pub config: RemoteConfig,
    /// The way to its URLs.
    pub outlet: Outlet,
}

impl Exchange {
    /// Reads the files that are named.
    ///
    /// # Errors
    /// The first that is of no use.
    pub fn new(configs: &[RemoteConfig]) -> Result<Arc<Self>, String> {
        let mut apps = BTreeMap::new();
        for config in configs.iter().cloned() {
            let outlet = Outlet::new(&config)?;
            apps.insert(
                config.settings.name,
                Arc::new(Application { config, outlet }),
            );
        }
        Ok(Arc::new(Self { apps }))
    }

    /// The application of this name.
    #[must_use]
    pub fn app(&self, name: &str) -> Option<&Arc<Application>> {
        self.apps.get(name)
    }
}

/// What lies behind a lock here is whole after each statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time since 1970.
fn clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

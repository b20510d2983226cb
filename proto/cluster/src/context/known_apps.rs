//! Numbers the applications of a shard's calls, so that each call stores only a number.

use std::num::NonZeroU16;

use callring_base::app_version::AppVersion;

/// An entry of [`KnownApps`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppId(NonZeroU16);

/// The applications and state versions of the calls that this shard has owned. There are few, and
/// none is removed.
#[derive(Debug, Default)]
pub(crate) struct KnownApps(Vec<AppVersion>);

impl KnownApps {
    /// Returns the entry for an application, which is added if necessary. Returns `None` if the
    /// numbers are exhausted.
    pub(crate) fn id(&mut self, name: &str, version: u16) -> Option<AppId> {
        let is_same = |app: &AppVersion| app.version == version && *app.name == *name;
        let index = self.0.iter().position(is_same).unwrap_or(self.0.len());
        let id = NonZeroU16::new(u16::try_from(index + 1).ok()?)?;

        if index == self.0.len() {
            self.0.push(AppVersion::new(name, version));
        }
        Some(AppId(id))
    }

    pub(crate) fn get(&self, id: AppId) -> &AppVersion {
        &self.0[usize::from(id.0.get()) - 1]
    }
}

//! Logging macros whose target is `callring::MODULE`, whichever crate contains the module.
//!
//! Users' log filters and JSON pipelines name targets such as `callring::store::writer`. The
//! default target of `tracing` would begin with `callring_runtime` or `callring_media` instead.

pub use crate::{debug, error, info, trace, warn};

const ROOT: &[u8] = b"callring";

/// Returns a module's path from its first `::`.
const fn without_crate(module: &str) -> &[u8] {
    let mut path = module.as_bytes();
    while let [first, rest @ ..] = path
        && *first != b':'
    {
        path = rest;
    }
    path
}

/// Returns the length of a module's target.
#[must_use]
pub const fn target_len(module: &str) -> usize {
    ROOT.len() + without_crate(module).len()
}

/// Returns a module's target. `LEN` must be its [`target_len`].
#[must_use]
pub const fn target_bytes<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut target = [0; LEN];
    let (root, path) = target.split_at_mut(ROOT.len());
    root.copy_from_slice(ROOT);
    path.copy_from_slice(without_crate(module));
    target
}

/// Expands to the target of the calling module, as a constant.
#[macro_export]
macro_rules! log_target {
    () => {{
        const LEN: usize = $crate::log::target_len(module_path!());
        const BYTES: [u8; LEN] = $crate::log::target_bytes(module_path!());
        const TARGET: &str = match str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => panic!("a module path is UTF-8"),
        };
        TARGET
    }};
}

/// Like [`tracing::error!`].
#[macro_export]
macro_rules! error {
    ($($event:tt)*) => { ::tracing::error!(target: $crate::log_target!(), $($event)*) };
}

/// Like [`tracing::warn!`].
#[macro_export]
macro_rules! warn {
    ($($event:tt)*) => { ::tracing::warn!(target: $crate::log_target!(), $($event)*) };
}

/// Like [`tracing::info!`].
#[macro_export]
macro_rules! info {
    ($($event:tt)*) => { ::tracing::info!(target: $crate::log_target!(), $($event)*) };
}

/// Like [`tracing::debug!`].
#[macro_export]
macro_rules! debug {
    ($($event:tt)*) => { ::tracing::debug!(target: $crate::log_target!(), $($event)*) };
}

/// Like [`tracing::trace!`].
#[macro_export]
macro_rules! trace {
    ($($event:tt)*) => { ::tracing::trace!(target: $crate::log_target!(), $($event)*) };
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::{CapturedLog, assert_ends_with};

    #[test]
    fn target_names_the_module_below_callring() {
        let captured = CapturedLog::default();
        let writer = captured.clone();
        let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone());

        tracing::subscriber::with_default(subscriber.finish(), || super::warn!(calls = 2, "lost"));

        assert_ends_with(
            &captured.lines()[0],
            "WARN callring::log::tests: lost calls=2",
        );
    }
}

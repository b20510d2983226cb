//! Notifies systemd (`sd_notify(3)`), if it listens.

use sd_notify::NotifyState;
use tracing::warn;

/// Sends a notification. A failure is only logged, and the process keeps running.
pub(crate) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(
            %error,
            "cannot notify the service manager, which may consider this process hung"
        );
    }
}

//! Node shutdown: leaves the cluster, then stops the shards, then closes the fabric.
//!
//! Each step has a timeout, as does the whole sequence. Anything still running after that is
//! abandoned.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::NodeRuntime;
use crate::membership::control::Command;
use crate::shard::LocalInput;
use crate::util::{locked, spawn_blocking};

/// How long a shutdown first waits for the tasks of ended calls that no other member would run.
const FINAL_TASK_TIME: Duration = Duration::from_secs(2);
/// The timeout for the rest of the shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for announcing the leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for QUIC to send the leave announcement.
pub const LEAVE_FLUSH: Duration = Duration::from_millis(50);
/// How long a shard may take to finish the current pass of its loop and its last write to the
/// store.
const SHARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Shuts the node down, unless an earlier call has.
pub(crate) async fn shut_down(runtime: &NodeRuntime) {
    let mut stopping = runtime.stopping.lock().await;
    if std::mem::replace(&mut *stopping, true) {
        return;
    }

    let deadline = Instant::now() + FINAL_TASK_TIME;
    runtime.wait_for_final_tasks(deadline).await;

    if timeout(SHUTDOWN_TIMEOUT, stop_components(runtime))
        .await
        .is_err()
    {
        tracing::warn!("shutdown timed out; aborting the remaining work");
    }
    tracing::info!(name = runtime.name, "stopped");
}

async fn stop_components(runtime: &NodeRuntime) {
    let capture = locked(&runtime.capture).take();
    if let Some(capture) = capture {
        capture.finish().await;
    }
    if let Some(listeners) = runtime.listener_tasks.get() {
        listeners.close();
    }

    let (done, has_left) = oneshot::channel();
    if runtime.commands.send(Command::Leave(done)).await.is_ok() {
        let _ = timeout(LEAVE_TIMEOUT, has_left).await;
    }
    if runtime.fabric.is_some() {
        tokio::time::sleep(LEAVE_FLUSH).await;
    }

    for inbox in runtime.inboxes.iter() {
        let _ = timeout(SHARD_TIMEOUT, inbox.local.send(LocalInput::Stop)).await;
    }

    // Each shard writes its last changes to the store first.
    for inbox in runtime.inboxes.iter() {
        if timeout(SHARD_TIMEOUT, inbox.local.closed()).await.is_err() {
            tracing::error!("a shard did not stop in time; shutting down without it");
        }
    }

    if let Some(fabric) = &runtime.fabric {
        fabric.close().await;
    }

    let threads = std::mem::take(&mut *locked(&runtime.threads));
    for thread in threads {
        let joined = spawn_blocking(move || thread.join());
        let _ = timeout(SHARD_TIMEOUT, joined).await;
    }
}

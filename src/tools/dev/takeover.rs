//! Kills a call's owner, measures the takeover, and starts that node again.
//!
//! The takeover is measured by querying the call's owner at fixed intervals from the kill. The
//! first query that finds an owner gives the time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use callring_proto::app::BoxError;
use callring_proto::base::ids::CallId;
use callring_runtime::util::spawn_blocking;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep_until;

use super::journal::Journal;
use super::nodes::Nodes;
use crate::admin::Client;
use crate::admin::api::CallResponse;

/// The resolution of the measurement.
const STEP: Duration = Duration::from_millis(50);
/// The number of steps after which the measurement gives up.
const STEPS_MAX: u32 = 300;
/// The number of concurrent queries. A query reports the state at its start, but may wait a second
/// for the dead member, so the queries must overlap to keep the resolution.
const QUERIES_MAX: usize = 24;

/// Returns the live member that owns the call.
async fn owner(admin: &Client, key: CallId) -> Result<Option<String>, BoxError> {
    let found: CallResponse = admin.get_async(&format!("/v1/calls/{key}")).await?;
    let owned = found.copies.into_iter().find(|copy| copy.owned);
    Ok(owned.map(|copy| copy.member))
}

/// Returns the call's next owner, and how long after the kill it was first found.
async fn await_successor(
    admin: &Client,
    key: CallId,
    killed_at: Instant,
) -> Option<(String, Duration)> {
    let query = |step| async move {
        sleep_until((killed_at + STEP * step).into()).await;
        let elapsed = killed_at.elapsed();
        Some((owner(admin, key).await.ok()??, elapsed))
    };
    let results = stream::iter(1..=STEPS_MAX).map(query).buffered(QUERIES_MAX);
    results.filter_map(std::future::ready).boxed().next().await
}

/// Reports each step in the journal.
pub(super) async fn run(nodes: Arc<Nodes>, journal: &Journal, key: CallId) -> Result<(), BoxError> {
    let admin = nodes.admin()?;
    let killed = owner(&admin, key).await?.ok_or("the call has ended")?;
    let killed_at = nodes.kill(&killed)?;
    journal.add("failover", &format!("{killed} was killed with SIGKILL."));

    let result = match await_successor(&admin, key, killed_at).await {
        Some((successor, time)) => {
            format!(
                "{successor} took the call over from {killed} in {:.2} s.",
                time.as_secs_f64()
            )
        }
        None => "No node took the call over. It has ended, or was not answered yet.".to_owned(),
    };
    journal.add("failover", &result);

    let restarted = format!("{killed} is running again.");
    spawn_blocking(move || nodes.restart(&killed)).await??;
    journal.add("node", &restarted);
    Ok(())
}

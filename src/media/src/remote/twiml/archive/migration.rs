//! Adds what release 0.1.1 has stored to the index, which that release does not write.
//!
//! `index/ACCOUNT/progress` has the last key that has been added, and finally `complete`. It is
//! removed while such a member is in the cluster, and the work is repeated when that has left.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::super::storage::{KEYS_MAX, Result};
use super::{Archive, CONCURRENT_REQUESTS, Kind};
use crate::log;
use crate::node::Node;

/// The last release without the index. No earlier one has a storage.
const UNINDEXED_RELEASE: &str = "0.1.1";
const COMPLETE: &str = "complete";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// For how long a list waits for the index.
const WAIT: Duration = Duration::from_secs(8);

/// Returns whether a member's version, which may end with a commit, is that release.
fn is_unindexed(version: &str) -> bool {
    let rest = version.strip_prefix(UNINDEXED_RELEASE);
    rest.is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}

impl Archive {
    fn progress_key(&self) -> String {
        format!("index/{}/progress", self.account_sid)
    }

    /// Adds all resources to the index. If `is_final`, it continues where any member has stopped.
    pub(super) async fn migrate(&self, is_final: bool) -> Result<()> {
        let key = &self.progress_key();
        let mut after = String::new();
        if !is_final {
            self.storage.delete(key).await?;
        } else if let Some(progress) = self.storage.get(key).await? {
            after = String::from_utf8_lossy(&progress).into_owned();
        }
        if after == COMPLETE {
            return Ok(());
        }

        let mut count = 0;
        for kind in [Kind::Call, Kind::Recording] {
            let directory = kind.directory();
            if !after.starts_with(directory) {
                if after.as_str() > directory {
                    continue;
                }
                after.clear();
            }

            loop {
                let listed = self.storage.list(directory, &after, KEYS_MAX).await?;
                after = listed.keys.last().cloned().unwrap_or(after);
                let resources = self.read_all(listed.keys).await?;
                count += resources.len();

                let additions = stream::iter(resources)
                    .map(|resource| async move { self.add_to_index(&resource).await });
                let additions = additions.buffer_unordered(CONCURRENT_REQUESTS);
                additions.try_collect::<()>().await?;
                if !listed.has_more {
                    break;
                } else if is_final {
                    self.storage.put(key, after.clone().into()).await?;
                }
            }
        }

        if count > 0 {
            log::info!(count, "added stored calls and recordings to the index");
        }
        match is_final {
            true => self.storage.put(key, COMPLETE.into()).await,
            false => Ok(()),
        }
    }

    /// Keeps the index complete while the releases of the members change.
    pub(crate) async fn maintain_index(self: Arc<Self>, node: Node) {
        let mut views = node.watch_view();
        let has_earlier = || {
            let view = node.view();
            let mut members = view.live();
            members.any(|member| is_unindexed(&member.meta.version))
        };

        loop {
            let was_mixed = has_earlier();
            if let Err(error) = self.migrate(!was_mixed).await {
                self.report(&error);
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.is_indexed.send_replace(true);

            while has_earlier() == was_mixed {
                if views.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Waits briefly until the index has been built. Returns whether it has.
    pub async fn await_index(&self) -> bool {
        let mut is_indexed = self.is_indexed.subscribe();
        timeout(WAIT, is_indexed.wait_for(|is_indexed| *is_indexed))
            .await
            .is_ok()
    }
}

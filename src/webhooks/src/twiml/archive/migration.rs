//! Adds the calls and recordings that release 0.1.1 has stored to the [`index`](super::index). That
//! release writes no index entries.
//!
//! The work goes through the stored resources in the order of their keys. Its progress is kept as
//! *marks* in `index/ACCOUNT/progress/`: the name of each is the last key that has been indexed.
//! The objects are empty, so that neither a failed write nor concurrent writes of two members can
//! make them unreadable.
//!
//! While a member of that release is in the cluster, it stores more resources. The marks are then
//! removed, and the work is repeated once the member has gone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::node::Node;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::super::storage::{KEYS_MAX, Result};
use super::{Archive, CONCURRENT_REQUESTS, Kind};

/// The last release without the index. No earlier one has a storage.
const UNINDEXED_RELEASE: &str = "0.1.1";
/// The mark of a finished migration. It sorts after every other mark.
const COMPLETE: &str = "whole";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// For how long a list waits for the index.
const WAIT: Duration = Duration::from_secs(8);

/// Returns whether a member's version, which may end with a commit, is [`UNINDEXED_RELEASE`].
fn is_unindexed_release(version: &str) -> bool {
    let rest = version.strip_prefix(UNINDEXED_RELEASE);
    rest.is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}

impl Archive {
    fn progress_directory(&self) -> String {
        format!("index/{}/progress", self.account_sid)
    }

    /// Returns the furthest mark of any member, which is empty if there is none.
    async fn read_progress(&self) -> Result<String> {
        let keys = self.keys_below(&self.progress_directory()).await?;
        let mark = keys.last().and_then(|key| key.rsplit('/').next());
        // A mark has `-` in place of each slash of its key.
        Ok(mark.unwrap_or_default().replace('-', "/"))
    }

    async fn mark_progress(&self, mark: &str) -> Result<()> {
        let key = format!("{}/{}", self.progress_directory(), mark.replace('/', "-"));
        self.storage.put(&key, Bytes::new()).await
    }

    /// Adds all resources to the index. `is_final` means that no member of release 0.1.1 is live.
    /// The work then continues where any member has stopped, and leaves marks.
    pub(super) async fn migrate(&self, is_final: bool) -> Result<()> {
        let mut after = String::new();
        if is_final {
            after = self.read_progress().await?;
        } else {
            for key in self.keys_below(&self.progress_directory()).await? {
                self.storage.delete(&key).await?;
            }
        }
        if after == COMPLETE {
            return Ok(());
        }

        let mut count = 0;
        for kind in [Kind::Call, Kind::Recording] {
            let directory = kind.directory();
            // Skip a directory that precedes the mark, and start a later one at its beginning.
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
                    self.mark_progress(&after).await?;
                }
            }
        }

        if count > 0 {
            tracing::info!(count, "added stored calls and recordings to the index");
        }
        if is_final {
            self.mark_progress(COMPLETE).await
        } else {
            Ok(())
        }
    }

    /// Keeps the index complete while the releases of the members change.
    pub(crate) async fn maintain_index(self: Arc<Self>, node: Node) {
        let mut views = node.watch_view();
        let has_unindexed_member = || {
            let view = node.view();
            view.live()
                .any(|member| is_unindexed_release(&member.meta.version))
        };

        loop {
            let was_mixed = has_unindexed_member();
            if let Err(error) = self.migrate(!was_mixed).await {
                self.report(&error);
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.is_indexed.send_replace(true);

            while has_unindexed_member() == was_mixed {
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

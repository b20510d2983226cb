//! Adds the calls and recordings that release 0.1.1 has stored to the [`index`](super::index). That
//! release writes no index entries.
//!
//! The work goes through the stored resources in the order of their keys. Its progress is kept as
//! *marks* in `index/ACCOUNT/progress/`: the name of each is the last key that has been indexed.
//! The objects are empty, so that neither a failed write nor concurrent writes of two members can
//! make them unreadable.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};

use super::super::storage::{KEYS_MAX, Result};
use super::{Archive, CONCURRENT_REQUESTS, Kind};

/// The mark of a finished migration. It sorts after every other mark.
const COMPLETE: &str = "whole";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// For how long a list waits for the index.
const WAIT: Duration = Duration::from_secs(8);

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

    /// Adds all resources to the index, continuing where any member has stopped.
    pub(super) async fn migrate(&self) -> Result<()> {
        let mut after = self.read_progress().await?;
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
                }
                self.mark_progress(&after).await?;
            }
        }

        if count > 0 {
            tracing::info!(count, "added stored calls and recordings to the index");
        }
        self.mark_progress(COMPLETE).await
    }

    /// Completes the index, retrying until that succeeds.
    pub(crate) async fn complete_index(self: Arc<Self>) {
        while let Err(error) = self.migrate().await {
            self.report(&error);
            sleep(RETRY_INTERVAL).await;
        }
        self.errors.succeeded(&self.service, Instant::now());
        self.is_indexed.send_replace(true);
    }

    /// Waits briefly until the index has been built. Returns whether it has.
    pub async fn await_index(&self) -> bool {
        let mut is_indexed = self.is_indexed.subscribe();
        timeout(WAIT, is_indexed.wait_for(|is_indexed| *is_indexed))
            .await
            .is_ok()
    }
}

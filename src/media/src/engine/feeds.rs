//! The tasks that send the segments of long prompts to one engine, so that a later step can end
//! them.

use std::collections::BTreeMap;
use std::sync::Mutex;

use callring_proto::base::ids::CallId;
use callring_runtime::util::locked;
use tokio::sync::watch;

/// This member's feeds on one engine, by call and tag. A message on its channel ends a feed.
#[derive(Debug, Default)]
pub(crate) struct Feeds(pub(crate) Mutex<BTreeMap<(CallId, String), watch::Sender<()>>>);

impl Feeds {
    /// Ends the feed of a tag. It waits for a segment in flight, which the engine could otherwise
    /// execute after the next command.
    pub(crate) async fn end(&self, key: CallId, tag: &str) {
        let feed = locked(&self.0).remove(&(key, tag.to_owned()));
        if let Some(feed) = feed {
            feed.send_replace(());
            feed.closed().await;
        }
    }
}

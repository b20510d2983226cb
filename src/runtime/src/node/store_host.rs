//! Connects the store's recovery and writer to the rest of the node: its shards, its links to other
//! nodes (the [`Fabric`]) and the control task, which gossips its metadata.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::recovery::ActivityReport;
use callring_proto::cluster::recovery::RecoveryState;
use tokio::sync::mpsc;

use crate::membership::control::Command;
use crate::quic::{Fabric, FabricError};
use crate::shard::{LocalInput, ShardInbox};
use crate::stats::NodeCounters;
use crate::store::{Reporter, StoreHost, StoreInput};

/// The parts of a running node that its store uses.
pub(crate) struct NodeStoreHost {
    pub(crate) inboxes: Arc<[ShardInbox]>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) fabric: Weak<Fabric>,
    pub(crate) commands: mpsc::WeakSender<Command>,
}

#[async_trait]
impl StoreHost for NodeStoreHost {
    fn shards(&self) -> u16 {
        u16::try_from(self.inboxes.len()).unwrap_or(u16::MAX)
    }

    fn is_running(&self) -> bool {
        // The node holds a sender for as long as it exists.
        self.commands.strong_count() > 0
    }

    fn count_failure(&self) {
        self.counters.store_failures.increment();
    }

    async fn send(&self, shard: u16, input: StoreInput) {
        let inbox = &self.inboxes[usize::from(shard)].local;
        let _ = inbox.send(LocalInput::Store(input)).await;
    }

    fn blocking_send(&self, shard: u16, input: StoreInput) {
        let inbox = &self.inboxes[usize::from(shard)].local;
        let _ = inbox.blocking_send(LocalInput::Store(input));
    }

    async fn publish(&self, state: RecoveryState) {
        if let Some(commands) = self.commands.upgrade() {
            let update = Command::UpdateMetadata(Box::new(|meta| meta.recovery = state));
            let _ = commands.send(update).await;
        }
    }

    fn set_reporter(&self, reporter: Reporter) {
        if let Some(fabric) = self.fabric.upgrade() {
            fabric.set_store_reporter(reporter);
        }
    }

    async fn request_report(&self, member: NodeId) -> Result<ActivityReport, String> {
        let report = match self.fabric.upgrade() {
            Some(fabric) => fabric.request_store_report(member).await,
            None => Err(FabricError::NoLink),
        };
        report.map_err(|error| error.to_string())
    }
}

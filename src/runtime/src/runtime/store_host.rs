//! Connects the store's recovery and writer to the node's shards, fabric and control task.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::cold_start::ColdStartState;
use callring_proto::cluster::recovery::ActivityReport;
use tokio::sync::mpsc;

use super::control::Command;
use super::quic::{Fabric, FabricError};
use super::shard_loop::{LocalInput, ShardPort};
use super::stats::NodeCounters;
use crate::store::{Reporter, StoreHost, StoreInput};

/// The parts of a running node that its store uses.
pub(super) struct StorePorts {
    pub(super) ports: Arc<[ShardPort]>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) fabric: Weak<Fabric>,
    pub(super) commands: mpsc::WeakSender<Command>,
}

#[async_trait]
impl StoreHost for StorePorts {
    fn shards(&self) -> u16 {
        u16::try_from(self.ports.len()).unwrap_or(u16::MAX)
    }

    fn is_running(&self) -> bool {
        self.fabric.strong_count() > 0
    }

    fn count_failure(&self) {
        self.counters.store_failures.increment();
    }

    async fn send(&self, shard: u16, input: StoreInput) {
        let port = &self.ports[usize::from(shard)].local;
        let _ = port.send(LocalInput::Store(input)).await;
    }

    fn blocking_send(&self, shard: u16, input: StoreInput) {
        let port = &self.ports[usize::from(shard)].local;
        let _ = port.blocking_send(LocalInput::Store(input));
    }

    async fn publish(&self, state: ColdStartState) {
        if let Some(commands) = self.commands.upgrade() {
            let update = Command::UpdateMetadata(Box::new(|meta| meta.night = state));
            let _ = commands.send(update).await;
        }
    }

    fn set_reporter(&self, reporter: Reporter) {
        if let Some(fabric) = self.fabric.upgrade() {
            fabric.set_store_report(reporter);
        }
    }

    async fn request_report(&self, member: NodeId) -> Result<Option<ActivityReport>, String> {
        let report = match self.fabric.upgrade() {
            Some(fabric) => fabric.store_report(member).await,
            None => Err(FabricError::NoLink),
        };
        report.map_err(|error| error.to_string())
    }
}

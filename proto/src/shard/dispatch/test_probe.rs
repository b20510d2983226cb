//! Read-only access to a shard's local records and table sizes, for the simulator's invariant
//! checks and for `callring::testing`.

use std::any::Any;

use bytes::Bytes;
use callring_base::error::BoxError;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::{RecordStatus, TableSizes};
use callring_sip::dialog::{Dialog, DialogState};

use super::Shard;
use crate::shard::{shared_record, stored};

/// A local record with its state decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordProbe {
    /// The record's role and state in the replication protocol.
    pub status: RecordStatus,
    /// Whether the dialog has left the early state.
    pub confirmed: bool,
    /// The remote UA's last CSeq number.
    pub remote_seq: Option<u32>,
    /// The last local CSeq number.
    pub local_seq: u32,
    /// The number of outputs that this shard released while no live member held a replica.
    pub degraded_total: u64,
}

/// The sizes of a shard's tables, used to detect leaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTableSizes {
    /// Calls that run here.
    pub calls: usize,
    /// Indexed INVITE transactions.
    pub invites: usize,
    /// Deadlines of calls.
    pub deadlines: usize,
    /// Calls in setup.
    pub setups: usize,
    /// Pending control requests.
    pub control_requests: usize,
    /// Pending BYEs in unwanted dialogs.
    pub orphan_dialogs: usize,
    /// The sizes of the cluster layer's tables.
    pub cluster: TableSizes,
}

impl Shard {
    /// Returns the local record of `key`, decoded.
    #[must_use]
    pub fn probe(&self, key: CallId) -> Option<RecordProbe> {
        let (probe, _) = self.probe_dialog(key, |_| true)?;
        Some(probe)
    }

    /// Like [`Shard::probe`], for the dialog with this Call-ID and, if one is given, this remote
    /// tag. Also returns whether the dialog has ended.
    #[doc(hidden)]
    #[must_use]
    pub fn probe_leg(
        &self,
        key: CallId,
        call_id: &str,
        remote_tag: Option<&str>,
    ) -> Option<(RecordProbe, bool)> {
        self.probe_dialog(key, |dialog| {
            dialog.call_id == call_id && remote_tag.is_none_or(|tag| tag == dialog.remote_tag)
        })
    }

    fn probe_dialog(
        &self,
        key: CallId,
        is_wanted: impl Fn(&&Dialog) -> bool,
    ) -> Option<(RecordProbe, bool)> {
        let status = self.cx.cluster.records().status(key)?;
        let (record, _) = self.cx.cluster.records().get(key)?;
        let probe = |dialog: &Dialog| {
            let probe = RecordProbe {
                status,
                confirmed: dialog.stage != DialogState::Early,
                remote_seq: dialog.remote_seq,
                local_seq: dialog.local_seq,
                degraded_total: self.cx.cluster.stats().degraded,
            };
            (probe, dialog.stage == DialogState::Ended)
        };

        // A call that no other member could know has no encoded state yet.
        let is_unshared =
            record.bare_state().is_empty() && self.cx.cluster.owned(key).awaits_replica();
        if is_unshared && let Some(call) = self.calls.get(key) {
            return call
                .sip
                .legs()
                .map(|(_, leg)| leg.dialog())
                .find(is_wanted)
                .map(probe);
        }

        let state = stored::read_snapshot(&record.state).ok()?;
        state.sip.dialogs().find(is_wanted).map(probe)
    }

    /// Returns the application's state in the call `key`, decoded as after a takeover.
    ///
    /// # Errors
    /// If this shard has no such call, or cannot decode its state.
    pub fn app_state(&self, key: CallId) -> Result<Box<dyn Any + Send>, BoxError> {
        if let Some(call) = self.calls.get(key) {
            return Ok(call
                .app
                .decode(call.app.state_version(), &call.app_state())?);
        }

        let (record, _) = self.cx.cluster.records().get(key).ok_or("no such call")?;
        let call = stored::read_snapshot(&record.state)?;
        let app = self.cx.apps.named(&call.app);
        let app = app.ok_or_else(|| format!("this node has no application {}", call.app))?;
        Ok(app.decode(call.app_version, &call.app_state)?)
    }

    /// Returns the value of the shared record `name`, if this shard owns that record.
    #[must_use]
    pub fn shared_value(&self, name: &str, now: Instant) -> Option<Bytes> {
        shared_record::owned_value(&self.cx, name, now)
    }

    /// Like [`Shard::probe`], but without decoding the state.
    #[must_use]
    pub fn record_status(&self, key: CallId) -> Option<RecordStatus> {
        self.cx.cluster.records().status(key)
    }

    /// Returns every local record.
    pub fn record_statuses(&self) -> impl Iterator<Item = (CallId, RecordStatus)> + '_ {
        let keys = self.cx.cluster.records().iter().map(|(key, ..)| key);
        keys.filter_map(|key| Some((key, self.cx.cluster.records().status(key)?)))
    }

    /// Returns the current table sizes.
    #[must_use]
    pub fn table_sizes(&self) -> ShardTableSizes {
        let sizes = self.calls.sizes();
        ShardTableSizes {
            calls: sizes.calls,
            invites: sizes.invites,
            deadlines: sizes.deadlines,
            setups: sizes.setups,
            control_requests: self.control_requests.len(),
            orphan_dialogs: self.orphans.len(),
            cluster: self.cx.cluster.table_sizes(),
        }
    }
}

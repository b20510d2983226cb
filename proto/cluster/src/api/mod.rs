//! The parts of a [`Cluster`] through which the shard makes requests and queries. The dispatcher
//! has the inputs and outputs.
//!
//! A part that only reads borrows the tables that it needs. A part that makes changes borrows the
//! whole `Cluster`, because it runs the work that its changes queue for other handlers.

mod connectivity;
mod owned;
mod partition;
mod records;
mod routing;
mod setup;
mod store;

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
pub use connectivity::{Connectivity, ConnectivityMut, Outage};
pub use owned::{Owned, OwnedMut};
pub use records::{RecordStatus, Records};
pub use routing::Routing;
pub use setup::{Setup, SetupMut};
pub use store::Persistence;

use crate::dispatch::Cluster;
pub use crate::records::Gauges;
use crate::records::Role;
use crate::stats::Stats;

/// The sizes of a shard's cluster tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableSizes {
    /// Records that are owned, claimed or replicated here.
    pub records: usize,
    /// Entries without a record, which hold only a promised ballot or the mark of a dropped
    /// replica.
    pub bare: usize,
    /// Lookups and cached routes.
    pub lookups: usize,
    /// Calls for which another member's claim waits until this member has checked the owner.
    pub claims: usize,
    /// Shards of other members that have yet to confirm a permission to drop a replica.
    pub releases: usize,
    /// Calls that wait for a member to respond.
    pub waits: usize,
}

impl<HeldOutput> Cluster<HeldOutput> {
    /// Returns which members respond.
    #[must_use]
    pub fn connectivity(&self) -> Connectivity<'_, HeldOutput> {
        Connectivity { cx: &self.cx }
    }

    /// Probes members, and notes contact with endpoints.
    #[must_use]
    pub fn connectivity_mut(&mut self) -> ConnectivityMut<'_, HeldOutput> {
        ConnectivityMut { cluster: self }
    }

    /// Returns the local records.
    #[must_use]
    pub fn records(&self) -> Records<'_, HeldOutput> {
        Records {
            cx: &self.cx,
            records: &self.records,
            recovering: &self.recovering,
        }
    }

    /// Returns the status of a call that this member may own.
    #[must_use]
    pub fn owned(&self, key: CallId) -> Owned<'_, HeldOutput> {
        Owned {
            cx: &self.cx,
            records: &self.records,
            key,
        }
    }

    /// Changes a call that this member owns.
    #[must_use]
    pub fn owned_mut(&mut self, key: CallId) -> OwnedMut<'_, HeldOutput> {
        OwnedMut { cluster: self, key }
    }

    /// Routes messages to the owners of records.
    #[must_use]
    pub fn routing(&mut self) -> Routing<'_, HeldOutput> {
        Routing { cluster: self }
    }

    /// Returns the state of call setup.
    #[must_use]
    pub fn setup(&self) -> Setup<'_, HeldOutput> {
        Setup {
            cx: &self.cx,
            setup: &self.setup,
        }
    }

    /// Reserves and submits new calls.
    #[must_use]
    pub fn setup_mut(&mut self) -> SetupMut<'_, HeldOutput> {
        SetupMut { cluster: self }
    }

    /// Writes records to the store, and loads them.
    #[must_use]
    pub fn store(&mut self) -> Persistence<'_, HeldOutput> {
        Persistence { cluster: self }
    }

    /// Counts the records that have changed since the last count, up to `budget` of them. Returns
    /// the gauges, or `None` if the caller must call again.
    pub fn count_gauges(&mut self, budget: usize) -> Option<Gauges> {
        self.records.count_gauges(&self.cx, budget)
    }

    /// Returns the live members all of whose calls are adopted (PROTOCOL.md rule 34).
    pub fn failed_members(&mut self) -> Vec<MemberId> {
        self.maintenance().failed_members()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.cx.stats
    }

    /// Returns the sizes of the tables.
    #[must_use]
    pub fn table_sizes(&self) -> TableSizes {
        let all = self.records.iter().count();
        let bare = self
            .records
            .iter()
            .filter(|(_, entry)| matches!(entry.role, Role::None))
            .count();

        TableSizes {
            records: all - bare,
            bare,
            lookups: self.lookups.len(),
            claims: self.deferred_claims.len(),
            releases: self.cx.streams.releases.due(self.cx.view()),
            waits: self.cx.waiters.count(|_| true),
        }
    }

    /// Returns the number of outputs held for all calls.
    #[must_use]
    pub fn held_total(&self) -> usize {
        self.cx.held_outputs
    }

    /// Returns whether other members are so far behind that messages for named records should wait
    /// here. On the links they would delay the messages for calls.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        self.cx.is_congested() || self.lookups.has_named_backlog(&self.records)
    }

    /// Returns how long the message of the delivery that was just polled has waited in the cluster.
    #[must_use]
    pub fn delivery_wait(&self, now: Instant) -> Duration {
        self.cx.effects.delivery_wait(now)
    }
}

//! Draining: waits until the node has handed over its calls, registrations and connections.
//!
//! The shards, the node's worker threads, do the handover. This module polls their progress, and
//! hangs up calls that no member can take.
//!
//! A drain first waits for the calls, and then for the target refreshes that point endpoints at the
//! new owners. Registrations and client connections follow. These steps share one deadline.
//!
//! A *successor* is another live member that may take this node's calls. What happens without one
//! is decided by the [`Fallback`]. To *adopt* a call is to take it over without a request from an
//! endpoint, as happens to calls that were restored from the store or whose owner has failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::cluster::view::{MemberInfo, View};
use callring_proto::io::{CallFilter, CallState, ControlRequest, ControlResponse, Summary};
use tokio::time::{Instant, sleep, timeout_at};

use super::NodeRuntime;

/// How often drain progress is polled. Each poll visits every call.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node without a successor spends hanging up its calls.
const HANG_UP_TIME: Duration = Duration::from_secs(2);
/// How long a stopping node waits for its CDRs to be delivered.
const CDR_TIME: Duration = Duration::from_secs(2);
/// How long a node that is to hang up waits to adopt restored calls.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The signal that ends a call. See [`callring_proto::app::Signal`].
const HANG_UP: &[u8] = br#"{"hangup":{}}"#;
/// The time for gossip in both directions: the other members learn that this node is draining, and
/// this node learns that they are sending target refreshes.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);

/// The drain timed out with calls remaining. The node is still draining.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("calls left: {calls} ({in_setup} still in setup)")]
pub struct DrainTimeout {
    /// The number of calls that the node still owns.
    pub calls: u64,
    /// How many of those calls are not yet answered.
    pub in_setup: u64,
    /// The number of unresponsive shards. Their calls are not counted.
    pub unresponsive_shards: usize,
}

/// The calls that the node still owns, as counted in one poll of the shards.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RemainingCalls {
    calls: u64,
    /// How many of those calls are not yet answered.
    in_setup: u64,
    /// The shards that did not respond, and whose calls are therefore not counted.
    unresponsive_shards: usize,
}

impl RemainingCalls {
    /// Whether all shards have responded, and none of them owns a call.
    fn is_drained(self) -> bool {
        self.calls == 0 && self.in_setup == 0 && self.unresponsive_shards == 0
    }

    fn into_timeout(self) -> DrainTimeout {
        DrainTimeout {
            calls: self.calls,
            in_setup: self.in_setup,
            unresponsive_shards: self.unresponsive_shards,
        }
    }
}

/// What a stopping node does with its calls if it has no successor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fallback {
    /// Hang up without waiting for the calls to end. The operator has requested this.
    HangUp,
    /// Stop without waiting, and leave the calls in the store for the next start.
    KeepInStore,
    /// There is no store, so wait for the calls to end. At the deadline, hang up if no other member
    /// is live.
    WaitForEnd,
}

impl NodeRuntime {
    /// The current fallback. It changes if the operator requests a hang-up during a drain.
    fn fallback(&self) -> Fallback {
        if self.is_hang_up_requested.load(Ordering::Relaxed) {
            Fallback::HangUp
        } else if self.store.is_some() {
            Fallback::KeepInStore
        } else {
            Fallback::WaitForEnd
        }
    }

    /// Whether another member may take this node's calls. A member that is not `known`, because its
    /// metadata has not arrived yet, counts too.
    pub(crate) fn has_successor(&self) -> bool {
        let view = self.view();
        let may_take = |member: &MemberInfo| !member.known || member.takes_calls();
        view.live()
            .any(|member| member.id != view.me && may_take(member))
    }

    /// Drains before a stop, or applies the [`Fallback`] if there is no successor.
    pub(crate) async fn drain_to_stop(&self) -> Result<(), DrainTimeout> {
        if self.fallback() == Fallback::HangUp {
            self.wait_for_recovery().await;
        }

        tokio::select! {
            drained = self.drain(self.stop_timeout) => {
                // A drain counts only the calls that this node owns. Calls that were restored from
                // the store, or whose owner has failed, may still be waiting for adoption.
                if self.fallback() == Fallback::HangUp && !self.has_successor() {
                    self.hang_up().await;
                }
                drained
            }
            () = self.wait_for_early_stop() => {
                if self.fallback() == Fallback::KeepInStore {
                    self.log_stored_calls().await;
                } else {
                    self.hang_up().await;
                }
                Ok(())
            }
        }
    }

    /// Completes when there is no successor, and the fallback is not to wait for the calls to end.
    async fn wait_for_early_stop(&self) {
        loop {
            // Sleep before the first check too, which gives calls that are still ringing time to
            // get a record (their replicated and stored state).
            sleep(POLL_INTERVAL).await;
            if self.fallback() != Fallback::WaitForEnd && !self.has_successor() {
                return;
            }
        }
    }

    /// Logs how many calls are left to the store, and warns if the store has a problem.
    async fn log_stored_calls(&self) {
        let calls = self.remaining_calls().await.calls;
        match self.store.as_ref().and_then(|store| store.problem()) {
            None => tracing::info!(calls, "the calls stay in the store for a restart"),
            Some(problem) => {
                tracing::warn!(calls, why = problem, "these calls may not be restored");
            }
        }
    }

    /// Starts draining, and waits for up to `limit` until everything is handed over. If calls
    /// remain, a node that is alone and does not keep them in a store hangs them up. Any other node
    /// returns an error.
    pub(crate) async fn drain(&self, limit: Duration) -> Result<(), DrainTimeout> {
        let deadline = Instant::now() + limit;
        // Read the load first, because a handover can finish before the first poll.
        let owned = u64::from(self.counters.load());
        self.set_draining(true).await;

        let first = self.remaining_calls().await;
        let mut remaining = first;
        while !remaining.is_drained() {
            if Instant::now() >= deadline {
                return self.on_drain_timeout(remaining).await;
            }
            sleep_until_next_poll(deadline).await;
            remaining = self.remaining_calls().await;
        }

        if !first.is_drained() || owned > 0 {
            tracing::info!(calls = first.calls.max(owned), "drained");
            // Messages that have just arrived for those calls may still be in transit to their new
            // owners.
            sleep_until_next_poll(deadline).await;
            self.wait_for_target_refreshes(deadline).await;
        }

        self.hand_over_registrations(deadline).await;
        self.move_connections(deadline).await;
        Ok(())
    }

    /// Hangs up if neither a store nor another member can preserve the remaining calls. Otherwise
    /// returns them as an error.
    async fn on_drain_timeout(&self, remaining: RemainingCalls) -> Result<(), DrainTimeout> {
        if self.fallback() == Fallback::KeepInStore || !self.is_alone() {
            if let calls @ 1.. = self.sum_over_shards(|summary| summary.without_reader).await {
                tracing::warn!(
                    calls,
                    "no other member can read these calls; if this node stops and does not return \
                     within seconds, they are hung up"
                );
            }
            return Err(remaining.into_timeout());
        }

        self.hang_up().await;
        Ok(())
    }

    /// Waits for registrations to be handed over. Any that remain would have only one replica,
    /// possibly on the member that stops next.
    async fn hand_over_registrations(&self, deadline: Instant) {
        let users = self
            .wait_for_zero(Summary::registrations_left, deadline)
            .await;
        if users > 0 {
            tracing::warn!(
                users,
                "stopping before all registrations were handed over; their replicas take over"
            );
        }
    }

    /// Waits while client connections are closed at a limited rate, which avoids a reconnection
    /// storm on the other members.
    async fn move_connections(&self, deadline: Instant) {
        // `has_other_serving_member` is true if another live member is not draining.
        if !self.views.borrow().has_other_serving_member() {
            return; // no other member to reconnect to
        }

        let connections = |summary: &Summary| summary.connections_left;
        let remaining = self.sum_over_shards(connections).await;
        if remaining == 0 {
            return;
        }

        tracing::info!(
            connections = remaining,
            "closing client connections so that endpoints reconnect to other members"
        );
        let remaining = self.wait_for_zero(connections, deadline).await;
        if remaining > 0 {
            tracing::warn!(
                connections = remaining,
                "stopping before all client connections were moved; `stop_timeout_s` must be at \
                 least 5 + connections / `move_rate`"
            );
        }

        // The connections' last messages are still being forwarded.
        sleep_until_next_poll(deadline).await;
    }

    /// Waits briefly until the CDR sinks have confirmed all CDRs. Sinks that report an error are
    /// not waited for.
    pub(crate) async fn wait_for_cdrs(&self) {
        let pending = |summary: &Summary| {
            summary
                .outcomes
                .cdr_sinks
                .iter()
                .filter(|sink| sink.error.is_none())
                .map(|sink| sink.pending)
                .sum()
        };
        self.wait_for_zero(pending, Instant::now() + CDR_TIME).await;
    }

    /// Waits for the tasks of ended calls that no other member would run, up to the deadline.
    pub(crate) async fn wait_for_final_tasks(&self, deadline: Instant) {
        let uncovered = |summary: &Summary| summary.outcomes.final_tasks_uncovered;
        let _ = timeout_at(deadline, self.wait_for_zero(uncovered, deadline)).await;
    }

    /// Waits until `gauge` is zero or the deadline passes. Returns its last value.
    async fn wait_for_zero(&self, gauge: fn(&Summary) -> u64, deadline: Instant) -> u64 {
        loop {
            let remaining = self.sum_over_shards(gauge).await;
            if remaining == 0 || Instant::now() >= deadline {
                return remaining;
            }
            sleep_until_next_poll(deadline).await;
        }
    }

    async fn sum_over_shards(&self, gauge: fn(&Summary) -> u64) -> u64 {
        let responses = self.query_shards(ControlRequest::Summary).await;
        responses
            .into_iter()
            .map(|response| match response {
                ControlResponse::Summary(summary) => gauge(&summary),
                _ => 0,
            })
            .sum()
    }

    /// Whether no other member is live. A node may lack a successor without being alone, for
    /// example if the others are draining too.
    fn is_alone(&self) -> bool {
        self.views.borrow().live().count() < 2
    }

    /// Waits until the store's records are restored, and this node has adopted the calls for which
    /// it is next in line. A drain ignores calls that this node does not own, so they would
    /// otherwise stay in the store.
    async fn wait_for_recovery(&self) {
        let deadline = Instant::now() + self.stop_timeout;
        while self.is_recovering().await && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }

        // A node that does not reach a majority of the members adopts no calls, so this wait has a
        // short limit of its own.
        let deadline = deadline.min(Instant::now() + ADOPTION_TIMEOUT);
        while self.has_calls_to_adopt().await && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether this node is next in line for calls that it does not own yet.
    async fn has_calls_to_adopt(&self) -> bool {
        let owned_or_next = self.live_calls().await.len() as u64;
        owned_or_next > self.remaining_calls().await.calls
    }

    /// Ends the calls that no member takes over.
    async fn hang_up(&self) {
        let deadline = Instant::now() + HANG_UP_TIME;
        let mut signalled = BTreeSet::new();

        loop {
            // Calls can still arrive from members that are stopping too.
            let mut keys = self.live_calls().await;
            // Each call is signalled only once.
            keys.retain(|key| signalled.insert(*key));
            if !keys.is_empty() {
                tracing::warn!(
                    calls = keys.len(),
                    "no other node can take over the remaining calls, so they are hung up"
                );
            }

            for key in keys {
                let body = Bytes::from_static(HANG_UP);
                let signal = self.query_shards(ControlRequest::Signal { key, body });
                if timeout_at(deadline, signal).await.is_err() {
                    break;
                }
            }

            // Stay for the whole time: a BYE may need a retransmission, or another member may be
            // sending its own BYEs through this node.
            if signalled.is_empty() || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        let calls = self.live_calls().await.len();
        if calls > 0 || self.is_recovering().await {
            tracing::warn!(calls, "stopping before every call has been hung up");
        }
    }

    /// Whether the store has records that are neither restored nor dropped yet.
    async fn is_recovering(&self) -> bool {
        let Some(store) = &self.store else {
            return false;
        };
        self.remaining_calls().await.unresponsive_shards > 0 || store.pending() > 0
    }

    /// The calls that have not ended, and that this node owns or is next in line to own.
    async fn live_calls(&self) -> Vec<CallId> {
        let filter = CallFilter {
            limit: usize::MAX,
            ..CallFilter::default()
        };
        let responses = self
            .query_shards(ControlRequest::Calls(Box::new(filter)))
            .await;

        responses
            .into_iter()
            .filter_map(|response| match response {
                ControlResponse::Calls(calls) => Some(calls),
                _ => None,
            })
            .flatten()
            .filter(|call| call.state != CallState::Ending)
            .map(|call| call.key)
            .collect()
    }

    /// Waits until the new owners have sent target refreshes to endpoints that know only this
    /// node's address. Until then, this node forwards those endpoints' messages.
    async fn wait_for_target_refreshes(&self, deadline: Instant) {
        let mut views = self.views.clone();
        let all_refreshed = |view: &Arc<View>| {
            !view
                .live()
                .any(|member| member.id != view.me && member.meta.is_notifying_endpoints)
        };
        if self.is_alone() || !self.has_node_scoped_address {
            return;
        }

        sleep(GOSSIP_DELAY.min(deadline - Instant::now())).await;
        if timeout_at(deadline, views.wait_for(all_refreshed))
            .await
            .is_err()
        {
            tracing::warn!(
                "stopping before all endpoints in calls were sent their new owner's address"
            );
        }
    }

    /// Counts the calls that the node still owns.
    async fn remaining_calls(&self) -> RemainingCalls {
        let responses = self.query_shards(ControlRequest::Summary).await;
        let mut remaining = RemainingCalls {
            calls: 0,
            in_setup: 0,
            unresponsive_shards: self.inboxes.len().saturating_sub(responses.len()),
        };
        for response in responses {
            if let ControlResponse::Summary(summary) = response {
                remaining.calls += summary.calls_owned;
                remaining.in_setup += summary.in_setup;
            }
        }
        remaining
    }
}

/// Sleeps for [`POLL_INTERVAL`], or until `deadline` if that is sooner.
async fn sleep_until_next_poll(deadline: Instant) {
    sleep(POLL_INTERVAL.min(deadline - Instant::now())).await;
}

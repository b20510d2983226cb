//! Schedules target refreshes (SIP.md S1.2) after a takeover, or when the address that a UA was
//! given has failed or is draining. A target refresh is the re-INVITE or UPDATE that gives the UA
//! our new Contact. Refreshes are paced to avoid a burst.
//!
//! When an address is lost, all calls are scanned in batches, one segment of the hash ring after
//! another. A leg that needs a refresh is then queued in the [`RefreshWindow`], which decides when
//! it is sent. If the address has failed, [`SecondRefreshes`] repeats the refresh later.

use std::collections::BTreeSet;

use callring_base::ids::CallId;
use callring_base::map::RING_SEGMENTS;
use callring_base::time::{Duration, Instant};
use callring_cluster::view::{MemberInfo, View};
use callring_sip::dialog::DialogState;
use callring_sip::effect::LegId;
use callring_sip::leg::Leg;

use super::refresh_window::RefreshWindow;
use super::second_refresh::{SecondRefreshes, has_pending_refresh};
use super::table::CallTable;
use crate::shard::call_state::ActiveCall;
use crate::shard::common::earliest;
use crate::shard::context::ShardContext;
use crate::shard::transport::AddressStatus;

/// The delay before the first refresh, so that the UA's own pending request is served first.
const REFRESH_DELAY: Duration = Duration::from_millis(200);

/// The delay if an INVITE is unfinished. The previous owner's INVITE, or the 2xx to the UA's, is
/// retransmitted meanwhile, which avoids two concurrent offers.
const PENDING_INVITE_DELAY: Duration = Duration::from_secs(2);

/// The delay with which a queued refresh is planned in its leg. It is never reached: the window
/// sets the real time.
const PLACEHOLDER_DELAY: Duration = Duration::from_hours(24);

/// The calls checked per batch after an address has gone, and the pause between batches.
pub(super) const BATCH: usize = 512;
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// Why a leg may need a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefreshReason {
    /// The address that the UA was given has gone, or may go.
    AddressLost,
    /// An offer of the previous owner is outstanding.
    OfferPending,
    /// The UA was disconnected, or all members were down, so it may have hung up meanwhile
    /// (FLOWS.md F4.5).
    Returned,
}

/// Finds the calls that need a target refresh, and paces the refreshes.
#[derive(Debug)]
pub(crate) struct TargetRefreshes {
    /// The calls to check, whose UAs may have lost the address that they were given.
    candidates: Vec<CallId>,
    /// The next segment of the hash ring to scan for candidates. `RING_SEGMENTS` if no scan is
    /// running.
    next_segment: u8,
    /// When the next batch is due.
    next_batch: Instant,
    /// The calls whose refresh a draining member is waiting for.
    awaited_by_drain: BTreeSet<CallId>,
    /// The changes of a virtual IP's holder that have been scanned for.
    holder_changes: u64,
    pub(super) window: RefreshWindow,
    pub(super) second_refreshes: SecondRefreshes,
}

impl TargetRefreshes {
    pub(crate) fn new() -> Self {
        Self {
            candidates: Vec::new(),
            next_segment: RING_SEGMENTS,
            next_batch: Instant::START,
            awaited_by_drain: BTreeSet::new(),
            holder_changes: 0,
            window: RefreshWindow::default(),
            second_refreshes: SecondRefreshes::new(),
        }
    }

    /// Returns whether a draining member is waiting for refreshes.
    pub(crate) fn has_refreshes_for_drain(&self) -> bool {
        !self.awaited_by_drain.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        earliest([
            self.batch_deadline(),
            self.window.next_deadline(),
            self.second_refreshes.next_deadline(),
        ])
    }

    fn batch_deadline(&self) -> Option<Instant> {
        let is_finished = self.candidates.is_empty() && self.next_segment == RING_SEGMENTS;
        if is_finished {
            None
        } else {
            Some(self.next_batch)
        }
    }

    /// Starts a scan if a member has gone, begun to drain or restarted with other addresses, or a
    /// virtual IP has moved. Takeovers do not cover all cases: a call that was handed over keeps
    /// its former owner's address.
    pub(crate) fn on_view(&mut self, cx: &ShardContext, before: &View, now: Instant) {
        let view = &cx.node.view;
        let has_lost_address = before.live().any(|info| {
            view.node(info.id.node).is_none_or(|after| {
                AddressStatus::of_member(after) < AddressStatus::of_member(info)
                    || !info.meta.sip.iter().all(|url| after.meta.sip.contains(url))
            })
        });

        let is_draining =
            |info: &MemberInfo| AddressStatus::of_member(info) == AddressStatus::Draining;
        if !view.live().any(is_draining) {
            self.awaited_by_drain.clear(); // no member is draining
        }

        let changes = cx.transport.holders.changes();
        let has_holder_changed = std::mem::replace(&mut self.holder_changes, changes) != changes;
        if has_lost_address || has_holder_changed {
            self.rescan(now);
        }
    }

    /// Restarts the scan of all calls whose UAs may use another member's address.
    pub(crate) fn rescan(&mut self, now: Instant) {
        self.candidates.clear();
        self.next_segment = 0;
        self.next_batch = now;
    }

    /// Returns the next batch of calls to check, if it is due.
    pub(crate) fn take_due(&mut self, calls: &CallTable, now: Instant) -> Vec<CallId> {
        if self.batch_deadline().is_none_or(|at| at > now) {
            return Vec::new();
        }

        self.next_batch = now + BATCH_PAUSE;
        while self.candidates.len() < BATCH && self.next_segment < RING_SEGMENTS {
            self.candidates
                .extend(calls.address_check_candidates_in(self.next_segment));
            self.next_segment += 1;
        }

        let batch_start = self.candidates.len().saturating_sub(BATCH);
        self.candidates.split_off(batch_start)
    }

    /// Puts a batch back that cannot be checked yet, and delays the scan.
    pub(super) fn postpone(&mut self, batch: Vec<CallId>, now: Instant) {
        self.candidates.extend(batch);
        self.next_batch = now + REFRESH_DELAY;
    }

    /// Returns whether the leg is queued because its address has failed, and needs nothing else.
    /// Scheduling it again would move it to the end of the queue.
    pub(super) fn is_queued(&self, key: CallId, id: LegId, leg: &Leg) -> bool {
        leg.has_refresh()
            && !leg.is_unacked()
            && self.second_refreshes.is_waiting(key, id)
            && self.window.contains((key, id))
    }

    /// Schedules a refresh on `leg` if it needs one.
    pub(crate) fn schedule(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        id: LegId,
        leg: &mut Leg,
        reason: RefreshReason,
        now: Instant,
    ) {
        let dialog = leg.dialog();
        let status = cx.flows(key).address_status(dialog);
        // A UA that sent no Allow may end the call on an unexpected request. Do not risk one while
        // its address still forwards.
        let may_reject_refresh = status == AddressStatus::Draining && dialog.peer_allow.is_none();
        let must_replace_address = status < AddressStatus::Live
            && !may_reject_refresh
            && cx.flows(key).node_scoped_flow(dialog).is_some();
        // The leg uses a connection that another member has opened to a server (`is_ours`). The
        // server may treat that connection's source port as our address.
        let has_new_port = dialog.flow.is_ours()
            && dialog.flow.ingress != cx.node.me().node
            && !cx.flows(key).virtual_ip().is_source_of(&dialog.flow)
            && cx.flows(key).keeps_transport_to(dialog.flow.remote);

        let is_needed = reason != RefreshReason::AddressLost
            || must_replace_address
            || has_new_port
            || leg
                .refresher()
                .is_some_and(|refresher| refresher.is_overdue(now));
        if dialog.stage != DialogState::Confirmed || !is_needed {
            return;
        }

        let unsettled = reason == RefreshReason::OfferPending || leg.is_unacked();
        let not_before = now
            + if unsettled {
                PENDING_INVITE_DELAY
            } else {
                REFRESH_DELAY
            };
        if status == AddressStatus::Draining {
            self.awaited_by_drain.insert(key);
        } else if must_replace_address && !leg.is_subscription() {
            self.second_refreshes.add(key, id);
        }

        self.enqueue((key, id), leg, not_before);
        if must_replace_address && reason == RefreshReason::OfferPending {
            // Unlike an UPDATE, a re-INVITE is rejected and retried while the last one is pending.
            leg.refresh_with_offer();
        }
    }

    /// Schedules the second refresh, unless a pending one serves the same purpose. A disconnected
    /// UA is refreshed when it returns.
    pub(super) fn schedule_second(&mut self, id: (CallId, LegId), leg: &mut Leg, now: Instant) {
        let confirmed = leg.dialog().stage == DialogState::Confirmed;
        if confirmed && !has_pending_refresh(leg) && !leg.is_disconnected() {
            self.enqueue(id, leg, now + REFRESH_DELAY);
        }
    }

    fn enqueue(&mut self, id: (CallId, LegId), leg: &mut Leg, not_before: Instant) {
        self.window.push(id, leg.dialog().flow.remote, not_before);
        leg.plan_refresh(not_before + PLACEHOLDER_DELAY);
    }

    /// Updates the state after a call has run: frees the window slots of its finished refreshes,
    /// starts the timers of its second refreshes, and stops waiting for it once nothing is left.
    pub(crate) fn update(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        call: &ActiveCall,
        now: Instant,
    ) {
        self.second_refreshes.update(key, &call.sip, now);

        // The response to a NOTIFY is not tracked, so its slots expire.
        let is_running = |leg: &Leg| has_pending_refresh(leg) || leg.is_subscription();
        let is_finished = |id| !call.sip.leg(id).is_some_and(is_running);
        self.window.release_finished(key, is_finished, now);

        if !self.awaited_by_drain.contains(&key) {
            return;
        }

        let waits = |leg: &Leg| {
            let planned = leg.has_refresh()
                && cx.flows(key).address_status(leg.dialog()) == AddressStatus::Draining;
            leg.is_refreshing() || planned
        };
        let has_ended = call.sip.ended().is_some();
        if has_ended || !call.sip.legs().any(|(_, leg)| waits(leg)) {
            self.awaited_by_drain.remove(&key);
        }
    }

    /// Forgets a call that has left this shard.
    pub(crate) fn forget(&mut self, key: CallId) {
        self.second_refreshes.forget(key);
        self.awaited_by_drain.remove(&key);
    }
}

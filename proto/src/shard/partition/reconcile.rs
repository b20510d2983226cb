//! Reconciles a call that this member owns with a record that another member has given up
//! (PROTOCOL.md rule 22).
//!
//! The higher of the two ballots has decided who owns the call. What the endpoints have seen
//! decides its state. The owner then claims the call again under a new ballot, and restores it as
//! in a takeover, so its CSeq numbers continue above those of both states.
//!
//! Each record is decoded as a [`Branch`]: `ours` is the owner's and `theirs` is the sender's. One
//! is `kept`, and takes what it needs from the `lost` one, such as accounting and CDR delivery.

use callring_base::ids::{CallId, Version};
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::Reconciled;
use callring_cluster::wire::Record;

use super::discarded::DiscardedRecord;
use super::fork::Branch;
use super::repair::DialogRepair;
use crate::shard::calls::CallsHandler;
use crate::shard::cdr_queue::{CdrQueue, sink_bits};
use crate::shard::context::NO_REPLY;
use crate::shard::stored;

/// What the member that sent a discarded record is to do with it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderAction {
    /// The owner has no further use for the record, and confirms it.
    Forget,
    /// The record is not confirmed, so the sender keeps it and sends it again. This protects the
    /// result of a reconciliation until that is replicated.
    Resend,
}

/// Borrows the shard state that a reconciliation needs.
pub(crate) struct Reconciler<'a> {
    pub(crate) handler: CallsHandler<'a>,
    pub(crate) cdrs: &'a CdrQueue,
}

impl Reconciler<'_> {
    /// Compares a discarded record with the owner's, and merges them if they have diverged.
    pub(crate) fn reconcile(mut self, discarded: &DiscardedRecord, now: Instant) -> SenderAction {
        let their_record = &discarded.record;
        let cluster = &mut self.handler.cx.cluster;
        let key = their_record.key;
        if !cluster.owned(key).is_active() {
            return SenderAction::Resend;
        }
        let Some((our_record, _)) = cluster.records().get(key) else {
            return SenderAction::Resend;
        };

        let mut our_record = our_record.clone();
        our_record.age_ms = cluster.records().state_age_ms(key, now);
        let Some(fork) = cluster.fork(their_record) else {
            // The records have not diverged: ours already contains every change in theirs. The
            // sender may forget its record once ours is replicated.
            return if cluster.owned(key).is_committed() {
                SenderAction::Forget
            } else {
                SenderAction::Resend
            };
        };

        let (Some(ours), Some(theirs)) = (
            self.decode(&our_record, fork.ours, self.cdrs.is_delivering(key), now),
            self.decode(their_record, fork.theirs, discarded.is_delivering_cdr, now),
        ) else {
            // A state that cannot be decoded cannot be merged, so the owner's continues.
            return SenderAction::Forget;
        };

        let takes_theirs = theirs.prevails_over(&ours);
        tracing::debug!(
            ?key,
            ours = ours.summary(&theirs),
            theirs = theirs.summary(&ours),
            "comparing two states"
        );

        // If the other state has changed nothing outside the cluster, the owner continues under its
        // ballot, and only ends the legs that it does not know.
        let has_newer_cdr_revision = fork.revisions.is_gt();
        // An application that lingers, which means that it may keep the call after its legs have
        // ended, uses the call's media session for each leg that it dials.
        let has_changed_media = theirs.call.lingering.is_some() && theirs.has_leg_unknown_to(&ours);
        let has_effect = theirs.served_version.is_some()
            || theirs.has_sent_other_cdr(&ours)
            || has_newer_cdr_revision
            || has_changed_media
            || theirs.has_ended_leg_of(&ours);
        if !takes_theirs && !has_effect && !self.check_cseq_overtaken(key, &ours, &theirs, now) {
            self.send_repair(key, &DialogRepair::of_unknown_legs(&ours, &theirs), now);
            return SenderAction::Forget;
        }

        let (mut kept, lost) = if takes_theirs {
            (theirs, ours)
        } else {
            (ours, theirs)
        };

        // A discarded record's age omits the time that it has spent in transit, so the earlier
        // start is the more accurate one.
        kept.call.started = kept.call.started.min(lost.call.started);
        let both_served = kept.served_version.is_some() && lost.served_version.is_some();
        let kept_node = if takes_theirs { "that" } else { "this" };
        self.log(their_record, kept_node, both_served);
        if both_served {
            kept.merge_dialogs(&lost);
        }

        kept.call.tasks.skip_numbers_of(&lost.call.tasks);
        kept.call.app.on_reconciled(&mut *kept.call.state);
        redate_uncommitted_answer(&mut kept, &lost, now);

        kept.drop_overtaken_byes(&lost);
        let repair = DialogRepair::new(&kept, &lost);
        let revisions_differ = fork.revisions.is_ne();
        let result = self.encode(&mut kept, &lost, revisions_differ, now);

        self.handler.calls.ended.remove(key);
        self.handler.cx.cluster.reconcile(their_record, result, now);
        self.send_repair(key, &repair, now);
        SenderAction::Resend
    }

    fn send_repair(&mut self, key: CallId, repair: &DialogRepair, now: Instant) {
        if let Some(body) = repair.body() {
            let message = self.handler.cx.signal_message(NO_REPLY, body);
            self.handler
                .cx
                .cluster
                .routing()
                .route(key, None, message, now);
        }
    }

    /// Decodes a record as a branch. `served_version` is the version in which it last handled an
    /// endpoint's input, if the other branch lacks that version.
    fn decode(
        &self,
        record: &Record,
        served_version: Option<Version>,
        is_delivering_cdr: bool,
        now: Instant,
    ) -> Option<Branch> {
        let apps = &self.handler.cx.apps;
        let age = Duration::from_millis(record.age_ms.into());
        // The comparison needs no application. If an unreadable state prevails, the call goes to a
        // member that can read it (rule 40).
        let call = stored::decode_call(&record.state, age, apps, now);
        let call = match call.or_else(stored::StateError::without_app) {
            Ok(call) => call,
            Err(error) => {
                tracing::warn!(
                    key = ?record.key,
                    %error,
                    "cannot compare two states of a call; keeping the owner's"
                );
                return None;
            }
        };

        let cdr = call.accounting.cdr.as_ref();
        let delivery = cdr.and_then(|cdr| cdr.delivery.as_ref());
        let all_sinks = sink_bits(apps);
        Some(Branch {
            has_sent_cdr: delivery
                .is_some_and(|delivery| is_delivering_cdr || delivery.pending != all_sinks),
            written_ms: millis(now.since(call.started)).saturating_sub(record.age_ms),
            call,
            end: record.end,
            served_version,
        })
    }

    /// Returns whether `theirs` has used CSeq numbers that would make an endpoint reject our
    /// requests. This may resume a hibernated call.
    fn check_cseq_overtaken(
        &mut self,
        key: CallId,
        ours: &Branch,
        theirs: &Branch,
        now: Instant,
    ) -> bool {
        // Only a decoded call has its CSeq floor, above which its requests are numbered. The check
        // with a floor of 0 comes first, so that most hibernated calls need not be decoded.
        if !theirs.has_overtaken(ours, 0) {
            return false;
        }

        self.handler.resume(key, now);
        let floor = self
            .handler
            .calls
            .get(key)
            .map_or(0, |call| call.cseq_floor);
        theirs.has_overtaken(ours, floor)
    }

    /// Logs a reconciliation with `their_record`. `kept` names the node whose state continues.
    fn log(&mut self, their_record: &Record, kept: &str, both_served: bool) {
        let key = their_record.key;
        let cx = &mut *self.handler.cx;
        let node = cx.node.view.name(their_record.ballot.owner.node);
        let loss = if both_served {
            ", and the application's changes in the other are lost"
        } else {
            ""
        };

        let text =
            format!("{node} has also run the call; it continues from {kept} node's state{loss}");
        tracing::info!(target: "callring::calls", %key, both_served, "{text}");
        cx.trace_warning(key, text);
    }

    /// Encodes the kept branch. Its CDR is delivered again if a sink has a different one, or if
    /// the branches have different revisions of the CDR.
    fn encode(
        &self,
        kept: &mut Branch,
        lost: &Branch,
        revisions_differ: bool,
        now: Instant,
    ) -> Reconciled {
        let sent_cdr = if kept.has_sent_cdr { kept.cdr() } else { None };
        kept.merge_accounting(lost);
        kept.adopt_delivery(lost);
        let corrects_cdr =
            lost.has_sent_other_cdr(kept) || (sent_cdr.is_some() && sent_cdr != kept.cdr());

        let cx = &*self.handler.cx;
        let delivery = kept
            .call
            .accounting
            .cdr
            .as_mut()
            .and_then(|cdr| cdr.delivery.as_mut());
        if (corrects_cdr || revisions_differ)
            && let Some(delivery) = delivery
        {
            delivery.pending = sink_bits(&cx.apps);
        }

        Reconciled {
            state: stored::encode_call(&kept.call, kept.call.app_state(), now),
            end: kept.end,
            corrects_cdr,
        }
    }
}

/// Sets the answer time of a call that continues to `now`, if its answer has waited for replication
/// throughout the partition, and is therefore sent only now.
fn redate_uncommitted_answer(kept: &mut Branch, lost: &Branch, now: Instant) {
    let accounting = &mut kept.call.accounting;
    if kept.served_version.is_none()
        && accounting.end.is_none()
        && lost.call.accounting.answered_ms.is_none()
        && let Some(answered_ms) = &mut accounting.answered_ms
    {
        *answered_ms = millis(now.since(kept.call.started));
    }
}

//! Reports the end of a call: its counters, its log entry and its CDR.
//!
//! When the call ends, the sinks that must receive its CDR are written to its record. The CDR then
//! waits at the gate, like any other output, until that record is replicated. Each later owner
//! submits it again until the record shows that all sinks have confirmed it (PROTOCOL.md rule 33).

use callring_app::Dial;
use callring_base::cdr::Cdr;
use callring_base::reason::{EndedBy, Reason};
use callring_base::time::{Duration, Instant, millis};
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::Leg;

use super::CallRunner;
use super::timeline::shown_uri;
use crate::io::{CallEnd, CallEvent, Output};
use crate::shard::call_state::remote_party;
use crate::shard::call_state::{CallAges, Delivery, LegSummary, MainLegEnd, uri_of};
use crate::shard::cdr_queue::sink_bits;
use crate::shard::common::QueuedCdr;

impl CallRunner<'_> {
    /// Returns the call's age in milliseconds.
    pub(crate) fn age_ms(&self, now: Instant) -> u32 {
        millis(now.since(self.call.started))
    }

    /// Returns the call's age now, and when the cluster received the current input.
    pub(super) fn ages(&self, now: Instant) -> CallAges {
        let now_ms = self.age_ms(now);
        CallAges {
            now_ms,
            input_ms: now_ms.saturating_sub(millis(self.cx.input_wait)),
        }
    }

    /// Returns how often the call has changed its owner. The first owner has epoch 1.
    fn takeovers(&self) -> u32 {
        let record = self.cx.cluster.records().get(self.key);
        record.map_or(0, |(record, _)| record.ballot.epoch.saturating_sub(1))
    }

    /// Notes the missing ACK or session refresh because of which a BYE is due.
    pub(super) fn note_missed_message(&mut self) {
        let missed = self
            .call
            .sip
            .legs()
            .find_map(|(_, leg)| Some((leg, leg.missed_message()?)));
        let outcome = match missed {
            Some((leg, "ACK")) if leg.is_disconnected() => {
                Reason::ConnectionLost.by(remote_party(leg))
            }
            Some((_, "ACK")) => Reason::NoAck.by(EndedBy::Callring),
            Some(_) => Reason::SessionExpired.by(EndedBy::Callring),
            None => return,
        };
        self.call.accounting.note_cause(None, outcome);
    }

    /// Updates the accounting of a call that has run to completion. Returns whether the call has
    /// just got a CDR, which must be in its record.
    pub(super) fn update_accounting(&mut self, now: Instant) -> bool {
        let ages = self.ages(now);
        let call = &mut *self.call;
        call.accounting.update_answer(&call.sip, ages);

        let is_released = call.accounting.cdr.iter().any(|cdr| cdr.is_released);
        if call.sip.ended().is_none() && !(is_released && call.sip.is_legless()) {
            call.accounting.update_hangup(&call.sip, ages.input_ms);
            // A lingering call may outlive its legs. Its application has chosen to continue despite
            // the noted causes, so they are forgotten, unless a BYE may still be waiting for an
            // ACK.
            if call.lingering.is_some() && call.sip.find(Leg::is_unacked).is_none() {
                call.accounting.forget_causes();
            }
            return false;
        }

        call.accounting.close(&call.sip, ages.input_ms);
        let takeovers = self.takeovers();
        let cdr = self.call.accounting.cdr.as_mut();
        let Some(cdr) = cdr.filter(|cdr| cdr.delivery.is_none()) else {
            return false;
        };

        cdr.delivery = Some(Delivery {
            pending: sink_bits(&self.cx.apps),
            node: self.cx.node.view.name(self.cx.node.me().node).to_string(),
            takeovers,
        });
        true
    }

    /// Returns the call's CDR, once for each owner, if a sink has not confirmed it.
    pub(super) fn take_cdr(&mut self) -> Option<Box<QueuedCdr>> {
        let call = &mut *self.call;
        let end = call.accounting.end?;
        let state = call.accounting.cdr.as_mut()?;
        let delivery = state
            .delivery
            .as_ref()
            .filter(|delivery| delivery.pending != 0)?;
        if state.submitted {
            return None;
        }
        state.submitted = true;

        let transfers = call.accounting.transfers.clone().unwrap_or_default();
        let cdr = Cdr {
            id: self.key.to_string(),
            incoming: state.incoming.clone(),
            outgoing: transfers.original.or_else(|| state.outgoing().cloned()),
            lost_legs: call.accounting.lost_legs.clone(),
            user: call.user.as_deref().map(|(_, user)| user.clone()),
            route: state.route.clone(),
            app: call.app.name().to_owned(),
            status: end.status,
            outcome: end.outcome,
            answered_ms: call.accounting.answered_ms,
            ended_ms: end.at_ms,
            partial: state.partial,
            takeovers: delivery.takeovers,
            node: delivery.node.clone(),
        };

        Some(Box::new(QueuedCdr {
            cdr,
            transfers: transfers.list,
            queued_ms: call.accounting.queued_ms,
            started: call.started,
            pending: delivery.pending,
            revision: self.cx.cluster.owned(self.key).cdr_revision(),
        }))
    }

    /// Counts a call that has ended, and emits [`Output::CallEnded`].
    pub(crate) fn report_end(&mut self, now: Instant) {
        let age_ms = self.age_ms(now);
        let main_end = self.call.accounting.close(&self.call.sip, age_ms);
        let outcome = main_end.outcome;
        self.cx.stats.count_ended(outcome);

        let first = self.call.sip.first();
        if matches!(first.status(), Some(500..600)) {
            let mut callees = self.call.sip.legs().skip(1);
            let from_callee = callees.any(|(_, leg)| leg.status() >= Some(500));
            // A trunk that is down does not count against this node.
            let is_external = from_callee || outcome.reason == Reason::PeerDown;
            self.cx.stats.calls_failed += u64::from(!is_external);
        }

        if !self.cx.reports_ends {
            return;
        }
        let Some(cause) = self.call.sip.ended() else {
            return;
        };

        let end = self.summarise(cause, main_end, now);
        self.cx.outbox.push(Output::CallEnded(Box::new(end)));
    }

    fn summarise(&mut self, cause: EndCause, main_end: MainLegEnd, now: Instant) -> CallEnd {
        let call = &mut *self.call;
        let age = now.since(call.started);
        let has_dialog = !call.sip.first().dialog().call_id.is_empty();
        let substitute = call.first_leg.take();
        // A skipped target is of no interest if a later one was dialled.
        let substitute = substitute.filter(|first| first.id.is_some() || !has_dialog);
        let is_caller_removed = substitute
            .as_ref()
            .and_then(|first| first.id)
            .is_some_and(|id| id != call.sip.first_id());
        let first = match substitute {
            Some(first) => *first,
            None => LegSummary::of(call.sip.first_id(), call.sip.first(), cause),
        };

        let callees = call.sip.legs().skip(usize::from(!is_caller_removed));
        // Report the callee that has answered, or else the last one.
        let callee = callees.max_by_key(|(_, leg)| leg.status().is_some_and(|status| status < 300));
        let peer_of = |id: LegId| {
            let mut peers = call.peers.iter().chain(&call.ended_peers);
            peers.find_map(|(leg, peer)| (*leg == id).then(|| peer.clone()))
        };
        // A call that is rejected on arrival has not counted towards its peer.
        let peer_at_source = || {
            let source = self.cx.peers.source(first.remote.ip());
            self.cx.apps.peer(source).map(str::to_owned)
        };
        let source_peer = first.id.and_then(|id| peer_of(id).or_else(peer_at_source));

        let duration = if is_caller_removed {
            Duration::from_millis(main_end.at_ms.into()).min(age)
        } else {
            age
        };
        CallEnd {
            key: self.key,
            call_id: first.call_id,
            from: first.from,
            to: first.to,
            source: first.remote,
            destination: callee.and_then(|(_, leg)| leg.remote_address()),
            target: callee.map(|(_, leg)| shown_uri(&uri_of(&leg.dialog().remote_uri))),
            source_peer,
            destination_peer: callee.and_then(|(id, _)| peer_of(id)),
            user: call.user.as_deref().map(|(_, user)| user.clone()),
            app: call.app.name().to_owned(),
            status: first.status,
            outcome: main_end.outcome,
            why: first.cause.as_str(),
            callee: callee
                .and_then(|(_, leg)| Some((leg.status().unwrap_or(0), leg.ended()?.as_str()))),
            duration,
            delay: age.saturating_sub(duration),
            is_answered: call.accounting.answered_ms.is_some(),
            owner: self.cx.node.view.name(self.cx.node.me().node),
            takeovers: self.takeovers(),
        }
    }

    /// Keeps the summary of a caller's leg that has ended without an answer. The leg may be removed
    /// before the call ends, if a callee does not end its cancelled INVITE.
    pub(super) fn keep_unanswered_caller(&mut self, id: LegId, cause: EndCause) {
        let call = &mut *self.call;
        let first = call.sip.first();
        if call.accounting.answered_ms.is_none()
            && call.lingering.is_none()
            && id == call.sip.first_id()
            && !first.is_outgoing()
            && call.sip.ended().is_none()
        {
            call.first_leg = Some(Box::new(LegSummary::of(id, first, cause)));
        }
    }

    /// Reports a target that is not dialled. If the call has had no leg, its end and its CDR name
    /// that target.
    pub(super) fn on_skipped_target(&mut self, dial: &Dial, peer: String) {
        let call = &mut *self.call;
        let placeholder = call.sip.first().dialog();
        if placeholder.call_id.is_empty() && call.sip.legs().nth(1).is_none() {
            call.accounting.on_skipped_target(dial, &peer);
            call.first_leg = Some(Box::new(LegSummary {
                id: None,
                call_id: String::new(),
                from: uri_of(&dial.from),
                to: uri_of(&dial.to),
                remote: placeholder.flow.remote,
                status: 503,
                cause: EndCause::Rejected,
            }));
        }

        let target = shown_uri(&dial.target);
        self.add_to_timeline(CallEvent::Skipped { target, peer });
    }
}

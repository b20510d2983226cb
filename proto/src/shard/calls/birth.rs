//! The word on whether a call stands that was born here (SIP.md S3.1), and records before there is
//! an answer.

use super::Handler;
use crate::io::Step;
use crate::shard::births::Lost;
use callring_base::ids::CallId;
use callring_base::time::{Instant, micros};
use callring_cluster::wire;

impl Handler<'_> {
    /// A call that rings may be another's by now: it says nothing until it is judged again.
    pub(in crate::shard) fn on_unsure(&mut self, key: CallId) {
        if let Some(call) = self.calls.get_mut(key) {
            call.unsure.get_or_insert_default();
        }
    }

    /// A call is to have a record before it is answered.
    pub(in crate::shard) fn expose(&mut self, key: CallId, now: Instant) {
        if self.calls.is_resting(key) {
            return self.ground.cluster.publish(key, now);
        }
        if self.running(key).is_some_and(|mut one| one.expose(now)) {
            self.settle(key, false, now);
        }
    }

    /// The call stands: what it would have said may leave.
    pub(in crate::shard) fn stand(&mut self, key: CallId, now: Instant) {
        let Some(mut one) = self.running(key) else {
            return;
        };
        let Some(unsure) = one.call.unsure.take() else {
            return;
        };
        if one.ground.follows(key) {
            let after_us = micros(now.since(one.call.born));
            one.ground.tell_step(key, Step::Stood { after_us });
        }
        if one.call.sip.ended().is_some() {
            one.tell_end(now);
        }
        let mut again = one.write_record(true, now);
        for (outgoing, by_timer) in unsure.held {
            again |= self.let_out(key, outgoing, by_timer, now);
        }
        if again || self.follow(key, now) {
            self.settle(key, false, now);
        }
    }

    /// The call does not stand, and leaves no trace that a phone could see: what came for it is
    /// given back.
    pub(in crate::shard) fn abandon(&mut self, key: CallId, now: Instant) -> Option<Lost> {
        let mut one = self.running(key)?;
        let unsure = one.call.unsure.take()?;
        let transaction = one.call.place.invite.clone();
        if one.ground.cluster.is_early(key) {
            one.ground.cluster.forget(key);
        } else {
            one.abandon(now);
        }
        self.drop_call(key, now);
        Some(unsure.lost(transaction))
    }

    /// Whoever has the call now may have taken back what rings here, before the phone had heard of
    /// it: it is told that it rings. Nothing else of the call is left here.
    pub(in crate::shard) fn yield_call(&mut self, key: CallId, now: Instant) {
        let record = self.ground.cluster.record(key);
        if record.is_some_and(|(record, _)| !record.has_ended()) {
            self.ground.tell_step(key, Step::Yielded);
        }
        let legs = self.calls.get(key).into_iter();
        let legs = legs.flat_map(|call| call.sip.legs());
        let ringing: Vec<_> = legs.filter_map(|(_, leg)| leg.ringing()).collect();
        for (flow, bytes) in ringing {
            let message = wire::Message::Sip { flow, bytes };
            self.ground.cluster.bring(key, None, message, now);
        }
        self.drop_call(key, now);
    }
}

//! A call does all that it wants, what it says passes the gate, and the tables follow.

use super::Handler;
use super::rest::{QUIET, Rest};
use crate::shard::ground::gate::Held;
use crate::shard::live::LiveCall;
use crate::shard::run::{Running, next_look};
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::Outcome;
use callring_sip::effect::{LegId, Outgoing};
use callring_sip::leg::Leg;

impl Handler<'_> {
    /// Lets a call do everything that it wants, and puts its outputs to the gate. `by_timer`: see
    /// `Running::play`.
    ///
    /// It ends: a call is settled again only if its application was found to keep too much, and
    /// from then on it has none that could.
    pub(in crate::shard) fn settle(&mut self, key: CallId, mut by_timer: bool, now: Instant) {
        loop {
            let Some(mut one) = self.running(key) else {
                return;
            };
            let (ready, faulty) = one.play(by_timer, now);
            let mut again = faulty;
            if let Some(unsure) = &mut one.call.unsure {
                // SIP.md S3.1: nothing with our tag leaves before the birth is sure to stand.
                unsure.hold(ready, by_timer);
            } else {
                for held in ready {
                    again |= self.let_out(key, held, by_timer, now);
                }
            }
            by_timer &= faulty;
            if !again && !self.follow(key, now) {
                return;
            }
        }
    }

    /// Puts an output to the gate; what may leave at once does. Whether the call has to be settled
    /// for that.
    #[must_use]
    pub(super) fn let_out(
        &mut self,
        key: CallId,
        held: Held,
        by_timer: bool,
        now: Instant,
    ) -> bool {
        match self.ground.let_out(key, held, by_timer, now) {
            Some((leg, outgoing)) => self.emit(key, leg, outgoing, now),
            None => false,
        }
    }

    #[must_use]
    fn emit(&mut self, key: CallId, leg: LegId, outgoing: Outgoing, now: Instant) -> bool {
        if let Some(mut one) = self.running(key) {
            one.emit(leg, outgoing, now);
            return self.follow(key, now);
        }
        // It went to rest meanwhile: only of what leaves no trace in it does it not know.
        if let Some((flow, bytes)) = outgoing.into_bare() {
            self.ground.send_sip(Some(key), flow, bytes);
        }
        false
    }

    /// The gate has let a message out.
    pub(in crate::shard) fn release(
        &mut self,
        key: CallId,
        leg: LegId,
        outgoing: Outgoing,
        now: Instant,
    ) {
        if self.emit(key, leg, outgoing, now) {
            self.settle(key, false, now);
        }
    }

    /// Brings everything up to a call that has just run. Whether it has to be settled again.
    #[must_use]
    pub(super) fn follow(&mut self, key: CallId, now: Instant) -> bool {
        let Some(call) = self.calls.get_mut(key) else {
            self.moves.forget(key);
            return false;
        };
        let mut one = Running {
            key,
            call,
            ground: self.ground,
            books: self.books,
        };
        one.leave_peers(now);
        let busy = !one.call.tasks.is_empty() || one.call.sip.find(Leg::has_open_request).is_some();
        if std::mem::replace(&mut one.call.place.busy, busy) != busy {
            one.ground.cluster.set_busy(key, busy);
        }
        self.moves.note(one.ground, key, one.call);
        if self.calls.recount(key)
            && let Some(mut one) = self.running(key)
            && one.call.unsure.is_none()
        {
            one.tell_end(now); // whose birth may not stand has not begun yet
            if one.call.is_ordered() {
                self.remember_end(key, now, now);
            }
        }
        self.tell_outcome(key, now);
        match self.let_rest(key, now) {
            Rest::Moves => self.calls.expect(key, |call| {
                let look = call.place.quiet_since.map(|since| since + QUIET);
                next_look(call, look, now)
            }),
            Rest::Rests => {}
            Rest::Faulty => return true,
        }
        false
    }

    /// Tells the holders of the notice how far the INVITE's transaction has come.
    fn tell_outcome(&mut self, key: CallId, now: Instant) {
        let Some(call) = self.calls.get_mut(key) else {
            return;
        };
        let Some(outcome) = outcome(call).filter(|outcome| call.place.told != Some(*outcome))
        else {
            return;
        };
        call.place.told = Some(outcome);
        self.ground.cluster.settle_birth(key, outcome, now);
        if outcome == Outcome::Over {
            self.calls.close_invite(key);
        }
    }
}

/// How far the INVITE's transaction has come, if the holders of its notice are to know.
fn outcome(call: &LiveCall) -> Option<Outcome> {
    let invite = call.place.invite.as_ref()?;
    match call.sip.outcome_of(invite) {
        None => Some(Outcome::Over),
        Some(_) if !call.sip.is_invite_answered(invite) => None,
        Some(true) => Some(Outcome::Answered),
        Some(false) => Some(Outcome::Refused),
    }
}

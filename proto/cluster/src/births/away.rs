//! Births after a standstill (PROTOCOL.md rule 27): whoever was away has no say as a holder, and
//! what rang here all the while is judged again.

use super::Handler;
use super::birth::Holders;
use crate::effect::Effect;
use crate::ground::liveness::Seat;
use crate::wire::{Defer, Frame, Judgement};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

impl<H> Handler<'_, H> {
    /// Rule 27: calls that ring here may have been given up, and their INVITEs be served elsewhere.
    /// `over`: they have been, and nobody remembers it (SIP.md S3.3). `is_early`: whether this
    /// member owns a call that has no record.
    pub(crate) fn reopen_births(
        &mut self,
        over: bool,
        is_early: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        for key in self.births.reopen(is_early) {
            self.ground.effect(Effect::Unsure { key });
            if over {
                self.conclude(key, Judgement::Ended, now);
            }
            self.start_ticking(now);
        }
    }

    /// Rule 27: births that this member was asked about, and has no say in.
    pub(super) fn defer(&mut self, to: Seat, calls: Vec<CallId>) {
        if !calls.is_empty() {
            self.ground.send_shard(to, Frame::Defer(Defer { calls }));
        }
    }

    /// A holder has no say: the next one decides. It is to know of the birth all the same, for soon
    /// it has one again.
    pub(super) fn on_defer(&mut self, from: MemberId, defer: &Defer, now: Instant) {
        for key in &defer.calls {
            if self.births.pass_over(*key, from) {
                self.tell_the_others(*key, Some(&Holders::from_slice(&[from])), now);
                self.advance_birth(*key, now);
            }
        }
    }
}

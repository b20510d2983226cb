//! Whether an old acknowledgement of a name still stands (NAMES.md N9).
//!
//! Rule 6 infers that from echoes without a gap, and in a minute between two refreshes there always
//! is one. So holders say it: a lane keeps its order, and `Missed` goes ahead of every echo after a
//! silence. A fresh echo with none before it proves that nothing was promised for silence.

use std::collections::BTreeMap;

use super::Ground;
use super::liveness::Seat;
use crate::wire::{Frame, Missed};
use callring_base::time::{Duration, Instant};

/// After a longer gap records are sent again all the same: the other side of a partition may have
/// given the holder a higher ballot, for which it need not have missed us.
const GAP_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) struct Trust {
    session: u64,
    /// What was sent after this, and acknowledged, stands.
    since: Instant,
    echoed: Instant,
}

/// Of the seats that say when they miss us.
pub(super) type Trusts = BTreeMap<Seat, Trust>;

impl<H> Ground<H> {
    /// `seat` is silent, or newly linked.
    pub(crate) fn say_missed(&mut self, seat: Seat) {
        if let Some(session) = self.session_with(seat) {
            self.say(seat, Frame::Missed(Missed { session }));
        }
    }

    pub(crate) fn on_missed(&mut self, seat: Seat, session: u64, now: Instant) {
        let trust = Trust {
            session,
            since: now,
            echoed: now,
        };
        self.trusts.insert(seat, trust);
    }

    pub(super) fn note_echo(&mut self, seat: Seat, now: Instant) {
        if let Some(trust) = self.trusts.get_mut(&seat) {
            if now.since(trust.echoed) > GAP_MAX {
                trust.since = now;
            }
            trust.echoed = now;
        }
    }

    /// Whether `seat` has not found us silent between acknowledging `stamp` and now.
    pub(crate) fn is_unmissed(&self, seat: Seat, stamp: Instant, now: Instant) -> bool {
        let session = self.session_with(seat);
        let stands = |trust: &Trust| Some(trust.session) == session && stamp > trust.since;
        self.liveness.is_fresh(seat, now) && self.trusts.get(&seat).is_some_and(stands)
    }
}

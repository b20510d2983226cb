//! Silence: whether a member's shard owes an answer for too long (PROTOCOL.md, Terms).
//!
//! *Silent* = no frame for `silence` while something was due. Pings make something due; the shard's
//! own thread answers them, so a hung shard under a live connection is silent too. This is
//! evidence, not membership: a member that is silent to one may be heard by another, and comes back
//! by being heard. Nothing here decides who is a member, and nothing here sends: it says when to
//! ping.
//!
//! An echo is the other half (rule 6): a stamp of ours that came back proves that the seat heard us
//! after that stamp, and so can't have found us silent since.

use std::collections::{BTreeMap, BTreeSet};

use super::doubt::Doubt;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// One shard of one member: it owns calls, holds copies, and is heard or silent for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Seat {
    /// The member.
    pub(crate) member: MemberId,
    /// Which of its shards.
    pub(crate) shard: u16,
}

/// Highest power of two that repeated false alarms multiply `silence` by.
const BACKOFF_MAX: u32 = 4;
/// A false alarm is forgotten after this long without another.
const BACKOFF_DECAY: Duration = Duration::from_secs(10);
/// How many times `floor` a seat has that was never heard: links come up one after another when a
/// node starts, and whoever takes all for silent serves alone.
const UNHEARD: u32 = 20;
/// Two asks within this span share one ping.
const PING_SPACING: Duration = Duration::from_millis(1);
/// How often in a row a late wake-up of our own is forgiven before the seat is found silent.
const LATE_MAX: u8 = 3;

#[derive(Clone, Debug)]
struct Pulse {
    /// Latest frame.
    heard: Option<Instant>,
    /// The oldest ask that no echo has covered.
    asked: Option<Instant>,
    /// Latest ping.
    pinged: Option<Instant>,
    /// Latest stamp of ours that came back.
    echo: Option<Instant>,
    /// From this stamp to `echo` the seat can't have found us silent: no gap was long enough.
    unbroken: Instant,
    silent: bool,
    /// Nothing is known of it since we stood still, or heard nobody (rule 26).
    doubted: bool,
    /// Nobody listens at its address.
    refused: bool,
    rtt: Option<Duration>,
    alarms: u32,
    alarm_at: Instant,
    late: u8,
}

/// What changed by hearing something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Heard {
    /// The seat had been silent.
    pub(crate) was_silent: bool,
}

/// What follows from time passing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Expired {
    /// These are silent from now on.
    pub(crate) silent: Vec<Seat>,
    /// Their time ran out while *we* were not running (stopped, starved): they are asked again.
    pub(crate) again: Vec<Seat>,
    /// It is not they that are silent: we hear nobody.
    pub(crate) deaf: bool,
}

/// The pulses of all seats.
#[derive(Debug)]
pub(crate) struct Liveness {
    floor: Duration,
    pulses: BTreeMap<Seat, Pulse>,
    doubt: Option<Doubt>,
    /// When the last doubt ended.
    trusts_since: Instant,
    /// It ended with nobody heard: we are the only one.
    alone: bool,
    /// We stood still for a moment, and have no say in births until then (rule 27).
    drowsy_until: Instant,
}

impl Liveness {
    /// Nobody is known yet; `floor` is the least `silence`.
    #[must_use]
    pub(crate) fn new(floor: Duration) -> Self {
        Self {
            floor,
            pulses: BTreeMap::new(),
            doubt: None,
            trusts_since: Instant::START,
            alone: false,
            drowsy_until: Instant::START,
        }
    }

    fn pulse(&mut self, seat: Seat) -> &mut Pulse {
        let doubted = self.doubt.is_some();
        self.pulses.entry(seat).or_insert(Pulse {
            heard: None,
            asked: None,
            pinged: None,
            echo: None,
            unbroken: Instant::START,
            silent: false,
            doubted,
            refused: false,
            rtt: None,
            alarms: 0,
            alarm_at: Instant::START,
            late: 0,
        })
    }

    /// `max(floor, 8 x smoothed RTT)`: what both ends of a link agree on, near enough.
    fn base(&self, pulse: &Pulse) -> Duration {
        self.floor.max(pulse.rtt.unwrap_or_default() * 8)
    }

    fn silence(&self, pulse: &Pulse) -> Duration {
        if pulse.heard.is_none() {
            return self.floor * UNHEARD;
        }
        self.base(pulse) * (1 << pulse.alarms.min(BACKOFF_MAX))
    }

    /// Something is due from `seat` from now on. Returns the stamp to wait for the echo of, and
    /// whether a ping with that stamp must be sent.
    pub(crate) fn ask(&mut self, seat: Seat, now: Instant) -> (Instant, bool) {
        let pulse = self.pulse(seat);
        if let Some(pinged) = pulse.pinged
            && now.since(pinged) < PING_SPACING
            && pulse.asked.is_some()
        {
            return (pinged, false);
        }
        pulse.pinged = Some(now);
        pulse.asked.get_or_insert(now);
        (now, true)
    }

    /// A frame came: a sign of life, whatever it says.
    pub(crate) fn heard(&mut self, seat: Seat, now: Instant) -> Heard {
        self.alone = false;
        self.doubt.iter_mut().for_each(Doubt::hear);
        let pulse = self.pulse(seat);
        pulse.heard = Some(now);
        pulse.refused = false;
        let was_silent = std::mem::take(&mut pulse.silent);
        if was_silent {
            pulse.alarms = (pulse.alarms + 1).min(BACKOFF_MAX);
            pulse.alarm_at = now;
        } else if pulse.alarms > 0 && now.since(pulse.alarm_at) > BACKOFF_DECAY {
            pulse.alarms -= 1;
            pulse.alarm_at = now;
        }
        Heard { was_silent }
    }

    /// A stamp of ours came back.
    pub(crate) fn echoed(&mut self, seat: Seat, stamp: Instant, now: Instant) {
        let floor = self.floor;
        let proves = self.doubt.as_mut();
        let proves = proves.is_none_or(|doubt| stamp <= now && doubt.proves(stamp, now));
        let base = self
            .pulses
            .get(&seat)
            .map_or(floor, |pulse| self.base(pulse));
        let pulse = self.pulse(seat);
        if pulse.echo.is_some_and(|echo| echo >= stamp) || stamp > now {
            return;
        }
        // The seat heard us at `before` at the earliest and at `now` at the latest; had it found us
        // silent in between, that took it a `silence` of its own, which is near enough ours.
        let unbroken = pulse
            .echo
            .is_some_and(|before| now.since(before) < base / 4 * 3);
        if !unbroken {
            pulse.unbroken = stamp;
        }
        pulse.echo = Some(stamp);
        pulse.late = 0;
        pulse.doubted &= !proves;
        if pulse.asked.is_some_and(|asked| asked <= stamp) {
            pulse.asked = pulse.pinged.filter(|pinged| *pinged > stamp);
        }
        // A stall of either end is no round trip: it must not stretch `silence`, nor what counts as
        // fresh beyond what the other end calls silent.
        let sample = now.since(stamp);
        pulse.rtt = Some(match pulse.rtt {
            None => sample.min(floor),
            Some(rtt) => (rtt * 7 + sample.min(rtt * 2)) / 8,
        });
    }

    /// A batch was sent with this stamp; its ack will echo it.
    pub(crate) fn stamped(&mut self, seat: Seat, now: Instant) {
        let pulse = self.pulse(seat);
        pulse.pinged = Some(now);
        pulse.asked.get_or_insert(now);
    }

    /// Whether `seat` is silent just now.
    #[must_use]
    pub(crate) fn is_silent(&self, seat: Seat) -> bool {
        self.pulses.get(&seat).is_some_and(|pulse| pulse.silent)
    }

    /// Whether nothing is known of `seat` since we stood still, or heard nobody (rule 26).
    #[must_use]
    pub(crate) fn is_doubted(&self, seat: Seat) -> bool {
        self.pulses.get(&seat).is_some_and(|pulse| pulse.doubted)
    }

    /// Whether nothing is known of others (rule 26).
    #[must_use]
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Whether `seat` is neither silent nor doubted.
    #[must_use]
    pub(crate) fn is_trusted(&self, seat: Seat) -> bool {
        let pulse = self.pulses.get(&seat);
        pulse.is_none_or(|pulse| !pulse.silent && !pulse.doubted)
    }

    /// Whether we hear nobody, and say nothing.
    #[must_use]
    pub(crate) fn is_deaf(&self) -> bool {
        self.doubt.as_ref().is_some_and(Doubt::is_deaf)
    }

    /// Whether we stood still, or heard nobody, too lately to have a say in births (rule 27).
    #[must_use]
    pub(crate) fn has_no_say(&self, now: Instant) -> bool {
        self.doubt.is_some() || now < self.drowsy_until
    }

    /// We stood still for a moment.
    pub(crate) fn stalled(&mut self, now: Instant) {
        self.drowsy_until = now + self.floor;
    }

    /// Nothing is known of anybody from now on, for the reason given.
    pub(super) fn doubt_all(&mut self, doubt: Doubt, now: Instant) {
        let forgets = doubt.forgets_silence();
        let doubted = |pulse: &&mut Pulse| forgets || !pulse.silent;
        for pulse in self.pulses.values_mut().filter(doubted) {
            (pulse.silent, pulse.doubted, pulse.late) = (false, true, 0);
            (pulse.asked, pulse.pinged) = (Some(now), Some(now));
        }
        // Links that were lost before are no sooner back for it.
        let before = self.doubt.take();
        self.doubt = Some(before.map_or(doubt, |before| doubt.after(&before)));
    }

    /// For [`Break::WakeKnowsAll`](super::sabotage::Break): silence always is that of others.
    pub(super) fn believe(&mut self) {
        self.alone = true;
    }

    /// Nobody listens at `member`'s address. Returns what is silent for that.
    pub(crate) fn refused(&mut self, member: MemberId, now: Instant) -> Vec<Seat> {
        let mut silent = Vec::new();
        for (seat, pulse) in self.pulses.range_mut(Seat { member, shard: 0 }..) {
            if seat.member != member {
                break;
            }
            if pulse.asked.is_some() && !pulse.silent {
                (pulse.silent, pulse.doubted) = (true, false);
                silent.push(*seat);
            }
            pulse.refused = true;
        }
        if let Some(doubt) = self.doubt.as_mut().filter(|_| !silent.is_empty()) {
            doubt.answered(now);
        }
        if !self.pulses.values().any(|pulse| pulse.doubted) {
            self.doubt = None;
        }
        silent
    }

    /// The link to somebody was lost.
    pub(crate) fn lost_link(&mut self) {
        self.doubt.iter_mut().for_each(Doubt::lose_link);
    }

    /// Whether there were two others or more.
    fn had_company(&self) -> bool {
        let known = self
            .pulses
            .iter()
            .filter(|(_, pulse)| pulse.heard.is_some());
        known
            .map(|(seat, _)| seat.member)
            .collect::<BTreeSet<_>>()
            .len()
            >= 2
    }

    fn doubt_ends(&self) -> Option<Instant> {
        let doubt = self.doubt.as_ref()?;
        Some(doubt.until(self.had_company(), self.floor))
    }

    /// Whether two or more owe us an answer and nobody is heard: that says something about us.
    fn hears_nobody(&self, now: Instant) -> bool {
        let known = || {
            self.pulses
                .iter()
                .filter(|(_, pulse)| pulse.heard.is_some())
        };
        let owes = |pulse: &Pulse| !pulse.refused && (pulse.asked.is_some() || pulse.silent);
        let owing = known().filter(|(_, pulse)| owes(pulse));
        let owing: BTreeSet<MemberId> = owing.map(|(seat, _)| seat.member).collect();
        let hears = |pulse: &Pulse| {
            pulse
                .heard
                .is_some_and(|at| now.since(at) < self.base(pulse))
        };
        !self.alone && owing.len() >= 2 && !known().any(|(_, pulse)| hears(pulse))
    }

    /// Whether `seat` was ever heard.
    #[must_use]
    pub(crate) fn was_heard(&self, seat: Seat) -> bool {
        let pulse = self.pulses.get(&seat);
        pulse.is_some_and(|pulse| pulse.heard.is_some())
    }

    /// Whether `seat` has echoed a stamp at or after `since`.
    #[must_use]
    pub(crate) fn echoed_since(&self, seat: Seat, since: Instant) -> bool {
        self.pulses
            .get(&seat)
            .and_then(|pulse| pulse.echo)
            .is_some_and(|echo| echo >= since)
    }

    /// Rule 6: whether the latest echo is younger than half of `silence`, back-off not counted, for
    /// the seat measures us by its own.
    #[must_use]
    pub(crate) fn is_fresh(&self, seat: Seat, now: Instant) -> bool {
        self.pulses.get(&seat).is_some_and(|pulse| {
            pulse
                .echo
                .is_some_and(|echo| now.since(echo) < self.base(pulse) / 2)
        })
    }

    /// Rule 6: whether what the seat acknowledged at `stamp` still stands: it can't have found us
    /// silent, and so promised anything to anybody, between then and now.
    #[must_use]
    pub(crate) fn attests(&self, seat: Seat, stamp: Instant, now: Instant) -> bool {
        let pulse = self.pulses.get(&seat);
        self.is_fresh(seat, now) && pulse.is_some_and(|pulse| stamp >= pulse.unbroken)
    }

    /// When a ping was last sent to `seat`.
    #[must_use]
    pub(crate) fn pinged(&self, seat: Seat) -> Option<Instant> {
        self.pulses.get(&seat).and_then(|pulse| pulse.pinged)
    }

    /// Smoothed round-trip time to `seat`.
    #[must_use]
    pub(crate) fn rtt(&self, seat: Seat) -> Option<Duration> {
        self.pulses.get(&seat).and_then(|pulse| pulse.rtt)
    }

    /// The seats that are silent just now.
    pub(crate) fn silent(&self) -> impl Iterator<Item = Seat> + '_ {
        self.pulses
            .iter()
            .filter(|(_, pulse)| pulse.silent)
            .map(|(seat, _)| *seat)
    }

    fn due(&self, pulse: &Pulse) -> Option<Instant> {
        let asked = pulse.asked.filter(|_| !pulse.silent && !pulse.doubted)?;
        let due = asked.max(pulse.heard.unwrap_or(asked)) + self.silence(pulse);
        Some(due.max(self.trusts_since))
    }

    /// When somebody may become silent.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let due = self.pulses.values().filter_map(|pulse| self.due(pulse));
        due.chain(self.doubt_ends()).min()
    }

    /// What has become of the seats by `now`; `stalled`: we have not run for a while.
    pub(crate) fn expire(&mut self, stalled: bool, now: Instant) -> Expired {
        self.end_doubt(now);
        let mut expired = Expired::default();
        let due: Vec<(Seat, Instant, Duration)> = self
            .pulses
            .iter()
            .filter_map(|(seat, pulse)| Some((*seat, self.due(pulse)?, self.silence(pulse))))
            .filter(|(_, due, _)| *due <= now)
            .collect();
        if !due.is_empty() && !stalled && self.hears_nobody(now) {
            expired.deaf = true;
            return expired;
        }
        for (seat, due, silence) in due {
            let pulse = self.pulse(seat);
            if (stalled || now.since(due) > silence / 4) && pulse.late < LATE_MAX {
                pulse.late += 1;
                pulse.asked = Some(now);
                pulse.pinged = Some(now);
                expired.again.push(seat);
            } else {
                pulse.silent = true;
                expired.silent.push(seat);
            }
        }
        expired
    }

    /// Whoever has not proved anything by now has had his time.
    fn end_doubt(&mut self, now: Instant) {
        let Some(until) = self.doubt_ends().filter(|until| *until <= now) else {
            return;
        };
        self.alone = self.doubt.as_ref().is_some_and(Doubt::is_unanswered);
        self.doubt = None;
        self.trusts_since = until;
        self.pulses
            .values_mut()
            .for_each(|pulse| pulse.doubted = false);
    }

    /// As if the seat had just run out of time.
    #[cfg(test)]
    pub(crate) fn set_silent(&mut self, seat: Seat) {
        self.pulse(seat).silent = true;
    }

    /// Forgets a member that is gone for good.
    pub(crate) fn forget(&mut self, member: MemberId) {
        self.pulses.retain(|seat, _| seat.member != member);
    }
}

#[cfg(test)]
mod tests;

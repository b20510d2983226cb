//! A ping-based failure detector for member shards. Frozen at caf3a55.

#![allow(deprecated, missing_docs)]

use std::collections::BTreeMap;

use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Peer {
    pub member: MemberId,
    pub shard: u16,
}

const BACKOFF_MAX: u32 = 4;
const BACKOFF_DECAY: Duration = Duration::from_secs(10);
const UNHEARD: u32 = 20;
const PING_SPACING: Duration = Duration::from_millis(1);
const LATE_MAX: u8 = 3;

#[derive(Clone, Debug)]
struct Pulse {
    heard: Option<Instant>,
    asked: Option<Instant>,
    pinged: Option<Instant>,
    echo: Option<Instant>,
    unbroken: Instant,
    silent: bool,
    rtt: Option<Duration>,
    alarms: u32,
    alarm_at: Instant,
    late: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Heard {
    pub was_silent: bool,
}

#[derive(Debug)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Liveness {
    floor: Duration,
    pulses: BTreeMap<Peer, Pulse>,
}

impl Liveness {
    #[must_use]
    pub fn new(floor: Duration) -> Self {
        Self {
            floor,
            pulses: BTreeMap::new(),
        }
    }

    fn pulse(&mut self, peer: Peer) -> &mut Pulse {
        self.pulses.entry(peer).or_insert(Pulse {
            heard: None,
            asked: None,
            pinged: None,
            echo: None,
            unbroken: Instant::START,
            silent: false,
            rtt: None,
            alarms: 0,
            alarm_at: Instant::START,
            late: 0,
        })
    }

    fn base(&self, pulse: &Pulse) -> Duration {
        self.floor.max(pulse.rtt.unwrap_or_default() * 8)
    }

    fn silence(&self, pulse: &Pulse) -> Duration {
        if pulse.heard.is_none() {
            return self.floor * UNHEARD;
        }
        self.base(pulse) * (1 << pulse.alarms.min(BACKOFF_MAX))
    }

    pub fn ask(&mut self, peer: Peer, now: Instant) -> (Instant, bool) {
        let pulse = self.pulse(peer);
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

    pub fn heard(&mut self, peer: Peer, now: Instant) -> Heard {
        let pulse = self.pulse(peer);
        pulse.heard = Some(now);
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

    pub fn echoed(&mut self, peer: Peer, stamp: Instant, now: Instant) {
        let floor = self.floor;
        let base = self
            .pulses
            .get(&peer)
            .map_or(floor, |pulse| self.base(pulse));
        let pulse = self.pulse(peer);
        if pulse.echo.is_some_and(|echo| echo >= stamp) || stamp > now {
            return;
        }
        let unbroken = pulse
            .echo
            .is_some_and(|before| now.since(before) < base / 4 * 3);
        if !unbroken {
            pulse.unbroken = stamp;
        }
        pulse.echo = Some(stamp);
        pulse.late = 0;
        if pulse.asked.is_some_and(|asked| asked <= stamp) {
            pulse.asked = pulse.pinged.filter(|pinged| *pinged > stamp);
        }
        let sample = now.since(stamp);
        pulse.rtt = Some(match pulse.rtt {
            None => sample.min(floor),
            Some(rtt) => (rtt * 7 + sample.min(rtt * 2)) / 8,
        });
    }

    pub fn stamped(&mut self, peer: Peer, now: Instant) {
        let pulse = self.pulse(peer);
        pulse.pinged = Some(now);
        pulse.asked.get_or_insert(now);
    }

    #[must_use]
    pub fn is_silent(&self, peer: Peer) -> bool {
        self.pulses.get(&peer).is_some_and(|pulse| pulse.silent)
    }

    #[must_use]
    pub fn was_heard(&self, peer: Peer) -> bool {
        let pulse = self.pulses.get(&peer);
        pulse.is_some_and(|pulse| pulse.heard.is_some())
    }

    #[must_use]
    pub fn echoed_since(&self, peer: Peer, since: Instant) -> bool {
        self.pulses
            .get(&peer)
            .and_then(|pulse| pulse.echo)
            .is_some_and(|echo| echo >= since)
    }

    #[must_use]
    pub fn is_fresh(&self, peer: Peer, now: Instant) -> bool {
        self.pulses.get(&peer).is_some_and(|pulse| {
            pulse
                .echo
                .is_some_and(|echo| now.since(echo) < self.base(pulse) / 2)
        })
    }

    #[must_use]
    pub fn attests(&self, peer: Peer, stamp: Instant, now: Instant) -> bool {
        let pulse = self.pulses.get(&peer);
        self.is_fresh(peer, now) && pulse.is_some_and(|pulse| stamp >= pulse.unbroken)
    }

    #[must_use]
    pub fn pinged(&self, peer: Peer) -> Option<Instant> {
        self.pulses.get(&peer).and_then(|pulse| pulse.pinged)
    }

    #[must_use]
    pub fn rtt(&self, peer: Peer) -> Option<Duration> {
        self.pulses.get(&peer).and_then(|pulse| pulse.rtt)
    }

    pub fn silent(&self) -> impl Iterator<Item = Peer> + '_ {
        self.pulses
            .iter()
            .filter(|(_, pulse)| pulse.silent)
            .map(|(peer, _)| *peer)
    }

    fn due(&self, pulse: &Pulse) -> Option<Instant> {
        let asked = pulse.asked.filter(|_| !pulse.silent)?;
        Some(asked.max(pulse.heard.unwrap_or(asked)) + self.silence(pulse))
    }

    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.pulses
            .values()
            .filter_map(|pulse| self.due(pulse))
            .min()
    }

    pub fn expire(&mut self, now: Instant) -> (Vec<Peer>, Vec<Peer>) {
        let (mut silent, mut again) = (Vec::new(), Vec::new());
        let due: Vec<(Peer, Instant, Duration)> = self
            .pulses
            .iter()
            .filter_map(|(peer, pulse)| Some((*peer, self.due(pulse)?, self.silence(pulse))))
            .filter(|(_, due, _)| *due <= now)
            .collect();
        for (peer, due, silence) in due {
            let pulse = self.pulse(peer);
            if now.since(due) > silence / 4 && pulse.late < LATE_MAX {
                pulse.late += 1;
                pulse.asked = Some(now);
                pulse.pinged = Some(now);
                again.push(peer);
            } else {
                pulse.silent = true;
                silent.push(peer);
            }
        }
        (silent, again)
    }

    pub fn forget(&mut self, member: MemberId) {
        self.pulses.retain(|peer, _| peer.member != member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn peer() -> Peer {
        Peer {
            member: MemberId::default(),
            shard: 0,
        }
    }

    fn heard_at_start() -> Liveness {
        let mut liveness = Liveness::new(MS * 50);
        liveness.heard(peer(), at(0));
        liveness
    }

    fn at(ms: u32) -> Instant {
        Instant::START + MS * ms
    }

    #[test]
    fn peer_without_open_ping_never_expires() {
        let mut liveness = Liveness::new(MS * 50);
        liveness.heard(peer(), at(0));
        assert_eq!(liveness.next_deadline(), None);
        assert_eq!(liveness.expire(at(10_000)), (vec![], vec![]));
    }

    #[test]
    fn unanswered_ping_marks_peer_silent_until_next_frame() {
        let mut liveness = heard_at_start();
        assert_eq!(liveness.ask(peer(), at(100)), (at(100), true));
        assert_eq!(liveness.expire(at(149)), (vec![], vec![]));
        assert_eq!(liveness.expire(at(150)), (vec![peer()], vec![]));
        assert!(liveness.is_silent(peer()));
        assert!(liveness.heard(peer(), at(160)).was_silent);
        assert!(!liveness.is_silent(peer()));
        liveness.echoed(peer(), at(100), at(160));
        liveness.ask(peer(), at(1000));
        assert!(liveness.next_deadline() >= Some(at(1100)));
    }

    #[test]
    fn frame_extends_deadline_and_echo_clears_it() {
        let mut liveness = Liveness::new(MS * 50);
        liveness.ask(peer(), at(0));
        liveness.heard(peer(), at(40));
        assert_eq!(liveness.next_deadline(), Some(at(90)));
        liveness.echoed(peer(), at(0), at(41));
        assert_eq!(liveness.next_deadline(), None);
    }

    #[test]
    fn new_peer_has_longer_deadline() {
        let mut liveness = Liveness::new(MS * 50);
        liveness.ask(peer(), at(0));
        assert_eq!(liveness.next_deadline(), Some(at(1_000)));
        assert!(!liveness.was_heard(peer()));
    }

    #[test]
    fn stall_does_not_inflate_rtt() {
        let mut liveness = Liveness::new(MS * 50);
        for ms in 0..20 {
            liveness.ask(peer(), at(ms * 10));
            liveness.echoed(peer(), at(ms * 10), at(ms * 10 + 1));
        }
        liveness.ask(peer(), at(1_000));
        liveness.echoed(peer(), at(1_000), at(3_000));
        assert!(liveness.rtt(peer()) < Some(MS * 2));
    }

    #[test]
    fn local_stall_causes_new_ping() {
        let mut liveness = heard_at_start();
        liveness.ask(peer(), at(0));
        assert_eq!(liveness.expire(at(2_000)), (vec![], vec![peer()]));
        assert!(!liveness.is_silent(peer()));
        assert_eq!(liveness.expire(at(2_050)), (vec![peer()], vec![]));
    }

    #[test]
    fn gap_invalidates_earlier_acks() {
        let mut liveness = Liveness::new(MS * 50);
        for ms in [0, 20, 40] {
            liveness.ask(peer(), at(ms));
            liveness.echoed(peer(), at(ms), at(ms + 1));
        }
        assert!(liveness.attests(peer(), at(0), at(50)));
        liveness.ask(peer(), at(90));
        liveness.echoed(peer(), at(90), at(91));
        assert!(liveness.is_fresh(peer(), at(92)));
        assert!(!liveness.attests(peer(), at(40), at(92)));
        assert!(liveness.attests(peer(), at(90), at(92)));
    }

    #[test]
    fn echo_is_fresh_for_half_the_timeout() {
        let mut liveness = Liveness::new(MS * 50);
        liveness.ask(peer(), at(0));
        liveness.echoed(peer(), at(0), at(1));
        assert!(liveness.is_fresh(peer(), at(24)));
        assert!(!liveness.is_fresh(peer(), at(25)));
    }
}

//! A ping-based failure detector for member shards.

#![allow(deprecated, missing_docs)]

use crate::context::MemberShard;
use crate::context::failure_detector::FailureDetector;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Peer {
    pub member: MemberId,
    pub shard: u16,
}

impl Peer {
    fn of(id: MemberShard) -> Self {
        let MemberShard { member, shard } = id;
        Self { member, shard }
    }

    fn id(self) -> MemberShard {
        let Self { member, shard } = self;
        MemberShard { member, shard }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Heard {
    pub was_silent: bool,
}

#[derive(Debug)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Liveness(FailureDetector);

impl Liveness {
    #[must_use]
    pub fn new(floor: Duration) -> Self {
        Self(FailureDetector::new(floor))
    }

    pub fn ask(&mut self, peer: Peer, now: Instant) -> (Instant, bool) {
        let expected = self.0.expect_reply(peer.id(), now);
        (expected.stamp, expected.must_ping)
    }

    pub fn heard(&mut self, peer: Peer, now: Instant) -> Heard {
        let was_silent = self.0.on_received(peer.id(), now);
        Heard { was_silent }
    }

    pub fn echoed(&mut self, peer: Peer, stamp: Instant, now: Instant) {
        self.0.on_echo(peer.id(), stamp, now);
    }

    pub fn stamped(&mut self, peer: Peer, now: Instant) {
        self.0.on_stamp_sent(peer.id(), now);
    }

    #[must_use]
    pub fn is_silent(&self, peer: Peer) -> bool {
        self.0.is_silent(peer.id())
    }

    #[must_use]
    pub fn was_heard(&self, peer: Peer) -> bool {
        self.0.has_responded(peer.id())
    }

    #[must_use]
    pub fn echoed_since(&self, peer: Peer, since: Instant) -> bool {
        self.0.echoed_since(peer.id(), since)
    }

    #[must_use]
    pub fn is_fresh(&self, peer: Peer, now: Instant) -> bool {
        self.0.has_recent_echo(peer.id(), now)
    }

    #[must_use]
    pub fn attests(&self, peer: Peer, stamp: Instant, now: Instant) -> bool {
        self.0.is_ack_valid(peer.id(), stamp, now)
    }

    #[must_use]
    pub fn pinged(&self, peer: Peer) -> Option<Instant> {
        self.0.pinged_at(peer.id())
    }

    #[must_use]
    pub fn rtt(&self, peer: Peer) -> Option<Duration> {
        self.0.rtt(peer.id())
    }

    pub fn silent(&self) -> impl Iterator<Item = Peer> + '_ {
        self.0.silent().map(Peer::of)
    }

    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.0.next_deadline()
    }

    pub fn expire(&mut self, now: Instant) -> (Vec<Peer>, Vec<Peer>) {
        // This type never concludes that it is isolated.
        self.0.assume_alone();
        let timeouts = self.0.expire(false, now);
        let peers = |all: Vec<_>| all.into_iter().map(Peer::of).collect();
        (peers(timeouts.silent), peers(timeouts.ping_again))
    }

    pub fn forget(&mut self, member: MemberId) {
        self.0.forget(member);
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

//! Limits concurrent QUIC handshakes per source, so that a flood cannot keep a node from joining.
//!
//! Each member's address has its own slots. Among non-members, the one with the most slots is
//! evicted first. An unvalidated address, which may be spoofed, never causes an eviction.

use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::quota::Net;
use callring_proto::base::time::Instant;
use tokio::sync::oneshot;

/// The limits on concurrent handshakes from all non-members together, and from one source.
const NON_MEMBERS_MAX: usize = 64;
const SOURCE_MAX: usize = 16;
/// With this many handshakes in progress, an address must first be validated by a QUIC Retry.
const RETRY_THRESHOLD: usize = 16;
/// For this long, a slot is not evicted by a source of similar load. Otherwise no handshake would
/// complete during a flood.
const EVICTION_GRACE: Duration = Duration::from_millis(500);

/// The source of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeSource {
    /// The address is not validated (RFC 9000 8).
    Unvalidated,
    /// The address of a current or former member. Nodes dial from their listening port.
    Member(SocketAddr),
    /// A validated address of no member: its network, and on loopback also its port.
    NonMember(Net, Option<u16>),
}

impl HandshakeSource {
    /// A non-member source. On loopback, each port counts as a separate source.
    pub(super) fn non_member(remote: SocketAddr) -> Self {
        let is_local = remote.ip().to_canonical().is_loopback();
        Self::NonMember(Net::source(remote.ip()), is_local.then_some(remote.port()))
    }
}

/// A handshake slot. It completes when evicted, and dropping it releases the slot.
pub(super) type HandshakeSlot = oneshot::Receiver<()>;

struct OccupiedSlot {
    source: HandshakeSource,
    since: Instant,
    /// Dropping this evicts the handshake. It is closed once the handshake has released the slot.
    held: oneshot::Sender<()>,
}

/// The occupied slots, oldest first.
#[derive(Default)]
pub(super) struct HandshakeSlots(Vec<OccupiedSlot>);

impl HandshakeSlots {
    /// Returns a slot for a new handshake, or `None` if its source is at a limit.
    pub(super) fn acquire(
        &mut self,
        source: HandshakeSource,
        now: Instant,
    ) -> Option<HandshakeSlot> {
        self.0.retain(|slot| !slot.held.is_closed());
        let available = match source {
            HandshakeSource::Unvalidated => self.0.len() < RETRY_THRESHOLD,
            HandshakeSource::Member(_) => self.count(source) < SOURCE_MAX,
            HandshakeSource::NonMember(..) => {
                self.count(source) < SOURCE_MAX && self.try_make_room(source, now)
            }
        };
        if !available {
            return None;
        }

        let (held, slot) = oneshot::channel();
        self.0.push(OccupiedSlot {
            source,
            since: now,
            held,
        });
        Some(slot)
    }

    fn count(&self, source: HandshakeSource) -> usize {
        self.0.iter().filter(|slot| slot.source == source).count()
    }

    /// Makes room for another non-member, by evicting one if they are at their limit. Returns false
    /// if none may be evicted for `newcomer`.
    fn try_make_room(&mut self, newcomer: HandshakeSource, now: Instant) -> bool {
        let non_members = self
            .0
            .iter()
            .enumerate()
            .filter(|(_, slot)| matches!(slot.source, HandshakeSource::NonMember(..)));
        if non_members.clone().count() < NON_MEMBERS_MAX {
            return true;
        }

        // `max_by_key` returns the last maximum, so reversing selects the oldest slot of the source
        // with the most.
        let Some((index, victim)) = non_members
            .rev()
            .max_by_key(|(_, slot)| self.count(slot.source))
        else {
            return false;
        };
        // The victim's source must have more slots than the newcomer's, and two more while the slot
        // is young.
        let is_young = now.since(victim.since) < EVICTION_GRACE;
        let required_surplus = if is_young { 2 } else { 1 };
        if self.count(victim.source) < self.count(newcomer) + required_surplus {
            return false;
        }

        self.0.remove(index);
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn host(last: u8, port: u16) -> HandshakeSource {
        HandshakeSource::non_member(([192, 0, 2, last], port).into())
    }

    #[test]
    fn source_with_most_slots_is_evicted() {
        let (mut slots, now) = (HandshakeSlots::default(), Instant::START);
        let forged: Vec<_> = (0..99)
            .filter_map(|_| slots.acquire(HandshakeSource::Unvalidated, now))
            .collect();
        let attempts = (1..=4).flat_map(|last| (0..99).map(move |port| host(last, port)));
        let mut held: Vec<_> = attempts
            .filter_map(|source| slots.acquire(source, now))
            .collect();
        assert_eq!(
            (forged.len(), held.len()),
            (RETRY_THRESHOLD, NON_MEMBERS_MAX)
        );
        let mut joiner = slots.acquire(host(5, 1), now).expect("a free slot");
        assert_eq!(held[0].try_recv(), Err(TryRecvError::Closed));
        held.extend((0..999).filter_map(|port| slots.acquire(host(1, port), now + EVICTION_GRACE)));
        assert_eq!(joiner.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(slots.0.len(), RETRY_THRESHOLD + NON_MEMBERS_MAX);
    }

    #[test]
    fn members_get_a_slot_during_a_flood() {
        let (mut slots, now) = (HandshakeSlots::default(), Instant::START);
        let crowd: Vec<_> = (0..200)
            .filter_map(|last| slots.acquire(host(last, 1), now))
            .collect();
        assert_eq!(crowd.len(), NON_MEMBERS_MAX);
        assert!(
            slots
                .acquire(HandshakeSource::Member(([192, 0, 2, 1], 7060).into()), now)
                .is_some()
        );
        assert!(
            slots.acquire(host(201, 1), now + EVICTION_GRACE).is_some(),
            "who lingers gives way"
        );
    }
}

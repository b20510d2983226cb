//! Which legs count as whose calls: that lies in the call's record, so an heir counts them without
//! a word of the application. The books are kept in step with the calls that run here.

use super::Running;
use callring_app::Full;
use callring_base::limits::PEERS_PER_CALL_MAX;
use callring_base::time::Instant;
use callring_sip::effect::LegId;

impl Running<'_> {
    /// A leg counts as a call of `peer` from now on.
    pub(super) fn enter(&mut self, leg: LegId, peer: String, now: Instant) {
        self.books.wanted(&peer, true, now);
        if self.call.peers.len() < PEERS_PER_CALL_MAX {
            if self.call.place.is_counted() {
                self.books.begin(&peer, now);
            }
            self.call.peers.push((leg, peer));
        }
    }

    /// Legs that are over count no more.
    pub(in crate::shard) fn leave_peers(&mut self, now: Instant) {
        if self.call.peers.is_empty() {
            return;
        }
        let (sip, counted) = (&self.call.sip, self.call.place.is_counted());
        self.call.peers.retain(|(leg, peer)| {
            let stands = sip.is_standing(*leg);
            if !stands && counted {
                self.books.end(peer, now);
            }
            if !stands && self.call.left_peers.len() < PEERS_PER_CALL_MAX {
                self.call.left_peers.push((*leg, peer.clone()));
            }
            stands
        });
    }

    /// The peer has enough.
    pub(super) fn turned_away(&mut self, peer: &str, full: Full, now: Instant) {
        self.books.wanted(peer, false, now);
        self.ground.counts.rejected.count(match full {
            Full::Calls => "peer_calls",
            Full::Rate => "peer_cps",
        });
    }
}

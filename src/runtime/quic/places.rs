//! Places for handshakes, by source: whoever holds many can't keep a node from joining.
//!
//! Members' addresses have their own. Among the others the source with most gives way, and an
//! address that may be forged costs nobody a place. Bookkeeping: it is told the time.

use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::shares::Net;
use callring_proto::base::time::Instant;
use tokio::sync::oneshot;

/// Handshakes of all addresses that are no member's, and of one source.
const OTHERS_MAX: usize = 64;
const SOURCE_MAX: usize = 16;
/// Handshakes under way above which an address has to prove itself first.
const TRUSTING: usize = 16;
/// Among equals a place is safe for so long: in a crowd nobody would get done otherwise.
const SAFE: Duration = Duration::from_millis(500);

/// Who knocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// It has not shown that it receives.
    Unproven,
    /// Where a member is or was: nodes dial from the port that they listen at.
    Member(SocketAddr),
    Other(Net, Option<u16>),
}

impl Source {
    /// On this machine each socket is a source of its own.
    pub(super) fn other(remote: SocketAddr) -> Self {
        let is_local = remote.ip().to_canonical().is_loopback();
        Self::Other(Net::source(remote.ip()), is_local.then_some(remote.port()))
    }
}

/// Ready when it has been taken away; its drop gives it back.
pub(super) type Place = oneshot::Receiver<()>;

struct Taken {
    by: Source,
    since: Instant,
    held: oneshot::Sender<()>,
}

/// Those that are taken, the oldest first.
#[derive(Default)]
pub(super) struct Places(Vec<Taken>);

impl Places {
    pub(super) fn take(&mut self, by: Source, now: Instant) -> Option<Place> {
        self.0.retain(|taken| !taken.held.is_closed());
        let room = match by {
            Source::Unproven => self.0.len() < TRUSTING,
            Source::Member(_) => self.count(by) < SOURCE_MAX,
            Source::Other(..) => self.count(by) < SOURCE_MAX && self.make_room(by, now),
        };
        room.then(|| {
            let (held, place) = oneshot::channel();
            self.0.push(Taken {
                by,
                since: now,
                held,
            });
            place
        })
    }

    fn count(&self, source: Source) -> usize {
        self.0.iter().filter(|taken| taken.by == source).count()
    }

    fn make_room(&mut self, newcomer: Source, now: Instant) -> bool {
        let others = self.0.iter().enumerate();
        let others = others.filter(|(_, taken)| matches!(taken.by, Source::Other(..)));
        if others.clone().count() < OTHERS_MAX {
            return true;
        }
        let heaviest = others.rev().max_by_key(|(_, taken)| self.count(taken.by));
        let gives_way = heaviest.filter(|(_, taken)| {
            let young = now.since(taken.since) < SAFE;
            self.count(taken.by) > self.count(newcomer) + usize::from(young)
        });
        let at = gives_way.map(|(at, _)| at);
        at.map(|at| self.0.remove(at)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn host(last: u8, port: u16) -> Source {
        Source::other(([192, 0, 2, last], port).into())
    }

    #[test]
    fn who_has_most_gives_way() {
        let (mut places, now) = (Places::default(), Instant::START);
        let forged: Vec<_> = (0..99)
            .filter_map(|_| places.take(Source::Unproven, now))
            .collect();
        let knocks = (1..=4).flat_map(|last| (0..99).map(move |port| host(last, port)));
        let mut held: Vec<_> = knocks.filter_map(|by| places.take(by, now)).collect();
        assert_eq!((forged.len(), held.len()), (TRUSTING, OTHERS_MAX));
        let mut joiner = places.take(host(5, 1), now).expect("a place");
        assert_eq!(held[0].try_recv(), Err(TryRecvError::Closed));
        held.extend((0..999).filter_map(|port| places.take(host(1, port), now + SAFE)));
        assert_eq!(joiner.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(places.0.len(), TRUSTING + OTHERS_MAX);
    }

    #[test]
    fn members_pass_a_crowd() {
        let (mut places, now) = (Places::default(), Instant::START);
        let crowd: Vec<_> = (0..200)
            .filter_map(|last| places.take(host(last, 1), now))
            .collect();
        assert_eq!(crowd.len(), OTHERS_MAX);
        assert!(
            places
                .take(Source::Member(([192, 0, 2, 1], 7060).into()), now)
                .is_some()
        );
        assert!(
            places.take(host(201, 1), now + SAFE).is_some(),
            "who lingers gives way"
        );
    }
}

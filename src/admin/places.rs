//! Places for connections to the admin interface, by source. Members' machines have their own, and
//! so has this one. Its users can't be told apart by address, so none of them is refused: the
//! oldest connection that waits for no answer gives way. Knows no sockets.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use callring_proto::base::shares::Net;
use tokio::sync::Notify;

/// Connections of all other machines together, and of one of them.
const STRANGERS_MAX: usize = 128;
const SOURCE_MAX: usize = 16;
/// Connections of this machine.
const LOCAL_MAX: usize = 128;
/// Connections that the API has let in, beside those.
const KNOWN_MAX: usize = 512;

/// Those that are taken, the oldest first.
#[derive(Default)]
pub(super) struct Places(Vec<Weak<Seat>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Local,
    Member(IpAddr),
    Stranger(Net),
}

/// One of them; its drop gives it back.
pub(super) struct Seat {
    source: Source,
    busy: AtomicBool,
    known: AtomicBool,
    lost: Notify,
}

impl Seat {
    pub(super) fn set_busy(&self, busy: bool) {
        self.busy.store(busy, Ordering::Relaxed);
    }

    /// It counts for its source no more, and may stay.
    pub(super) fn set_known(&self) {
        self.known.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_known(&self) -> bool {
        self.known.load(Ordering::Relaxed)
    }

    /// Until it is somebody else's.
    pub(super) async fn lost(&self) {
        self.lost.notified().await;
    }
}

impl Places {
    pub(super) fn take(&mut self, remote: IpAddr, is_member: bool) -> Option<Arc<Seat>> {
        let is_local = remote.to_canonical().is_loopback();
        let is_stranger = !is_member && !is_local;
        let source = match (is_local, is_member) {
            (true, _) => Source::Local,
            (false, true) => Source::Member(remote),
            (false, false) => Source::Stranger(Net::source(remote)),
        };
        self.0.retain(|seat| seat.strong_count() > 0);
        let taken = self.0.iter().filter_map(Weak::upgrade);
        let is_full = taken.clone().filter(|seat| seat.is_known()).count() > KNOWN_MAX;
        let taken = taken.filter(|seat| is_full || !seat.is_known());
        let own: Vec<_> = taken.clone().filter(|seat| seat.source == source).collect();
        if !is_local {
            let crowded = taken
                .filter(|seat| matches!(seat.source, Source::Stranger(_)))
                .count()
                >= STRANGERS_MAX;
            if own.len() >= SOURCE_MAX || is_stranger && crowded {
                return None;
            }
        } else if own.len() >= LOCAL_MAX {
            let idlest = own
                .iter()
                .min_by_key(|seat| seat.busy.load(Ordering::Relaxed))?;
            idlest.lost.notify_one();
            self.0.retain(|seat| seat.as_ptr() != Arc::as_ptr(idlest));
        }
        let seat = Arc::new(Seat {
            source,
            busy: AtomicBool::new(false),
            known: AtomicBool::new(false),
            lost: Notify::new(),
        });
        self.0.push(Arc::downgrade(&seat));
        Some(seat)
    }
}

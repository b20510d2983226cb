//! Per-source connection limits for the admin interface. Loopback and members' addresses have their
//! own quotas.
//!
//! Local users cannot be distinguished by address, so a local connection is never rejected: the
//! oldest idle one is evicted instead.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use callring_proto::base::quota::Net;
use tokio::sync::Notify;

/// The limit for all remote non-members together. `SOURCE_MAX` limits each remote source.
const EXTERNAL_MAX: usize = 128;
const SOURCE_MAX: usize = 16;
/// The limit for loopback connections.
const LOCAL_MAX: usize = 128;
/// The number of authenticated API connections that are exempt from the other limits.
const AUTHENTICATED_MAX: usize = 512;

/// The permits of the open connections, oldest first. A *slot* is one connection's place within the
/// limits, and is free again once its permit is dropped.
#[derive(Default)]
pub struct ConnectionSlots(Vec<Weak<ConnectionPermit>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A loopback address.
    Local,
    /// The address of a cluster member.
    Member(IpAddr),
    /// Any other address, or its /64 for IPv6.
    External(Net),
}

/// A permit for one connection. Dropping it frees the slot.
pub struct ConnectionPermit {
    source: Source,
    /// Whether a request is being handled. An idle connection is evicted first.
    busy: AtomicBool,
    authenticated: AtomicBool,
    /// Whether a download has advanced since this was last read.
    progress: AtomicBool,
    evicted: Notify,
}

impl ConnectionPermit {
    pub(crate) fn set_busy(&self, busy: bool) {
        self.busy.store(busy, Ordering::Relaxed);
    }

    /// Exempts the connection from its source's limit and from the lifetime limit.
    pub fn set_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.authenticated.load(Ordering::Relaxed)
    }

    /// Notes that the client has taken a part of a download, which the lifetime limit lets finish.
    pub fn on_progress(&self) {
        self.progress.store(true, Ordering::Relaxed);
    }

    /// Returns whether a download has advanced since the last call.
    pub(crate) fn take_progress(&self) -> bool {
        self.progress.swap(false, Ordering::Relaxed)
    }

    /// Completes when the connection is evicted for a newer one.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl ConnectionSlots {
    /// Returns a permit for a new connection, or `None` if its source has reached a limit.
    pub fn acquire(&mut self, remote: IpAddr, is_member: bool) -> Option<Arc<ConnectionPermit>> {
        let source = if remote.to_canonical().is_loopback() {
            Source::Local
        } else if is_member {
            Source::Member(remote)
        } else {
            Source::External(Net::source(remote))
        };

        self.0.retain(|permit| permit.strong_count() > 0);
        let permits = self.0.iter().filter_map(Weak::upgrade);
        let authenticated = permits
            .clone()
            .filter(|permit| permit.is_authenticated())
            .count();
        // Authenticated connections count towards no limit, unless there are too many of them.
        let is_exemption_exhausted = authenticated > AUTHENTICATED_MAX;
        let counted = permits.filter(|permit| is_exemption_exhausted || !permit.is_authenticated());
        let same_source: Vec<_> = counted
            .clone()
            .filter(|permit| permit.source == source)
            .collect();

        match source {
            Source::Local => {
                if same_source.len() >= LOCAL_MAX {
                    // This is the oldest idle connection, or the oldest if all are busy.
                    let victim = same_source
                        .iter()
                        .min_by_key(|permit| permit.busy.load(Ordering::Relaxed))?;
                    self.evict(victim);
                }
            }
            Source::Member(_) => {
                if same_source.len() >= SOURCE_MAX {
                    return None;
                }
            }
            Source::External(_) => {
                let external = counted
                    .filter(|permit| matches!(permit.source, Source::External(_)))
                    .count();
                if same_source.len() >= SOURCE_MAX || external >= EXTERNAL_MAX {
                    return None;
                }
            }
        }

        let permit = Arc::new(ConnectionPermit {
            source,
            busy: AtomicBool::new(false),
            authenticated: AtomicBool::new(false),
            progress: AtomicBool::new(false),
            evicted: Notify::new(),
        });
        self.0.push(Arc::downgrade(&permit));
        Some(permit)
    }

    /// Signals a connection to close, and frees its slot at once.
    fn evict(&mut self, victim: &Arc<ConnectionPermit>) {
        victim.evicted.notify_one();
        self.0
            .retain(|permit| permit.as_ptr() != Arc::as_ptr(victim));
    }
}

//! Admission control for SIP connections (FLOWS.md F9).
//!
//! A connection is *known* if it is outbound, or once a call was accepted or a REGISTER was
//! answered with 200 on it. It then counts only towards the total limit. Any other connection is
//! *unknown*. Each source has a limit on the unknown connections that are *served*, meaning that
//! the node reads from them. Further ones are accepted, but wait unread. At the total limit, the
//! oldest unknown connection is evicted.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::quota::Net;
use callring_proto::io::FlowEnd;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::writer::CloseSignal;
use crate::config::SipLimits;
use crate::util::locked;

/// How long an unknown connection is served before it yields to a waiting one from its source.
const UNKNOWN_SERVE_TIME: Duration = Duration::from_secs(30);

/// Enforces a node's connection limits.
pub(super) struct Admission {
    state: Mutex<AdmissionState>,
}

#[derive(Default)]
struct AdmissionState {
    limits: SipLimits,
    /// The number of open connections, known or not.
    open: usize,
    /// The close signals of unknown connections by permit number, and thus oldest first.
    unknown: BTreeMap<u64, Arc<CloseSignal>>,
    /// The number of the next permit.
    next_number: u64,
    sources: HashMap<Net, Arc<SourceState>>,
}

/// The connections from one source address or IPv6 /64.
struct SourceState {
    /// Has one permit for each unknown connection of this source that may be served at a time.
    served: Arc<Semaphore>,
    /// The number of connections that wait for one of those permits.
    waiting: AtomicUsize,
    /// Notified when a connection starts waiting.
    has_waiter: Notify,
    /// The number of open connections.
    open: AtomicUsize,
}

/// One connection's admission permit, released on drop.
pub(super) struct ConnectionPermit {
    admission: Arc<Admission>,
    address: Net,
    source: Arc<SourceState>,
    /// The connection's key in [`AdmissionState::unknown`].
    number: u64,
    /// Held while the connection counts towards its source's limit.
    served: Mutex<Option<OwnedSemaphorePermit>>,
    known: AtomicBool,
    pub(super) close_signal: Arc<CloseSignal>,
}

impl Admission {
    pub(super) fn new(limits: SipLimits) -> Self {
        let state = Mutex::new(AdmissionState {
            limits,
            ..AdmissionState::default()
        });
        Self { state }
    }

    /// Replaces the limits without closing any connection. A connected source keeps its old limit.
    pub(super) fn set_limits(&self, limits: SipLimits) {
        locked(&self.state).limits = limits;
    }

    /// Admits a connection from this address. At the total limit it evicts the oldest unknown
    /// connection, or returns `None` if there is none.
    pub(super) fn admit(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionPermit> {
        let address = Net::source(from);
        let mut state = locked(&self.state);
        let limits = state.limits;
        if state.open >= limits.connections {
            let (_, oldest) = state.unknown.pop_first()?;
            oldest.request_close(FlowEnd::ClosedLocally);
        }

        state.open += 1;
        let number = state.next_number;
        state.next_number += 1;
        let close_signal = Arc::<CloseSignal>::default();
        state.unknown.insert(number, close_signal.clone());

        let new_source = || {
            Arc::new(SourceState {
                served: Arc::new(Semaphore::new(limits.connections_per_source)),
                waiting: AtomicUsize::new(0),
                has_waiter: Notify::new(),
                open: AtomicUsize::new(0),
            })
        };
        let source = state
            .sources
            .entry(address)
            .or_insert_with(new_source)
            .clone();
        source.open.fetch_add(1, Ordering::Relaxed);

        Some(ConnectionPermit {
            admission: self.clone(),
            address,
            source,
            number,
            served: Mutex::new(None),
            known: AtomicBool::new(false),
            close_signal,
        })
    }
}

impl ConnectionPermit {
    /// Starts serving the connection if its source is below its limit, and returns whether it has.
    pub(super) fn try_serve(&self) -> bool {
        let permit = self.source.served.clone().try_acquire_owned().ok();
        let served = permit.is_some();
        self.set_served(permit);
        served
    }

    /// Waits until the source is below its limit, and then starts serving the connection.
    pub(super) async fn wait_to_be_served(&self) {
        self.source.waiting.fetch_add(1, Ordering::Relaxed);
        let _guard = WaiterGuard(&self.source.waiting);
        self.source.has_waiter.notify_one();

        let permit = self.source.served.clone().acquire_owned().await;
        self.set_served(permit.ok());
        if self.source.waiting.load(Ordering::Relaxed) > 1 {
            self.source.has_waiter.notify_one(); // on behalf of the next waiter
        }
    }

    fn set_served(&self, permit: Option<OwnedSemaphorePermit>) {
        *locked(&self.served) = permit;
    }

    /// Marks the connection as known, so that it stops counting towards its source's limit and
    /// cannot be evicted. Returns true the first time.
    pub(super) fn mark_known(&self) -> bool {
        let is_first = !self.known.swap(true, Ordering::Relaxed);
        if is_first {
            locked(&self.admission.state).unknown.remove(&self.number);
            self.set_served(None);
        }
        is_first
    }

    pub(super) fn is_known(&self) -> bool {
        self.known.load(Ordering::Relaxed)
    }

    /// Completes when this connection is still unknown after [`UNKNOWN_SERVE_TIME`], and another
    /// from its source is waiting to be served. The caller then closes it.
    pub(super) async fn preempted(&self) {
        tokio::time::sleep(UNKNOWN_SERVE_TIME).await;
        while !self.is_known() {
            self.source.has_waiter.notified().await;
            let has_waiter = self.source.waiting.load(Ordering::Relaxed) > 0;
            if has_waiter && !self.is_known() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// Decrements the count of waiting connections on drop.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = locked(&self.admission.state);
        state.open -= 1;
        state.unknown.remove(&self.number);
        if self.source.open.fetch_sub(1, Ordering::Relaxed) == 1 {
            state.sources.remove(&self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(connections: usize, connections_per_source: usize) -> Arc<Admission> {
        Arc::new(Admission::new(SipLimits {
            connections,
            connections_per_source,
            ..SipLimits::default()
        }))
    }

    fn from(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    /// Known connections are never evicted.
    #[tokio::test]
    async fn oldest_unknown_connection_is_evicted() {
        let admission = admission(2, 64);
        let [known, unknown] = [1, 2].map(|last| admission.admit(from(last)).unwrap());
        assert!(known.mark_known() && !known.mark_known());
        let third = admission.admit(from(3)).unwrap();
        assert_eq!(unknown.close_signal.wait().await, FlowEnd::ClosedLocally);
        drop(unknown);
        assert!(third.mark_known());
        assert!(
            admission.admit(from(4)).is_none(),
            "no connection is evicted"
        );
        drop(known);
        assert!(admission.admit(from(4)).is_some());
    }

    /// A slot is released when a connection becomes known, or when an unknown one has had its time.
    #[tokio::test(start_paused = true)]
    async fn connections_above_the_source_limit_wait() {
        let admission = admission(100, 2);
        let own = [(); 4].map(|()| admission.admit(from(1)).unwrap());
        let served = [0, 1, 2].map(|index| own[index].try_serve());
        assert_eq!(served, [true, true, false]);
        assert!(
            admission.admit(from(2)).unwrap().try_serve(),
            "another source"
        );
        own[0].mark_known();
        own[2].wait_to_be_served().await;
        tokio::select! {
            () = own[3].wait_to_be_served() => panic!("no connection has closed"),
            () = own[1].preempted() => {}
        }
    }
}

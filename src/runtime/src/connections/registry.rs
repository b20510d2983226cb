//! The registry of established connections, and the tasks that react when a virtual IP leaves or
//! arrives.
//!
//! Each connection adds itself to the registry for as long as it runs. Once a second,
//! [`ConnectionRegistry::close_unusable_periodically`] goes through the entries, and signals those
//! to close that can no longer work. In the other direction, [`watch_arrival`] notifies the shards
//! when a listener's virtual IP has moved to this host.
//!
//! A connection cannot work if its local address has left this host, or if the node is cut off from
//! the cluster (PROTOCOL.md rule 39). A node that is cut off may lose its virtual IP and get it
//! back when it is ready again, so it postpones closing the connections at that address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::flow::Flow;
use callring_proto::base::time::Instant;
use callring_proto::io::FlowEnd;

use super::admission::ConnectionPermit;
use super::host_addresses::is_unassigned;
use super::writer::CloseSignal;
use super::{ConnectionContext, StreamInput};
use crate::readiness::{DISCONNECT_AFTER_S, Readiness};
use crate::util::locked;

/// How often to check that local addresses are still assigned.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If the hosts of all other members fail, the last member is cut off at first. It reports that it
/// is not ready, and may lose its virtual IP. It later concludes that it is the only one left and
/// is ready again, and the address returns. A cut-off that lasts for this many checks may be that
/// case.
const LAST_SURVIVOR_CHECKS: u32 = 8;
/// After a cut-off of [`LAST_SURVIVOR_CHECKS`] or more has ended, the virtual IP gets this many
/// checks to return. The connections at that address are kept meanwhile.
const ADDRESS_RETURN_CHECKS: u32 = 9;
/// The interval while waiting for an address to arrive. It is shorter because endpoints are
/// waiting.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(100);

/// A snapshot of an established SIP connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The connection's addresses, and what has been authenticated about the remote end.
    #[doc(hidden)]
    pub flow: Flow,
    /// True if the connection is outbound, or a call or a REGISTER was accepted on it.
    pub known: bool,
    /// The time since it was established.
    pub age: Duration,
}

impl ConnectionInfo {
    #[doc(hidden)]
    pub const fn new(flow: Flow, known: bool, age: Duration) -> Self {
        Self { flow, known, age }
    }
}

#[derive(Debug)]
struct Entry {
    flow: Flow,
    /// See [`ConnectionInfo::known`].
    known: AtomicBool,
    /// When the connection was established.
    since: Instant,
    close_signal: Arc<CloseSignal>,
}

type Entries = BTreeMap<u64, Arc<Entry>>;

/// All established connections of a node, by number.
#[derive(Debug, Default)]
pub(super) struct ConnectionRegistry(Mutex<Entries>);

/// Removes a connection from the registry on drop.
pub(super) struct RegistryGuard<'a> {
    registry: &'a ConnectionRegistry,
    number: u64,
    entry: Arc<Entry>,
}

/// What one check needs to know about the node being cut off.
#[derive(Clone, Copy)]
struct CutOffStatus {
    /// For how long the node has been cut off, or 0 if it is not.
    seconds: u32,
    /// Whether an address that has left this host may come back, because the node is or just was
    /// cut off.
    address_may_return: bool,
}

impl ConnectionRegistry {
    /// Registers a connection until the returned guard is dropped.
    pub(super) fn insert(
        &self,
        flow: &Flow,
        permit: &ConnectionPermit,
        now: Instant,
    ) -> RegistryGuard<'_> {
        let number = flow
            .connection
            .as_ref()
            .map_or(0, |connection| connection.number);
        let entry = Arc::new(Entry {
            flow: flow.clone(),
            known: permit.is_known().into(),
            close_signal: permit.close_signal.clone(),
            since: now,
        });
        locked(&self.0).insert(number, entry.clone());

        RegistryGuard {
            registry: self,
            number,
            entry,
        }
    }

    /// Closes connections whose local address has left this host (FLOWS.md F2.3, F6.9). The
    /// kernel would keep them open, and accept writes, for 15 minutes.
    ///
    /// While the node is cut off from most members, it keeps those connections and closes all
    /// others, so that their endpoints move to other nodes (PROTOCOL.md rule 39). `delays` has the
    /// seconds after which it does so, by listener index. Runs for as long as it is polled.
    pub(super) async fn close_unusable_periodically(
        &self,
        readiness: &Readiness,
        delays: BTreeMap<u16, u32>,
    ) {
        let mut checks_until_return = 0_u32;
        loop {
            // Ignore kernel notifications here, because reconfiguring a network removes its
            // addresses briefly.
            tokio::time::sleep(CHECK_INTERVAL).await;
            let checks_cut_off = readiness.count_second();
            if checks_cut_off >= LAST_SURVIVOR_CHECKS {
                checks_until_return = ADDRESS_RETURN_CHECKS;
            } else {
                checks_until_return = checks_until_return.saturating_sub(1);
            }

            let cut_off = CutOffStatus {
                seconds: checks_cut_off,
                address_may_return: checks_cut_off > 0 || checks_until_return > 0,
            };
            self.close_unusable(cut_off, &delays);
        }
    }

    /// Makes one check of [`Self::close_unusable_periodically`].
    fn close_unusable(&self, cut_off: CutOffStatus, delays: &BTreeMap<u16, u32>) {
        // Each address is looked up only once per check.
        let mut is_unassigned_by_address = BTreeMap::new();

        for entry in locked(&self.0).values() {
            let flow = &entry.flow;
            // `is_ours` is true for a connection that this node has opened.
            let is_inbound = !flow.is_ours();
            let mut disconnect_after_s = DISCONNECT_AFTER_S;

            // An outbound connection names its local address only if that is a virtual IP.
            let connection = flow.connection.as_ref();
            let local = connection.map(|connection| connection.local.ip().to_canonical());
            if let Some(address) = local.filter(|address| !address.is_unspecified()) {
                let has_address_left = *is_unassigned_by_address
                    .entry(address)
                    .or_insert_with(|| is_unassigned(address));
                if has_address_left {
                    // While the address may return, the connection is kept. If another node takes
                    // the address instead, that node resets the connection.
                    if !cut_off.address_may_return {
                        entry.close_signal.request_close(FlowEnd::Moved);
                    }
                    continue;
                }

                if is_inbound && let Some(delay) = delays.get(&flow.listener) {
                    disconnect_after_s = *delay;
                }
            }

            if cut_off.seconds >= disconnect_after_s {
                entry.close_signal.request_close(FlowEnd::ClosedLocally);
            }
        }
    }

    pub(super) fn list(&self, now: Instant) -> Vec<ConnectionInfo> {
        let entries = locked(&self.0);
        entries
            .values()
            .map(|entry| {
                let known = entry.known.load(Ordering::Relaxed);
                ConnectionInfo::new(entry.flow.clone(), known, now.since(entry.since))
            })
            .collect()
    }
}

/// Notifies the shards whenever a listener's address arrives at this host (FLOWS.md F4.6).
pub(super) async fn watch_arrival(context: Arc<ConnectionContext>, listener: u16, address: IpAddr) {
    let mut changes = context.addresses.changes();
    let mut was_away = false;
    loop {
        let is_away = is_unassigned(address);
        if was_away && !is_away {
            for inbox in context.inboxes.iter() {
                // This fails if the shard has stopped.
                let _ = inbox.send(StreamInput::VirtualIpAcquired(listener)).await;
            }
        }

        was_away = is_away;
        let max_wait = if is_away {
            ARRIVAL_INTERVAL
        } else {
            CHECK_INTERVAL
        };
        changes.wait(max_wait).await;
    }
}

impl RegistryGuard<'_> {
    /// Sets [`ConnectionInfo::known`].
    pub(super) fn mark_known(&self) {
        self.entry.known.store(true, Ordering::Relaxed);
    }
}

impl Drop for RegistryGuard<'_> {
    fn drop(&mut self) {
        let mut entries = locked(&self.registry.0);
        // An outbound connection may have been reopened under the same number.
        let own = entries.get(&self.number);
        if own.is_some_and(|own| Arc::ptr_eq(own, &self.entry)) {
            entries.remove(&self.number);
        }
    }
}

//! Which connections stand, for whoever looks inside; which addresses have left, and have come.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use callring_proto::base::flow::Flow;
use callring_proto::base::time::Instant;
use callring_proto::io::{FlowEnd, Input};

use super::Hall;
use super::addresses::has_left;
use super::admission::Place;
use super::writer::Ending;
use crate::locked::locked;
use crate::runtime::shard_loop::LocalInput;

/// So often it is looked whether the addresses of connections are still here.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same for one that may come: phones wait for that.
const AWAIT_EVERY: Duration = Duration::from_millis(100);

/// A connection that stands.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Standing {
    /// Both ends, and what is proven of the other.
    pub flow: Flow,
    /// It has had a call, or is one of ours.
    pub known: bool,
    /// For how long it has stood.
    pub age: Duration,
}

#[derive(Debug)]
struct Entry {
    flow: Flow,
    known: AtomicBool,
    since: Instant,
    ending: Arc<Ending>,
}

type Entries = BTreeMap<u64, Arc<Entry>>;

/// All connections of a node, by their numbers.
#[derive(Debug, Default)]
pub(super) struct List(Mutex<Entries>);

/// A connection's place in it; dropped, it is out.
pub(super) struct Listed<'a> {
    list: &'a List,
    number: u64,
    entry: Arc<Entry>,
}

impl List {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        locked(&self.0)
    }

    pub(super) fn enter(&self, flow: &Flow, place: &Place, now: Instant) -> Listed<'_> {
        let number = flow.connection.as_ref().map_or(0, |one| one.number);
        let entry = Arc::new(Entry {
            flow: flow.clone(),
            known: place.is_known().into(),
            ending: place.ending.clone(),
            since: now,
        });
        self.entries().insert(number, entry.clone());
        Listed {
            list: self,
            number,
            entry,
        }
    }

    /// Ends connections of phones whose address has left this machine (FLOWS.md F2.3), as long as
    /// it is polled. The kernel keeps them, and takes what is written, for a quarter of an hour.
    pub(super) async fn watch_addresses(&self) {
        loop {
            // Not at the kernel's word: whoever sets a network up anew takes it away for a moment.
            tokio::time::sleep(LOOK_EVERY).await;
            let mut gone = BTreeMap::new();
            for entry in self.entries().values() {
                let theirs = entry.flow.connection.as_ref().filter(|one| !one.is_ours());
                if let Some(address) = theirs.map(|one| one.local.ip().to_canonical())
                    && *gone.entry(address).or_insert_with(|| has_left(address))
                {
                    entry.ending.end(FlowEnd::Moved);
                }
            }
        }
    }

    pub(super) fn show(&self, now: Instant) -> Vec<Standing> {
        let entries = self.entries();
        let all = entries.values().map(|entry| Standing {
            flow: entry.flow.clone(),
            known: entry.known.load(Ordering::Relaxed),
            age: now.since(entry.since),
        });
        all.collect()
    }
}

/// Tells the shards whenever the address of a listener comes to this machine (FLOWS.md F4.6).
pub(super) async fn watch_arrival(hall: Arc<Hall>, listener: u16, address: IpAddr) {
    let mut changes = hall.addresses.changes();
    let mut was_away = false;
    loop {
        let is_away = has_left(address);
        if was_away && !is_away {
            for port in hall.ports.iter() {
                let arrived = LocalInput::Input(Input::Arrived(listener));
                let _ = port.local.send(arrived).await; // an error: the shard has ended
            }
        }
        was_away = is_away;
        let latest = if is_away { AWAIT_EVERY } else { LOOK_EVERY };
        changes.next(latest).await;
    }
}

impl Listed<'_> {
    /// It has had a call.
    pub(super) fn know(&self) {
        self.entry.known.store(true, Ordering::Relaxed);
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        let mut entries = self.list.entries();
        // One of ours may stand anew under the same number.
        let own = entries.get(&self.number);
        if own.is_some_and(|own| Arc::ptr_eq(own, &self.entry)) {
            entries.remove(&self.number);
        }
    }
}

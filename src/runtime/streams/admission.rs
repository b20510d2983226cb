//! How many connections there may be (FLOWS.md F9). Who has registered or had a call counts only in
//! total. Of the others so many are served for each source, and the next ones wait, accepted and
//! unread; they are the first to go when somebody else needs the place.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use callring_proto::base::shares::Net;
use callring_proto::io::FlowEnd;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::writer::Ending;
use crate::locked::locked;
use crate::node::SipLimits;

/// So long a stranger is served before it has to make room for the next one of its source.
const SERVED: Duration = Duration::from_secs(30);

/// The books on all connections of a node.
pub(super) struct Admission {
    books: Mutex<Books>,
}

#[derive(Default)]
struct Books {
    limits: SipLimits,
    open: usize,
    /// Who has proven nothing, the oldest first.
    strangers: BTreeMap<u64, Arc<Ending>>,
    next: u64,
    sources: HashMap<Net, Arc<Source>>,
}

/// Where connections come from.
struct Source {
    served: Arc<Semaphore>,
    waiting: AtomicUsize,
    /// Somebody waits.
    wanted: Notify,
    /// Connections from there.
    open: AtomicUsize,
}

/// One connection's place. Dropped, it is free.
pub(super) struct Place {
    admission: Arc<Admission>,
    address: Net,
    source: Arc<Source>,
    number: u64,
    /// Among those of its source that are served.
    served: Mutex<Option<OwnedSemaphorePermit>>,
    known: AtomicBool,
    pub(super) ending: Arc<Ending>,
}

impl Admission {
    pub(super) fn new(limits: SipLimits) -> Self {
        let books = Mutex::new(Books {
            limits,
            ..Books::default()
        });
        Self { books }
    }

    /// Nobody has to go for that. A source that is connected keeps its number of places.
    pub(super) fn limit(&self, limits: SipLimits) {
        self.books().limits = limits;
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        locked(&self.books)
    }

    /// A place for somebody from there. Where there is none, the oldest stranger has to go; if
    /// there is no stranger, whoever comes.
    pub(super) fn enter(self: &Arc<Self>, from: IpAddr) -> Option<Place> {
        let address = Net::source(from);
        let mut books = self.books();
        let limits = books.limits;
        if books.open >= limits.connections {
            let (_, oldest) = books.strangers.pop_first()?;
            oldest.end(FlowEnd::Ours);
        }
        books.open += 1;
        let number = books.next;
        books.next += 1;
        let ending = Arc::<Ending>::default();
        books.strangers.insert(number, ending.clone());
        let new = || {
            Arc::new(Source {
                served: Arc::new(Semaphore::new(limits.connections_per_source)),
                waiting: AtomicUsize::new(0),
                wanted: Notify::new(),
                open: AtomicUsize::new(0),
            })
        };
        let source = books.sources.entry(address).or_insert_with(new).clone();
        source.open.fetch_add(1, Ordering::Relaxed);
        Some(Place {
            admission: self.clone(),
            address,
            source,
            number,
            served: Mutex::new(None),
            known: AtomicBool::new(false),
            ending,
        })
    }
}

impl Place {
    /// Whether it is served at once.
    pub(super) fn is_served(&self) -> bool {
        let permit = self.source.served.clone().try_acquire_owned().ok();
        let served = permit.is_some();
        self.serve(permit);
        served
    }

    /// Waits until it is.
    pub(super) async fn wait(&self) {
        self.source.waiting.fetch_add(1, Ordering::Relaxed);
        let _waits = Waits(&self.source.waiting);
        self.source.wanted.notify_one();
        let permit = self.source.served.clone().acquire_owned().await;
        self.serve(permit.ok());
        if self.source.waiting.load(Ordering::Relaxed) > 1 {
            self.source.wanted.notify_one(); // the next one's turn
        }
    }

    fn serve(&self, permit: Option<OwnedSemaphorePermit>) {
        *locked(&self.served) = permit;
    }

    /// It has had a call: whoever waits behind it need not any more. Whether that is new.
    pub(super) fn know(&self) -> bool {
        let new = !self.known.swap(true, Ordering::Relaxed);
        if new {
            self.admission.books().strangers.remove(&self.number);
            self.serve(None);
        }
        new
    }

    pub(super) fn is_known(&self) -> bool {
        self.known.load(Ordering::Relaxed)
    }

    /// Ends when a stranger has been served for long enough and another one waits.
    pub(super) async fn is_up(&self) {
        tokio::time::sleep(SERVED).await;
        while !self.is_known() {
            self.source.wanted.notified().await;
            let waits = self.source.waiting.load(Ordering::Relaxed) > 0;
            if waits && !self.is_known() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// One that waits; dropped, it does not any more.
struct Waits<'a>(&'a AtomicUsize);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut books = self.admission.books();
        books.open -= 1;
        books.strangers.remove(&self.number);
        if self.source.open.fetch_sub(1, Ordering::Relaxed) == 1 {
            books.sources.remove(&self.address);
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

    /// Where all places are taken, the oldest stranger goes, and nobody who has had a call.
    #[tokio::test]
    async fn strangers_go_first() {
        let admission = admission(2, 64);
        let [known, stranger] = [1, 2].map(|last| admission.enter(from(last)).unwrap());
        assert!(known.know() && !known.know());
        let third = admission.enter(from(3)).unwrap();
        assert_eq!(stranger.ending.wait().await, FlowEnd::Ours);
        drop(stranger);
        assert!(third.know());
        assert!(admission.enter(from(4)).is_none(), "nobody has to go");
        drop(known);
        assert!(admission.enter(from(4)).is_some());
    }

    /// Of one source so many are served; who has had a call makes room for the next, and so does a
    /// stranger after its time.
    #[tokio::test(start_paused = true)]
    async fn a_source_waits_for_itself() {
        let admission = admission(100, 2);
        let own = [(); 4].map(|()| admission.enter(from(1)).unwrap());
        let served = [0, 1, 2].map(|place| own[place].is_served());
        assert_eq!(served, [true, true, false]);
        assert!(
            admission.enter(from(2)).unwrap().is_served(),
            "another source"
        );
        own[0].know();
        own[2].wait().await;
        tokio::select! {
            () = own[3].wait() => panic!("nobody has left"),
            () = own[1].is_up() => {}
        }
    }
}

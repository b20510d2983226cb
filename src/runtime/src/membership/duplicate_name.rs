//! Detects two running nodes with the same name, as after cloning a machine with its certificate.
//!
//! Each of the two nodes repeatedly takes a higher incarnation and displaces the other. Other
//! members see the name alternate between two addresses; the nodes themselves are superseded again
//! and again.
//!
//! One change of address is an ordinary move. A duplicate is reported only if a name returns to its
//! previous address within [`WINDOW`], and the process at the other address has not stopped. For
//! this node's own name, the evidence is being superseded twice within that time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::view::{MemberInfo, View};

use crate::util::locked;

/// The detection window. It is longer than two such nodes take to supersede each other.
const WINDOW: Duration = Duration::from_secs(60);

/// A node name that two running nodes share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateNodeName {
    /// The shared name.
    pub name: String,
    /// The nodes' cluster addresses, as far as this node has seen them.
    pub addresses: Vec<SocketAddr>,
}

/// The recent addresses of one node name.
#[derive(Debug)]
struct NameHistory {
    name: String,
    /// The name's latest cluster address.
    current: SocketAddr,
    previous: Option<PreviousAddress>,
    /// When a duplicate was last detected.
    detected_at: Option<Instant>,
    /// For this node's own name, the incarnation that last superseded it.
    superseded_by: Option<Incarnation>,
    /// The incarnation at the current address, if it has stopped. A later incarnation is then a
    /// restart, and not a duplicate.
    stopped: Option<Incarnation>,
}

/// The address that a name had before its current one.
#[derive(Clone, Copy, Debug)]
struct PreviousAddress {
    address: SocketAddr,
    /// When the name left that address. For this node's own name, when it was last superseded.
    left_at: Instant,
}

impl PreviousAddress {
    fn is_recent(self, now: Instant) -> bool {
        now.since(self.left_at) < WINDOW
    }
}

/// Detects duplicate node names. The control task updates it, and the admin interface reads it.
#[derive(Debug, Default)]
pub(crate) struct DuplicateDetector(Mutex<BTreeMap<NodeId, NameHistory>>);

impl DuplicateDetector {
    /// Records the members' current addresses.
    pub(crate) fn note_view(&self, view: &View, now: Instant) {
        let mut histories = locked(&self.0);
        histories.retain(|node, _| view.node(*node).is_some() || *node == view.me.node);

        for info in view.members().iter().filter(|info| info.id != view.me) {
            let history = histories
                .entry(info.id.node)
                .or_insert_with(|| NameHistory::new(&info.name, info.cluster_addr));
            history.observe(info, view, now);
        }
    }

    /// Records that the process of a member has ended.
    pub(crate) fn note_stopped(&self, member: MemberId) {
        if let Some(history) = locked(&self.0).get_mut(&member.node) {
            history.stopped = Some(member.incarnation);
        }
    }

    /// Records that a member rejected this node because it knows the later incarnation
    /// `superseding`.
    pub(crate) fn note_superseded(
        &self,
        me: NodeId,
        name: &str,
        own_address: SocketAddr,
        superseding: Incarnation,
        now: Instant,
    ) {
        let mut histories = locked(&self.0);
        let history = histories
            .entry(me)
            .or_insert_with(|| NameHistory::new(name, own_address));

        // Every member reports the same incarnation, and does so repeatedly.
        if history.superseded_by == Some(superseding) {
            return;
        }
        history.superseded_by = Some(superseding);

        if history
            .previous
            .is_some_and(|previous| previous.is_recent(now))
        {
            history.report(now);
        }
        history.previous = Some(PreviousAddress {
            address: own_address,
            left_at: now,
        });
    }

    /// Returns the duplicates detected within the window before `now`.
    pub(crate) fn recent_duplicates(&self, now: Instant) -> Vec<DuplicateNodeName> {
        let histories = locked(&self.0);

        let is_recent =
            |history: &&NameHistory| history.detected_at.is_some_and(|at| now.since(at) < WINDOW);
        let duplicate = |history: &NameHistory| {
            let before = history.previous.map(|previous| previous.address);
            let mut addresses: Vec<_> = before.into_iter().chain([history.current]).collect();
            addresses.dyn_sort();
            addresses.dedup();
            DuplicateNodeName {
                name: history.name.clone(),
                addresses,
            }
        };

        histories
            .values()
            .filter(is_recent)
            .map(duplicate)
            .collect()
    }
}

impl NameHistory {
    fn new(name: &str, current: SocketAddr) -> Self {
        Self {
            name: name.to_owned(),
            current,
            previous: None,
            detected_at: None,
            superseded_by: None,
            stopped: None,
        }
    }

    /// Records the state and address that `member`, which has this name, has in `view`.
    fn observe(&mut self, member: &MemberInfo, view: &View, now: Instant) {
        // If a later incarnation has replaced one that stopped, the node has restarted, and the
        // history of its addresses begins again.
        let has_restarted = self
            .stopped
            .is_some_and(|stopped| stopped < member.id.incarnation);
        if has_restarted {
            self.stopped = None;
            self.current = member.cluster_addr;
            self.previous = None;
        }
        if !member.state.is_live() {
            self.stopped = Some(member.id.incarnation);
            return;
        }

        // If another member now has the previous address, a duplicate cannot be running there.
        let is_reassigned = |previous: PreviousAddress| {
            view.live()
                .any(|other| other.cluster_addr == previous.address && other.id != member.id)
        };
        if self.previous.is_some_and(is_reassigned) {
            self.previous = None;
        }
        if self.current == member.cluster_addr {
            return;
        }

        let has_moved_back = self.previous.is_some_and(|previous| {
            previous.address == member.cluster_addr && previous.is_recent(now)
        });
        if has_moved_back {
            self.report(now);
        }
        self.previous = Some(PreviousAddress {
            address: self.current,
            left_at: now,
        });
        self.current = member.cluster_addr;
    }

    /// Records a detection, and logs it unless there was one within the window.
    fn report(&mut self, now: Instant) {
        let is_reported = self.detected_at.is_some_and(|at| now.since(at) < WINDOW);
        if !is_reported {
            tracing::error!(
                name = self.name,
                "two nodes are running with this name and disconnect each other; stop one, or \
                 give it its own name and certificate"
            );
        }
        self.detected_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::cluster::view::{MemberState, Metadata};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    fn view(incarnation: u32, host: u8) -> View {
        let info = |name: &str, number: u32, host: u8| MemberInfo {
            id: MemberId {
                node: NodeId::of(name),
                incarnation: Incarnation { number, boot: 1 },
            },
            name: name.into(),
            state: MemberState::Alive,
            cluster_addr: ([10, 0, 0, host], 7060).into(),
            meta: Metadata::default(),
            known: true,
        };
        let me = info("me", 1, 9);
        View::new(1, me.id, vec![me, info("a", incarnation, host)])
    }

    /// A node that moved once, or moved back much later, is not a duplicate.
    #[test]
    fn alternating_addresses_indicate_a_duplicate() {
        let detector = DuplicateDetector::default();
        detector.note_view(&view(1, 1), at(0));
        detector.note_view(&view(2, 2), at(10));
        assert_eq!(detector.recent_duplicates(at(10)), [], "it has moved");
        detector.note_view(&view(3, 1), at(100));
        assert_eq!(
            detector.recent_duplicates(at(100)),
            [],
            "and, much later, back"
        );
        detector.note_view(&view(4, 2), at(101));
        let found = detector.recent_duplicates(at(102));
        assert_eq!((found.len(), found[0].addresses.len()), (1, 2));
        assert_eq!(found[0].name, "a");
        assert_eq!(
            detector.recent_duplicates(at(200)),
            [],
            "one of them was stopped"
        );
    }

    #[test]
    fn restart_at_an_earlier_address_is_no_duplicate() {
        let detector = DuplicateDetector::default();
        for (incarnation, host) in [(1, 1), (2, 2), (3, 1)] {
            let view = view(incarnation, host);
            detector.note_view(&view, at(0));
            detector.note_stopped(view.node(NodeId::of("a")).unwrap().id);
        }
        assert_eq!(detector.recent_duplicates(at(1)), []);
    }

    /// Being superseded once is not enough.
    #[test]
    fn being_superseded_twice_indicates_a_duplicate() {
        let detector = DuplicateDetector::default();
        let own = ([10, 0, 0, 1], 7060).into();
        let supersede = |number, seconds| {
            let by = Incarnation { number, boot: 1 };
            detector.note_superseded(NodeId::of("me"), "me", own, by, at(seconds));
        };
        supersede(2, 0);
        supersede(2, 1);
        assert_eq!(detector.recent_duplicates(at(1)), []);
        supersede(4, 10);
        assert_eq!(detector.recent_duplicates(at(11)).len(), 1);
    }
}

//! The lineage of a call's record: the ballots that it descends from, its last step that an
//! endpoint caused, and the absent members that may have the call (PROTOCOL.md rules 20 and 22).
//!
//! A *step* is one version of the record under one ballot, and a record's *rank* is its ballot and
//! version.
//!
//! When two owners of one call meet after a partition, their versions alone do not show whether one
//! state includes the other. The lineage works like a version vector for this: it has the last
//! version that the record contains of each earlier ballot.
//!
//! It is an extension field of the record. A call that has had one owner and no absent replica has
//! none.

use callring_base::extension::{Extensions, Tag};
use callring_base::ids::{Ballot, MemberId, Version};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::wire::{PLACEHOLDER_OWNER, Record};

/// The tag of the lineage among a record's extension fields.
const TAG: Tag = 1;
/// The number of earlier ballots kept. A step of a ballot that was dropped counts as not contained.
const HISTORY_MAX: usize = 16;
/// The number of absent members kept. The one that has been absent longest is dropped.
const ABSENT_MAX: usize = 16;

/// The value of [`Step::owner`] for a record from a store, which names no owner.
const UNKNOWN_OWNER: u32 = 0;

/// One version of one ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Step {
    epoch: u32,
    /// A part of the owner's node ID, or [`UNKNOWN_OWNER`].
    owner: u32,
    pub(crate) version: Version,
}

impl Step {
    pub(crate) fn new(rank: (Ballot, Version)) -> Self {
        let (ballot, version) = rank;
        let owner = if ballot.owner == PLACEHOLDER_OWNER {
            UNKNOWN_OWNER
        } else {
            // Keep the highest 31 bits, so that adding one avoids `UNKNOWN_OWNER` without overflow.
            u32::try_from(ballot.owner.node.0 >> 33).unwrap_or(0) + 1
        };

        Self {
            epoch: ballot.epoch,
            owner,
            version,
        }
    }

    /// Returns whether both steps may belong to one ballot. An unknown owner matches any.
    fn has_ballot_of(self, other: Self) -> bool {
        let is_owner_unknown = self.owner == UNKNOWN_OWNER || other.owner == UNKNOWN_OWNER;
        self.epoch == other.epoch && (self.owner == other.owner || is_owner_unknown)
    }
}

/// What a record knows of its own past.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// The last version that the record contains of each earlier ballot, in order.
    history: SmallVec<Step, 1>,
    /// The last step that followed a message from an endpoint or an operator.
    pub(crate) served: Step,
    /// Former owners and replicas that are out of contact, and may be running the call.
    pub(crate) absent: SmallVec<MemberId, 1>,
    /// The number of the call's CDRs that were delivered from states that were then discarded.
    pub(crate) revision: u32,
}

impl Lineage {
    /// Returns the lineage of a call whose steps up to `served` were not tracked.
    pub(crate) fn new(served: (Ballot, Version)) -> Self {
        Self {
            history: SmallVec::new(),
            served: Step::new(served),
            absent: SmallVec::new(),
            revision: 0,
        }
    }

    /// Reads the lineage of a record. If it has none, every step counts as caused by an endpoint.
    pub(crate) fn of(record: &Record) -> Self {
        match record.extensions().and_then(|fields| fields.get(TAG)) {
            Ok(Some(lineage)) => lineage,
            Ok(None) => Self::new(record.rank()),
            Err(error) => {
                tracing::warn!(key = ?record.key, %error, "ignoring the damaged lineage of a call");
                Self::new(record.rank())
            }
        }
    }

    /// Writes the lineage into a record.
    pub(crate) fn write(&self, record: &mut Record) {
        let mut fields = Extensions::default();
        fields.set(TAG, self);
        record.set_extensions(&fields);
    }

    /// Returns whether the record of rank `own` that has this lineage contains `step`.
    pub(crate) fn contains(&self, own: (Ballot, Version), step: Step) -> bool {
        self.history
            .iter()
            .copied()
            .chain([Step::new(own)])
            .any(|last| last.has_ballot_of(step) && last.version >= step.version)
    }

    /// Notes that the record contains `step`.
    pub(crate) fn add(&mut self, step: Step) {
        let same_ballot = self
            .history
            .iter_mut()
            .find(|last| last.epoch == step.epoch && last.owner == step.owner);
        match same_ballot {
            Some(last) => last.version = last.version.max(step.version),
            None => self.history.push(step),
        }

        self.history.sort_unstable();
        if self.history.len() > HISTORY_MAX {
            self.history.remove(0);
        }
    }

    /// Notes that the record has been reconciled with another record, which has this `rank` and the
    /// lineage `other`. Room is made before `rank` is added, so that its ballot is never the one
    /// that is dropped.
    pub(crate) fn merge(&mut self, other: &Self, rank: (Ballot, Version)) {
        for step in &other.history {
            self.add(*step);
        }

        if self.history.len() >= HISTORY_MAX {
            self.history.remove(0);
        }
        self.add(Step::new(rank));
        self.revision = self.revision.max(other.revision);
    }

    /// Notes that `member` may have the call.
    pub(crate) fn add_absent(&mut self, member: MemberId) {
        self.absent.retain(|other| other.node != member.node);
        if self.absent.len() >= ABSENT_MAX {
            self.absent.remove(0);
        }
        self.absent.push(member);
    }
}

#[cfg(test)]
mod golden_tests {
    use super::*;
    use crate::recovery::{Contents, encode_change};

    /// A call that a node of 2c442610 has answered, and then restored from its store.
    const ENTRY: &[u8] = include_bytes!("../../tests/golden/2c442610/store-record-lineage.bin");

    #[test]
    fn released_lineage_is_read_and_written_unchanged() {
        let mut contents = Contents::parse(&[([1; 16], ENTRY.to_vec())]);
        let mut stored = contents.records.remove(0);
        let lineage = Lineage::of(&stored.record);

        let restored = Step {
            epoch: 1,
            owner: 0,
            version: 2,
        };
        let expected = Lineage {
            history: [restored].into(),
            served: Step {
                owner: 1_040_867_202,
                ..restored
            },
            absent: SmallVec::new(),
            revision: 0,
        };
        assert_eq!(lineage, expected);

        lineage.write(&mut stored.record);
        let change = (stored.record.key, Some(stored.record));
        let (_, written) = encode_change(&change, stored.current_at);
        assert_eq!(written.unwrap(), ENTRY);
    }
}

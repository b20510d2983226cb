//! Names: records whose key everybody can compute, such as that of a phone's address (NAMES.md).
//! Two members may create one at once, and a partition leaves two owners that both told phones what
//! they know. So where a call keeps the higher of two states, a name joins them.
//!
//! To this room a state is bytes; what it says, and how two become one, is its kind's to know.

use std::fmt;
use std::hash::Hasher as _;

use bytes::Bytes;
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use super::Cluster;
use super::entry::Copy;
use super::ground::Ground;
use crate::wire::Offer;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

/// Copies may find a little later than the owner that nothing in them lives, for what is said takes
/// its time. An owner that lets its name go waits for half as long.
const LATE_MS: u32 = 10_000;

/// A state, and how long ago it was written.
#[derive(Clone, Copy, Debug)]
pub struct Aged<'a> {
    /// The state; nothing at all in a name that was just born.
    pub state: &'a [u8],
    /// Milliseconds.
    pub age_ms: u32,
}

/// What the kinds of names have to say of their states (NAMES.md N3). All of it is a function of
/// what is given.
pub trait Kinds: fmt::Debug + Send + Sync {
    /// All that either says, written now: whatever the order, and however often.
    fn join(&self, kind: u8, one: Aged<'_>, other: Aged<'_>) -> Bytes;
    /// Whether `one` says all that `other` does.
    fn has_all(&self, kind: u8, one: Aged<'_>, other: Aged<'_>) -> bool;
    /// The state, written now, as an heir goes on with it: its owner may have told somebody since
    /// that something in it lasts longer.
    fn inherit(&self, kind: u8, state: Aged<'_>) -> Bytes;
    /// For how many milliseconds after it was written the state is worth keeping.
    fn lasts_ms(&self, kind: u8, state: &[u8]) -> u32;
}

/// Names a state among those of its name.
pub(super) fn print_of(state: &[u8]) -> u64 {
    let mut hash = SipHasher13::new();
    hash.write(state);
    hash.finish()
}

impl Copy {
    /// What lies at the place of a name that nobody has.
    pub(super) fn is_nothing(&self) -> bool {
        self.record.is_nothing()
    }

    fn as_aged(&self, now: Instant) -> Aged<'_> {
        Aged {
            state: &self.record.state,
            age_ms: self.age_ms(now),
        }
    }

    /// The copy with another state, written now.
    pub(super) fn with(mut self, state: Bytes, now: Instant) -> Self {
        (self.record.state, self.record.age_ms, self.at) = (state, 0, now);
        self
    }
}

impl<'a> From<&'a Offer> for Aged<'a> {
    fn from(offer: &'a Offer) -> Self {
        Self {
            state: &offer.state,
            age_ms: offer.age_ms,
        }
    }
}

impl<H> Cluster<H> {
    /// Whether this member is the first at a name's place, and has no record of it.
    #[must_use]
    pub fn misses(&self, key: CallId) -> bool {
        self.record(key).is_none() && self.ground.first_at(key, &[]) == Some(self.ground.me())
    }

    /// Claims a name that no message asks for: it is born here, unless somebody has it (N2).
    pub fn claim_name(&mut self, key: CallId, now: Instant) {
        self.ground.claim(key, None);
        self.settle(now);
    }
}

impl<H> Ground<H> {
    /// Whether `one` says all that `other` does.
    pub(super) fn has_all(&self, key: CallId, one: Aged<'_>, other: Aged<'_>) -> bool {
        let kind = key.kind().unwrap_or_default();
        other.state.is_empty()
            || one.state == other.state
            || (!one.state.is_empty() && self.kinds().has_all(kind, one, other))
    }

    /// Both in one.
    pub(super) fn join(&self, key: CallId, one: Aged<'_>, other: Aged<'_>) -> Bytes {
        let kind = key.kind().unwrap_or_default();
        self.kinds().join(kind, one, other)
    }

    /// The same for copies: whether `one` has all that is in `other`.
    pub(super) fn copy_has_all(&self, one: &Copy, other: &Copy, now: Instant) -> bool {
        self.has_all(one.record.key, one.as_aged(now), other.as_aged(now))
    }

    /// What both say.
    pub(super) fn join_copies(&self, one: &Copy, other: &Copy, now: Instant) -> Bytes {
        self.join(one.record.key, one.as_aged(now), other.as_aged(now))
    }

    /// What an heir goes on with.
    pub(super) fn inherit(&self, copy: &Copy, now: Instant) -> Bytes {
        let kind = copy.record.key.kind().unwrap_or_default();
        self.kinds().inherit(kind, copy.as_aged(now))
    }

    /// Whether nothing in a copy is worth keeping.
    pub(super) fn is_over(&self, copy: &Copy, now: Instant) -> bool {
        self.has_faded(copy.record.key, copy.as_aged(now), 0)
    }

    /// The same for what is owned here, which is kept for a while more.
    pub(super) fn has_faded(&self, key: CallId, aged: Aged<'_>, for_ms: u32) -> bool {
        let kind = key.kind().unwrap_or_default();
        let lasts = match aged.state {
            [] => 0,
            state => self.kinds().lasts_ms(kind, state),
        };
        // Copies are a little younger than they say.
        let grace = if for_ms == 0 { LATE_MS } else { 0 };
        aged.age_ms.saturating_add(grace) >= lasts.saturating_add(for_ms)
    }

    // ---- where names lie ------------------------------------------------------------------

    /// Whom the ring proposes to hold copies besides this member, without those to avoid (N8).
    pub(super) fn proposed(
        &self,
        key: CallId,
        count: usize,
        avoid: impl Fn(MemberId) -> bool,
    ) -> SmallVec<[MemberId; 4]> {
        if !key.is_name() {
            let position = key.position;
            return self.view().replicas(position, count, avoid, self.me());
        }
        let places = self.view().places(key.position, usize::MAX).into_iter();
        let others = places.filter(|one| *one != self.me() && !avoid(*one));
        others.take(count).collect()
    }

    /// Members that may have a name wherever it lies: they have not said yet what they are, and so
    /// have no place on the ring of a node that has just started.
    pub(super) fn unplaced(&self, key: CallId) -> impl Iterator<Item = MemberId> {
        let live = key
            .is_name()
            .then(|| self.view().live())
            .into_iter()
            .flatten();
        live.filter(|info| !info.known).map(|info| info.id)
    }

    /// The first member at a name's place that is there, without those that are known not to be the
    /// one (N2).
    pub(super) fn first_at(&self, key: CallId, besides: &[MemberId]) -> Option<MemberId> {
        let places = self.view().places(key.position, usize::MAX);
        let there = |one: &MemberId| *one == self.me() || !self.is_absent(*one, key);
        let mut places = places.into_iter();
        places.find(|one| there(one) && !besides.contains(one))
    }
}

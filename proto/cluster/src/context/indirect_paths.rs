//! The indirect paths of one shard: the witnesses through which other shards still respond when
//! their direct links do not (PROTOCOL.md rule 35). All state is per member shard, none per call.
//!
//! A path is *proven* once the shard has *echoed* a timestamp through one, that is, has replied to
//! a forwarded ping.
//!
//! `witnesses.rs` moves a path between the variants of [`Phase`]:
//!
//! | From | Event | To |
//! |---|---|---|
//! | `New` | The search starts. | `PingedFew` |
//! | `PingedFew` | No echo arrives in time. | `PingedAll` |
//! | `PingedAll` | No echo arrives in time. | `Failed`, which retries |
//! | any | An echo arrives through a witness. | `Confirmed` |
//! | `Confirmed` | The periodic check is due. | `Checking` |
//! | `Checking` | No echo arrives in time. | `PingedFew` |
//!
//! A search fails at once if there is no witness to ask. A path is removed when the direct link
//! works again.

use std::collections::BTreeMap;

use callring_base::ids::MemberId;
use callring_base::time::Instant;
use callring_base::token_bucket::TokenBucket;

use super::failure_detector::FailureDetector;
use super::topology::MemberShard;

/// The rate at which searches may ping all witnesses (rule 35a).
const SEARCH_PINGS_PER_SECOND: u32 = 100;
const SEARCH_PINGS_BURST: u32 = 1_024;

/// The progress of the search for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The search is about to start.
    New,
    /// The most likely witnesses have been sent a ping.
    PingedFew,
    /// All witnesses have been sent a ping.
    PingedAll,
    /// No echo has returned, in the search and in this many retries.
    Failed(u32),
    /// The latest ping was echoed.
    Confirmed,
    /// The current witness has been sent another ping.
    Checking,
}

/// The indirect path to one member shard, or the search for it.
#[derive(Debug)]
pub(super) struct Path {
    pub(super) phase: Phase,
    /// When the next step is due. It is `None` for a member that is not live.
    pub(super) due: Option<Instant>,
    /// The shard of a third member through which frames are sent.
    pub(super) witness: Option<MemberShard>,
    /// The latest timestamp echoed on the path. Without one, `witness` has only delivered a frame
    /// from the shard.
    pub(super) echo: Option<Instant>,
    /// Echoes of earlier timestamps prove nothing.
    pub(super) since: Instant,
    /// When the latest step was taken, in which witnesses were pinged.
    pub(super) pinged: Instant,
    /// The shard has asked to be sent frames through a witness, because it finds this member
    /// silent. Its own frames may still arrive on the direct link.
    pub(super) is_requested_by_shard: bool,
    /// How often the current search was restarted because this member stalled.
    pub(super) restarts: u8,
}

impl Path {
    pub(super) fn new(phase: Phase, now: Instant) -> Self {
        Self {
            phase,
            due: Some(now),
            witness: None,
            echo: None,
            since: now,
            pinged: now,
            is_requested_by_shard: false,
            restarts: 0,
        }
    }

    pub(super) fn is_searching(&self) -> bool {
        matches!(self.phase, Phase::New | Phase::PingedFew | Phase::PingedAll)
    }
}

/// The paths to the member shards whose direct link is in doubt.
#[derive(Debug)]
pub(crate) struct IndirectPaths {
    pub(super) all: BTreeMap<MemberShard, Path>,
    /// The allowance for the pings of searches that ask all witnesses.
    pub(super) budget: TokenBucket,
}

impl Default for IndirectPaths {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            budget: TokenBucket::new(SEARCH_PINGS_PER_SECOND, SEARCH_PINGS_BURST),
        }
    }
}

impl IndirectPaths {
    /// Returns whether no direct link is in doubt.
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the witness through which frames for `shard` are sent, if they are.
    pub(crate) fn witness(
        &self,
        shard: MemberShard,
        detector: &FailureDetector,
    ) -> Option<MemberShard> {
        let path = self.all.get(&shard)?;
        let is_in_use = path.is_requested_by_shard || detector.is_silent(shard);
        if is_in_use { path.witness } else { None }
    }

    /// Returns whether `shard` responds through a witness.
    pub(crate) fn is_proven(&self, shard: MemberShard) -> bool {
        self.all.get(&shard).is_some_and(|path| path.echo.is_some())
    }

    /// Returns the shards of `member` that count towards the majority through a witness. The
    /// witness must respond itself, because a member that receives nothing stops checking its
    /// paths.
    pub(super) fn witnessed(
        &self,
        member: MemberId,
        detector: &FailureDetector,
    ) -> impl Iterator<Item = MemberShard> {
        let responds = move |witness| detector.is_responsive(witness);
        self.all
            .range(MemberShard::first(member)..)
            .take_while(move |(shard, _)| shard.member == member)
            .filter(move |(_, path)| path.echo.is_some() && path.witness.is_some_and(responds))
            .map(|(shard, _)| *shard)
    }

    /// Returns whether a path to `shard` may still be found in time to prevent a takeover.
    pub(super) fn is_searching(&self, shard: MemberShard) -> bool {
        self.all.get(&shard).is_some_and(Path::is_searching)
    }

    /// Returns whether `shard` has echoed a timestamp at or after `since` through a witness.
    pub(crate) fn echoed_since(&self, shard: MemberShard, since: Instant) -> bool {
        self.all
            .get(&shard)
            .is_some_and(|path| path.echo >= Some(since))
    }

    /// Notes a frame on the direct link, and returns whether it counts as a sign of life.
    ///
    /// If the link has failed only towards the shard, its frames arrive but its acks never will. It
    /// must then become silent, or it would hold up outputs while no member may take over.
    pub(crate) fn on_direct_frame(&mut self, shard: MemberShard, is_echo: bool) -> bool {
        let Some(path) = self.all.get(&shard) else {
            return true;
        };

        // The shard receives nothing on this link. Its frames count only until a path is proven.
        if path.is_requested_by_shard && !is_echo {
            return path.echo.is_none();
        }

        // The direct link works, so the path is no longer needed.
        self.all.remove(&shard);
        true
    }

    /// Restarts all searches and checks. This member has stalled or received nothing for a while,
    /// so the earlier ones prove nothing (rule 26).
    pub(crate) fn start_grace_period(&mut self, now: Instant) {
        self.all.retain(|_, path| path.echo.is_some());
        for path in self.all.values_mut() {
            path.phase = Phase::Confirmed;
            path.due = Some(now);
        }
    }

    /// Resumes the searches for members that were not live, because they may be now.
    pub(super) fn on_view(&mut self, now: Instant) {
        for path in self.all.values_mut() {
            path.due.get_or_insert(now);
        }
    }

    /// Drops the paths to a member that is gone.
    pub(super) fn forget(&mut self, member: MemberId) {
        self.all.retain(|shard, _| shard.member != member);
    }

    /// Returns when the next search starts or the next step is due.
    pub(super) fn next_deadline(&self, detector: &FailureDetector) -> Option<Instant> {
        if self.all.is_empty() && detector.awaits_nothing() {
            return None;
        }

        let new_searches = detector
            .search_starts()
            .filter(|(shard, _)| !self.all.contains_key(shard))
            .map(|(_, at)| at);
        let steps = self.all.values().filter_map(|path| path.due);
        new_searches.chain(steps).min()
    }
}

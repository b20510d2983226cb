//! This member's identity and membership view, and what follows from them without any evidence from
//! the failure detector.
//!
//! Besides the current view it keeps the previous one, because views change at different moments on
//! different members, and a record may still be where the previous ring placed it.
//!
//! A member is *gone* if membership reports it as down or left, or knows a later incarnation of its
//! node. A call's *position* on the hash ring selects its *holders*, the members that follow it
//! there.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;
use smallvec::SmallVec;

use crate::view::{MemberInfo, MemberState, View};

/// One shard of one member: the unit that owns calls, holds replicas and is monitored by the
/// failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MemberShard {
    /// The member.
    pub(crate) member: MemberId,
    /// The index of the shard.
    pub(crate) shard: u16,
}

impl MemberShard {
    /// Returns the shard that every member has.
    pub(crate) const fn first(member: MemberId) -> Self {
        Self { member, shard: 0 }
    }
}

/// The difference between two views.
#[derive(Debug)]
pub(crate) struct ViewChange {
    /// A member has joined.
    pub(crate) joined: bool,
    /// Ring positions have moved to other members.
    pub(crate) moved: bool,
}

/// The members and their shards, as this member knows them.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(super) me: MemberId,
    pub(crate) view: Arc<View>,
    previous_view: Arc<View>,
    /// The number of shards that each linked member announced.
    pub(super) shards: BTreeMap<MemberId, u16>,
    /// When this member last rejoined, having been declared Down while it ran. Older replicas may
    /// be stale.
    rejoined_at: Option<Instant>,
    /// Since when no other member has been live.
    alone_since: Option<Instant>,
}

impl Topology {
    pub(super) fn new(view: Arc<View>) -> Self {
        Self {
            me: view.me,
            previous_view: Arc::clone(&view),
            view,
            shards: BTreeMap::new(),
            rejoined_at: None,
            alone_since: None,
        }
    }

    /// Installs a new view, and returns what has changed.
    pub(super) fn set_view(&mut self, view: Arc<View>, now: Instant) -> ViewChange {
        self.previous_view = std::mem::replace(&mut self.view, view);

        let is_alone = self.live_others().next().is_none();
        self.alone_since = is_alone.then(|| self.alone_since.unwrap_or(now));

        let was_live = |info: &MemberInfo| self.previous_view.is_live(info.id);
        ViewChange {
            joined: !self.view.live().all(was_live),
            // Most views only update a member's load, and must not trigger any work.
            moved: ring_inputs(&self.view) != ring_inputs(&self.previous_view),
        }
    }

    /// Returns the members that were Down only in this member's previous view, and are live again
    /// (rule 37).
    pub(crate) fn revived(&self) -> Vec<MemberId> {
        let was_gone = |member: &MemberId| self.previous_view.is_gone(*member);
        self.live_others().filter(was_gone).collect()
    }

    /// Returns the live members except this one.
    pub(crate) fn live_others(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.view
            .live()
            .map(|info| info.id)
            .filter(|member| *member != self.me)
    }

    /// Returns this member's entry in the view.
    pub(crate) fn own_info(&self) -> Option<&MemberInfo> {
        self.view.member(self.me)
    }

    /// Returns whether `member` advertises its applications, and runs another build than this one.
    pub(crate) fn is_other_build(&self, member: MemberId) -> bool {
        let both = self.view.member(member).zip(self.own_info());
        both.is_some_and(|(other, own)| {
            other.meta.apps.is_some() && !other.meta.is_same_build(&own.meta)
        })
    }

    /// Returns since when no other member has been live.
    pub(crate) fn alone_since(&self) -> Option<Instant> {
        self.alone_since
    }

    /// Returns the shard of `member` that handles `key`.
    pub(crate) fn shard_of(&self, member: MemberId, key: CallId) -> MemberShard {
        let announced = self.shards.get(&member).copied();
        let shards = announced.or_else(|| self.view.member(member).map(|info| info.meta.shards));
        MemberShard {
            member,
            shard: key.shard(shards.unwrap_or(1)),
        }
    }

    // ---- incarnations ----

    /// Continues as the new incarnation `me`, without a restart.
    pub(crate) fn rejoin_as(&mut self, me: MemberId, now: Instant) {
        self.me = me;
        self.rejoined_at = Some(now);
    }

    /// Returns whether a replica stored at `at` may have missed updates, because this member has
    /// been declared down since (rule 22).
    pub(crate) fn may_be_stale(&self, at: Instant) -> bool {
        self.rejoined_at.is_some_and(|rejoined| at <= rejoined)
    }

    /// Maps an earlier incarnation of this rejoined node to the current one, which still has its
    /// replicas. Returns other members unchanged.
    pub(crate) fn current_id(&self, member: MemberId) -> MemberId {
        let is_own_node = self.rejoined_at.is_some() && member.node == self.me.node;
        if is_own_node { self.me } else { member }
    }

    /// Returns the member, or the live incarnation that has replaced it and may have kept its
    /// replicas.
    pub(crate) fn live_incarnation(&self, member: MemberId) -> Option<MemberId> {
        if !self.view.is_gone(member) {
            return Some(member);
        }

        let current = self.view.node(member.node)?;
        (current.state.is_live() && current.id != member).then_some(current.id)
    }

    /// Returns whether a member is live, or was declared down and may still be running.
    pub(super) fn may_return(&self, member: MemberId) -> bool {
        let current = self.view.node(member.node);
        let is_down =
            |current: &MemberInfo| current.id == member && current.state == MemberState::Down;
        !self.view.is_gone(member) || current.is_some_and(is_down)
    }

    /// Returns whether a member that is gone, or a later incarnation of it, may still have its
    /// replicas.
    pub(crate) fn may_keep_replicas(&self, member: MemberId) -> bool {
        self.live_incarnation(member).is_some() || self.may_return(member)
    }

    // ---- ring positions ----

    /// Returns the `count` holders of `position` in the current view, followed by those in the
    /// previous view, which other members may still be using.
    pub(crate) fn recent_holders(
        &self,
        position: u64,
        count: usize,
    ) -> impl Iterator<Item = MemberId> {
        let current = self.view.holders(position, count).into_iter();
        current.chain(self.previous_view.holders(position, count))
    }

    /// Returns the replicas that the ring proposes, except this member and those to `avoid`. For a
    /// named record, these are simply the first members at its position (NAMES.md N8).
    pub(crate) fn ring_candidates(
        &self,
        key: CallId,
        count: usize,
        avoid: impl Fn(MemberId) -> bool,
    ) -> SmallVec<MemberId, 4> {
        if !key.is_name() {
            return self.view.replicas(key.position, count, avoid, self.me);
        }

        self.view
            .places(key.position, usize::MAX)
            .into_iter()
            .filter(|member| *member != self.me && !avoid(*member))
            .take(count)
            .collect()
    }

    /// For a named record, returns the members whose metadata has not arrived. They may have any
    /// named record, but are not yet on the ring of a node that has just started. For a call,
    /// returns none.
    pub(crate) fn members_without_metadata(&self, key: CallId) -> impl Iterator<Item = MemberId> {
        let unknown = move |info: &&MemberInfo| key.is_name() && !info.known;
        self.view.live().filter(unknown).map(|info| info.id)
    }
}

/// Returns the parts of a view that determine the ring and the choice of replicas.
fn ring_inputs(view: &View) -> Vec<impl PartialEq + '_> {
    let members = view.live().map(|info| {
        let meta = &info.meta;
        (
            info.id,
            meta.weight,
            meta.role,
            meta.draining,
            info.known,
            [&*meta.site, &*meta.zone],
            &meta.apps,
        )
    });
    members.collect()
}

//! The membership view: a snapshot of the members and their metadata, from which liveness and
//! replica placement follow.
//!
//! A view is immutable, and all its methods are pure. SIP listener addresses are opaque here.
//!
//! A *site* is a group of *zones*, and both are failure domains. Replicas are taken clockwise from
//! a call's *position*, a hash that is part of its key, on the [`Ring`], skipping members whose
//! site or zone is already covered while others remain.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use callring_base::app_version::AppVersion;
use callring_base::cdr::CdrSink;
use callring_base::ids::{MemberId, NodeId};
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::ring::{Ring, WEIGHT_DEFAULT};

/// A member's state in the membership protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// It is responding.
    Alive,
    /// It missed a probe, and has time to refute the suspicion. It counts as live.
    Suspect,
    /// It was declared dead. This incarnation never returns, unless the declaration held only in
    /// this view and is revoked (PROTOCOL.md rule 37).
    Down,
    /// It left gracefully. This incarnation never returns.
    Left,
}

impl MemberState {
    /// Returns whether the state is alive or suspect.
    #[must_use]
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// A node's role in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Owns calls and holds replicas.
    #[default]
    Member,
    /// Terminates SIP flows, but owns no calls and holds no replicas.
    Edge,
}

/// The state of a member's store, as gossiped. The lists are
/// [`LastMembership::incarnations`](crate::recovery::LastMembership::incarnations), empty if the
/// store held none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryState {
    /// The member has no store.
    #[default]
    #[serde(rename = "None")]
    NoStore,
    /// The member has just started, and waits for the others before it loads its records.
    #[serde(rename = "Waits")]
    Waiting(Arc<[MemberId]>),
    /// The member has recently loaded its records and is serving.
    #[serde(rename = "Woke")]
    Recovered(Arc<[MemberId]>),
    /// The cluster has been serving for a long time, so any stored records are old.
    #[serde(rename = "Over")]
    Established,
}

impl RecoveryState {
    /// Returns whether the member has yet to load its records.
    #[must_use]
    pub const fn is_waiting(&self) -> bool {
        matches!(self, Self::Waiting(_))
    }

    /// The state of a member that serves although it could not read its store.
    #[must_use]
    pub fn store_unread() -> Self {
        Self::Recovered([MemberId::DARK].into())
    }

    /// Whether this is [`RecoveryState::store_unread`].
    #[must_use]
    pub fn is_store_unread(&self) -> bool {
        matches!(self, Self::Recovered(members) if **members == [MemberId::DARK])
    }
}

/// An IP address to which a member has bound a listener of cluster scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedIp {
    /// The address.
    pub address: IpAddr,
    /// Whether the address is assigned to the member's host.
    pub is_held: bool,
}

/// A member that this node knew before its restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    /// The node and its last known incarnation.
    pub id: MemberId,
    /// The node's name.
    pub name: String,
    /// The address at which other nodes connected to it.
    pub cluster_addr: SocketAddr,
    /// Its last known [`Metadata::shared_ips`].
    pub shared_ips: Vec<SharedIp>,
}

/// The attributes that a member advertises. They are gossiped separately from membership, and may
/// arrive later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The failure domain, or empty if none is configured.
    pub zone: Arc<str>,
    /// The site, a group of zones that may fail as a whole, or empty if none is configured.
    pub site: Arc<str>,
    /// Operator-defined labels for placement constraints.
    pub labels: Vec<Arc<str>>,
    /// The admission weight: the percentage of its share of placed calls that it accepts. It is
    /// lower after a start or while failing. A standby member has 0, and gets calls only if no
    /// other accepts them.
    #[serde(rename = "intake")]
    pub admission_weight: u8,
    /// Its share of the ring. 100 is the default, and 0 holds no replicas.
    pub weight: u16,
    /// Its role.
    pub role: Role,
    /// It is handing its calls over and accepts no new ones.
    pub draining: bool,
    /// Advertised SIP listeners, such as `udp://10.0.0.1:5060`; opaque here.
    pub sip: Vec<Arc<str>>,
    /// The release of callring, such as `0.2.0+3246de1e`. A program with a version of its own has
    /// `NAME VERSION (callring RELEASE)`, where the name has no dot and so resembles no release.
    pub version: Arc<str>,
    /// The highest wire version that it supports. Only members of release 0.1.2 act on it.
    pub wire: u8,
    /// How many shards it runs.
    pub shards: u16,
    /// A hash of the settings that must be equal on all members.
    pub config_hash: u64,
    /// The approximate number of calls that it owns.
    pub load: u32,
    /// When its process started, in ms since the Unix epoch, or `None` if its release does not
    /// advertise that. It only ranks the hosts for audio that must move (SIP.md S12).
    #[serde(skip)]
    pub started_ms: Option<u64>,
    /// It has taken over calls from a draining member, and has yet to notify their endpoints.
    #[serde(rename = "telling")]
    pub is_notifying_endpoints: bool,
    /// The state of its persistent store after a start.
    #[serde(rename = "night")]
    pub recovery: RecoveryState,
    /// The addresses of cluster scope that it is bound to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_ips: Vec<SharedIp>,
    /// Its CDR sinks, or `None` if its release does not advertise them.
    #[serde(skip)]
    pub cdr_sinks: Option<Vec<CdrSink>>,
    /// Its applications with their state versions, or `None` if its release does not advertise
    /// them.
    #[serde(skip)]
    pub apps: Option<Vec<AppVersion>>,
}

impl Default for Metadata {
    fn default() -> Self {
        Self {
            zone: "".into(),
            site: "".into(),
            labels: Vec::new(),
            admission_weight: 100,
            weight: WEIGHT_DEFAULT,
            role: Role::Member,
            draining: false,
            sip: Vec::new(),
            version: "".into(),
            wire: 1,
            shards: 1,
            config_hash: 0,
            load: 0,
            started_ms: None,
            is_notifying_endpoints: false,
            recovery: RecoveryState::NoStore,
            shared_ips: Vec::new(),
            cdr_sinks: None,
            apps: None,
        }
    }
}

impl Metadata {
    /// Returns whether the member runs a release before 0.2.0.
    #[must_use]
    pub fn is_release_0_1(&self) -> bool {
        self.version.starts_with("0.1.")
    }

    /// Returns the placeholder for a node whose metadata has never arrived. It is not on the ring.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            weight: 0,
            ..Self::default()
        }
    }

    /// Returns whether both members have the same software version, applications and state
    /// versions.
    pub(crate) fn is_same_build(&self, other: &Self) -> bool {
        self.apps == other.apps && self.version == other.version
    }
}

/// Whether a member can read the state of a call (PROTOCOL.md rule 40), from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AppSupport {
    /// It lacks the call's application, or has an older version of it.
    Unsupported,
    /// It does not advertise its applications.
    Unknown,
    /// It has the application, in the version of the state or a later one.
    Supported,
}

/// One member of a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The node and its incarnation.
    pub id: MemberId,
    /// The node's name.
    pub name: Arc<str>,
    /// Its membership state.
    pub state: MemberState,
    /// The address at which other nodes connect to it.
    pub cluster_addr: SocketAddr,
    /// Its metadata, or else that of an earlier incarnation, or else [`Metadata::unknown`].
    pub meta: Metadata,
    /// Whether `meta` comes from this incarnation. Until it does, the member gets no new replicas.
    pub known: bool,
}

impl MemberInfo {
    /// Returns whether this member is on the ring, and so may hold replicas.
    fn may_hold(&self) -> bool {
        self.state.is_live() && self.meta.role == Role::Member && self.meta.weight > 0
    }

    /// Returns whether calls may be placed on this member or handed over to it.
    #[must_use]
    pub fn takes_calls(&self) -> bool {
        self.state.is_live() && self.known && self.meta.role == Role::Member && !self.meta.draining
    }

    /// Returns whether this member advertises that it can read a state that `app` has written.
    pub(crate) fn support(&self, app: &AppVersion) -> AppSupport {
        match &self.meta.apps {
            None => AppSupport::Unknown,
            Some(apps) if apps.iter().any(|own| own.supports(app)) => AppSupport::Supported,
            Some(_) => AppSupport::Unsupported,
        }
    }

    /// Returns whether new replicas may be placed on this member.
    fn takes_replicas(&self) -> bool {
        self.may_hold() && self.known && !self.meta.draining
    }

    /// Returns whether this member would take new replicas if it were not draining.
    fn is_draining_holder(&self) -> bool {
        self.may_hold() && self.known && self.meta.draining
    }
}

/// The members as one node sees them at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Increases with each change. It is local, and never compared between nodes.
    pub epoch: u64,
    /// The node whose view this is.
    pub me: MemberId,
    /// The newest known incarnation of each node, including those that are gone, sorted by node ID.
    members: Vec<MemberInfo>,
    /// The ring of the members that may hold replicas.
    ring: Ring,
    /// The members on the ring span more than one site.
    has_sites: bool,
    /// The live members that may own calls run different builds.
    has_mixed_builds: bool,
    /// The names of nodes that have been dropped from `members`.
    names: Arc<BTreeMap<NodeId, Arc<str>>>,
    /// The members that are Down only in this view (PROTOCOL.md rule 37).
    revocable: Vec<MemberId>,
    /// The nodes that were Down before this one started, and so are not in `members`.
    pub(crate) absentees: Vec<NodeId>,
    /// See [`View::awaited`].
    awaited: Vec<FormerMember>,
}

impl View {
    /// Builds a view, keeping only the newest incarnation of each node.
    #[must_use]
    pub fn new(epoch: u64, me: MemberId, mut members: Vec<MemberInfo>) -> Self {
        members.dyn_sort_by(|left, right| {
            left.id
                .node
                .cmp(&right.id.node)
                .then(right.id.incarnation.cmp(&left.id.incarnation))
        });
        members.dedup_by_key(|member| member.id.node);

        let weights: Vec<(NodeId, u16)> = members
            .iter()
            .map(|member| {
                let weight = if member.may_hold() {
                    member.meta.weight
                } else {
                    0
                };
                (member.id.node, weight)
            })
            .collect();

        let mut sites = members
            .iter()
            .filter(|member| member.may_hold())
            .map(|member| &member.meta.site);
        let first_site = sites.next();
        let has_sites = sites.any(|site| Some(site) != first_site);

        let mut owners = members
            .iter()
            .filter(|member| member.state.is_live() && member.meta.role == Role::Member);
        let has_mixed_builds = owners
            .next()
            .is_some_and(|first| owners.any(|other| !other.meta.is_same_build(&first.meta)));

        Self {
            epoch,
            me,
            has_sites,
            has_mixed_builds,
            members,
            ring: Ring::new(&weights),
            names: Arc::default(),
            revocable: Vec::new(),
            absentees: Vec::new(),
            awaited: Vec::new(),
        }
    }

    /// Adds the names of nodes that have been dropped from the members.
    #[must_use]
    pub(crate) fn with_names(self, names: Arc<BTreeMap<NodeId, Arc<str>>>) -> Self {
        Self { names, ..self }
    }

    pub(crate) fn with_revocable(self, revocable: Vec<MemberId>) -> Self {
        Self { revocable, ..self }
    }

    pub(crate) fn with_absentees(self, absentees: Vec<NodeId>) -> Self {
        Self { absentees, ..self }
    }

    /// Sets [`View::awaited`].
    #[must_use]
    #[doc(hidden)]
    pub fn with_awaited(self, awaited: Vec<FormerMember>) -> Self {
        Self { awaited, ..self }
    }

    /// Returns the members that this node has not met since its restart, for as long as it lacks a
    /// majority without them (PROTOCOL.md rule 39).
    #[must_use]
    #[doc(hidden)]
    pub fn awaited(&self) -> &[FormerMember] {
        &self.awaited
    }

    /// Returns a CDR sink that some member has, and that a member with the sinks `own` should
    /// have too. A file is a node's own matter, so it is missing only if `own` is empty.
    #[must_use]
    pub fn missing_cdr_sink(&self, own: &[CdrSink]) -> Option<CdrSink> {
        let is_used = |sink| {
            self.members
                .iter()
                .filter(|member| member.meta.role == Role::Member)
                .filter(|member| member.state != MemberState::Left)
                .filter_map(|member| member.meta.cdr_sinks.as_ref())
                .any(|sinks| sinks.contains(&sink))
        };

        if !own.contains(&CdrSink::Url) && is_used(CdrSink::Url) {
            return Some(CdrSink::Url);
        }
        (own.is_empty() && is_used(CdrSink::File)).then_some(CdrSink::File)
    }

    /// Returns whether this view lacks a node that the other members have reported as Down, or that
    /// is awaited.
    #[must_use]
    pub fn is_absentee(&self, node: NodeId) -> bool {
        self.absentees.contains(&node) || self.awaited.iter().any(|member| member.id.node == node)
    }

    /// Returns all members, live or gone, sorted by node ID.
    #[must_use]
    pub fn members(&self) -> &[MemberInfo] {
        &self.members
    }

    /// Returns the member with exactly this incarnation.
    #[must_use]
    pub fn member(&self, id: MemberId) -> Option<&MemberInfo> {
        self.node(id.node).filter(|member| member.id == id)
    }

    /// Returns the newest known incarnation of a node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&MemberInfo> {
        let at = self
            .members
            .binary_search_by_key(&node, |member| member.id.node)
            .ok()?;
        self.members.get(at)
    }

    /// Returns a node's name, or `node-` and its ID if it is unknown.
    #[must_use]
    pub fn name(&self, node: NodeId) -> Arc<str> {
        match (self.node(node), self.names.get(&node)) {
            (Some(member), _) => member.name.clone(),
            (None, Some(name)) => name.clone(),
            (None, None) => format!("node-{:016x}", node.0).into(),
        }
    }

    /// Returns whether a member is gone and cannot return in this incarnation, so that its link can
    /// be discarded (PROTOCOL.md rule 37).
    #[must_use]
    pub fn is_finally_gone(&self, id: MemberId) -> bool {
        self.is_gone(id) && !self.revocable.contains(&id)
    }

    /// Returns whether a member is Down, has left, or has a newer incarnation (PROTOCOL.md rule
    /// 19). An unknown member is not gone, except `MemberId::DARK`, the placeholder owner of stored
    /// records.
    #[must_use]
    pub fn is_gone(&self, id: MemberId) -> bool {
        self.node(id.node).map_or(id == MemberId::DARK, |newest| {
            newest.id.incarnation > id.incarnation || (newest.id == id && !newest.state.is_live())
        })
    }

    /// Returns whether exactly this incarnation is alive or suspect.
    #[must_use]
    pub fn is_live(&self, id: MemberId) -> bool {
        self.member(id).is_some_and(|member| member.state.is_live())
    }

    /// Returns the members that are alive or suspect, including this node, in ID order.
    pub fn live(&self) -> impl Iterator<Item = &MemberInfo> {
        self.members.iter().filter(|member| member.state.is_live())
    }

    /// Returns the first live member whose node ID ends in these 16 bits.
    #[must_use]
    pub(crate) fn by_hint(&self, hint: u16) -> Option<MemberId> {
        self.live()
            .map(|member| member.id)
            .find(|id| id.node.0 & 0xffff == u64::from(hint))
    }

    /// Returns whether another live member exists that is not draining, and so can take this one's
    /// traffic.
    #[must_use]
    pub fn has_other_serving_member(&self) -> bool {
        self.live()
            .any(|info| info.id != self.me && !info.meta.draining)
    }

    /// Returns whether the members on the ring span more than one site.
    #[must_use]
    pub(crate) const fn has_sites(&self) -> bool {
        self.has_sites
    }

    /// Returns whether the live members that may own calls run different builds.
    pub(crate) const fn has_mixed_builds(&self) -> bool {
        self.has_mixed_builds
    }

    /// Returns whether a member is known to be in another site than this node.
    #[must_use]
    pub fn is_off_site(&self, member: MemberId) -> bool {
        let site = |id: MemberId| self.node(id.node).map(|info| &info.meta.site);
        self.has_sites && site(member).is_some_and(|theirs| Some(theirs) != site(self.me))
    }

    /// Selects up to `count` replicas for `position`, excluding `owner` and those to `avoid`.
    ///
    /// Members are taken clockwise, preferring sites and then zones that the owner and earlier
    /// choices do not cover. Draining members come last, because a replica that must move again is
    /// better than none.
    #[must_use]
    pub fn replicas(
        &self,
        position: u64,
        count: usize,
        avoid: impl Fn(MemberId) -> bool,
        owner: MemberId,
    ) -> SmallVec<MemberId, 4> {
        let is_eligible = |member: &&MemberInfo| member.id != owner && !avoid(member.id);
        let candidates = self
            .clockwise(position)
            .filter(|member| member.takes_replicas())
            .filter(is_eligible);
        let mut chosen = self.spread(candidates, count, self.node(owner.node));

        let missing = count.saturating_sub(chosen.len());
        let reserve = self
            .clockwise(position)
            .filter(|member| member.is_draining_holder())
            .filter(is_eligible)
            .take(missing);
        chosen.extend(reserve.map(|member| member.id));
        chosen
    }

    /// Returns the members to ask for a record at `position` when its owner is unknown.
    ///
    /// These are `copies` members, spread as in [`View::replicas`], so that they include any
    /// owner's first proposed replica (if `copies` is at least 2 and none was avoided). Members
    /// passed on the way that still hold replicas but accept no new ones are added.
    #[must_use]
    pub fn holders(&self, position: u64, copies: usize) -> SmallVec<MemberId, 4> {
        let mut holders = self.spread(
            self.clockwise(position)
                .filter(|member| member.takes_replicas()),
            copies,
            None,
        );

        // Add the draining or newly started members on the way. The walk stops once it has passed
        // `copies` of them, or `copies` members that accept replicas.
        let mut accepting = 0;
        let mut not_accepting = 0;
        for member in self.clockwise(position) {
            if accepting >= copies || not_accepting >= copies {
                break;
            }
            if member.takes_replicas() {
                accepting += 1;
            } else {
                not_accepting += 1;
                holders.push(member.id);
            }
        }
        holders
    }

    /// Returns the first `count` members for a named record, such as a user's registrations, at
    /// `position`, regardless of its owner (NAMES.md N8): clockwise, distinct zones first and
    /// draining members last.
    #[must_use]
    pub fn places(&self, position: u64, count: usize) -> SmallVec<MemberId, 4> {
        let candidates = self
            .clockwise(position)
            .filter(|member| member.takes_replicas());
        let mut places = self.spread(candidates, count, None);

        let missing = count.saturating_sub(places.len());
        let reserve = self
            .clockwise(position)
            .filter(|member| member.is_draining_holder())
            .take(missing);
        places.extend(reserve.map(|member| member.id));
        places
    }

    /// Returns the members that may hold replicas, clockwise from `position`.
    fn clockwise(&self, position: u64) -> impl Iterator<Item = &MemberInfo> {
        self.ring.walk(position).map(|index| &self.members[index])
    }

    /// Picks `count` candidates, preferring those that add a site and then those that add a zone.
    /// The site and zone of `taken` count as covered.
    fn spread<'a>(
        &self,
        candidates: impl Iterator<Item = &'a MemberInfo>,
        count: usize,
        taken: Option<&'a MemberInfo>,
    ) -> SmallVec<MemberId, 4> {
        let mut chosen: Chosen<'a> = taken.into_iter().collect();
        let before = chosen.len();
        let full = before.saturating_add(count);

        // `rest` has the candidates that add no failure domain. They fill the remaining places.
        let rest = if self.has_sites {
            let rest = choose(candidates, &mut chosen, full, |meta| &*meta.site);
            choose(rest, &mut chosen, full, |meta| (&*meta.site, &*meta.zone))
        } else {
            choose(candidates, &mut chosen, full, |meta| &*meta.zone)
        };

        chosen
            .iter()
            .skip(before)
            .chain(&rest)
            .take(count)
            .map(|member| member.id)
            .collect()
    }
}

/// Members in the order of their selection.
type Chosen<'a> = SmallVec<&'a MemberInfo, 8>;

/// Adds candidates whose failure `domain` is not yet in `chosen`, until it has `full` entries.
/// Returns those that were skipped.
fn choose<'a, P: PartialEq>(
    candidates: impl IntoIterator<Item = &'a MemberInfo>,
    chosen: &mut Chosen<'a>,
    full: usize,
    domain: impl Fn(&'a Metadata) -> P,
) -> Chosen<'a> {
    let mut passed_over = Chosen::new();
    for member in candidates {
        if chosen.len() >= full {
            break;
        }
        let own = domain(&member.meta);
        if chosen.iter().any(|other| domain(&other.meta) == own) {
            passed_over.push(member);
        } else {
            chosen.push(member);
        }
    }
    passed_over
}

#[cfg(test)]
mod tests {
    use callring_base::ids::Incarnation;

    use super::*;
    use crate::test_fixtures::alive;

    fn id(node: u64, number: u32) -> MemberId {
        MemberId {
            node: NodeId(node),
            incarnation: Incarnation { number, boot: 7 },
        }
    }

    fn member(node: u64, zone: &str) -> MemberInfo {
        let meta = Metadata {
            zone: zone.into(),
            ..Metadata::default()
        };
        alive(id(node, 2), meta)
    }

    /// Returns eight members in three zones, with node IDs 1 to 8, each modified by `change`.
    fn view(change: impl Fn(u64, &mut MemberInfo)) -> View {
        let members = (1..=8).map(|node| {
            let mut member = member(node, ["a", "b", "c"][usize::try_from(node % 3).unwrap()]);
            change(node, &mut member);
            member
        });
        View::new(1, id(1, 2), members.collect())
    }

    fn positions() -> impl Iterator<Item = u64> {
        (0..500_u64).map(|key| key.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// Covers every state, and incarnations before and after the known one.
    #[test]
    fn live_and_gone_by_exact_incarnation() {
        for (state, live) in [
            (MemberState::Alive, true),
            (MemberState::Suspect, true),
            (MemberState::Down, false),
            (MemberState::Left, false),
        ] {
            let view = view(|node, member| {
                if node == 3 {
                    member.state = state;
                }
            });
            assert_eq!(
                (view.is_live(id(3, 2)), view.is_gone(id(3, 2))),
                (live, !live)
            );
            assert_eq!(
                (view.is_live(id(3, 1)), view.is_gone(id(3, 1))),
                (false, true)
            );
            assert_eq!(
                (view.is_live(id(3, 3)), view.is_gone(id(3, 3))),
                (false, false)
            );
            assert_eq!(
                (view.is_live(id(9, 1)), view.is_gone(id(9, 1))),
                (false, false)
            );
            assert_eq!(view.by_hint(3), live.then(|| id(3, 2)));
            assert_eq!(view.live().count(), if live { 8 } else { 7 });
        }
    }

    /// Covers a member, a node that was dropped from the members, and an unknown node.
    #[test]
    fn every_node_has_a_name() {
        let gone = BTreeMap::from([(NodeId(99), Arc::from("gone"))]);
        let view = view(|_, _| ()).with_names(Arc::new(gone));
        assert_eq!(&*view.name(NodeId(3)), "node3");
        assert_eq!(&*view.name(NodeId(99)), "gone");
        assert_eq!(&*view.name(NodeId(0xab)), "node-00000000000000ab");
    }

    /// The view keeps the newer of two incarnations, in either order.
    #[test]
    fn one_entry_per_node() {
        let old = MemberInfo {
            id: id(1, 1),
            ..member(1, "a")
        };
        for members in [vec![old.clone(), member(1, "a")], vec![member(1, "a"), old]] {
            let view = View::new(1, id(1, 2), members);
            assert_eq!(
                view.members().iter().map(|m| m.id).collect::<Vec<_>>(),
                [id(1, 2)]
            );
        }
    }

    /// Replicas are in distinct zones, apart from the owner's. They never include the owner,
    /// avoided members or ineligible ones. If too many are requested, all are returned, with
    /// draining ones last.
    #[test]
    fn replicas_spread_over_zones() {
        type Change = fn(&mut MemberInfo);
        let refusing: [(&str, Change); 6] = [
            ("nothing", |_| ()),
            ("draining", |member| member.meta.draining = true),
            ("edge", |member| member.meta.role = Role::Edge),
            ("weight 0", |member| member.meta.weight = 0),
            ("unknown", |member| member.known = false),
            ("down", |member| member.state = MemberState::Down),
        ];
        for (case, change) in refusing {
            let view = view(|node, member| {
                if node == 5 {
                    change(member);
                }
            });
            let owner = view.node(NodeId(1)).unwrap();
            for at in positions() {
                let two = view.replicas(at, 2, |id| id.node == NodeId(2), owner.id);
                let zones: Vec<_> = two.iter().map(|&id| view.member(id).unwrap()).collect();
                assert_eq!(zones.len(), 2);
                assert_ne!(zones[0].meta.zone, zones[1].meta.zone, "{case}");
                assert!(
                    zones.iter().all(|m| m.meta.zone != owner.meta.zone),
                    "{case}"
                );
                let all = view.replicas(at, 20, |id| id.node == NodeId(2), owner.id);
                // A draining one is the last resort.
                let last = all.last() == Some(&id(5, 2));
                let expected = match case {
                    "nothing" => all.contains(&id(5, 2)) && all.len() == 6,
                    "draining" => last && all.len() == 6 && !two.contains(&id(5, 2)),
                    _ => all.len() == 5,
                };
                assert!(expected, "{case}: {all:?}");
                let barred = [NodeId(1), NodeId(2)];
                assert!(all.iter().all(|id| !barred.contains(&id.node)), "{case}");
            }
        }
    }

    /// A lookup need not know the owner. A draining member is asked too, without displacing
    /// another.
    #[test]
    fn holders_contain_any_owners_first_replica() {
        let view = view(|node, member| member.meta.draining = node == 4);
        let mut drained = 0;
        for at in positions() {
            for copies in 2..=4 {
                let holders = view.holders(at, copies);
                let distinct: std::collections::BTreeSet<_> = holders.iter().collect();
                assert_eq!(distinct.len(), holders.len());
                for owner in view.live() {
                    let replicas = view.replicas(at, copies - 1, |_| false, owner.id);
                    assert!(holders.contains(&replicas[0]), "{at:x} of {:?}", owner.id);
                }
                drained += usize::from(holders.contains(&id(4, 2)));
            }
        }
        assert!(drained > 0);
    }

    /// A restart changes incarnations, not ring positions.
    #[test]
    fn a_restart_moves_nothing() {
        let (before, after) = (
            view(|_, _| ()),
            view(|_, member| member.id.incarnation.number += 1),
        );
        for at in positions() {
            let nodes = |view: &View| -> Vec<NodeId> {
                view.holders(at, 3).iter().map(|id| id.node).collect()
            };
            assert_eq!(nodes(&before), nodes(&after));
        }
    }
}

//! Nodes that run two versions of their application (PROTOCOL.md rule 40). Each version that has
//! calls runs on at least two nodes, so the endpoints must not notice the failure of one.

use callring_proto::app::{App, Apps, Call, Event, LegId, PeerRules};
use callring_proto::base::app_version::AppVersion;
use callring_proto::base::rng::Rng;
use rand::RngExt as _;

/// Which nodes have the new version of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MixedVersions {
    /// The nodes that start with the new version. Bit i stands for node i.
    new: u32,
    upgrade: Upgrade,
}

/// How the new version relates to the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Upgrade {
    /// It converts the old state. A node is upgraded when it restarts.
    Converts,
    /// It fails to convert the old state.
    Fails,
    /// Neither version reads the other's state, and all members advertise that they read both, as
    /// if the version number had not been increased.
    Unannounced,
}

impl MixedVersions {
    /// Gives two of the nodes the new version.
    pub(super) fn draw(nodes: usize, rng: &mut Rng) -> Self {
        let first = rng.random_range(0..nodes);
        let second = (first + rng.random_range(1..nodes)) % nodes;
        // Without an upgrade, the old version needs two nodes too.
        let upgrades = [Upgrade::Converts, Upgrade::Fails, Upgrade::Unannounced];
        let choices = if nodes < 4 { 1 } else { upgrades.len() };
        Self {
            new: 1 << first | 1 << second,
            upgrade: upgrades[rng.random_range(0..choices)],
        }
    }

    /// Changes the versions that a node advertises, if the members do not advertise their own.
    pub(crate) fn advertise(self, apps: &mut [AppVersion]) {
        if self.upgrade == Upgrade::Unannounced {
            for app in apps {
                app.version = u16::MAX;
            }
        }
    }

    /// Returns the version of `app` for a node that has had `incarnations` so far.
    pub(super) fn apps<A: App>(self, app: A, node: usize, incarnations: u32) -> Apps {
        let has_upgrade = self.upgrade == Upgrade::Converts;
        let is_new = self.new >> node & 1 == 1 || (has_upgrade && incarnations > 0);
        match (is_new, has_upgrade) {
            (false, _) => app.into(),
            (true, true) => NextVersion::<A, true>(app).into(),
            (true, false) => NextVersion::<A, false>(app).into(),
        }
    }
}

/// An application with the next state version. The layout of its state is unchanged.
struct NextVersion<A, const HAS_UPGRADE: bool>(A);

impl<A: App, const HAS_UPGRADE: bool> App for NextVersion<A, HAS_UPGRADE> {
    type State = A::State;
    const STATE_VERSION: u16 = A::STATE_VERSION + 1;
    const FORWARDS_INVITES: bool = A::FORWARDS_INVITES;
    const FORWARDS_EVENTS: bool = A::FORWARDS_EVENTS;

    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.0.peers()
    }

    fn upgrade(_: u16, state: &[u8]) -> Option<A::State> {
        HAS_UPGRADE.then(|| postcard::from_bytes(state).expect("the layout is unchanged"))
    }

    fn on_reconciled(&self, state: &mut A::State) {
        self.0.on_reconciled(state);
    }

    fn redial_targets<'s>(&self, state: &'s A::State, leg: LegId) -> Option<&'s [String]> {
        self.0.redial_targets(state, leg)
    }

    fn on_event(&self, call: &mut Call<'_, A::State>, event: Event) {
        self.0.on_event(call, event);
    }
}

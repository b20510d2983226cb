//! Converts between the configuration's keywords and the enum values that they stand for.

use callring_apps::routing::Redirects;
use callring_proto::app::MinorityPolicy;
use callring_proto::cluster::policy::{AckPolicy, AlonePolicy, MergedPolicy, ReplicateFrom};
use callring_proto::cluster::view::Role;
use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::node::{MembershipPreset, Scope};

use super::app::AppKind;

/// `app.kind`, and `app` of a route.
pub(super) const APPS: [(&str, AppKind); 2] = [
    (AppKind::Answer.name(), AppKind::Answer),
    (AppKind::B2bua.name(), AppKind::B2bua),
];
/// `when`: whether a call is replicated only once it is confirmed, or already while it rings.
pub(super) const WHEN: [(&str, ReplicateFrom); 2] = [
    ("confirmed", ReplicateFrom::Confirmed),
    ("early", ReplicateFrom::Early),
];
/// `transfers` of a route or a peer: whether they are executed.
pub(super) const TRANSFERS: [(&str, bool); 2] = [("pass", false), ("execute", true)];

/// `redirects` of a route.
pub(super) const REDIRECTS: [(&str, Redirects); 2] =
    [("pass", Redirects::Pass), ("follow", Redirects::Follow)];

/// Returns the keyword of `ack`: which replicas must acknowledge a change before the messages that
/// depend on it are sent.
pub(super) const fn ack(ack: AckPolicy) -> &'static str {
    match ack {
        AckPolicy::None => "none",
        AckPolicy::One => "one",
        AckPolicy::Site => "site",
        AckPolicy::All => "all",
    }
}

/// Returns the keyword of `minority`: what a node does after it has lost the majority.
pub(super) const fn minority(policy: MinorityPolicy) -> &'static str {
    match policy {
        MinorityPolicy::Auto => "auto",
        MinorityPolicy::Serve => "serve",
        MinorityPolicy::Wait => "wait",
    }
}

pub(super) fn validate_minority(
    check: &mut Validator,
    given: Option<&Sourced<String>>,
) -> MinorityPolicy {
    let policies = [
        MinorityPolicy::Auto,
        MinorityPolicy::Serve,
        MinorityPolicy::Wait,
    ];
    let choices = policies.map(|policy| (minority(policy), policy));
    check.choice(given, &choices, MinorityPolicy::default())
}

/// Returns the keyword of `alone`: what a node does with new calls while no other member is alive.
pub(super) const fn alone(alone: AlonePolicy) -> &'static str {
    match alone {
        AlonePolicy::Serve => "serve",
        AlonePolicy::Refuse => "refuse",
    }
}

pub(super) const fn membership(preset: MembershipPreset) -> &'static str {
    match preset {
        MembershipPreset::Local => "local",
        MembershipPreset::Lan => "lan",
        MembershipPreset::Wan => "wan",
    }
}

pub(super) const fn when(when: ReplicateFrom) -> &'static str {
    match when {
        ReplicateFrom::Confirmed => "confirmed",
        ReplicateFrom::Early => "early",
    }
}

/// Returns the keyword of `merged`: how merged requests (RFC 3261 8.2.2.2) are handled.
pub(super) const fn merged(merged: MergedPolicy) -> &'static str {
    match merged {
        MergedPolicy::Reject => "reject",
        MergedPolicy::Accept => "accept",
    }
}

pub(super) const fn role(role: Role) -> &'static str {
    match role {
        Role::Member => "member",
        Role::Edge => "edge",
    }
}

/// Returns the keyword of a listener's `scope`: whether its advertised address outlives the node.
pub(super) const fn scope(scope: Scope) -> &'static str {
    match scope {
        Scope::Cluster => "cluster",
        Scope::Node => "node",
    }
}

#[cfg(test)]
mod tests {
    use callring_media::remote::config::BUILT_IN;

    #[test]
    fn remote_applications_cannot_take_a_built_in_name() {
        assert!(super::APPS.iter().all(|(name, _)| BUILT_IN.contains(name)));
    }
}

//! Converts between the configuration's keywords and the enum values that they stand for.

use callring_apps::routing::Transfers;
use callring_proto::base::quota::SourcePinning;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_runtime::node::Scope;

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
pub(super) const TRANSFERS: [(&str, Transfers); 2] =
    [("pass", Transfers::Pass), ("execute", Transfers::Execute)];
/// `pin` of a listener or a peer.
pub(super) const PIN: [(&str, SourcePinning); 2] = [
    ("source", SourcePinning::Source),
    ("none", SourcePinning::None),
];

pub(super) const fn when(when: ReplicateFrom) -> &'static str {
    match when {
        ReplicateFrom::Confirmed => "confirmed",
        ReplicateFrom::Early => "early",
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
    use callring_webhooks::config::BUILT_IN;

    #[test]
    fn remote_applications_cannot_take_a_built_in_name() {
        assert!(super::APPS.iter().all(|(name, _)| BUILT_IN.contains(name)));
    }
}

//! Reports what a dial plan would do with an INVITE, using the functions that real calls use.
//!
//! The report names the matching route, explains why the routes before it do not match, and shows
//! the INVITE that each target would receive. Nothing is sent, and no webhook is queried.

use callring_app::{Callee, Message, Source};
use serde::{Deserialize, Serialize};

use super::DialPlan;
use super::lookup::RouteRejection;
use super::matching::{MatchInput, Matches, Mismatch, PATTERN_NAMES};
use super::route::Route;
use crate::routing::identity::{IdentityFilter, Party, Trust};
use crate::routing::router::{Plan, Router as _};
use crate::routing::{B2BUA_APP, RELAY_APP, peers};

/// The largest number of skipped routes that a report explains.
const SKIPPED_MAX: usize = 20;

/// The routing decision for an INVITE, and how it was reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DryRun {
    /// The Request-URI of the INVITE.
    pub uri: String,
    /// The peer that the caller is identified as.
    pub peer: Option<String>,
    /// The first route that matches.
    pub route: Option<RouteLabel>,
    /// The application that gets the call.
    pub app: Option<String>,
    /// Why the call is rejected, if it is.
    pub rejection: Option<RouteRejection>,
    /// Whether the route's webhook would be queried first. A dry run does not query it.
    pub webhook: bool,
    /// The targets, in the order of the route.
    pub targets: Vec<DryRunTarget>,
    /// The first 20 routes that were passed over.
    pub skipped: Vec<SkippedRoute>,
    /// The number of routes that were passed over.
    pub skipped_count: usize,
}

/// Identifies a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouteLabel {
    /// The route's position in the table, counted from 1.
    pub number: usize,
    /// The route's name.
    pub name: Option<String>,
}

/// A route that does not match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SkippedRoute {
    /// The route.
    pub route: RouteLabel,
    /// The first condition that is not met.
    pub reason: String,
}

/// The INVITE that one target would receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DryRunTarget {
    /// The Request-URI, or `registered:USER@DOMAIN`.
    pub uri: String,
    /// The peer at the target.
    pub peer: Option<String>,
    /// The target's weight, if the route has weights.
    pub weight: Option<u16>,
    /// From, without its tag.
    pub from: String,
    /// To.
    pub to: String,
    /// The forwarded and added header fields, as names and values.
    pub headers: Vec<(String, String)>,
}

/// Routes `invite` and reports the result. See [`DialPlan::dry_run`].
pub(super) fn run(
    dial_plan: &DialPlan,
    invite: &Message,
    source: Source<'_>,
    default_app: &str,
    ours: &str,
) -> DryRun {
    let mut report = DryRun {
        uri: invite.request_uri().to_owned(),
        ..DryRun::default()
    };

    let input = match dial_plan.admit(invite, source) {
        Ok(input) => input,
        Err(rejection) => {
            report.rejection = Some(rejection);
            return report;
        }
    };
    report.peer = input.peer.map(str::to_owned);

    let routes = &dial_plan.config.routes;
    let found = dial_plan.matching_route(invite, source);
    report.route = found.map(|found| label(found.position, found.route));
    report.skipped_count = found.map_or(routes.len(), |found| found.position);
    let explained = report.skipped_count.min(SKIPPED_MAX);
    for (position, skipped) in routes.iter().enumerate().take(explained) {
        if let Err(mismatch) = skipped.matches.test(&input) {
            report.skipped.push(SkippedRoute {
                route: label(position, skipped),
                reason: describe(mismatch, &skipped.matches, &input),
            });
        }
    }

    let app = found
        .and_then(|found| found.route.app)
        .unwrap_or(default_app);
    report.app = Some(app.to_owned());
    // Only the B2BUA dials a route's targets.
    if ![B2BUA_APP, RELAY_APP].contains(&app) {
        return report;
    }

    match dial_plan.plan(invite, source) {
        Ok(plan) => {
            report.webhook = plan.webhook.is_some();
            report.targets = targets(dial_plan, &plan, invite, source, ours);
        }
        Err(rejection) => report.rejection = Some(rejection),
    }
    report
}

fn label(position: usize, route: &Route) -> RouteLabel {
    RouteLabel {
        number: position + 1,
        name: route.name.clone(),
    }
}

/// Describes the INVITE that each target of `plan` would receive.
fn targets(
    dial_plan: &DialPlan,
    plan: &Plan,
    invite: &Message,
    source: Source<'_>,
    ours: &str,
) -> Vec<DryRunTarget> {
    let received = ["From", "To"].map(|name| {
        let value = invite.header_named(name).unwrap_or_default();
        // The tag follows the URI, whose own parameters end at the `>`.
        let end = value.rfind('>').map_or(value.len(), |index| index + 1);
        value.get(..end).unwrap_or(value).to_owned()
    });
    let policy = &plan.header_policy;

    let mut targets = Vec::new();
    for (index, target) in plan.targets.iter().enumerate() {
        let filter = IdentityFilter {
            from: Party::from_request(dial_plan, invite, source),
            to: Party::new(Trust::of_target(dial_plan, target)),
        };
        let (uri, _) = peers::split(target);
        let callee = Callee::of(target);
        let [from, to] =
            filter.routed_addresses(policy, invite, received.clone(), uri, callee, ours);

        targets.push(DryRunTarget {
            uri: uri.to_owned(),
            peer: dial_plan.peer_of(target).map(str::to_owned),
            weight: plan.weights.get(index).copied(),
            from,
            to,
            headers: filter.initial_headers(policy, invite, source.user),
        });
    }
    targets
}

fn describe(mismatch: Mismatch, matches: &Matches, input: &MatchInput<'_>) -> String {
    match mismatch {
        Mismatch::Method => "it does not apply to INVITE".to_owned(),
        Mismatch::Peer => {
            let peer = matches.peer.as_deref().unwrap_or_default();
            format!("the caller is not the peer \"{peer}\"")
        }
        Mismatch::ExcludedPeer => {
            "it leads back to the calling trunk, and does not name that in `peer`".to_owned()
        }
        Mismatch::Application => {
            let app = matches.app.as_deref().unwrap_or_default();
            format!("the caller is not the application \"{app}\"")
        }
        Mismatch::Pattern(index) => {
            let pattern = matches.patterns()[index].map_or("", |regex| regex.as_str());
            let header = matches.header.as_ref().map_or("", |(name, _)| name);
            match input.uris.get(index) {
                Some(uri) => format!("{} '{pattern}' does not match {uri}", PATTERN_NAMES[index]),
                None => format!("no {header} header matches '{pattern}'"),
            }
        }
    }
}

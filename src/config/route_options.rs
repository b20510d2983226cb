//! Validates the keys of a `[[route]]` for failover between its targets, for transfers
//! and for the phones of a PBX.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use callring_apps::routing::{PassedTransfers, Route, RouteOptions, Routes};
use callring_runtime::config_reader::{Sourced, Validator, in_range};

use super::app::AppKind;
use super::keywords;
use super::raw_peer::RawPeer;
use super::raw_route::RawRoute;
use super::routing::is_b2bua;

/// The largest `progress_timeout_s`, which equals the largest `ring_timeout_s`.
const PROGRESS_TIMEOUT_S_MAX: u64 = 3_600;

/// Parses a status code such as `503`, or a class such as `5xx`.
fn parse_statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let range = match text.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => {
            let first = u16::from(class.parse::<u8>().ok()?) * 100;
            first..=first + 99
        }
        None => text.parse().ok().map(|status| status..=status)?,
    };
    (300..700).contains(range.start()).then_some(range)
}

/// Returns the options of the routes that have any, by the route's index. `kind` is the node's
/// default application.
pub(super) fn validate(
    check: &mut Validator,
    raw_routes: &[RawRoute],
    routes: &Routes,
    kind: AppKind,
) -> BTreeMap<usize, RouteOptions> {
    let mut by_index = BTreeMap::new();
    for (index, (raw, route)) in raw_routes.iter().zip(&routes.routes).enumerate() {
        let keys = &raw.options;
        let mut options = RouteOptions::default();
        validate_failover(check, raw, route, &mut options);
        options.executes_transfers =
            check.choice(keys.transfers.as_ref(), &keywords::TRANSFERS, false);
        options.is_emergency = keys.emergency.as_ref().is_some_and(|given| given.value);
        options.permit = super::pbx_rules::permits(check, &keys.permit);

        if is_b2bua(route, kind) {
            super::pbx_route::validate(check, raw, route, routes, &mut options);
        } else if options != RouteOptions::default()
            || keys.auth.is_some()
            || keys.hash_on.is_some()
        {
            let text = "only b2bua routes have `emergency`, `retry_on`, `retry_after_ringing`, \
                        `progress_timeout_s`, `transfers`, `permit`, `auth` and `hash_on`";
            check.problems.push(raw.problem(text));
        }

        if options != RouteOptions::default() {
            by_index.insert(index, options);
        }
    }

    by_index
}

/// Returns the peers and routes with `transfers = "pass"`.
pub(super) fn passed_transfers(raw_peers: &[RawPeer], raw_routes: &[RawRoute]) -> PassedTransfers {
    let passes = |given: Option<&Sourced<String>>| given.is_some_and(|given| given.value == "pass");
    let peers = raw_peers
        .iter()
        .filter(|raw| passes(raw.transfers.as_ref()))
        .filter_map(|raw| Some(raw.name.as_ref()?.value.clone()));
    let routes =
        (0..raw_routes.len()).filter(|index| passes(raw_routes[*index].options.transfers.as_ref()));

    PassedTransfers {
        peers: peers.collect(),
        routes: routes.collect(),
    }
}

/// Validates `retry_on`, `retry_after_ringing` and `progress_timeout_s` into `options`.
fn validate_failover(
    check: &mut Validator,
    raw: &RawRoute,
    route: &Route,
    options: &mut RouteOptions,
) {
    let keys = &raw.options;
    let failover = &mut options.failover;

    if let Some(entries) = &keys.retry_on {
        let mut ranges = Vec::new();
        for given in entries {
            match parse_statuses(&given.value) {
                Some(range) => ranges.push(range),
                None => check.error(
                    given,
                    "expected a status from 300 to 699, or a class such as \"5xx\"",
                ),
            }
        }
        failover.retry_on = Some(ranges);
    }
    let retries = keys.retry_after_ringing.as_ref().map(|given| given.value);
    failover.stops_after_ringing = retries == Some(false);
    options.rings_again = retries == Some(true);

    let given = keys.progress_timeout_s.as_ref();
    let seconds = in_range(given, PROGRESS_TIMEOUT_S_MAX, &mut check.problems);
    failover.progress_timeout = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    if let Some(given) = given
        && failover.progress_timeout >= Some(route.ring_timeout)
    {
        check.warn(
            given,
            "this has no effect unless it is less than `ring_timeout_s`",
        );
    }
}

//! Validates the keys of a `[[route]]` for failover between its targets, for transfers
//! and for the phones of a PBX.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use callring_apps::b2bua::RouteOptions;
use callring_apps::b2bua::routes::Routes;

use super::app::AppKind;
use super::keywords;
use super::raw_route::RawRoute;
use super::routing::is_bridged;
use crate::config_reader::{Sourced, Validator, in_range};

/// The largest `progress_timeout_s`, which is that of `ring_timeout_s`.
const PROGRESS_TIMEOUT_S_MAX: u64 = 3_600;

/// Parses a status code such as `503`, or a class such as `5xx`.
fn statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let range = match text.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => {
            let first = u16::from(class.parse::<u8>().ok()?) * 100;
            first..=first + 99
        }
        None => text.parse().ok().map(|status| status..=status)?,
    };
    (300..700).contains(range.start()).then_some(range)
}

/// Returns the options of the routes that have any, by position. `kind` is the node's default
/// application.
pub(super) fn validate(
    check: &mut Validator,
    drafts: &[RawRoute],
    (routes, kind): (&Routes, AppKind),
) -> BTreeMap<usize, RouteOptions> {
    let mut all = BTreeMap::new();
    for (at, (draft, route)) in drafts.iter().zip(&routes.routes).enumerate() {
        let raw = &draft.options;
        let mut options = RouteOptions::default();
        let failover = &mut options.failover;
        for given in raw.retry_on.iter().flatten() {
            if statuses(&given.value).is_none() {
                check.error(
                    given,
                    "expected a status from 300 to 699, or a class such as \"5xx\"",
                );
            }
        }
        let parse = |all: &Vec<Sourced<String>>| {
            Vec::from_iter(all.iter().filter_map(|one| statuses(&one.value)))
        };
        failover.retry_on = raw.retry_on.as_ref().map(parse);
        failover.stops_after_ringing = raw.retry_after_ringing.iter().any(|one| !one.value);
        let given = raw.progress_timeout_s.as_ref();
        let seconds = in_range(given, PROGRESS_TIMEOUT_S_MAX, &mut check.problems);
        failover.progress_timeout = seconds.map(|one| Duration::from_secs(one.into()));
        if let Some(given) = given.filter(|_| failover.progress_timeout >= Some(route.ring_timeout))
        {
            check.warn(
                given,
                "this has no effect unless it is less than `ring_timeout_s`",
            );
        }
        options.executes_transfers =
            check.choice(raw.transfers.as_ref(), &keywords::TRANSFERS, false);
        options.permit = super::pbx_rules::permits(check, &raw.permit);
        if is_bridged(route, kind) {
            super::pbx_route::validate(check, (draft, route), routes, &mut options);
        } else if options != RouteOptions::default() || raw.auth.is_some() || raw.hash_on.is_some()
        {
            let text = "only b2bua routes have `retry_on`, `retry_after_ringing`, \
                        `progress_timeout_s`, `transfers`, `permit`, `auth` and `hash_on`";
            check.problems.push(draft.problem(text));
        }
        if options == RouteOptions::default() {
            continue;
        }
        all.insert(at, options);
    }
    all
}

//! Validates the keys of a `[[route]]` for failover between its targets, for transfers
//! and for the phones of a PBX.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use callring_apps::b2bua::RouteOptions;
use callring_apps::b2bua::routes::{Route, Routes};

use super::app::AppKind;
use super::keywords;
use super::raw_route::RawRoute;
use super::routing::is_bridged;
use crate::config_reader::{Validator, in_range};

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
    routes: &Routes,
    kind: AppKind,
) -> BTreeMap<usize, RouteOptions> {
    let mut by_position = BTreeMap::new();
    for (position, (draft, route)) in drafts.iter().zip(&routes.routes).enumerate() {
        let raw = &draft.options;
        let mut options = RouteOptions::default();
        validate_failover(check, draft, route, &mut options);
        options.executes_transfers =
            check.choice(raw.transfers.as_ref(), &keywords::TRANSFERS, false);
        options.permit = super::pbx_rules::permits(check, &raw.permit);

        if is_bridged(route, kind) {
            super::pbx_route::validate(check, draft, route, routes, &mut options);
        } else if options != RouteOptions::default() || raw.auth.is_some() || raw.hash_on.is_some()
        {
            let text = "only b2bua routes have `retry_on`, `retry_after_ringing`, \
                        `progress_timeout_s`, `transfers`, `permit`, `auth` and `hash_on`";
            check.problems.push(draft.problem(text));
        }

        if options != RouteOptions::default() {
            by_position.insert(position, options);
        }
    }

    by_position
}

/// Validates `retry_on`, `retry_after_ringing` and `progress_timeout_s` into `options`.
fn validate_failover(
    check: &mut Validator,
    draft: &RawRoute,
    route: &Route,
    options: &mut RouteOptions,
) {
    let raw = &draft.options;
    let failover = &mut options.failover;

    if let Some(entries) = &raw.retry_on {
        let mut ranges = Vec::new();
        for given in entries {
            match statuses(&given.value) {
                Some(range) => ranges.push(range),
                None => check.error(
                    given,
                    "expected a status from 300 to 699, or a class such as \"5xx\"",
                ),
            }
        }
        failover.retry_on = Some(ranges);
    }
    failover.stops_after_ringing = raw
        .retry_after_ringing
        .as_ref()
        .is_some_and(|retries| !retries.value);

    let given = raw.progress_timeout_s.as_ref();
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

//! Validates the keys of a `[[route]]` for failover between its targets, for transfers
//! and for the phones of a PBX.

use std::ops::RangeInclusive;
use std::time::Duration;

use callring_apps::routing::{
    EarlyMedia, FailoverPolicy, REGISTERED, Route, RoutingConfig, Transfers,
};
use callring_runtime::config_reader::Validator;

use super::app::AppKind;
use super::raw_route::RawRoute;
use super::routing::is_b2bua;
use super::{keys, keywords, pbx_route, pbx_rules};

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

/// Sets these keys in the routes. `kind` is the node's default application.
pub(super) fn validate(
    check: &mut Validator,
    raw_routes: &[RawRoute],
    routing: &mut RoutingConfig,
    kind: AppKind,
) {
    let mut targets = routing.routes.iter().flat_map(|route| &route.targets);
    let reaches_phones = targets.any(|target| target == REGISTERED);

    for (raw, route) in raw_routes.iter().zip(&mut routing.routes) {
        validate_failover(check, raw, route);
        route.transfers = check.choice(
            keys::route::TRANSFERS.given(raw),
            &keywords::TRANSFERS,
            Transfers::Auto,
        );
        route.is_emergency = keys::route::EMERGENCY.value(raw);
        if !keys::route::EARLY_MEDIA.value(raw) {
            route.early_media = EarlyMedia::Withhold;
        }
        route.permit = pbx_rules::permits(check, keys::route::PERMIT.given(raw));

        if is_b2bua(route, kind) {
            pbx_route::validate(check, raw, route, &routing.peers);
            if !reaches_phones {
                pbx_route::warn_of_unreachable_phones(check, raw);
            }
        } else if has_b2bua_options(route)
            || keys::route::AUTH.given(raw).is_some()
            || keys::route::HASH_ON.given(raw).is_some()
        {
            let text = "only b2bua routes have `emergency`, `retry_on`, `retry_after_ringing`, \
                        `progress_timeout_s`, `early_media`, `transfers`, `permit`, `auth` and \
                        `hash_on`";
            check.problems.push(raw.problem(text));
        }
    }
}

/// Returns whether the route requests a behaviour that only `b2bua` has.
fn has_b2bua_options(route: &Route) -> bool {
    route.failover != FailoverPolicy::default()
        || route.rings_again
        || route.is_emergency
        || route.early_media == EarlyMedia::Withhold
        || route.transfers == Transfers::Execute
        || !route.permit.is_empty()
}

/// Validates `retry_on`, `retry_after_ringing` and `progress_timeout_s` into `route`.
fn validate_failover(check: &mut Validator, raw: &RawRoute, route: &mut Route) {
    let failover = &mut route.failover;

    if let Some(entries) = &raw.retry_on {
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
    let retries = keys::route::RETRY_AFTER_RINGING
        .given(raw)
        .map(|given| given.value);
    failover.stops_after_ringing = retries == Some(false);
    route.rings_again = retries == Some(true);

    let given = keys::route::PROGRESS_TIMEOUT_S.given(raw);
    let seconds = keys::route::PROGRESS_TIMEOUT_S.value_if_given(check, raw);
    failover.progress_timeout = seconds.map(Duration::from_secs);
    if let Some(given) = given
        && failover.progress_timeout >= Some(route.ring_timeout)
    {
        check.warn(
            given,
            "this has no effect unless it is less than `ring_timeout_s`",
        );
    }
}

//! Validates `balance`, `on_lost` and `hold` of the `[[route]]` tables.
//!
//! These keys treat a route's targets as a *farm* of equivalent servers: they spread the calls over
//! the servers, and redial a call whose server is lost.

use std::path::Path;

use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Balance, FarmOptions, Routes, peers};
use callring_proto::sip::dialog::next_hop_of;
use callring_runtime::config_reader::{Sourced, Validator};

use super::app::AppKind;
use super::raw_route::RawRoute;
use super::routing::{is_b2bua, is_registered};

/// `balance = "hash"` has no variant in `Balance`, because adding one to that exhaustive public
/// enum would break its users. It maps to `Order`, and `RouteOptions::hash_on` selects the hashing.
pub(super) const HASH: &str = "hash";
const BALANCE: [(&str, Balance); 4] = [
    ("order", Balance::Order),
    ("round_robin", Balance::RoundRobin),
    ("least_calls", Balance::LeastCalls),
    (HASH, Balance::Order),
];
/// The values of `on_lost`, each with whether the call is redialled.
const ON_LOST: [(&str, bool); 2] = [("hangup", false), ("redial", true)];

/// Returns the options of the routes that have any. `kind` is the node's default application.
pub(super) fn validate(
    check: &mut Validator,
    raw_routes: &[RawRoute],
    has_engines: bool,
    routes: &Routes,
    kind: AppKind,
) -> Vec<FarmOptions> {
    let mut farms = Vec::new();
    for (route_index, (raw, route)) in raw_routes.iter().zip(&routes.routes).enumerate() {
        let balance = raw.balance.as_ref();
        let on_lost = raw.on_lost.as_ref();
        let hold = raw.hold.as_ref();
        let Some(first_key) = balance.or(on_lost).or(hold) else {
            continue;
        };
        if !is_b2bua(route, kind) {
            let text = "only b2bua routes have this key; a webhook application sets `on_lost` in \
                        its `dial` command";
            check.error(first_key, text);
        }

        let mut farm = FarmOptions::default();
        farm.route = route_index;
        farm.balance = check.choice(balance, &BALANCE, Balance::Order);
        farm.redial = check.choice(on_lost, &ON_LOST, false);
        farm.hold = hold.map(|hold| hold.value.clone());

        let relays = has_engines && raw.media.iter().all(|media| media.value != "direct");
        match hold {
            Some(hold) if !(relays && farm.redial) => {
                check.warn(
                    hold,
                    "`hold` is played only with on_lost = \"redial\" and relayed media",
                );
            }
            Some(hold) if !Path::new(&hold.value).is_absolute() => {
                check.error(hold, "expected the absolute path of a WAV or MP3 file");
            }
            Some(hold) if !Path::new(&hold.value).is_file() => {
                check.warn(hold, "there is no such file, so callers will hear silence");
            }
            _ => {}
        }

        for target in &raw.to {
            check_target(check, target, &farm, routes);
        }
        farms.push(farm);
    }

    farms
}

/// Checks that callring can count the calls of a target and detect its loss, if `farm` needs that.
fn check_target(
    check: &mut Validator,
    target: &Sourced<String>,
    farm: &FarmOptions,
    routes: &Routes,
) {
    // Placeholders such as `$1` are replaced, so that the target can be parsed.
    let sample = with_sample_values(&target.value);
    let address = next_hop_of(&sample, &[]).address();

    // Calls are counted, and OPTIONS are sent, per address of a peer. The target's peer must
    // therefore list this very address, or have a host name that may resolve to it.
    let peer = peers::peer_for_target(&routes.peers, &sample)
        .map(|peer| &peer.rules)
        .filter(|rules| {
            !rules.names.is_empty()
                || address.is_some_and(|address| rules.addresses.contains(&address))
        });

    if farm.redial && is_registered(&target.value) {
        check.error(
            target,
            "on_lost = \"redial\" is for servers, not for registered users",
        );
    } else if farm.balance == Balance::LeastCalls && peer.is_none() {
        let text = "\"least_calls\" cannot count this target's calls; add it to `address` of a \
                    [[peer]]";
        check.error(target, format!("{}: {text}", target.value));
    } else if farm.redial && peer.is_none_or(|rules| rules.options_interval.is_none()) {
        let text = "the loss of this server is noticed only when a request to it fails; add it to \
                    `address` of a [[peer]] that is pinged";
        check.warn(target, format!("{}: {text}", target.value));
    }
}

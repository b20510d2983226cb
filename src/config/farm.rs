//! Validates `balance`, `on_lost` and `hold` of the `[[route]]` tables.
//!
//! These keys spread a route's calls over its servers, and redial a call whose server is lost.

use std::path::Path;

use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Balance, Peer, Route, RoutingConfig, peers};
use callring_proto::sip::dialog::next_hop_of;
use callring_runtime::config_reader::{Sourced, Validator};

use super::app::AppKind;
use super::keys;
use super::raw_route::RawRoute;
use super::routing::{is_b2bua, is_registered};

/// Sets these keys in the routes. `kind` is the node's default application.
pub(super) fn validate(
    check: &mut Validator,
    raw_routes: &[RawRoute],
    has_engines: bool,
    routing: &mut RoutingConfig,
    kind: AppKind,
) {
    for (raw, route) in raw_routes.iter().zip(&mut routing.routes) {
        let balance = keys::route::BALANCE.given(raw);
        let on_lost = keys::route::ON_LOST.given(raw);
        let hold = keys::route::HOLD.given(raw);
        let Some(first_key) = balance.or(on_lost).or(hold) else {
            continue;
        };
        if !is_b2bua(route, kind) {
            let text = "only b2bua routes have this key; a webhook application sets `on_lost` in \
                        its `dial` command";
            check.error(first_key, text);
        }

        route.balance = keys::route::BALANCE.value(check, raw);
        route.redials = keys::route::ON_LOST.value(check, raw);
        route.hold = hold.map(|hold| hold.value.clone());

        let relays = has_engines && !route.has_direct_media;
        match hold {
            Some(hold) if !(relays && route.redials) => {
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

        for target in keys::route::TO.given(raw) {
            check_target(check, target, route, &routing.peers);
        }
    }
}

/// Checks that callring can count the calls of a target and detect its loss, if `route` needs that.
fn check_target(check: &mut Validator, target: &Sourced<String>, route: &Route, peers: &[Peer]) {
    // Placeholders such as `$1` are replaced, so that the target can be parsed.
    let sample = with_sample_values(&target.value);
    let address = next_hop_of(&sample, &[]).address();

    // Calls are counted, and OPTIONS are sent, per address of a peer. The target's peer must
    // therefore list this very address, or have a host name that may resolve to it.
    let peer = peers::peer_for_target(peers, &sample)
        .map(|peer| &peer.rules)
        .filter(|rules| {
            !rules.names.is_empty()
                || address.is_some_and(|address| rules.addresses.contains(&address))
        });

    if route.redials && is_registered(&target.value) {
        check.error(
            target,
            "on_lost = \"redial\" is for servers, not for registered users",
        );
    } else if route.balance == Balance::LeastCalls && peer.is_none() {
        let text = "\"least_calls\" cannot count this target's calls; add it to `address` of a \
                    [[peer]]";
        check.error(target, format!("{}: {text}", target.value));
    } else if route.redials && peer.is_none_or(|rules| rules.options_interval.is_none()) {
        let text = "the loss of this server is noticed only when a request to it fails; add it to \
                    `address` of a [[peer]] that is pinged";
        check.warn(target, format!("{}: {text}", target.value));
    }
}

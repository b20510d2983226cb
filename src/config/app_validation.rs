//! Validates `[app]`, and the tables from which its applications are built.
//!
//! The tables refer to each other: routes name applications and peers, peers name users, and the
//! permitted callers depend on the listeners. Each table is therefore validated on its own first,
//! and the references afterwards.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::AnswerOptions;
use callring_apps::b2bua::media_relay::Relay;
use callring_runtime::config_reader::{Place, Problem, Problems, Validator, url};
use callring_runtime::node::SipListener;
use callring_webhooks::config::NodeFeatures;

use super::app::{AppConfig, AppKind, AppSource, Removed};
use super::keys::{self, replication, sip};
use super::raw::RawConfig;
use super::raw_route::RawRoute;
use super::routing::{self, RouteDefaults};
use super::{Config, farm, keywords, pbx_rules, peer, peer_credentials, periodic, route_options};
use crate::registrar::config::PeerUser;

pub(super) fn validate(check: &mut Validator, raw: &RawConfig, sip: &[SipListener]) -> AppConfig {
    let source = AppSource {
        raw: raw.clone(),
        api: keys::api::LISTEN.value_if_given(raw),
    };
    validate_source(check, &Arc::new(source), sip)
}

/// Validates the rules of `reloaded` again, for the SIP and API listeners of the `running` node.
/// Those stay until it restarts, and decide who can reach the rules.
pub(super) fn validate_for_running_listeners(
    reloaded: &Config,
    running: &Config,
) -> Result<AppConfig, Problems> {
    let source = AppSource {
        raw: RawConfig {
            listeners: running.app.source.raw.listeners.clone(),
            ..reloaded.app.source.raw.clone()
        },
        api: running.app.source.api.clone(),
    };

    let mut check = Validator {
        problems: Vec::new(),
        warnings: Vec::new(),
    };
    let mut app = validate_source(&mut check, &Arc::new(source), &running.sip);
    if !check.problems.is_empty() {
        return Err(Problems(check.problems));
    }

    for remote in &mut app.remotes {
        remote.http = reloaded.http.clone();
    }
    Ok(app)
}

fn validate_source(
    check: &mut Validator,
    source: &Arc<AppSource>,
    sip: &[SipListener],
) -> AppConfig {
    let raw = &source.raw;
    let peers = raw
        .peers
        .iter()
        .filter_map(|peer| keys::peer::NAME.given(peer));
    let node = NodeFeatures {
        api: source.api.as_deref(),
        has_media: !raw.media.is_empty(),
        peers: &Vec::from_iter(peers.map(|name| &*name.value)),
    };
    let remotes = callring_webhooks::config::validate(check, &raw.remotes, node);

    let remote_kinds = remotes
        .iter()
        .map(|remote| (remote.settings.name, AppKind::Remote(remote.settings.name)));
    let apps: Vec<_> = keywords::APPS.into_iter().chain(remote_kinds).collect();
    // `b2bua` rejects the calls that match no route. The test application would answer them.
    let default_kind = if remotes.is_empty() && !raw.routes.iter().any(RawRoute::has_destination) {
        AppKind::Answer
    } else {
        AppKind::B2bua
    };
    let kind = check.choice(keys::app::KIND.given(raw), &apps, default_kind);

    let defaults = RouteDefaults {
        app: kind,
        apps: &apps,
        has_when: replication::WHEN.given(raw).is_some(),
    };
    let mut routing = routing::validate(check, &raw.peers, &raw.routes, defaults);
    let has_engines = !raw.media.is_empty();
    farm::validate(check, &raw.routes, has_engines, &mut routing, kind);
    route_options::validate(check, &raw.routes, &mut routing, kind);
    peer::validate_options(check, &raw.peers, has_engines, &mut routing.peers);
    pbx_rules::validate(check, &raw.peers, &mut routing.peers, sip);

    let peer_users = raw.peers.iter().map(|peer| PeerUser {
        user: keys::peer::USER.given(peer),
        registered: keys::peer::REGISTERED.given(peer),
    });
    let needs_digits = !remotes.is_empty();
    let mut app = AppConfig {
        kind,
        remotes,
        answer: answer(check, raw),
        pbx_urls: raw
            .registrar
            .urls_without_users(check, routing::has_pbx(&routing)),
        routing,
        tasks: periodic::validate(check, &raw.tasks),
        media: callring_media::engine::config::validate(check, &raw.media, needs_digits),
        session_expires: session_expires(check, raw),
        flow_wait: Duration::from_secs(sip::FLOW_WAIT_S.value(check, raw)),
        minority: replication::MINORITY.value(check, raw),
        quotas: super::limits::quotas(check, raw),
        logins: peer_credentials::validate_logins(&raw.peers, &mut check.problems),
        users: raw.registrar.validate(check, peer_users),
        removed: Removed::default(),
        source: source.clone(),
    };

    assign_relay_routes(check, &raw.routes, &mut app);
    set_twiml_domain(&mut app);

    validate_peer_listeners(check, raw, sip);
    check
        .warnings
        .extend(routing::warnings(&raw.routes, &app, sip));

    apply_users(&mut app);
    check
        .problems
        .extend(routing::invalid_registered_targets(&raw.routes, &app));

    super::queue_targets::validate(check, &raw.remotes, &app);
    apply_open(check, raw, sip, &mut app);
    app
}

/// Gives the TwiML applications the registrar's first domain.
fn set_twiml_domain(app: &mut AppConfig) {
    let domain = app.users.as_ref().and_then(|users| users.domains.first());
    for remote in &mut app.remotes {
        if let Some(twiml) = &mut remote.twiml {
            twiml.settings.domain = domain.cloned();
        }
    }
}

/// Lets the routes authenticate the registrar's users, and adds the domain to each peer's `user`.
fn apply_users(app: &mut AppConfig) {
    app.routing.challenges_unknown = app.users.is_some();
    let Some(users) = &app.users else {
        return;
    };

    app.routing.domains.clone_from(&users.domains);
    for peer in &mut app.routing.peers {
        peer.user = peer.user.take().map(|user| users.qualify(&user));
    }
}

/// Checks that the listeners support the identities and the TLS names of the peers.
fn validate_peer_listeners(check: &mut Validator, raw: &RawConfig, sip: &[SipListener]) {
    peer_credentials::validate_identities(&raw.peers, sip, &mut check.problems);
    let requests_certs = raw
        .listeners
        .iter()
        .any(|listener| keys::listener::CLIENTS.given(listener).is_some());
    peer_credentials::validate_tls_names(&raw.peers, requests_certs, &mut check.problems);
}

/// Applies `open`, which decides whether callers that are neither peers nor users are served, and
/// checks that `b2bua` is usable and not an open relay.
fn apply_open(check: &mut Validator, raw: &RawConfig, sip: &[SipListener], app: &mut AppConfig) {
    // A listener beyond loopback can be reached by any host.
    let exposed = sip
        .iter()
        .find(|listener| !listener.listen.ip().is_loopback())
        .map(|listener| listener.listen.to_string());

    let is_chosen = keys::app::KIND.given(raw).is_some() && app.kind == AppKind::B2bua;
    if is_chosen || app.has_b2bua_route() {
        apply_open_with_b2bua(check, raw, exposed.as_deref(), app);
    } else {
        apply_open_without_b2bua(check, raw, app);
    }
}

/// Applies `open` on a node that routes no call to `b2bua`.
fn apply_open_without_b2bua(check: &mut Validator, raw: &RawConfig, app: &mut AppConfig) {
    let lists_callers = app.users.is_some() || !raw.peers.is_empty();
    app.routing.open = keys::app::OPEN
        .given(raw)
        .map_or(!lists_callers, |open| open.value);

    let admits_nobody = !app.routing.open && !lists_callers;
    if admits_nobody && let Some(open) = keys::app::OPEN.given(raw) {
        let text = "every caller gets 403, because there is no [[peer]] and no user may call; \
                    add one, or remove `open = false`";
        check.warnings.push(open.problem(text).to_string());
    }
}

/// Applies `open` on a node that routes calls to `b2bua`, and checks its routes. `exposed` is the
/// address of the first listener beyond loopback.
fn apply_open_with_b2bua(
    check: &mut Validator,
    raw: &RawConfig,
    exposed: Option<&str>,
    app: &mut AppConfig,
) {
    let has_users = app.users.is_some();
    // With only loopback listeners, every caller is local.
    let is_local_only = exposed.is_none() && raw.peers.is_empty() && !has_users;
    app.routing.open = keys::app::OPEN.value(raw) || is_local_only;

    check
        .problems
        .extend(routing::missing_targets(&raw.routes, app));
    if let Some(text) = routing::check_b2bua(app, exposed) {
        let route_apps = raw
            .routes
            .iter()
            .filter_map(|route| keys::route::APP.given(route));
        let first_app = keys::app::KIND
            .given(raw)
            .into_iter()
            .chain(route_apps)
            .next();
        let first_route = raw.routes.first().map(|route| &route.place);
        let place = first_app.map(|given| &given.place).or(first_route);
        let place = place.cloned().unwrap_or(Place::Missing("app"));
        check.problems.push(Problem { place, text });
    }
}

/// Assigns the routes with `media = "relay"` to the relaying application.
fn assign_relay_routes(check: &mut Validator, raw_routes: &[RawRoute], app: &mut AppConfig) {
    for (raw, route) in raw_routes.iter().zip(&mut app.routing.routes) {
        let relays = keys::route::MEDIA.value(check, raw);
        let given = match keys::route::MEDIA.given(raw) {
            Some(given) if relays => given,
            _ => continue,
        };

        if !AppKind::B2bua.is_named(route.app.unwrap_or(app.kind.name())) {
            let text = "only b2bua can relay media; remove `media`, or set app = \"b2bua\"";
            check.error(given, text);
        } else if app.media.is_empty() {
            check.error(
                given,
                "relaying needs a media server; add a [[media]] table",
            );
        } else {
            route.app = Some(Relay::NAME);
        }
    }
}

fn session_expires(check: &mut Validator, raw: &RawConfig) -> Option<u32> {
    let given = sip::SESSION_EXPIRES_S.given(raw);
    let is_disabled = given.is_some_and(|given| given.value == 0);
    (!is_disabled).then(|| sip::SESSION_EXPIRES_S.value(check, raw))
}

fn answer(check: &mut Validator, raw: &RawConfig) -> AnswerOptions {
    AnswerOptions {
        ring_after: Duration::from_millis(keys::app::RING_AFTER_MS.value(check, raw)),
        ring: Duration::from_millis(keys::app::RING_MS.value(check, raw)),
        hang_up_after: keys::app::HANGUP_AFTER_S
            .value_if_given(check, raw)
            .map(Duration::from_secs),
        hang_up_url: url(keys::app::HANGUP_URL.given(raw), &mut check.problems),
        ..AnswerOptions::default()
    }
}

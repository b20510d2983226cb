//! Validates `[app]`, and the tables from which its applications are built.

use std::time::Duration;

use callring_apps::AnswerOptions;
use callring_apps::b2bua::media_relay::Relay;
use callring_proto::app::Apps;
use callring_proto::sip::dialog::session_timer::MIN_SE;

use super::app::{AppConfig, AppKind};
use super::raw::RawConfig;
use super::raw_route::RawRoute;
use super::routing::{self, RouteDefaults};
use super::{keywords, peer_credentials, periodic};
use crate::config_reader::{Place, Problem, Validator, url};
use crate::node::SipListener;
use crate::registrar::config::PeerUser;
use crate::remote::config::NodeFeatures;
use crate::{media, remote};

/// The longest ringing time: one minute, well within a caller's Timer C.
const RING_MS_MAX: u64 = 60_000;
/// The longest call of the `answer` application: one day.
const HANGUP_AFTER_S_MAX: u64 = 86_400;
/// The default session interval, as RFC 4028 4 recommends.
const SESSION_EXPIRES_S: u64 = 1_800;
const SESSION_EXPIRES_S_MAX: u64 = 86_400;
/// The largest `flow_wait_s`. Soon after this time, a call stops trying to reach its UA.
const FLOW_WAIT_S_MAX: u64 = 150;

pub(super) fn validate(check: &mut Validator, draft: &RawConfig, sip: &[SipListener]) -> AppConfig {
    let peers = draft.peers.iter().filter_map(|peer| peer.name.as_ref());
    let node = NodeFeatures {
        api: draft.api.listen.as_ref().map(|listen| &*listen.value),
        has_media: !draft.media.is_empty(),
        peers: &Vec::from_iter(peers.map(|name| &*name.value)),
    };
    let remotes = remote::config::validate(check, &draft.remotes, node);

    let remote_kinds = remotes
        .iter()
        .map(|remote| (remote.settings.name, AppKind::Remote(remote.settings.name)));
    let apps: Vec<_> = keywords::APPS.into_iter().chain(remote_kinds).collect();
    let kind = check.choice(draft.app.as_ref(), &apps, AppKind::Answer);

    let defaults = RouteDefaults {
        app: kind,
        apps: &apps,
        has_when: draft.when.is_some(),
    };
    let routes = routing::validate(&draft.peers, &draft.routes, defaults, &mut check.problems);

    let peer_users = draft.peers.iter().map(|peer| PeerUser {
        user: peer.user.as_ref(),
        registered: peer.registered.as_ref(),
    });
    let mut app = AppConfig {
        kind,
        remotes,
        answer: answer(check, draft),
        farms: super::farm::validate(check, &draft.routes, &routes, kind),
        route_options: super::route_options::validate(check, &draft.routes, &routes, kind),
        media_profiles: super::peer::media_profiles(check, &draft.peers, &draft.routes),
        transferring_peers: super::peer::transferring(check, &draft.peers),
        pbx_rules: super::pbx_rules::validate(check, &draft.peers, &routes.peers, sip),
        pbx_urls: draft
            .registrar
            .urls_without_users(check, routing::has_pbx(&routes)),
        routes,
        route_names: draft.routes.iter().map(RawRoute::name).collect(),
        tasks: periodic::validate(&draft.tasks, &mut check.problems),
        media: media::config::validate(check, &draft.media),
        session_expires: session_expires(check, draft),
        flow_wait: flow_wait(check, draft),
        needs_majority: check.choice(draft.minority.as_ref(), &keywords::MINORITY, false),
        shares: super::limits::quotas(check, draft),
        logins: peer_credentials::validate_logins(&draft.peers, &mut check.problems),
        refer_hidden: super::peer::refer_hidden(&draft.peers, &mut check.problems),
        users: draft.registrar.validate(check, peer_users),
    };

    assign_relay_routes(check, &draft.routes, &mut app);
    let domain = app.users.as_ref().and_then(|users| users.domains.first());
    for twiml in app
        .remotes
        .iter_mut()
        .filter_map(|remote| remote.twiml.as_mut())
    {
        twiml.settings.domain = domain.cloned();
    }

    validate_peer_listeners(check, draft, sip);
    check
        .warnings
        .extend(routing::warnings(&draft.routes, &app, sip));

    app.routes.asks = app.users.is_some();
    check
        .problems
        .extend(routing::invalid_registered_targets(&draft.routes, &app));
    if let Some(users) = &app.users {
        app.routes.domains.clone_from(&users.domains);
        for peer in &mut app.routes.peers {
            peer.user = peer.user.take().map(|user| users.qualify(&user));
        }
    }

    admit_callers(check, draft, sip, &mut app);
    app
}

/// Checks that the listeners support the identities and the TLS names of the peers.
fn validate_peer_listeners(check: &mut Validator, draft: &RawConfig, sip: &[SipListener]) {
    peer_credentials::validate_identities(&draft.peers, sip, &mut check.problems);
    let requests_certs = draft
        .listeners
        .iter()
        .any(|listener| listener.clients.is_some());
    peer_credentials::validate_tls_names(&draft.peers, requests_certs, &mut check.problems);
}

/// Decides whether unknown callers are served, and checks that `b2bua` is usable and not an open
/// relay.
fn admit_callers(
    check: &mut Validator,
    draft: &RawConfig,
    sip: &[SipListener],
    app: &mut AppConfig,
) {
    let exposed = sip
        .iter()
        .find(|listener| !listener.listen.ip().is_loopback())
        .map(|listener| listener.listen.to_string());

    if app.serves(AppKind::B2bua) {
        admit_b2bua_callers(check, draft, exposed.as_deref(), app);
    } else {
        admit_other_callers(check, draft, exposed.as_deref(), app);
    }
}

/// Applies `open` on a node that routes no call to `b2bua`. `exposed` is the address of the first
/// listener beyond loopback.
fn admit_other_callers(
    check: &mut Validator,
    draft: &RawConfig,
    exposed: Option<&str>,
    app: &mut AppConfig,
) {
    let has_users = app.routes.asks;
    let open = draft.open.as_ref().map(|open| open.value);
    app.routes.open = open.unwrap_or(!has_users);

    let admits_nobody = !app.routes.open && !has_users && draft.peers.is_empty();
    if admits_nobody && let Some(open) = &draft.open {
        let text = "every caller gets 403, because there is no [[peer]] and no user may call; \
                    add one, or remove `open = false`";
        check.warnings.push(open.problem(text).to_string());
    }

    let is_open_by_default = app.routes.open && open.is_none();
    if is_open_by_default
        && let Some(peer) = draft.peers.first().and_then(|peer| peer.name.as_ref())
        && let Some(listen) = exposed
    {
        let text = format!(
            "the node answers any caller on {listen}, not only its peers; set `open = false` \
             in [app] to reject the others, or `open = true` if that is intended"
        );
        check.warnings.push(peer.problem(text).to_string());
    }
}

/// Applies `open` on a node that routes calls to `b2bua`, and checks its routes. `exposed` is the
/// address of the first listener beyond loopback.
fn admit_b2bua_callers(
    check: &mut Validator,
    draft: &RawConfig,
    exposed: Option<&str>,
    app: &mut AppConfig,
) {
    let has_users = app.routes.asks;
    // With only loopback listeners, every caller is local.
    let is_local_only = exposed.is_none() && draft.peers.is_empty() && !has_users;
    app.routes.open = draft.open.as_ref().is_some_and(|open| open.value) || is_local_only;

    check
        .problems
        .extend(routing::missing_targets(&draft.routes, app));
    if let Some(text) = routing::check_b2bua(app, exposed) {
        let route_apps = draft.routes.iter().filter_map(|route| route.app.as_ref());
        let first_app = draft.app.iter().chain(route_apps).next();
        let place = first_app.map_or(Place::Missing("app"), |given| given.place.clone());
        check.problems.push(Problem { place, text });
    }
}

/// Assigns the routes with `media = "relay"` to the relaying application.
fn assign_relay_routes(check: &mut Validator, drafts: &[RawRoute], app: &mut AppConfig) {
    for (draft, route) in drafts.iter().zip(&mut app.routes.routes) {
        let relays = check.choice(
            draft.media.as_ref(),
            &[("direct", false), ("relay", true)],
            false,
        );
        let given = match &draft.media {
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

fn session_expires(check: &mut Validator, draft: &RawConfig) -> Option<u32> {
    let given = draft.session_expires_s.as_ref();
    if given.is_some_and(|given| given.value == 0) {
        return None;
    }

    let min = u64::from(MIN_SE);
    Some(check.number(given, min, SESSION_EXPIRES_S_MAX, SESSION_EXPIRES_S))
}

fn flow_wait(check: &mut Validator, draft: &RawConfig) -> Duration {
    let given = draft.flow_wait_s.as_ref();
    let default = Apps::FLOW_WAIT.as_secs();
    Duration::from_secs(check.number(given, 1, FLOW_WAIT_S_MAX, default))
}

fn answer(check: &mut Validator, draft: &RawConfig) -> AnswerOptions {
    let mut ring_time = |given| Duration::from_millis(check.number(given, 0, RING_MS_MAX, 0));
    let ring_after = ring_time(draft.ring_after_ms.as_ref());
    let ring = ring_time(draft.ring_ms.as_ref());
    let hangup_after_s = draft
        .hangup_after_s
        .as_ref()
        .map(|given| check.number(Some(given), 1, HANGUP_AFTER_S_MAX, 1));

    AnswerOptions {
        ring_after,
        ring,
        hang_up_after: hangup_after_s.map(Duration::from_secs),
        hang_up_url: url(draft.hangup_url.as_ref(), &mut check.problems),
        ..AnswerOptions::default()
    }
}

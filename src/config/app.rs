//! The `[app]` table: validates the applications' settings, and builds the `Apps` that a node runs.
//!
//! Every node runs all applications, because it may take over calls from a member with different
//! routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::b2bua::Router as _;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::b2bua::routes::Routes;
use callring_apps::b2bua::{FarmOptions, RouteOptions};
use callring_apps::remote::Remote;
use callring_apps::{Answer, AnswerOptions, B2bua};
use callring_proto::app::Apps;
use callring_proto::base::quota::Quotas;
use callring_proto::sip::dialog::session_timer::MIN_SE;

use super::keywords;
use super::peer_credentials::{self, PeerLogin};
use super::periodic::{self, TaskConfig};
use super::raw::RawConfig;
use super::routing::{self, RawRoute, RouteDefaults};
use crate::media::{self, EngineConfig};
use crate::node::SipListener;
use crate::pki::PkiError;
use crate::registrar::config::UsersFile;
use crate::remote;
use crate::remote::config::{NodeFeatures, RemoteConfig};
use crate::service_errors::ServiceKind;
use crate::settings::{Place, Problem, Validator, url};

/// The longest ringing time: one minute, well within a caller's Timer C.
const RING_MS_MAX: u64 = 60_000;
/// The longest call of the `answer` application: one day.
const HANGUP_AFTER_S_MAX: u64 = 86_400;

/// The default session interval, as RFC 4028 4 recommends.
const SESSION_EXPIRES_S: u64 = 1_800;
const SESSION_EXPIRES_S_MAX: u64 = 86_400;
/// The largest `flow_wait_s`. Soon after this time, a call stops trying to reach its UA.
const FLOW_WAIT_S_MAX: u64 = 150;

/// An application that a configuration can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppKind {
    /// Rings, answers, handles in-dialog requests, and hangs up.
    Answer,
    /// Connects callers to the targets of their routes.
    B2bua,
    /// A remote application, configured by the `[app.NAME]` of this name.
    Remote(&'static str),
}

/// `[app]`, `[[peer]]`, `[[route]]` and `[[task]]`, validated.
#[derive(Clone, Debug)]
pub struct AppConfig {
    /// The default application, for calls whose route names no other.
    pub kind: AppKind,
    /// The options of `answer`. Its media address is derived from the listeners.
    pub answer: AnswerOptions,
    /// The remote applications.
    pub remotes: Vec<RemoteConfig>,
    /// The peers that may call, and the routes.
    pub routes: Routes,
    /// The `name` of each route.
    pub(super) route_names: Vec<Option<String>>,
    /// The routes that set `balance` or `on_lost`.
    pub(super) farms: Vec<FarmOptions>,
    /// The failover and transfer options of the routes that have any, by position.
    pub(super) route_options: BTreeMap<usize, RouteOptions>,
    /// The peers with `transfers = "execute"`.
    pub(super) transferring_peers: BTreeSet<String>,
    /// The cluster-wide periodic tasks.
    pub tasks: Vec<TaskConfig>,
    /// The media servers.
    pub media: Vec<EngineConfig>,
    /// The session interval in seconds (RFC 4028); `None` uses session timers only if the UA
    /// requests them.
    pub session_expires: Option<u32>,
    /// See [`Apps::flow_wait`].
    pub flow_wait: Duration,
    /// The per-source and per-node quotas.
    pub shares: Quotas,
    /// The credentials that callring presents to peers.
    pub logins: Vec<PeerLogin>,
    /// The peers to which Allow does not list REFER.
    pub(super) refer_hidden: Vec<String>,
    /// The users who can authenticate; `None` disables digest authentication.
    pub users: Option<UsersFile>,
}

impl AppKind {
    /// Whether `name` in a route refers to this application.
    pub(super) fn is_named(self, name: &str) -> bool {
        name == self.name() || (self, name) == (Self::B2bua, Relay::NAME)
    }

    /// The application's name, in records and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Answer => "answer",
            Self::B2bua => "b2bua",
            Self::Remote(name) => name,
        }
    }
}

impl AppConfig {
    /// Whether new calls can be routed to this application.
    #[must_use]
    pub fn serves(&self, kind: AppKind) -> bool {
        let mut routes = self.routes.routes.iter();
        self.kind == kind || routes.any(|route| route.app.is_some_and(|name| kind.is_named(name)))
    }

    /// Returns the settings that all members should share, as text for hashing. Nodes of
    /// 46a28dd8 compare that hash, so the text of their settings must not change.
    pub(super) fn canonical(&self) -> String {
        let mut text = format!("{} {:?}", self.kind.name(), self.session_expires);
        if self.serves(AppKind::Answer) {
            let AnswerOptions {
                ring_after,
                ring,
                hang_up_after,
                hang_up_url,
                media_address: _,
            } = &self.answer;
            text += &format!(" {ring_after:?} {ring:?} {hang_up_after:?} {hang_up_url:?}");
        }
        if !self.routes.routes.is_empty() {
            text += &format!(" {:?}", self.routes);
        }
        if self.route_names.iter().any(Option::is_some) {
            text += &format!(" {:?}", self.route_names);
        }
        if !self.farms.is_empty() {
            text += &format!(" {:?}", self.farms);
        }
        if !self.route_options.is_empty() || !self.transferring_peers.is_empty() {
            text += &format!(" {:?} {:?}", self.route_options, self.transferring_peers);
        }
        if let Some(users) = &self.users {
            text += &format!(" {:?} {:?}", users.domains, users.rules);
            // The URLs may differ, because each member may have its own local server.
            let urls = [&users.urls.users, &users.urls.push, &users.urls.events];
            text += &format!(" {:?}", urls.map(Option::is_some));
        }
        for PeerLogin { peer, user, .. } in &self.logins {
            // the password file's path may differ
            text += &format!(" {peer:?} {user:?}");
        }
        for peer in &self.refer_hidden {
            text += &format!(" {peer:?} without REFER");
        }
        for remote in &self.remotes {
            // the URL may differ between members
            text += &format!(" {:?}", remote.settings);
            text.extend(remote.cuts_prompts.then_some(" cut_prompts"));
            text.extend(remote.twiml.as_ref().map(|one| &*one.settings.account_sid));
        }
        for engine in &self.media {
            text += &format!(" {}", engine.name());
            text.extend(engine.dscp.map(|dscp| format!(" {dscp:?}")));
        }
        for task in &self.tasks {
            text += &format!(" {task:?}");
        }
        text
    }

    /// Returns the purpose of each URL that calls and registrations post to.
    pub(crate) fn webhook_kinds(&self) -> BTreeMap<String, ServiceKind> {
        let mut kinds = BTreeMap::new();
        let mut add = |url: Option<&String>, kind| kinds.extend(url.map(|url| (url.clone(), kind)));
        for route in &self.routes.routes {
            add(
                route.ask.as_ref().map(|hook| &hook.url),
                ServiceKind::Routing,
            );
        }
        if let Some(users) = &self.users {
            add(users.urls.push.as_ref(), ServiceKind::Push);
            add(users.urls.events.as_ref(), ServiceKind::RegistrationEvents);
        }
        kinds
    }

    /// Builds the applications, with `media_address` as the address in their SDP.
    ///
    /// # Errors
    /// If a password file or the users file is unusable.
    pub(super) fn apps(&self, media_address: Option<IpAddr>) -> Result<Apps, PkiError> {
        let mut options = self.answer.clone();
        options.media_address = media_address.unwrap_or(options.media_address);
        let bridges = self.serves(AppKind::B2bua);
        let dial_plan = self.dial_plan();
        let (peers, routes) = if bridges {
            (self.routes.clone(), dial_plan.clone())
        } else {
            Default::default()
        };
        let answer = Answer::new(options).with_peers(peers);
        let b2bua = B2bua::new(routes);
        let relay = Relay(b2bua.clone());
        let router = Arc::new(dial_plan.clone());
        let remote = |one: &RemoteConfig| {
            Remote::new(one.settings.clone(), router.clone())
                .cut_prompts(one.cuts_prompts)
                .twiml(one.twiml.is_some())
                .connect_first(one.streams.connects_first)
        };
        let is_first = |one: &&RemoteConfig| one.settings.name == self.kind.name();
        let apps = match self.remotes.iter().find(is_first) {
            Some(first) => Apps::from(remote(first)).with(answer).with(b2bua),
            None if self.kind == AppKind::Answer => Apps::from(answer).with(b2bua),
            None => Apps::from(b2bua).with(answer),
        };
        let others = self.remotes.iter().filter(|one| !is_first(one));
        let apps = others.map(remote).fold(apps, Apps::with);
        let apps = self.tasks.iter().fold(apps, TaskConfig::add);
        let mut apps = apps
            .with(relay)
            .session_expires(self.session_expires)
            .flow_wait(self.flow_wait)
            .shares(self.shares.clone());
        let checks_callers = !self.routes.peers.is_empty() || !self.routes.open;
        if let Some(users) = &self.users {
            apps = apps.users(users.read()?.into()).registrar(users.rules);
            apps = apps.registrar_urls(users.urls.clone());
        }
        if bridges || checks_callers || !self.routes.routes.is_empty() || self.users.is_some() {
            apps = apps.chosen_by(dial_plan.clone());
        }
        if !self.refer_hidden.is_empty() {
            let (routes, names) = (dial_plan.clone(), self.refer_hidden.clone());
            apps = apps.hide_refer_from(move |source| {
                let peer = routes.peer_from(source).or(source.peer);
                let peer = peer.or_else(|| routes.peer_at(source.address));
                names.iter().any(|name| Some(name.as_str()) == peer)
            });
        }
        if self.logins.is_empty() {
            return Ok(apps);
        }
        let mut logins = BTreeMap::new();
        for login in &self.logins {
            logins.insert(login.peer.clone(), Arc::new(login.read()?));
        }
        Ok(apps.logins(move |source| {
            // If two trunks share an address, the REGISTER or the leg identifies its own peer.
            let peer = source.peer.or_else(|| dial_plan.peer_at(source.address));
            logins.get(peer?).cloned()
        }))
    }
}

pub(super) fn validate(check: &mut Validator, draft: &RawConfig, sip: &[SipListener]) -> AppConfig {
    let node = NodeFeatures {
        api: draft.api.listen.as_ref().map(|one| &*one.value),
        has_media: !draft.media.is_empty(),
    };
    let remotes = remote::config::validate(check, &draft.remotes, node);
    let names = remotes.iter().map(|remote| remote.settings.name);
    let named = names.map(|name| (name, AppKind::Remote(name)));
    let apps: Vec<_> = keywords::APPS.into_iter().chain(named).collect();
    let kind = check.choice(draft.app.as_ref(), &apps, AppKind::Answer);
    let defaults = RouteDefaults {
        app: kind,
        apps: &apps,
        when: draft.when.is_some(),
    };
    let routes = routing::validate(&draft.peers, &draft.routes, defaults, &mut check.problems);
    let peer_users = draft
        .peers
        .iter()
        .map(|peer| (&peer.user, &peer.registered));
    let mut app = AppConfig {
        kind,
        remotes,
        answer: answer(check, draft),
        farms: super::farm::validate(check, &draft.routes, (&routes, kind)),
        route_options: super::route_options::validate(check, &draft.routes, (&routes, kind)),
        transferring_peers: super::peer::transferring(check, &draft.peers),
        routes,
        route_names: draft.routes.iter().map(RawRoute::name).collect(),
        tasks: periodic::validate(&draft.tasks, &mut check.problems),
        media: media::config::validate(check, &draft.media),
        session_expires: session_expires(check, draft),
        flow_wait: flow_wait(check, draft),
        shares: super::limits::quotas(check, draft),
        logins: peer_credentials::validate_logins(&draft.peers, &mut check.problems),
        refer_hidden: super::peer::refer_hidden(&draft.peers, &mut check.problems),
        users: draft.registrar.validate(check, peer_users),
    };
    assign_relay_routes(check, &draft.routes, &mut app);
    let domain = app.users.as_ref().and_then(|users| users.domains.first());
    for twiml in app.remotes.iter_mut().filter_map(|one| one.twiml.as_mut()) {
        twiml.settings.domain = domain.cloned();
    }
    peer_credentials::validate_identities(&draft.peers, sip, &mut check.problems);
    let requests_certs = draft
        .listeners
        .iter()
        .any(|listener| listener.clients.is_some());
    peer_credentials::validate_tls_names(&draft.peers, requests_certs, &mut check.problems);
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

/// Decides whether unknown callers are served, and checks that `b2bua` is usable and not an open
/// relay.
fn admit_callers(
    check: &mut Validator,
    draft: &RawConfig,
    sip: &[SipListener],
    app: &mut AppConfig,
) {
    let open = draft.open.as_ref().map(|open| open.value);
    let exposed = sip.iter().find(|one| !one.listen.ip().is_loopback());
    let exposed = exposed.map(|one| one.listen.to_string());
    if !app.serves(AppKind::B2bua) {
        app.routes.open = open.unwrap_or(!app.routes.asks);
        let admits_nobody = !app.routes.open && !app.routes.asks && draft.peers.is_empty();
        if let Some(open) = draft.open.as_ref().filter(|_| admits_nobody) {
            let text = "every caller gets 403, because there is no [[peer]] and no user may call; \
                        add one, or remove `open = false`";
            check.warnings.push(open.problem(text).to_string());
        }
        let peer = draft.peers.first().and_then(|peer| peer.name.as_ref());
        let is_open_by_default = app.routes.open && open.is_none();
        if let Some((peer, listen)) = peer.zip(exposed).filter(|_| is_open_by_default) {
            let text = format!(
                "the node answers any caller on {listen}, not only its peers; set `open = false` \
                 in [app] to reject the others, or `open = true` if that is intended"
            );
            check.warnings.push(peer.problem(text).to_string());
        }
        return;
    }
    // With only loopback listeners, every caller is local.
    let alone = exposed.is_none() && draft.peers.is_empty() && !app.routes.asks;
    app.routes.open = open.unwrap_or_default() || alone;
    check
        .problems
        .extend(routing::missing_targets(&draft.routes, app));
    if let Some(text) = routing::check_b2bua(app, exposed.as_deref()) {
        let routes = draft.routes.iter().filter_map(|route| route.app.as_ref());
        let named = draft.app.iter().chain(routes);
        let place = named.map(|given| given.place.clone()).next();
        let place = place.unwrap_or(Place::Missing("app"));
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
        let Some(given) = draft.media.as_ref().filter(|_| relays) else {
            continue;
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
    let least = u64::from(MIN_SE);
    Some(check.number(given, least, SESSION_EXPIRES_S_MAX, SESSION_EXPIRES_S))
}

fn flow_wait(check: &mut Validator, draft: &RawConfig) -> Duration {
    let (given, default) = (draft.flow_wait_s.as_ref(), Apps::FLOW_WAIT.as_secs());
    Duration::from_secs(check.number(given, 1, FLOW_WAIT_S_MAX, default))
}

fn answer(check: &mut Validator, draft: &RawConfig) -> AnswerOptions {
    let mut ring = |given| Duration::from_millis(check.number(given, 0, RING_MS_MAX, 0));
    let ring_after = ring(draft.ring_after_ms.as_ref());
    let ring = ring(draft.ring_ms.as_ref());
    let after = draft.hangup_after_s.as_ref();
    let after = after.map(|after| check.number(Some(after), 1, HANGUP_AFTER_S_MAX, 1));
    AnswerOptions {
        ring_after,
        ring,
        hang_up_after: after.map(Duration::from_secs),
        hang_up_url: url(draft.hangup_url.as_ref(), &mut check.problems),
        ..AnswerOptions::default()
    }
}

//! The applications' validated settings, from which the `Apps` of a node are built.
//!
//! Every node runs all applications, because it may take over calls from a member with different
//! routes. The [`DialPlan`] selects the application for each new call.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::b2bua::auto_relay::AutoRelay;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::remote::Remote;
use callring_apps::routing::{DialPlan, Router as _, RoutingConfig};
use callring_apps::{Answer, AnswerOptions, B2bua};
use callring_media::engine::EngineConfig;
use callring_proto::app::pbx_rules::PbxRules;
use callring_proto::app::{App, Apps, MinorityPolicy, RegistrarUrls};
use callring_proto::base::quota::Quotas;
use callring_runtime::pki::PkiError;
use callring_runtime::service_errors::ServiceKind;
use callring_webhooks::config::RemoteConfig;

use super::peer_credentials::PeerLogin;
use super::periodic::TaskConfig;
use super::raw::RawConfig;
use crate::registrar::config::UsersFile;

/// The maximum number of applications that reloads may have removed since the node has started.
const REMOVED_APPS_MAX: usize = 256;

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
    pub routing: RoutingConfig,
    /// The cluster-wide periodic tasks.
    pub tasks: Vec<TaskConfig>,
    /// The media servers.
    pub media: Vec<EngineConfig>,
    /// The session interval in seconds (RFC 4028); `None` uses session timers only if the UA
    /// requests them.
    pub session_expires: Option<u32>,
    /// The minimum time that a call waits for a UA to reconnect after its connection is lost. See
    /// [`Apps::flow_wait`].
    pub flow_wait: Duration,
    /// What the node does after it has lost the majority.
    pub(crate) minority: MinorityPolicy,
    /// The per-source and per-node quotas.
    pub quotas: Quotas,
    /// The credentials that callring presents to peers.
    pub logins: Vec<PeerLogin>,
    /// The users who can authenticate; `None` disables digest authentication.
    pub users: Option<UsersFile>,
    /// The webhooks for the phones of a PBX, if there are no `users`.
    pub(super) pbx_urls: RegistrarUrls,
    pub(super) removed: Removed,
    pub(super) source: Arc<AppSource>,
}

/// The settings from which an [`AppConfig`] was validated.
pub(super) struct AppSource {
    pub(super) raw: RawConfig,
    /// The address of the API listener, which takes precedence over the one in `raw`.
    pub(super) api: Option<String>,
}

impl fmt::Debug for AppSource {
    /// Omits the settings, because some are secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppSource").finish_non_exhaustive()
    }
}

/// What reloads have removed. It gets no new calls, but stays until the node restarts, because
/// running calls need it. They include those that the node may yet take over.
#[derive(Clone, Debug, Default)]
pub(super) struct Removed {
    remotes: Vec<RemoteConfig>,
    /// Whether the node has had media engines.
    has_engines: bool,
}

impl AppKind {
    /// Whether `name` in a route refers to this application. The variant of `b2bua` that relays
    /// media has a name of its own.
    pub(super) fn is_named(self, name: &str) -> bool {
        name == self.name() || (self == Self::B2bua && name == Relay::NAME)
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
        self.kind == kind
            || self
                .routing
                .routes
                .iter()
                .any(|route| route.app.is_some_and(|name| kind.is_named(name)))
    }

    /// Keeps what must outlive a reload from the `running` configuration: the periodic tasks, and
    /// what its calls need.
    pub(super) fn inherit_from(&mut self, running: &Self) -> Result<(), String> {
        let is_removed = |old: &&RemoteConfig| {
            let mut remotes = self.remotes.iter();
            remotes.all(|remote| remote.settings.name != old.settings.name)
        };
        let remotes = Vec::from_iter(running.all_remotes().filter(is_removed).cloned());
        if remotes.len() > REMOVED_APPS_MAX {
            return Err(format!(
                "a node keeps at most {REMOVED_APPS_MAX} removed applications for their running \
                 calls; restart it to apply this file"
            ));
        }

        self.removed = Removed {
            remotes,
            has_engines: running.removed.has_engines || !running.media.is_empty(),
        };
        self.tasks.clone_from(&running.tasks);
        Ok(())
    }

    /// Returns the remote applications, including the removed ones.
    fn all_remotes(&self) -> impl Iterator<Item = &RemoteConfig> {
        self.remotes.iter().chain(&self.removed.remotes)
    }

    /// Whether any route bridges its calls to targets.
    pub(crate) fn has_b2bua_route(&self) -> bool {
        let mut routes = self.routing.routes.iter();
        routes.any(|route| AppKind::B2bua.is_named(route.app.unwrap_or(self.kind.name())))
    }

    /// Returns the purpose of each URL that calls and registrations post to, by which its errors
    /// are reported.
    pub(crate) fn webhook_kinds(&self) -> BTreeMap<String, ServiceKind> {
        let mut kinds = BTreeMap::new();
        let mut add = |url: Option<&String>, kind| {
            if let Some(url) = url {
                kinds.insert(url.clone(), kind);
            }
        };

        for route in &self.routing.routes {
            add(
                route.webhook.as_ref().map(|webhook| &webhook.url),
                ServiceKind::Routing,
            );
        }

        let urls = self.registrar_urls();
        add(urls.push.as_ref(), ServiceKind::Push);
        add(urls.events.as_ref(), ServiceKind::RegistrationEvents);

        kinds
    }

    fn registrar_urls(&self) -> &RegistrarUrls {
        self.users
            .as_ref()
            .map_or(&self.pbx_urls, |users| &users.urls)
    }

    /// Builds the applications, with `media_address` as the address in their SDP.
    ///
    /// # Errors
    /// If a password file or the users file is unusable.
    pub(super) fn apps(&self, media_address: Option<IpAddr>) -> Result<Apps, PkiError> {
        let dial_plan = self.dial_plan();
        let mut apps = self
            .bare_apps(media_address, &dial_plan)
            .session_expires(self.session_expires)
            .flow_wait(self.flow_wait)
            .minority(self.minority)
            .registrar_urls(self.registrar_urls().clone())
            .with_pbx_rules(self.pbx_rules())
            .quotas(self.quotas.clone());

        if let Some(users) = &self.users {
            apps = apps.users(users.read()?.into()).registrar(users.rules);
        }
        if self.needs_dial_plan() {
            apps = apps.chosen_by(dial_plan.clone());
        }

        let apps = self.with_refer_hidden(apps, &dial_plan);
        self.with_logins(apps, dial_plan)
    }

    /// Builds all applications, the default one first, and the periodic tasks. [`Self::apps`] adds
    /// the settings that apply to all of them.
    fn bare_apps(&self, media_address: Option<IpAddr>, dial_plan: &DialPlan) -> Apps {
        let mut options = self.answer.clone();
        options.media_address = media_address.unwrap_or(options.media_address);

        // Unless new calls can reach `b2bua`, it gets no routes and `answer` gets no peers.
        let b2bua_plan = if self.serves(AppKind::B2bua) {
            dial_plan.clone()
        } else {
            DialPlan::default()
        };

        let answer = Answer::new(options).with_peers(b2bua_plan.clone());
        let b2bua = B2bua::new(b2bua_plan);
        let relaying_b2bua = Relay(b2bua.clone());
        let apps = if self.media.is_empty() && !self.removed.has_engines {
            self.apps_with(answer, b2bua, dial_plan)
        } else {
            let b2bua = AutoRelay::new(b2bua, self.direct_routes());
            self.apps_with(answer, b2bua, dial_plan)
        };
        apps.with(relaying_b2bua)
    }

    /// Combines the built-in applications with the remote ones and the periodic tasks.
    fn apps_with(&self, answer: Answer, b2bua: impl App, dial_plan: &DialPlan) -> Apps {
        let router = Arc::new(dial_plan.clone());
        let remote = |config: &RemoteConfig| {
            Remote::new(config.settings.clone(), router.clone())
                .cut_prompts(config.cuts_prompts)
                .twiml(config.twiml.is_some())
                .retry_errors(config.retries_errors)
                .recogniser(config.speech.has_recogniser())
                .refer_from(config.refer_from.clone())
                .listed_agents(config.listed_agents().cloned())
                .connect_first(config.streams.connects_first)
        };

        let is_default = |config: &&RemoteConfig| config.settings.name == self.kind.name();
        let mut apps = match self.remotes.iter().find(is_default) {
            Some(default) => Apps::from(remote(default)).with(answer).with(b2bua),
            None if self.kind == AppKind::Answer => Apps::from(answer).with(b2bua),
            None => Apps::from(b2bua).with(answer),
        };
        for config in self.all_remotes().filter(|config| !is_default(config)) {
            apps = apps.with(remote(config));
        }
        for task in &self.tasks {
            apps = TaskConfig::add(apps, task);
        }
        apps
    }

    /// Whether the dial plan must select the application of each call. Otherwise the default
    /// application gets every call.
    fn needs_dial_plan(&self) -> bool {
        let checks_callers = !self.routing.peers.is_empty() || !self.routing.open;
        let has_routes = !self.routing.routes.is_empty();
        self.serves(AppKind::B2bua) || checks_callers || has_routes || self.users.is_some()
    }

    /// Returns the routes with `media = "direct"`, each by its name or else its number. Those are
    /// all routes once the last engine has been removed.
    pub(super) fn direct_routes(&self) -> BTreeSet<String> {
        let has_lost_engines = self.media.is_empty() && self.removed.has_engines;
        let routes = self.routing.routes.iter().enumerate();
        routes
            .filter(|(_, route)| route.has_direct_media || has_lost_engines)
            .map(|(position, route)| route.name_or_number(position))
            .collect()
    }

    /// Returns the PBX rules of the peers that have any, by name.
    fn pbx_rules(&self) -> BTreeMap<String, PbxRules> {
        let peers = self.routing.peers.iter();
        peers
            .filter(|peer| peer.pbx_rules != PbxRules::default())
            .map(|peer| (peer.rules.name.clone(), peer.pbx_rules.clone()))
            .collect()
    }

    /// Omits REFER from the Allow header for the peers with `advertise_refer = false`.
    fn with_refer_hidden(&self, apps: Apps, dial_plan: &DialPlan) -> Apps {
        let peers = self.routing.peers.iter().filter(|peer| peer.hides_refer);
        let names = Vec::from_iter(peers.map(|peer| peer.rules.name.clone()));
        if names.is_empty() {
            return apps;
        }

        let dial_plan = dial_plan.clone();
        apps.hide_refer_from(move |source| {
            let peer = dial_plan
                .peer_from(source)
                .or(source.peer)
                .or_else(|| dial_plan.peer_at(source.address));
            names.iter().any(|name| Some(name.as_str()) == peer)
        })
    }

    /// Reads the password files, and adds the credentials that answer the peers' challenges.
    fn with_logins(&self, apps: Apps, dial_plan: DialPlan) -> Result<Apps, PkiError> {
        if self.logins.is_empty() {
            return Ok(apps);
        }

        let mut logins = BTreeMap::new();
        for login in &self.logins {
            logins.insert(login.peer.clone(), Arc::new(login.read()?));
        }

        Ok(apps.logins(move |source| {
            // Two trunks may share an address. The peer that the REGISTER or the leg names
            // therefore takes precedence over a lookup by address.
            let peer = source.peer.or_else(|| dial_plan.peer_at(source.address));
            logins.get(peer?).cloned()
        }))
    }

    /// Indexes the routes for calls.
    pub(super) fn dial_plan(&self) -> DialPlan {
        DialPlan::new(RoutingConfig {
            serves_unrouted: self.kind != AppKind::B2bua,
            ..self.routing.clone()
        })
    }
}

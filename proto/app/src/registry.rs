//! The registry of a node's applications. It selects the application for a new call, and looks one
//! up by name when this node takes a call over from another. A call keeps its application when its
//! owner changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use callring_base::app_version::AppVersion;
use callring_base::cdr::CdrSink;
use callring_base::minority::MinorityPolicy;
use callring_base::peer::PeerRules;
use callring_base::quota::Quotas;
use callring_base::task::Periodic;
use callring_sip::Message;
use callring_sip::digest::Login;
use callring_sip::htdigest::Users;
use callring_sip::method::Method;
use callring_sip::registrar::RegistrationLimits;

use crate::application::App;
use crate::call::Command;
use crate::erased::AnyApp;
use crate::pbx_rules::PbxRules;
use crate::source::Source;

/// Looks up our digest credentials for a remote party.
type Logins = dyn Fn(Source<'_>) -> Option<Arc<Login>> + Send + Sync;

/// Selects remote parties.
type SourceFilter = dyn Fn(Source<'_>) -> bool + Send + Sync;

/// The application and replication mode selected for a new call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppSelection {
    /// The application's name. `None` or an unknown name selects the node's first application.
    pub app: Option<&'static str>,
    /// Whether the call is replicated before it is answered. `None` follows the replication policy.
    pub early: Option<bool>,
}

/// Constrains which member first owns a new call. The default is the member that received the
/// request. Any member may take the call over later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementHint<'a> {
    /// Requires a member with this label. If none is alive, the call is rejected with 503.
    pub label: Option<&'a str>,
    /// Calls with the same affinity key start on the same member while membership is unchanged.
    pub affinity: Option<String>,
}

/// Routes new requests. Each method must depend only on its arguments and return the same on every
/// member.
pub trait Choose: Send + Sync + 'static {
    /// Selects the application for the call that `request` from `source` would start.
    ///
    /// # Errors
    /// The status code with which to reject the request. No state is kept for it.
    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16>;

    /// Returns the name of the peer that `source` belongs to, if any. A call from a peer is bound
    /// to that peer: in-dialog requests from any other source are rejected.
    fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        let _ = source;
        None
    }

    /// Returns where the call should start. It is called on the node that receives the request,
    /// before authentication.
    fn placement_hint(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        let _ = (request, source);
        PlacementHint::default()
    }

    /// Returns whether an INVITE from `source` may require the option tag `tag`, which callring
    /// itself does not support.
    fn accepts(&self, source: Source<'_>, tag: &str) -> bool {
        let _ = (source, tag);
        false
    }

    /// Routes an out-of-dialog MESSAGE (RFC 3428).
    ///
    /// # Errors
    /// The status code with which to reject the request. The default implementation returns 405.
    fn route_message(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<OutOfDialogRoute, u16> {
        let _ = (request, source);
        Err(405)
    }

    /// Returns whether [`Choose::proxy_route`] may return a route for this method.
    #[doc(hidden)]
    fn proxies(&self, method: &Method) -> bool {
        let _ = method;
        false
    }

    /// Returns the route of a request that is proxied because a route lists its method, or the
    /// status with which to reject the request. `None` means that callring handles the request
    /// itself.
    #[doc(hidden)]
    fn proxy_route(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Option<Result<ProxyRoute, u16>> {
        let _ = (request, source);
        None
    }

    /// Returns whether callring forwards this request without authenticating its sender, and leaves
    /// that to the server that receives the request.
    #[doc(hidden)]
    fn is_unverified(&self, request: &Message, source: Source<'_>) -> bool {
        let _ = (request, source);
        false
    }

    /// Returns whether [`Choose::may_be_emergency`] can be true.
    #[doc(hidden)]
    fn has_emergency_routes(&self) -> bool {
        false
    }

    /// Returns whether an INVITE may be an emergency call, which is not shed for its wait during an
    /// overload. It is called before authentication, also for the calls that are then shed, so it
    /// must be cheap, and must not panic.
    #[doc(hidden)]
    fn may_be_emergency(&self, invite: &Message, source: Source<'_>) -> bool {
        let _ = (invite, source);
        false
    }
}

/// The route of an out-of-dialog request that does not start a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutOfDialogRoute {
    /// Candidate Request-URIs. The first whose address is not known to be down is used.
    pub targets: Vec<String>,
    /// The header fields to forward.
    pub headers: Vec<(String, String)>,
}

/// The route of a request that is proxied.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyRoute {
    /// The targets, most preferred first.
    pub targets: Vec<String>,
    /// The header fields to forward.
    pub headers: Vec<(String, String)>,
    /// The peer of the targets.
    pub peer: Option<String>,
    /// See [`Choose::is_unverified`].
    pub is_unverified: bool,
    /// Whether all calls of the sender go to one target. The other targets are then *spares*, which
    /// take over if that target fails.
    pub has_spares: bool,
}

impl<F: Fn(&Message, Source<'_>) -> Result<AppSelection, u16> + Send + Sync + 'static> Choose
    for F
{
    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16> {
        self(request, source)
    }
}

/// The HTTP endpoints to which the registrar posts JSON. docs/registrar.md describes the payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrarUrls {
    /// The user directory, queried for users that are not in [`Apps::users`].
    pub users: Option<String>,
    /// The gateway that sends push notifications to UAs (RFC 8599).
    pub push: Option<String>,
    /// The webhook that is notified whenever a user's bindings change.
    pub events: Option<String>,
}

/// A node's applications, with the routing, authentication and registrar settings that they share.
#[derive(Clone)]
pub struct Apps {
    /// The default application.
    first: Arc<dyn AnyApp>,
    others: Vec<Arc<dyn AnyApp>>,
    /// Selects the application for a new call. See [`Apps::chosen_by`].
    router: Option<Arc<dyn Choose>>,
    /// The tasks that one member runs for the whole cluster.
    periodic: Vec<Periodic>,
    session_timer: SessionTimer,
    /// See [`Apps::flow_wait`].
    flow_wait: Duration,
    minority: MinorityPolicy,
    /// Our credentials for the challenges of remote parties.
    logins: Option<Arc<Logins>>,
    /// The parties whose Allow header omits REFER.
    refer_hidden: Option<Arc<SourceFilter>>,
    /// The users that can authenticate with us. `None` disables digest authentication.
    users: Option<Arc<Users>>,
    /// `None` disables the registrar.
    registrar: Option<RegistrationLimits>,
    urls: Arc<RegistrarUrls>,
    /// The rules of each PBX, by the name of its peer.
    pbx_rules: Arc<BTreeMap<String, PbxRules>>,
    /// The per-source quotas. See [`Apps::quotas`].
    quotas: Option<Arc<Quotas>>,
    cdr_sinks: Vec<CdrSink>,
    /// A sink that other members have, and that this node should have too.
    missing_cdr_sink: Option<CdrSink>,
}

/// Which sessions get a session timer (RFC 4028).
#[derive(Clone, Copy)]
enum SessionTimer {
    /// The program has not chosen. See [`Apps::with_node_defaults`].
    Unset,
    /// Those whose UA requests one.
    OnRequest,
    /// All, with this interval in seconds.
    Enforced(u32),
}

impl fmt::Debug for Apps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.all().map(|app| app.name());
        f.debug_list().entries(names).finish()
    }
}

impl<A: App> From<A> for Apps {
    fn from(app: A) -> Self {
        Self {
            first: Arc::new(app),
            others: Vec::new(),
            router: None,
            periodic: Vec::new(),
            session_timer: SessionTimer::Unset,
            flow_wait: Self::FLOW_WAIT,
            minority: MinorityPolicy::default(),
            logins: None,
            refer_hidden: None,
            users: None,
            registrar: None,
            urls: Arc::default(),
            pbx_rules: Arc::default(),
            quotas: None,
            cdr_sinks: Vec::new(),
            missing_cdr_sink: None,
        }
    }
}

impl Apps {
    /// The default for [`Apps::session_expires`], as RFC 4028 4 recommends.
    pub const SESSION_EXPIRES_S: u32 = 1_800;
    /// The default for [`Apps::flow_wait`].
    pub const FLOW_WAIT: Duration = Duration::from_mins(1);

    /// Adds an application. It serves the calls that [`Apps::chosen_by`] assigns to it and those of
    /// its calls that this node takes over.
    #[must_use]
    pub fn with(mut self, app: impl App) -> Self {
        self.others.push(Arc::new(app));
        self
    }

    /// Sets the router that selects the application for each new call. Without one, the first
    /// application serves all calls.
    #[must_use]
    pub fn chosen_by(mut self, choose: impl Choose) -> Self {
        self.router = Some(Arc::new(choose));
        self
    }

    /// Adds a periodic task that one member runs for the whole cluster. Add it on every member. It
    /// replaces any task with the same name.
    #[must_use]
    pub fn periodic(mut self, task: Periodic) -> Self {
        self.periodic.retain(|other| other.name != task.name);
        self.periodic.push(task);
        self
    }

    #[doc(hidden)]
    pub fn periodic_tasks(&self) -> &[Periodic] {
        &self.periodic
    }

    /// Enforces a session timer of `seconds` on every session (RFC 4028). If the UA does not
    /// support session timers, callring refreshes with UPDATE or re-INVITE. With `None`, only
    /// sessions whose UA requests a timer have one, so the call of a UA that vanishes may never
    /// end. A node's default is [`Apps::SESSION_EXPIRES_S`].
    #[must_use]
    pub fn session_expires(mut self, seconds: Option<u32>) -> Self {
        self.session_timer = seconds.map_or(SessionTimer::OnRequest, SessionTimer::Enforced);
        self
    }

    /// Adds the quotas and the session timer that a node uses unless they are set. A shard without
    /// a node, as in a test, enforces neither.
    #[doc(hidden)]
    #[must_use]
    pub fn with_node_defaults(mut self) -> Self {
        self.quotas.get_or_insert_default();
        if matches!(self.session_timer, SessionTimer::Unset) {
            self.session_timer = SessionTimer::Enforced(Self::SESSION_EXPIRES_S);
        }
        self
    }

    /// Sets the minimum time that a call waits for a registered UA to reconnect after its
    /// connection was lost. After that time, the call tries a binding that has replaced the UA's
    /// binding. If the UA at that binding does not know the dialog, the call ends. The search for
    /// the UA lasts three minutes.
    #[must_use]
    pub fn flow_wait(mut self, span: Duration) -> Self {
        self.flow_wait = span;
        self
    }

    /// Sets what a node does after it has lost the majority of three or more members.
    #[must_use]
    pub fn minority(mut self, policy: MinorityPolicy) -> Self {
        self.minority = policy;
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn minority_policy(&self) -> MinorityPolicy {
        self.minority
    }

    /// Sets the per-source quotas. By default a node uses [`Quotas::default`], and a shard that
    /// runs outside a node enforces no quotas.
    #[must_use]
    pub fn quotas(mut self, quotas: Quotas) -> Self {
        self.quotas = Some(quotas.into());
        self
    }

    /// Delivers a CDR of every call to these sinks, at least once. The node must have a task
    /// function for each: see [`CdrSink::function`].
    #[must_use]
    pub fn cdrs(mut self, sinks: impl IntoIterator<Item = CdrSink>) -> Self {
        self.cdr_sinks = sinks.into_iter().collect();
        self
    }

    /// Returns the sinks set with [`Apps::cdrs`].
    #[must_use]
    pub fn cdr_sinks(&self) -> &[CdrSink] {
        &self.cdr_sinks
    }

    /// Notes a sink that only other members have. CDRs are written to the log in its place.
    #[doc(hidden)]
    pub fn set_missing_cdr_sink(&mut self, sink: Option<CdrSink>) {
        self.missing_cdr_sink = sink;
    }

    /// Returns the sinks that should receive the CDR of a call on this node, including one that the
    /// node lacks.
    #[doc(hidden)]
    pub fn expected_cdr_sinks(&self) -> impl Iterator<Item = CdrSink> {
        self.cdr_sinks.iter().copied().chain(self.missing_cdr_sink)
    }

    /// Returns the quotas set with [`Apps::quotas`].
    #[must_use]
    pub fn configured_quotas(&self) -> Option<&Quotas> {
        self.quotas.as_deref()
    }

    #[doc(hidden)]
    pub const fn flow_wait_time(&self) -> Duration {
        self.flow_wait
    }

    /// As [`Choose::placement_hint`].
    #[doc(hidden)]
    pub fn placement_hint(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        match &self.router {
            Some(router) => router.placement_hint(request, source),
            None => PlacementHint::default(),
        }
    }

    /// As [`Choose::accepts`].
    #[doc(hidden)]
    pub fn accepts(&self, source: Source<'_>, tag: &str) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| router.accepts(source, tag))
    }

    /// Sets the credentials for responding to digest challenges (RFC 3261 22). `find` returns our
    /// credentials for a remote party and must return the same on every member. Without
    /// credentials, the application receives a challenge like any other failure response.
    #[must_use]
    pub fn logins(
        mut self,
        find: impl Fn(Source<'_>) -> Option<Arc<Login>> + Send + Sync + 'static,
    ) -> Self {
        self.logins = Some(Arc::new(find));
        self
    }

    /// Leaves REFER out of the Allow header in messages to the remote parties that `select`
    /// accepts. Microsoft Teams then performs transfers itself. `select` sees no [`Source::user`],
    /// and must return the same on every member.
    #[must_use]
    pub fn hide_refer_from(
        mut self,
        select: impl Fn(Source<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.refer_hidden = Some(Arc::new(select));
        self
    }

    /// Returns whether [`Apps::hide_refer_from`] selects the party that `source` returns. `source`
    /// is called only if a filter is set.
    #[doc(hidden)]
    pub fn hides_refer<'a>(&self, source: impl FnOnce() -> Source<'a>) -> bool {
        self.refer_hidden
            .as_ref()
            .is_some_and(|select| select(source()))
    }

    /// Enables digest authentication. Callers that [`Choose`] rejects with 401 are challenged; once
    /// they authenticate, it sees [`Source::user`]. Every member must have the same users.
    #[must_use]
    pub fn users(mut self, users: Arc<Users>) -> Self {
        self.users = Some(users);
        self
    }

    /// Enables the registrar, which authenticates against [`Apps::users`].
    /// [`Call::look_up_bindings`](super::Call::look_up_bindings) looks up the bindings. Every
    /// member must have the same rules.
    #[must_use]
    pub fn registrar(mut self, rules: RegistrationLimits) -> Self {
        self.registrar = Some(rules);
        self
    }

    /// Sets the registrar's HTTP endpoints. They must be the same on every member.
    #[must_use]
    pub fn registrar_urls(mut self, urls: RegistrarUrls) -> Self {
        self.urls = urls.into();
        self
    }

    #[doc(hidden)]
    pub fn urls(&self) -> &RegistrarUrls {
        &self.urls
    }

    /// Returns the registrar's rules, or `None` if it is disabled or no users are configured.
    #[must_use]
    pub fn registration_limits(&self) -> Option<RegistrationLimits> {
        if self.has_users() {
            self.registrar
        } else {
            None
        }
    }

    /// Returns whether digest authentication is configured.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.users.is_some()
    }

    /// Returns the initial user table.
    #[doc(hidden)]
    pub fn initial_users(&self) -> Option<Arc<Users>> {
        self.users.clone()
    }

    /// Returns our digest credentials for `source`, if any.
    #[must_use]
    pub fn login(&self, source: Source<'_>) -> Option<Arc<Login>> {
        self.logins.as_ref()?(source)
    }

    /// Applies the configured session timer to a 2xx response or a new leg. `is_user` is true if
    /// the leg belongs to an authenticated user.
    #[doc(hidden)]
    pub fn apply_session_timer(&self, mut command: Command, is_user: bool) -> Command {
        let SessionTimer::Enforced(seconds) = self.session_timer else {
            return command;
        };

        match &mut command {
            Command::Respond(_, reply) if (200..300).contains(&reply.status) => {
                let original = std::mem::take(reply);
                *reply = if is_user && self.registrar.is_some() {
                    original.session_expires_registered(seconds)
                } else {
                    original.session_expires(seconds)
                };
            }
            Command::Dial(dial) => {
                dial.session_expires.get_or_insert(seconds);
            }
            _ => {}
        }
        command
    }

    /// Returns the default application, which also handles originate requests.
    #[must_use]
    #[doc(hidden)]
    pub fn first(&self) -> &Arc<dyn AnyApp> {
        &self.first
    }

    /// Returns the applications' names, as stored in records.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.all().map(|app| app.name())
    }

    /// Returns each application with the version of its state, sorted by name. A member advertises
    /// this list to the others.
    #[must_use]
    #[doc(hidden)]
    pub fn versions(&self) -> Vec<AppVersion> {
        let names: BTreeSet<&str> = self.names().collect();
        let apps = names.into_iter().filter_map(|name| self.named(name));
        apps.map(|app| AppVersion::new(app.name(), app.state_version()))
            .collect()
    }

    #[doc(hidden)]
    pub fn any_lingers(&self) -> bool {
        self.all().any(|app| app.lingers())
    }

    /// Returns the queues that the applications' configurations define.
    #[doc(hidden)]
    #[must_use]
    pub fn listed_agents(&self) -> Vec<callring_queues::ListedAgents> {
        let queues = self.all().filter_map(|app| app.configured_queue());
        queues.cloned().collect()
    }

    /// Returns the application with this name.
    #[must_use]
    #[doc(hidden)]
    pub fn named(&self, name: &str) -> Option<&Arc<dyn AnyApp>> {
        self.all().find(|app| app.name() == name)
    }

    /// Like [`Self::named`], but returns the default application if there is no name.
    #[doc(hidden)]
    #[must_use]
    pub fn named_or_default(&self, name: Option<&str>) -> Option<&Arc<dyn AnyApp>> {
        name.map_or(Some(&self.first), |name| self.named(name))
    }

    /// Returns the application for the call that `request` starts, and [`AppSelection::early`].
    ///
    /// # Errors
    /// As for [`Choose::choose`].
    #[doc(hidden)]
    pub fn choose(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<(&Arc<dyn AnyApp>, Option<bool>), u16> {
        let Some(router) = &self.router else {
            return Ok((&self.first, None));
        };

        let selection = router.choose(request, source)?;
        let app = selection.app.and_then(|name| self.named(name));
        Ok((app.unwrap_or(&self.first), selection.early))
    }

    /// As [`Choose::peer`].
    #[must_use]
    pub fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.router.as_ref()?.peer(source)
    }

    /// Routes an out-of-dialog MESSAGE.
    ///
    /// # Errors
    /// As for [`Choose::route_message`].
    pub fn route_message(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<OutOfDialogRoute, u16> {
        let router = self.router.as_ref().ok_or(405_u16)?;
        router.route_message(request, source)
    }

    /// Sets the rules that callring applies in place of a peer's servers, by the peer's name.
    #[doc(hidden)]
    #[must_use]
    pub fn with_pbx_rules(mut self, rules: BTreeMap<String, PbxRules>) -> Self {
        self.pbx_rules = rules.into();
        self
    }

    /// See [`Apps::with_pbx_rules`].
    #[doc(hidden)]
    #[must_use]
    pub fn pbx_rules(&self) -> &BTreeMap<String, PbxRules> {
        &self.pbx_rules
    }

    /// Returns the router if it [proxies](Choose::proxies) this method.
    #[doc(hidden)]
    pub fn proxying(&self, method: &Method) -> Option<&dyn Choose> {
        self.router
            .as_deref()
            .filter(|router| router.proxies(method))
    }

    /// Returns whether callring keeps bindings: either as the registrar, or as a proxy for REGISTER
    /// requests to a server.
    #[doc(hidden)]
    pub fn has_bindings(&self) -> bool {
        self.registration_limits().is_some() || self.proxying(&Method::Register).is_some()
    }

    /// As [`Choose::is_unverified`].
    #[doc(hidden)]
    pub fn is_unverified(&self, request: &Message, source: Source<'_>) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| router.is_unverified(request, source))
    }

    /// As [`Choose::has_emergency_routes`].
    #[doc(hidden)]
    pub fn has_emergency_routes(&self) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| router.has_emergency_routes())
    }

    /// As [`Choose::may_be_emergency`].
    #[doc(hidden)]
    pub fn may_be_emergency(&self, invite: &Message, source: Source<'_>) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| router.may_be_emergency(invite, source))
    }

    /// Returns the peers of all applications. If several have the same name, the first wins.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerRules> {
        let mut names = BTreeSet::new();
        let mut peers = Vec::new();
        for peer in self.all().flat_map(|app| app.peers()) {
            if names.insert(peer.name.clone()) {
                peers.push(peer);
            }
        }
        peers
    }

    fn all(&self) -> impl Iterator<Item = &Arc<dyn AnyApp>> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

//! The raw, unvalidated settings. The environment overrides the file, and flags override both.
//!
//! Each value is a [`Sourced`], which records the line, variable or flag that gave it, so that an
//! error can name its origin. A `Section` notes each key that is read from it, and its `finish`
//! reports the remaining ones as unknown.

use callring_media::engine;
use callring_runtime::config_reader::keys::{GivenValues, Key};
use callring_runtime::config_reader::toml_reader::Document;
use callring_runtime::config_reader::{NOT_YET, Place, Problem, Problems, Section, Sourced};
use callring_runtime::store;
use callring_webhooks::config::RawRemote;
use callring_webhooks::http_client_config;

use super::certificates::{RawCertificate, RawTlsFiles};
use super::env::Env;
use super::flags::Flags;
use super::keys;
use super::periodic;
use super::raw_peer::{RawPeer, read_peer};
use super::raw_route::{RawRoute, read_route};
use crate::registrar::config::RawRegistrar;
use crate::{cdr, trace};

/// A `[[sip.listener]]`, or one `--sip`.
#[derive(Clone, Debug)]
pub(crate) struct RawListener {
    /// The value of `listen`, which a variable or a flag may give too.
    pub(crate) listen: Sourced<String>,
    given: GivenValues,
    /// Whether it is the copy of another listener on the virtual IP.
    pub(super) is_copy: bool,
}

impl AsRef<GivenValues> for RawListener {
    fn as_ref(&self) -> &GivenValues {
        &self.given
    }
}

impl RawListener {
    /// Returns a listener that has no other key than `listen`.
    pub(super) fn at(listen: Sourced<String>) -> Self {
        Self {
            listen,
            given: GivenValues::default(),
            is_copy: false,
        }
    }

    /// Returns a listener with the same keys at another address.
    pub(super) fn copy_to(&self, listen: Sourced<String>) -> Self {
        Self {
            listen,
            given: self.given.clone(),
            is_copy: true,
        }
    }
}

/// All settings as written. `None` means that the default applies.
#[derive(Clone, Debug, Default)]
pub(crate) struct RawConfig {
    /// The values of the declared keys, except those of arrays of tables.
    pub(super) given: GivenValues,
    pub(super) http: Vec<Sourced<GivenValues>>,
    pub(crate) listeners: Vec<RawListener>,
    pub(super) virtual_ip: Option<Sourced<GivenValues>>,
    pub(super) certificates: Vec<RawCertificate>,
    pub(super) admin_tls: Option<RawTlsFiles>,
    pub(super) api_tls: Option<RawTlsFiles>,
    pub(super) remotes: Vec<RawRemote>,
    pub(super) registrar: RawRegistrar,
    pub(super) peers: Vec<RawPeer>,
    pub(super) routes: Vec<RawRoute>,
    pub(super) tasks: Vec<Sourced<GivenValues>>,
    pub(super) media: Vec<Sourced<GivenValues>>,
}

impl AsRef<GivenValues> for RawConfig {
    fn as_ref(&self) -> &GivenValues {
        &self.given
    }
}

impl RawConfig {
    /// Parses a configuration file. Errors are returned along with whatever could be parsed, so
    /// that one run reports them all. `own_table` is the table of an embedding program, which reads
    /// it itself.
    pub(crate) fn from_file(
        file: &str,
        text: &str,
        own_table: Option<&'static str>,
    ) -> Result<(Self, Vec<Problem>), Problems> {
        let document = Document::new(file, text);
        let tree = document.parse()?;

        let mut raw = Self::default();
        let mut top = document.top(tree.get_ref());
        raw.given.read_table(keys::node::KEYS, top.table("node"));
        if let Some(sip) = top.table("sip") {
            raw.read_sip(&document, sip);
        }
        let virtual_ip = Vec::from_iter(top.table("virtual_ip"));
        raw.virtual_ip = GivenValues::of_each(keys::virtual_ip::KEYS, virtual_ip).pop();
        raw.given
            .read_table(keys::cluster::KEYS, top.table("cluster"));
        if let Some(replication) = top.table("replication") {
            raw.read_replication(replication);
        }
        if let Some(admin) = top.table("admin") {
            raw.admin_tls = raw.read_with_tls(keys::admin::KEYS, admin);
        }
        if let Some(api) = top.table("api") {
            raw.api_tls = raw.read_with_tls(keys::api::KEYS, api);
        }
        if let Some(app) = top.table("app") {
            raw.read_app(app);
        }

        raw.registrar = top
            .table("registrar")
            .map(RawRegistrar::read)
            .unwrap_or_default();
        raw.peers = top.tables("peer").into_iter().map(read_peer).collect();
        raw.routes = top.tables("route").into_iter().map(read_route).collect();
        raw.media = GivenValues::of_each(engine::config::KEYS, top.tables("media"));
        raw.tasks = GivenValues::of_each(periodic::KEYS, top.tables("task"));

        if let Some(limits) = top.table("limits") {
            raw.read_limits(limits);
        }
        raw.given
            .read_table(trace::config::KEYS, top.table("trace"));
        raw.given.read_table(cdr::config::KEYS, top.table("cdr"));
        raw.http = GivenValues::of_each(http_client_config::KEYS, top.tables("http"));

        if let Some(name) = own_table {
            top.allow(name);
        }
        top.finish();
        Ok((raw, document.into_problems()))
    }

    fn read_sip(&mut self, document: &Document<'_>, mut sip: Section<'_, '_>) {
        self.given.read(keys::sip::KEYS, &mut sip);
        self.certificates = sip
            .strings_or_tables("certificates")
            .into_iter()
            .map(RawCertificate::read)
            .collect();

        for listener in sip.tables("listener") {
            self.read_listener(document, listener);
        }
        sip.finish();
    }

    /// Reads `[admin]` or `[api]`, and returns its `tls`.
    fn read_with_tls(&mut self, keys: &[&Key], mut table: Section<'_, '_>) -> Option<RawTlsFiles> {
        self.given.read(keys, &mut table);
        let tls = table.table("tls").map(RawTlsFiles::read);
        table.finish();
        tls
    }

    fn read_limits(&mut self, mut limits: Section<'_, '_>) {
        self.given.read(keys::limits::KEYS, &mut limits);
        limits.reject(&["udp_max", "max_calls"], NOT_YET);
        limits.finish();
    }

    fn read_app(&mut self, mut app: Section<'_, '_>) {
        self.given.read(keys::app::KEYS, &mut app);
        self.remotes = app
            .other_tables()
            .into_iter()
            .map(|(name, table)| RawRemote::read(name, table))
            .collect();
        app.finish();
    }

    fn read_listener(&mut self, document: &Document<'_>, listener: Section<'_, '_>) {
        let place = listener.place();
        let mut given = GivenValues::default();
        given.read_table(keys::listener::KEYS, Some(listener));

        match keys::listener::LISTEN.given(&given).cloned() {
            Some(listen) => self.listeners.push(RawListener {
                given,
                ..RawListener::at(listen)
            }),
            None => document.report(Problem {
                place,
                text: "`listen` is missing, e.g. listen = \"udp://10.0.0.1:5060\"".into(),
            }),
        }
    }

    fn read_replication(&mut self, mut replication: Section<'_, '_>) {
        self.given.read(keys::replication::KEYS, &mut replication);
        self.given.read(store::config::KEYS, &mut replication);
        replication.finish();
    }

    /// Overrides settings with the environment, and then with the flags. Returns an error for each
    /// value that cannot be parsed.
    pub(crate) fn overlay(&mut self, env: &Env, flags: &Flags) -> Vec<Problem> {
        let variable = |name| Some(Sourced::new(env.get(name)?.to_owned(), Place::Env(name)));
        let flag = |name, value: &str| Sourced::new(value.to_owned(), Place::Flag(name));

        let mut problems = Vec::new();
        for key in keys::all() {
            let from_variable = key.variable.and_then(variable);
            let from_flag = key.flag.map_or_else(Vec::new, |name| {
                Vec::from_iter(flags.values(name).iter().map(|value| flag(name, value)))
            });
            problems.extend(self.given.overlay(key, from_variable, from_flag));
        }

        if !flags.sip.is_empty() {
            let addresses = flags.sip.iter().map(|listen| flag("--sip", listen));
            self.listeners = addresses.map(RawListener::at).collect();
        } else if let Some(list) = variable("CALLRING_SIP") {
            let addresses = list.split_at_commas().into_iter();
            self.listeners = addresses.map(RawListener::at).collect();
        }

        if let Some(issuer) = &flags.issuer {
            let directory = flag("--token", callring_runtime::pki::DEFAULT_DIR);
            keys::cluster::PKI.set_if_absent(&mut self.given, directory);
            keys::cluster::SEEDS.push(&mut self.given, flag("--token", issuer));
        }

        problems
    }
}

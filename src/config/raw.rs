//! The raw, unvalidated settings. The environment overrides the file, and flags override both.
//!
//! Each value is a [`Sourced`], which records the line, variable or flag that gave it, so that an
//! error can name its origin. A `Section` notes each key that is read from it, and its `finish`
//! reports the remaining ones as unknown.

use std::str::FromStr;

use callring_media::http_client_config::RawHttp;
use callring_media::media;
use callring_media::media::config::RawMedia;
use callring_media::remote::config::RawRemote;
use callring_runtime::config_reader::toml_reader::Document;
use callring_runtime::config_reader::{NOT_YET, Place, Problem, Problems, Section, Sourced};
use callring_runtime::store::config::RawStore;
use callring_runtime::util::Dscp;

use super::admin::RawAdmin;
use super::certificates::RawCertificate;
use super::env::Env;
use super::flags::Flags;
use super::periodic::{RawTask, read_task};
use super::raw_peer::{RawPeer, read_peer};
use super::raw_route::{RawRoute, read_route};
use crate::cdr::config::RawCdr;
use crate::registrar::config::RawRegistrar;
use crate::trace::config::RawTrace;

/// A `[[sip.listener]]`, or one `--sip`.
#[derive(Clone, Debug)]
pub(crate) struct RawListener {
    pub(crate) listen: Sourced<String>,
    pub(crate) advertise: Option<Sourced<String>>,
    pub(crate) scope: Option<Sourced<String>>,
    pub(crate) pin: Option<Sourced<String>>,
    pub(crate) origins: Vec<Sourced<String>>,
    pub(crate) clients: Option<Sourced<String>>,
    pub(crate) proxies: Vec<Sourced<String>>,
}

/// All settings as written. `None` means that the default applies.
#[derive(Clone, Debug, Default)]
pub(crate) struct RawConfig {
    pub(crate) name: Option<Sourced<String>>,
    pub(crate) zone: Option<Sourced<String>>,
    pub(super) placement: RawPlacement,
    pub(super) trace: RawTrace,
    pub(super) cdr: RawCdr,
    pub(super) http: Vec<RawHttp>,
    pub(crate) scanners: Vec<Sourced<String>>,
    pub(crate) role: Option<Sourced<String>>,
    pub(crate) weight: Option<Sourced<u64>>,
    pub(crate) shards: Option<Sourced<u64>>,
    pub(crate) stop_timeout_s: Option<Sourced<u64>>,
    pub(crate) log_level: Option<Sourced<String>>,
    pub(crate) listeners: Vec<RawListener>,
    pub(crate) cluster_listen: Option<Sourced<String>>,
    pub(crate) cluster_advertise: Option<Sourced<String>>,
    pub(crate) seeds: Vec<Sourced<String>>,
    pub(crate) pki: Option<Sourced<String>>,
    pub(crate) membership: Option<Sourced<String>>,
    pub(crate) copies: Option<Sourced<u64>>,
    pub(crate) ack: Option<Sourced<String>>,
    pub(crate) when: Option<Sourced<String>>,
    pub(crate) app_data: Option<Sourced<bool>>,
    pub(crate) silence_ms: Option<Sourced<u64>>,
    pub(super) store: RawStore,
    pub(crate) alone: Option<Sourced<String>>,
    pub(crate) minority: Option<Sourced<String>>,
    pub(crate) merged: Option<Sourced<String>>,
    pub(crate) flow_wait_s: Option<Sourced<u64>>,
    pub(crate) session_expires_s: Option<Sourced<u64>>,
    pub(super) certificates: Vec<RawCertificate>,
    pub(crate) dscp: Option<Sourced<Dscp>>,
    pub(crate) connections: Option<Sourced<u64>>,
    pub(crate) connections_per_source: Option<Sourced<u64>>,
    pub(crate) move_rate: Option<Sourced<u64>>,
    pub(crate) calls_per_position: Option<Sourced<u64>>,
    pub(super) quotas: RawQuotas,
    pub(super) admin: RawAdmin,
    pub(super) api: RawAdmin,
    pub(super) remotes: Vec<RawRemote>,
    /// The names of the applications whose `conference` has `record = true`, each with the place of
    /// that key.
    pub(super) recorded_rooms: Vec<Sourced<String>>,
    pub(crate) app: Option<Sourced<String>>,
    pub(crate) ring_after_ms: Option<Sourced<u64>>,
    pub(crate) ring_ms: Option<Sourced<u64>>,
    pub(crate) hangup_after_s: Option<Sourced<u64>>,
    pub(crate) hangup_url: Option<Sourced<String>>,
    pub(crate) open: Option<Sourced<bool>>,
    pub(super) registrar: RawRegistrar,
    pub(super) peers: Vec<RawPeer>,
    pub(super) routes: Vec<RawRoute>,
    pub(super) tasks: Vec<RawTask>,
    pub(super) media: Vec<RawMedia>,
}

impl RawConfig {
    /// Parses a configuration file. Errors are returned along with whatever could be parsed, so
    /// that one run reports them all.
    pub(crate) fn from_file(file: &str, text: &str) -> Result<(Self, Vec<Problem>), Problems> {
        let document = Document::new(file, text);
        let tree = document.parse()?;

        let mut raw = Self::default();
        let mut top = document.top(tree.get_ref());
        if let Some(node) = top.table("node") {
            raw.read_node(node);
        }
        if let Some(sip) = top.table("sip") {
            raw.read_sip(&document, sip);
        }
        if let Some(cluster) = top.table("cluster") {
            raw.read_cluster(cluster);
        }
        if let Some(replication) = top.table("replication") {
            raw.read_replication(replication);
        }
        if let Some(admin) = top.table("admin") {
            raw.admin = RawAdmin::read_admin(admin);
        }
        if let Some(api) = top.table("api") {
            raw.api = RawAdmin::read(api);
        }
        if let Some(app) = top.table("app") {
            raw.read_app(app);
            raw.recorded_rooms = recorded_rooms(document.top(tree.get_ref()));
        }

        raw.registrar = top
            .table("registrar")
            .map(RawRegistrar::read)
            .unwrap_or_default();
        raw.peers = top.tables("peer").into_iter().map(read_peer).collect();
        raw.routes = top.tables("route").into_iter().map(read_route).collect();
        raw.media = top
            .tables("media")
            .into_iter()
            .map(media::config::read)
            .collect();
        raw.tasks = top.tables("task").into_iter().map(read_task).collect();

        if let Some(limits) = top.table("limits") {
            raw.read_limits(limits);
        }
        raw.trace = top.table("trace").map(RawTrace::read).unwrap_or_default();
        raw.cdr = top.table("cdr").map(RawCdr::read).unwrap_or_default();
        raw.http = top.tables("http").into_iter().map(RawHttp::read).collect();

        top.finish();
        Ok((raw, document.into_problems()))
    }

    fn read_sip(&mut self, document: &Document<'_>, mut sip: Section<'_, '_>) {
        self.merged = sip.string("merged");
        self.session_expires_s = sip.number("session_expires_s");
        self.flow_wait_s = sip.number("flow_wait_s");
        self.move_rate = sip.number("move_rate");
        self.certificates = sip
            .strings_or_tables("certificates")
            .into_iter()
            .map(RawCertificate::read)
            .collect();
        self.dscp = sip.parsed("dscp");

        for listener in sip.tables("listener") {
            self.read_listener(document, listener);
        }
        sip.finish();
    }

    fn read_limits(&mut self, mut limits: Section<'_, '_>) {
        self.calls_per_position = limits.number("calls_per_position");
        self.connections = limits.number("connections");
        self.connections_per_source = limits.number("connections_per_source");
        self.quotas = RawQuotas::read(&mut limits);
        self.scanners = limits.strings("scanners");

        limits.reject(&["udp_max", "max_calls"], NOT_YET);
        limits.finish();
    }

    fn read_app(&mut self, mut app: Section<'_, '_>) {
        self.app = app.string("kind");
        self.ring_after_ms = app.number("ring_after_ms");
        self.ring_ms = app.number("ring_ms");
        self.hangup_after_s = app.number("hangup_after_s");
        self.hangup_url = app.string("hangup_url");
        self.open = app.boolean("open");

        self.remotes = app
            .other_tables()
            .into_iter()
            .map(|(name, table)| RawRemote::read(name, table))
            .collect();
        app.finish();
    }

    fn read_node(&mut self, mut node: Section<'_, '_>) {
        self.name = node.string("name");
        self.zone = node.string("zone");
        self.placement = RawPlacement::read(&mut node);
        self.role = node.string("role");
        self.weight = node.number("weight");
        self.shards = node.number("shards");
        self.stop_timeout_s = node.number("stop_timeout_s");
        self.log_level = node.string("log_level");
        node.finish();
    }

    fn read_listener(&mut self, document: &Document<'_>, mut listener: Section<'_, '_>) {
        let place = listener.place();
        let listen = listener.string("listen");
        let advertise = listener.string("advertise");
        let scope = listener.string("scope");
        let pin = listener.string("pin");
        let origins = listener.strings("origins");
        let clients = listener.string("clients");
        let proxies = listener.strings("proxies");
        listener.finish();

        match listen {
            Some(listen) => self.listeners.push(RawListener {
                listen,
                advertise,
                scope,
                pin,
                origins,
                clients,
                proxies,
            }),
            None => document.report(Problem {
                place,
                text: "`listen` is missing, e.g. listen = \"udp://10.0.0.1:5060\"".into(),
            }),
        }
    }

    fn read_cluster(&mut self, mut cluster: Section<'_, '_>) {
        self.cluster_listen = cluster.string("listen");
        self.cluster_advertise = cluster.string("advertise");
        self.seeds = cluster.strings("seeds");
        self.pki = cluster.string("pki");
        self.membership = cluster.string("membership");
        cluster.finish();
    }

    fn read_replication(&mut self, mut replication: Section<'_, '_>) {
        self.copies = replication.number("copies");
        self.ack = replication.string("ack");
        self.when = replication.string("when");
        self.app_data = replication.boolean("app_data");
        self.silence_ms = replication.number("silence_ms");
        self.alone = replication.string("alone");
        self.minority = replication.string("minority");
        self.store = RawStore::read(&mut replication);
        replication.finish();
    }

    /// Overrides settings with the environment. Returns an error for each value that cannot be
    /// parsed.
    pub(crate) fn overlay_env(&mut self, env: &Env) -> Vec<Problem> {
        let given = |name, value: &str| Sourced::new(value.to_owned(), Place::Env(name));
        let variable = |name| Some(given(name, env.get(name)?));
        let list = |name| {
            let items = env
                .get(name)?
                .split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty());
            Some(items.map(|item| given(name, item)).collect())
        };

        overlay(&mut self.name, variable("CALLRING_NAME"));
        overlay(&mut self.zone, variable("CALLRING_ZONE"));
        overlay(&mut self.role, variable("CALLRING_ROLE"));
        overlay(
            &mut self.cluster_listen,
            variable("CALLRING_CLUSTER_LISTEN"),
        );
        overlay(
            &mut self.cluster_advertise,
            variable("CALLRING_CLUSTER_ADVERTISE"),
        );
        overlay(&mut self.pki, variable("CALLRING_PKI"));
        overlay(&mut self.admin.listen, variable("CALLRING_ADMIN_LISTEN"));
        overlay(&mut self.app, variable("CALLRING_APP"));
        overlay(&mut self.membership, variable("CALLRING_MEMBERSHIP"));
        self.overlay_lists(list("CALLRING_SIP"), list("CALLRING_SEED"));

        let number = "expected a non-negative integer";
        let boolean = "expected true or false";
        let problems = [
            overlay_parsed(&mut self.shards, variable("CALLRING_SHARDS"), number),
            overlay_parsed(&mut self.open, variable("CALLRING_OPEN"), boolean),
        ];
        problems.into_iter().filter_map(Result::err).collect()
    }

    /// Overrides settings with the flags.
    pub(crate) fn overlay_flags(&mut self, flags: &Flags) {
        fn flag<T: Clone>(name: &'static str, value: &Option<T>) -> Option<Sourced<T>> {
            Some(Sourced::new(value.clone()?, Place::Flag(name)))
        }
        let list = |name, values: &[String]| {
            let given = |value: &String| Sourced::new(value.clone(), Place::Flag(name));
            (!values.is_empty()).then(|| values.iter().map(given).collect())
        };

        overlay(&mut self.name, flag("--name", &flags.name));
        overlay(&mut self.zone, flag("--zone", &flags.zone));
        overlay(&mut self.role, flag("--role", &flags.role));
        overlay(
            &mut self.cluster_listen,
            flag("--cluster-listen", &flags.cluster_listen),
        );
        overlay(
            &mut self.cluster_advertise,
            flag("--cluster-advertise", &flags.cluster_advertise),
        );
        overlay(&mut self.pki, flag("--pki", &flags.pki));
        overlay(
            &mut self.admin.listen,
            flag("--admin-listen", &flags.admin_listen),
        );
        overlay(&mut self.app, flag("--app", &flags.app));
        overlay(
            &mut self.membership,
            flag("--membership", &flags.membership),
        );
        self.overlay_lists(list("--sip", &flags.sip), list("--seed", &flags.seed));

        if let Some(issuer) = flag("--token", &flags.issuer) {
            let default = flag(
                "--token",
                &Some(callring_runtime::pki::DEFAULT_DIR.to_owned()),
            );
            self.pki = self.pki.take().or(default);
            self.seeds.push(issuer);
        }

        let shards = flags.shards.map(u64::from);
        overlay(&mut self.shards, flag("--shards", &shards));
        overlay(&mut self.open, flag("--open", &flags.open.then_some(true)));
    }

    /// Replaces the listeners and the seeds, if they are given.
    fn overlay_lists(
        &mut self,
        sip: Option<Vec<Sourced<String>>>,
        seeds: Option<Vec<Sourced<String>>>,
    ) {
        if let Some(seeds) = seeds {
            self.seeds = seeds;
        }

        if let Some(sip) = sip {
            let bare = |listen| RawListener {
                listen,
                advertise: None,
                scope: None,
                pin: None,
                origins: Vec::new(),
                clients: None,
                proxies: Vec::new(),
            };
            self.listeners = sip.into_iter().map(bare).collect();
        }
    }
}

/// Returns the applications that record their rooms.
///
/// `RawRemote` does not expose the options of a room, so they are read a second time here. These
/// sections are not finished, because the first reading has reported their unknown keys.
fn recorded_rooms(mut top: Section<'_, '_>) -> Vec<Sourced<String>> {
    let Some(mut app) = top.table("app") else {
        return Vec::new();
    };

    let mut recorded = Vec::new();
    for (name, mut table) in app.other_tables() {
        if let Some(options) = table.json("conference")
            && options.value["record"] == true
        {
            recorded.push(Sourced::new(name, options.place));
        }
    }
    recorded
}

/// Overrides a setting, if `replacement` is given.
fn overlay<T>(setting: &mut Option<T>, replacement: Option<T>) {
    if replacement.is_some() {
        *setting = replacement;
    }
}

/// Parses a variable and overrides a non-string setting with it.
fn overlay_parsed<T: FromStr>(
    setting: &mut Option<Sourced<T>>,
    variable: Option<Sourced<String>>,
    expected: &str,
) -> Result<(), Problem> {
    if let Some(variable) = variable {
        let value = variable
            .value
            .parse()
            .map_err(|_| variable.problem(expected))?;
        *setting = Some(Sourced::new(value, variable.place));
    }
    Ok(())
}

/// The quotas of `[limits]` as written.
#[derive(Clone, Debug, Default)]
pub(super) struct RawQuotas {
    pub(super) calls: Option<Sourced<u64>>,
    pub(super) calls_per_source: Option<Sourced<u64>>,
    pub(super) legless_calls: Option<Sourced<u64>>,
    pub(super) sdp_bytes: Option<Sourced<u64>>,
    pub(super) memory_mb: Option<Sourced<u64>>,
    pub(super) ban_s: Option<Sourced<u64>>,
    pub(super) unverified_per_s: Option<Sourced<u64>>,
}

impl RawQuotas {
    fn read(limits: &mut Section<'_, '_>) -> Self {
        Self {
            calls: limits.number("calls"),
            calls_per_source: limits.number("calls_per_source"),
            legless_calls: limits.number("legless_calls"),
            sdp_bytes: limits.number("sdp_bytes"),
            memory_mb: limits.number("memory_mb"),
            ban_s: limits.number("ban_s"),
            unverified_per_s: limits.number("unverified_per_s"),
        }
    }
}

/// The placement keys of `[node]` as written.
#[derive(Clone, Debug, Default)]
pub(super) struct RawPlacement {
    pub(super) site: Option<Sourced<String>>,
    pub(super) labels: Vec<Sourced<String>>,
    pub(super) standby: Option<Sourced<bool>>,
    pub(super) ramp_up_s: Option<Sourced<u64>>,
    pub(super) back_off: Option<Sourced<bool>>,
}

impl RawPlacement {
    pub(super) fn read(node: &mut Section<'_, '_>) -> Self {
        Self {
            site: node.string("site"),
            labels: node.strings("labels"),
            standby: node.boolean("standby"),
            ramp_up_s: node.number("ramp_up_s"),
            back_off: node.boolean("back_off"),
        }
    }
}

//! Builds a validated configuration from the file, the environment and the flags, and turns it into
//! a `NodeConfig`.
//!
//! Loading has two stages. The first merges the three sources into `RawConfig`, which holds each
//! value as written, together with its origin (`Sourced`). The second validates that into
//! [`Config`]. An invalid value does not stop either stage: the problem is recorded with its origin
//! and a default takes the value's place, so that one run reports all problems.
//!
//! The module `keys` lists the tables and their declared settings.
//!
//! Between the stages, `host_settings` adds the node's own name and address if they are missing.
//!
//! The files that the settings name, such as certificates, are read only when they are needed.

mod admin;
mod app;
mod app_validation;
mod certificates;
mod config_files;
mod diff;
mod embedded;
mod embedded_table;
mod env;
mod farm;
mod flags;
pub(crate) mod host_addresses;
mod host_settings;
mod keys;
mod keywords;
mod limits;
mod logging;
mod pbx_route;
mod pbx_rules;
mod peer;
mod peer_credentials;
mod periodic;
mod placement;
mod queue_targets;
mod raw;
mod raw_peer;
mod raw_route;
mod route_options;
mod routing;
mod shared_settings;
mod show;
mod validate;
mod virtual_ip;
mod virtual_ip_listeners;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::routing::{DryRun, TestCall};
use callring_proto::app::Apps;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::Role;
pub use callring_runtime::config_reader::address::is_dns_label;
#[doc(hidden)]
pub use callring_runtime::config_reader::first_of;
use callring_runtime::config_reader::toml_reader;
pub use callring_runtime::config_reader::{Place, Problem, Problems, Setting};
use callring_runtime::http::server::listeners::Loopback;
use callring_runtime::node::{
    ClusterConfig, MembershipPreset, NodeConfig, Placement, SipLimits, SipListener,
};
use callring_runtime::pki::Identity;
pub use callring_runtime::store::config::StoreConfig;
use callring_runtime::util::Dscp;
pub use callring_webhooks::config::RemoteConfig;
use callring_webhooks::http_client_config::HttpConfig;

pub use self::admin::Admin;
pub use self::app::{AppConfig, AppKind};
pub use self::certificates::TlsFiles;
pub(crate) use self::diff::ConfigDiff;
use self::embedded::EmbeddedConfig;
pub(crate) use self::embedded::{Embedded, EmbeddedApps};
pub use self::env::Env;
pub use self::flags::Flags;
pub(crate) use self::host_settings::{host_name, serves_all_nodes};
pub(crate) use self::logging::targets as log_targets;
pub use self::peer_credentials::PeerLogin;
pub use self::periodic::TaskConfig;
use self::raw::RawConfig;
#[doc(hidden)]
pub use self::shared_settings::differing_settings;
pub(crate) use self::show::{for_members, without_secrets};
pub use self::virtual_ip::VirtualIp;
pub use crate::cdr::CdrConfig;
pub use crate::registrar::config::UsersFile;
use crate::trace::TraceConfig;

/// How long a stop waits for audio streams and rooms, unless `stop_timeout_s` is set.
pub(crate) const STREAM_TIMEOUT: Duration = Duration::from_secs(300);

/// The full example with every key and its default, which `callring config example` prints.
pub const EXAMPLE: &str = include_str!("../../deploy/callring.toml");

/// A validated configuration: every value is in its range, and no two contradict each other.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, a DNS label.
    pub name: String,
    /// Failure domain; empty if none.
    pub zone: String,
    /// The node's site, labels and admission of new calls.
    pub placement: Placement,
    /// Which calls are traced.
    pub trace: TraceConfig,
    /// Where CDRs are delivered.
    pub cdr: CdrConfig,
    /// The directory in which the node keeps recordings until they are delivered.
    pub(crate) recording_spool: PathBuf,
    /// The settings of outgoing HTTP requests.
    pub(crate) http: Arc<HttpConfig>,
    /// The node's weight on the consistent hash ring, which sets its share of replicas; the default
    /// is 100.
    pub weight: u16,
    /// Whether the node is a member, which owns calls, or an edge node, which only forwards SIP.
    pub role: Role,
    /// The number of shards (worker threads); `None` means one per core.
    pub shards: Option<u16>,
    /// The time limit for the handover in a graceful stop.
    pub stop_timeout: Duration,
    /// The time for which a graceful stop waits for audio streams and rooms.
    pub(crate) stream_timeout: Duration,
    /// The log filter, unless a flag or the environment overrides it: a level, or
    /// `target=level,..`.
    pub log_level: String,
    /// SIP listeners, at least one.
    pub sip: Vec<SipListener>,
    /// The virtual IP that the nodes share, if any.
    pub virtual_ip: Option<VirtualIp>,
    /// For each listener, the CA file that verifies its clients' certificates, if any.
    pub clients: Vec<Option<PathBuf>>,
    /// The SIP server certificates. Each is the file with the chain if it has an entry in
    /// `certificate_keys`, and otherwise stands for `PATH.pem` and `PATH.key`.
    pub certificates: Vec<PathBuf>,
    /// For each certificate, its key file if the configuration names one.
    pub certificate_keys: Vec<Option<PathBuf>>,
    /// The code point of SIP packets.
    pub dscp: Option<Dscp>,
    /// The limits on SIP connections.
    pub limits: SipLimits,
    /// The cluster; `None` for a standalone node.
    pub cluster: Option<Cluster>,
    /// Replication policy.
    pub replication: Replication,
    /// The persistent store for records, if any.
    pub store: Option<StoreConfig>,
    /// The admin interface's address and access control.
    pub admin: Admin,
    /// The listener for workers, and for clients that originate, signal and watch calls; `None`
    /// disables it.
    pub api: Option<Admin>,
    /// The address on which an admin interface on a network also serves local clients.
    pub(crate) admin_loopback: Option<Loopback>,
    /// The applications.
    pub app: AppConfig,
    /// The applications of a program that embeds its own, which replace those of `app`.
    embedded: Option<EmbeddedConfig>,
    /// One line for each setting that is valid but probably unintended.
    pub warnings: Vec<String>,
    shared_hash: u64,
    /// Why the node cannot start on this host, which has no address that fits the seeds. The
    /// configuration is still valid, so that it can be checked on any machine.
    pub(crate) missing_address: Option<String>,
}

/// `[cluster]`, validated.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The local address of the links to other nodes.
    pub listen: SocketAddr,
    /// The address that other members connect to, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// The `host:port` of each member to contact when joining.
    pub seeds: Vec<String>,
    /// The directory of certificates.
    pub pki: PathBuf,
    /// The directory in which the node remembers the other members: the state directory, or else
    /// `pki`.
    pub(crate) state: PathBuf,
    /// The timing preset of the membership protocol.
    pub membership: MembershipPreset,
}

/// A validated configuration, together with a list of its settings that includes their origins and
/// secrets.
#[derive(Clone, Debug)]
pub(crate) struct ListedConfig {
    pub(crate) config: Config,
    pub(crate) settings: Vec<Setting>,
}

impl Config {
    /// Merges the file, the environment and the flags, and validates the result. `file` is a name
    /// and its content.
    ///
    /// # Errors
    /// All problems found, each with its origin.
    pub fn load(file: Option<(&str, &str)>, env: &Env, flags: &Flags) -> Result<Self, Problems> {
        Self::load_listed(file, env, flags, None).map(|listed| listed.config)
    }

    /// Like `load`, but returns each effective setting with its origin. Secrets are omitted.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn show(
        file: Option<(&str, &str)>,
        env: &Env,
        flags: &Flags,
    ) -> Result<Vec<Setting>, Problems> {
        Self::load_listed(file, env, flags, None).map(|listed| without_secrets(listed.settings))
    }

    /// Returns the results of both `load` and `show`, but with the secrets. `embedded` is given for
    /// a program with its own application.
    pub(crate) fn load_listed(
        file: Option<(&str, &str)>,
        env: &Env,
        flags: &Flags,
        embedded: Option<&Embedded>,
    ) -> Result<ListedConfig, Problems> {
        let own_table = embedded.and_then(Embedded::table_name);
        let (mut raw, mut problems) = match file {
            Some((name, text)) => RawConfig::from_file(name, text, own_table)?,
            None => (RawConfig::default(), Vec::new()),
        };

        problems.extend(raw.overlay(env, flags));
        let missing_address = host_settings::add_missing(&mut raw, &mut problems);
        virtual_ip_listeners::add_missing(&mut raw);

        let (name, text) = file.unwrap_or_default();
        let written = toml_reader::written(name, text)?;
        let embedded_config =
            embedded.map(|embedded| embedded.configure(file, &written, &mut problems));

        let mut config = validate::validate(&raw, env, problems)?;
        config.embedded = embedded_config;
        config.missing_address = missing_address;
        config.warnings.extend(env.warnings());

        let mut settings = show::list(&raw, &config, name, written);
        if let Some(embedded) = embedded {
            embedded.adapt_list(&mut settings);
        }
        config.shared_hash = shared_settings::hash(&settings);

        Ok(ListedConfig { config, settings })
    }

    /// Returns the hash of the settings that all members should share. The hash is only reported,
    /// as by `callring members`. It excludes per-node settings such as name, addresses, zone and
    /// weight, and can differ between releases.
    #[must_use]
    pub const fn shared_hash(&self) -> u64 {
        self.shared_hash
    }

    /// Returns the hash that the node advertises, which also covers the names of embedded
    /// applications.
    pub(crate) fn advertised_hash(&self) -> u64 {
        self.shared_hash
            ^ self
                .embedded
                .as_ref()
                .map_or(0, EmbeddedConfig::fingerprint)
    }

    /// Whether the program embeds its own application.
    pub(crate) const fn is_embedded(&self) -> bool {
        self.embedded.is_some()
    }

    /// Builds the applications of a program that embeds its own, and adds their warnings. It must
    /// precede [`Config::apps`] and [`Config::node`], in the context of a tokio runtime.
    pub(crate) fn build_embedded(&mut self) -> Result<(), String> {
        if let Some(embedded) = &mut self.embedded {
            embedded.build().map_err(|problems| problems.to_string())?;
        }
        self.warnings.extend(self.override_warnings());
        Ok(())
    }

    /// Returns a warning for each setting that an embedding program overrides.
    pub(crate) fn override_warnings(&self) -> Vec<String> {
        let embedded = self.embedded.as_ref();
        embedded.map_or_else(Vec::new, |embedded| embedded.warnings(&self.app))
    }

    /// Returns the address for our SDP: the first listener's advertised IP address, or else its
    /// bound one.
    fn media_address(&self) -> Option<IpAddr> {
        let listener = self.sip.first()?;
        let advertised = listener.advertise.as_deref().and_then(|name| {
            let host = name.rsplit_once(':').map_or(name, |(host, _)| host);
            host.trim_matches(['[', ']']).parse().ok()
        });

        Some(advertised.unwrap_or(listener.listen.ip()))
    }

    /// Builds the applications, reading the files that they need.
    ///
    /// # Errors
    /// If a file is unusable.
    pub fn apps(&self) -> Result<Apps, String> {
        let apps = match &self.embedded {
            Some(embedded) => embedded.apps(&self.app),
            None => self
                .app
                .apps(self.media_address())
                .map_err(|error| error.to_string())?,
        };

        // Without `[cdr]`, an embedded application keeps its own sinks.
        Ok(match self.cdr.sinks().next() {
            Some(_) => apps.cdrs(self.cdr.sinks()),
            None => apps,
        })
    }

    /// The replication policy that the shards apply.
    #[must_use]
    pub fn effective_replication(&self) -> Replication {
        let mut replication = self.replication.clone();
        if self.cluster.is_none() {
            replication.copies = 1; // there is no member to hold a replica
        }
        replication
    }

    /// Returns the listeners, with their client CA files loaded.
    pub(crate) fn listeners(&self) -> Result<Vec<SipListener>, String> {
        let mut listeners = self.sip.clone();
        for (listener, clients) in listeners.iter_mut().zip(&self.clients) {
            if let Some(file) = clients
                && listener.transport.is_secure()
            {
                let pem = certificates::read_client_cas(file).map_err(|error| error.to_string())?;
                listener.clients_pem = Some(pem);
            }
        }

        Ok(listeners)
    }

    /// Whether the node owns calls and holds replicas, and so uses its store. An edge node does
    /// not.
    pub(crate) fn has_records(&self) -> bool {
        self.role == Role::Member
    }

    /// Builds the configuration to start a node with. `identity` comes from the cluster's `pki`
    /// directory; a standalone node has none.
    ///
    /// # Errors
    /// If a cluster node has no identity, or a file cannot be read.
    pub fn node(&self, identity: Option<Identity>) -> Result<NodeConfig, String> {
        let cluster_name = identity
            .as_ref()
            .map(|identity| identity.secrets.cluster.clone());

        let cluster = match (&self.cluster, identity) {
            (None, _) => None,
            (Some(_), None) => return Err("a cluster node needs its certificate".into()),
            (Some(given), Some(identity)) => {
                let mut cluster = ClusterConfig::new(given.listen, identity);
                cluster.advertise = given.advertise;
                cluster.seeds = given.seeds.clone();
                cluster.members_file = Some(given.state.join(format!("{}.members", self.name)));
                cluster.membership = given.membership;
                Some(cluster)
            }
        };

        let listeners = self.listeners()?;
        let certificates = self.read_certificates().collect::<Result<_, _>>()?;

        let mut node = NodeConfig::with_listeners(&self.name, listeners, self.apps()?);
        node.zone = self.zone.clone();
        node.placement = self.placement.clone();
        node.weight = self.weight;
        node.role = self.role;
        node.certificates = certificates;
        node.dscp = self.dscp;
        node.limits = self.limits;
        node.cluster = cluster;
        node.shards = self.shards.unwrap_or_else(keys::node::shards_per_core);
        node.replication = self.effective_replication();
        node.config_hash = self.advertised_hash();
        if let Some(embedded) = &self.embedded {
            node.tasks = embedded.tasks();
        }
        node.stop_timeout = self.stop_timeout;
        self.open_store(cluster_name.as_deref(), &mut node)?;
        Ok(node)
    }

    /// Gives `node` its store, if it has one, and a standalone node the keys that go with it.
    fn open_store(&self, cluster: Option<&str>, node: &mut NodeConfig) -> Result<(), String> {
        let Some(store) = self.store.as_ref().filter(|_| self.has_records()) else {
            return Ok(());
        };

        let opened = match cluster {
            Some(cluster) => store.open(cluster, &self.name),
            None => store.open_standalone(&self.name).map(|(options, keys)| {
                node.standalone_keys = Some(keys);
                options
            }),
        };
        match opened {
            Ok(options) => node.store = Some(options),
            Err(reason) if store.is_optional() => {
                tracing::warn!("{reason}; the node runs without a store");
            }
            Err(reason) => return Err(reason),
        }
        Ok(())
    }

    /// Reports how the node would route a call that arrives at its first listener.
    ///
    /// # Errors
    /// If the description of the call is invalid, or names an unknown peer.
    pub fn test_route(&self, call: &TestCall) -> Result<DryRun, String> {
        if self.is_embedded() {
            return Err("this node's own application routes its calls".to_owned());
        }

        let listener = self.sip.first().ok_or("there is no SIP listener")?;
        let own_address = listener
            .advertise
            .clone()
            .unwrap_or_else(|| listener.listen.to_string());

        self.app
            .dial_plan()
            .dry_run(call, self.app.kind.name(), &own_address)
    }
}

#[cfg(test)]
pub(crate) mod tests;

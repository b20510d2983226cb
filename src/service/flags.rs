//! A node's settings as command-line flags, shared by `callring node`, `preflight` and `config
//! show`.

use std::path::Path;

use callring_runtime::util::text_file::{self, CONFIG_MAX};

use crate::config::{Config, Embedded, Env, Flags, ListedConfig};

/// The flags that configure a node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Settings {
    /// Configuration file; see `callring config example` [env: CALLRING_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<String>,
    /// Node name; it must match the node's certificate
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// SIP listener: udp://IP:PORT[?advertise=HOST:PORT], or tcp, tls, ws, wss; may be repeated
    #[arg(long, value_name = "URL")]
    sip: Vec<String>,
    /// Listen address for cluster traffic (UDP)
    #[arg(long, value_name = "IP:PORT")]
    cluster_listen: Option<String>,
    /// Cluster address that other members use to reach this node, if it differs
    #[arg(long, value_name = "IP:PORT")]
    cluster_advertise: Option<String>,
    /// Cluster address of another member; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    seed: Vec<String>,
    /// Directory with the node's certificate and keys; see `callring pki`
    #[arg(long, value_name = "DIR")]
    pki: Option<String>,
    /// Listen address of the admin API; outside loopback it requires TLS and tokens
    #[arg(long, value_name = "IP:PORT")]
    admin_listen: Option<String>,
    /// Role: member (owns calls) or edge (forwards SIP to members)
    #[arg(long, value_name = "ROLE")]
    role: Option<String>,
    /// Failure domain, such as a rack
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Default application: answer or b2bua
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Accept b2bua calls from any source, not only from peers
    #[arg(long)]
    open: bool,
    /// Number of worker threads that run calls [default: one per core]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Timing of failure detection: local, lan or wan
    #[arg(long, value_name = "PRESET")]
    membership: Option<String>,
    /// The issuer's address, from the join token.
    #[arg(skip)]
    pub(super) issuer: Option<String>,
}

impl Settings {
    /// Returns true if a flag, a variable or a configuration file provides any setting.
    #[must_use]
    pub(crate) fn are_given(&self, env: &Env) -> bool {
        self.config.is_some() || self.flags() != Flags::default() || env.has_settings()
    }

    /// Rejects the flags and variables that select an application, for a program that embeds its
    /// own.
    fn reject_app_flags(&self, env: &Env) -> Result<(), String> {
        let flags = [
            self.app.is_some().then_some("--app"),
            self.open.then_some("--open"),
        ];
        let variables = ["CALLRING_APP", "CALLRING_OPEN"]
            .into_iter()
            .filter(|name| env.get(name).is_some());

        match flags.into_iter().flatten().chain(variables).next() {
            None => Ok(()),
            Some(name) => Err(format!(
                "{name} does not apply: this program has its own application; remove it"
            )),
        }
    }

    /// Loads the configuration from the file, the environment and these flags. The file is read
    /// only once, because it may be a pipe.
    pub(crate) fn load(
        &self,
        env: &Env,
        embedded: Option<&Embedded>,
    ) -> Result<ListedConfig, String> {
        if embedded.is_some() {
            self.reject_app_flags(env)?;
        }

        let (file, text) = self.file(env)?;
        Config::load_listed(file.zip(text.as_deref()), env, &self.flags(), embedded)
            .map_err(|problems| problems.to_string())
    }

    /// Returns true if the configuration comes from a file that can be read again, unlike stdin or
    /// a pipe.
    pub(super) fn is_rereadable(&self, env: &Env) -> bool {
        let file = self.config.as_deref().or(env.get("CALLRING_CONFIG"));
        let is_pipe = |file: &str| std::fs::metadata(file).is_ok_and(|data| !data.is_file());
        file.is_some_and(|file| file != "-" && !is_pipe(file))
    }

    /// Returns the name and the content of the configuration file, if there is one.
    fn file<'a>(&'a self, env: &'a Env) -> Result<(Option<&'a str>, Option<String>), String> {
        let from_env = || env.get("CALLRING_CONFIG");
        let file = self.config.as_deref().or_else(from_env);
        Ok((file, file.map(read).transpose()?))
    }

    fn flags(&self) -> Flags {
        Flags {
            name: self.name.clone(),
            sip: self.sip.clone(),
            cluster_listen: self.cluster_listen.clone(),
            cluster_advertise: self.cluster_advertise.clone(),
            seed: self.seed.clone(),
            issuer: self.issuer.clone(),
            pki: self.pki.clone(),
            admin_listen: self.admin_listen.clone(),
            role: self.role.clone(),
            zone: self.zone.clone(),
            app: self.app.clone(),
            shards: self.shards,
            open: self.open,
            membership: self.membership.clone(),
        }
    }
}

/// Reads a configuration file, or stdin for `-`.
///
/// # Errors
/// The name of the file that cannot be read, and the reason.
pub(crate) fn read(file: &str) -> Result<String, String> {
    Ok(match file {
        "-" => text_file::read_from(file, std::io::stdin(), CONFIG_MAX)?,
        file => text_file::read(Path::new(file), CONFIG_MAX)?,
    })
}

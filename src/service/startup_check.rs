//! Finds what would keep a node with a valid configuration from starting on this machine.
//!
//! The check reads each file with the function that a starting node uses. It changes nothing and
//! sends nothing, so it can run next to the node.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};

use callring_runtime::pki;
use callring_webhooks::{WebhookClient, auth_token_warning};

use super::credentials;
use crate::config::{Config, Env, PeerLogin, UsersFile};

/// The result of [`check_startup`]. Each line begins with the file or setting concerned.
#[derive(Debug, Default)]
pub(crate) struct StartupReport {
    /// The reasons why a node would not start.
    pub(crate) errors: Vec<String>,
    /// Probable mistakes with which a node still starts.
    pub(crate) warnings: Vec<String>,
}

impl StartupReport {
    /// Returns the value of `outcome`, or adds its error to the report.
    fn record<T>(&mut self, outcome: Result<T, impl ToString>) -> Option<T> {
        let error = match outcome {
            Ok(value) => return Some(value),
            Err(error) => error.to_string(),
        };

        // Several settings may name the same file.
        if !self.errors.contains(&error) {
            self.errors.push(error);
        }
        None
    }
}

/// Reads all files that `config` names, and checks that its addresses can be bound together.
#[must_use]
pub(crate) fn check_startup(config: &Config, env: &Env) -> StartupReport {
    let mut report = StartupReport::default();
    let mut admin = config.admin.clone();
    let mut api = config.api.clone();
    match &config.cluster {
        // The node's own certificate, which the admin and API listeners may use, does not exist
        // yet.
        Some(cluster) if has_yet_to_join(config, env) => {
            if env.get("CALLRING_TOKEN").is_none() {
                report.warnings.push(format!(
                    "cluster.pki: {} has no {}.pem yet, so the node's certificate and keys were \
                     not checked; the node needs them, or a join token, to start",
                    cluster.pki.display(),
                    config.name
                ));
            }
            // A listener's certificate in that directory is skipped in the checks below.
            for listener in api.iter_mut().chain([&mut admin]) {
                listener
                    .tls
                    .take_if(|tls| tls.cert.starts_with(&cluster.pki));
            }
        }
        _ => {
            let identity = report.record(credentials::identity(config, env)).flatten();
            report
                .warnings
                .extend(identity.into_iter().flat_map(|identity| identity.warnings));
        }
    }

    report.record(admin.access(&config.name));
    if let Some(api) = &api {
        report.record(api.api_access(&config.name));
    }
    for certificate in config.read_certificates() {
        report.record(certificate);
    }
    report.record(config.listeners());

    for login in &config.app.logins {
        report.record(login.read());
    }
    if let Some(users) = &config.app.users {
        report.record(users.read());
    }

    report.record(config.http.load());
    report.record(config.trace.read_hep_password());
    for remote in &config.app.remotes {
        report.record(WebhookClient::new(remote));
    }
    if let Some(store) = config.store.as_ref().filter(|_| config.has_records()) {
        let checked = store.check_directory();
        if store.is_optional() {
            let explain = |reason| format!("{reason}; the node runs without a store");
            report.warnings.extend(checked.err().map(explain));
        } else {
            report.record(checked);
        }
        report.warnings.extend(store.check_redis_files().err());
    }
    if config.cdr.default_file().is_some() {
        report.warnings.extend(config.cdr.check_file().err());
    } else {
        report.record(config.cdr.check_file());
    }

    match &config.missing_address {
        Some(reason) => report.errors.push(reason.clone()),
        None => report.errors.extend(address_errors(config)),
    }
    report.warnings.extend(file_warnings(config));

    report
}

/// Whether the node has yet to obtain its certificate.
fn has_yet_to_join(config: &Config, env: &Env) -> bool {
    let Some(cluster) = &config.cluster else {
        return false;
    };

    // A file that exists but cannot be read does not count as missing.
    let lacks = |file: &str| matches!(cluster.pki.join(file).try_exists(), Ok(false));
    if !lacks(&format!("{}.pem", config.name)) {
        return false;
    }

    // The node is new if it has a join token, or if its directory lacks the CA's certificate too.
    // Otherwise the node's certificate is missing by mistake.
    env.get("CALLRING_TOKEN").is_some() || lacks("ca.pem")
}

/// Returns the warnings about files that are usable.
pub(super) fn file_warnings(config: &Config) -> Vec<String> {
    let keys = config
        .certificate_files()
        .into_iter()
        .map(|files| files.key);
    let exposed = keys
        .filter(|key| key.exists())
        .filter_map(|key| pki::check_private(&key).err());
    let passwords = config.app.logins.iter().filter_map(PeerLogin::warning);
    let users = config.app.users.iter().flat_map(UsersFile::warnings);

    exposed
        .map(|error| error.to_string())
        .chain(passwords)
        .chain(users)
        .chain(config.app.remotes.iter().filter_map(auth_token_warning))
        .collect()
}

/// An address that the node binds.
struct ListenAddress {
    setting: &'static str,
    is_tcp: bool,
    address: SocketAddr,
}

impl ListenAddress {
    const SIP: &str = "sip.listener.listen";

    /// Whether the two cannot be bound together. Port 0 never conflicts, as the kernel picks a free
    /// one.
    fn overlaps(&self, other: &Self) -> bool {
        let own = self.address;
        let theirs = other.address;
        let is_wildcard = own.ip().is_unspecified() || theirs.ip().is_unspecified();

        self.is_tcp == other.is_tcp
            && own.port() != 0
            && own.port() == theirs.port()
            && own.is_ipv4() == theirs.is_ipv4()
            && (is_wildcard || own.ip() == theirs.ip())
    }

    /// Whether the node would fail to start because this machine lacks the address. That is never
    /// true for a SIP listener, which may have a virtual IP that is assigned later.
    fn is_unassigned(&self) -> bool {
        let mut any_port = self.address;
        any_port.set_port(0);
        self.setting != Self::SIP
            && UdpSocket::bind(any_port)
                .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    }
}

/// Returns all addresses that the node binds.
fn listen_addresses(config: &Config) -> Vec<ListenAddress> {
    let sip = config.sip.iter().map(|listener| ListenAddress {
        setting: ListenAddress::SIP,
        is_tcp: listener.transport.is_stream(),
        address: listener.listen,
    });
    let cluster = config.cluster.iter().map(|cluster| ListenAddress {
        setting: "cluster.listen",
        is_tcp: false,
        address: cluster.listen,
    });
    let api = config.api.iter().map(|api| ListenAddress {
        setting: "api.listen",
        is_tcp: true,
        address: api.listen,
    });
    let admin = ListenAddress {
        setting: "admin.listen",
        is_tcp: true,
        address: config.admin.listen,
    };

    sip.chain(cluster).chain(api).chain([admin]).collect()
}

/// Returns an error for each address that conflicts with another or is not this machine's.
fn address_errors(config: &Config) -> Vec<String> {
    let listen_addresses = listen_addresses(config);
    let mut errors = Vec::new();

    for (index, listen) in listen_addresses.iter().enumerate() {
        let ListenAddress {
            setting, address, ..
        } = listen;
        if let Some(other) = listen_addresses[..index]
            .iter()
            .find(|other| listen.overlaps(other))
        {
            errors.push(format!(
                "{setting}: {address} conflicts with {} in {}; choose another port",
                other.address, other.setting
            ));
        }
        if listen.is_unassigned() {
            errors.push(format!(
                "{setting}: {} is not an address of this machine",
                address.ip()
            ));
        }
    }

    errors
}

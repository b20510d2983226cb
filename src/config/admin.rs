//! The `[admin]` and `[api]` tables. A listener beyond loopback must have both TLS and tokens.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use callring_runtime::config_reader::address::socket_addr;
use callring_runtime::config_reader::{Problem, Sourced, Validator};
use callring_runtime::http::server::access::{Access, TrustedUsers};
use callring_runtime::http::server::listeners::Loopback;
use callring_runtime::http::server::tokens::Tokens;
use callring_runtime::pki::{self, PkiError};

use super::certificates::{RawTlsFiles, TlsFiles};
use super::keys::{admin, api};
use super::raw::RawConfig;

/// The default address of the admin interface.
const LISTEN_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8060);

/// `[admin]` or `[api]`, validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admin {
    /// The listening address.
    pub listen: SocketAddr,
    /// The server certificate; `None` means plain HTTP, which is allowed only on loopback.
    pub tls: Option<TlsFiles>,
    /// The file of bearer tokens; `None` is allowed only on loopback.
    pub token_file: Option<PathBuf>,
    /// The users that need no token on a loopback address.
    pub(crate) trusted: TrustedUsers,
}

impl Admin {
    /// Reads the token and TLS files, and builds the access rules for the node `name`.
    ///
    /// # Errors
    /// If a file is missing, accessible to other users, or invalid.
    pub fn access(&self, name: &str) -> Result<Access, PkiError> {
        self.access_with(name, Tokens::parse)
    }

    /// Like [`Admin::access`], for `[api]`.
    pub(crate) fn api_access(&self, name: &str) -> Result<Access, PkiError> {
        self.access_with(name, Tokens::parse_api)
    }

    /// Builds the access rules, with `parse` as the parser of the token file.
    fn access_with(
        &self,
        name: &str,
        parse: fn(&str) -> Result<Tokens, String>,
    ) -> Result<Access, PkiError> {
        let invalid = |path: &Path, text: String| PkiError {
            path: path.into(),
            text,
        };

        let tokens = match &self.token_file {
            None => Tokens::default(),
            Some(path) => parse(&pki::secret(path)?).map_err(|reason| invalid(path, reason))?,
        };
        let access = Access::new(name, tokens).trusting(self.trusted.clone());

        let Some(files) = &self.tls else {
            return Ok(access);
        };

        let pems = files.read()?;
        pki::check_private(&files.key)?;
        access
            .with_tls(&pems.chain_pem, &pems.key_pem)
            .map_err(|reason| invalid(&files.cert, reason))
    }
}

/// `[admin]` or `[api]` as written.
pub(super) struct RawAdmin<'a> {
    listen: Option<&'a Sourced<String>>,
    tls: Option<&'a RawTlsFiles>,
    token_file: Option<&'a Sourced<String>>,
    /// True trusts all local users, and false disables the additional loopback address. Only
    /// `[admin]` has this key.
    loopback: Option<bool>,
}

impl<'a> RawAdmin<'a> {
    pub(super) fn admin(raw: &'a RawConfig) -> Self {
        Self {
            listen: admin::LISTEN.given(raw),
            tls: raw.admin_tls.as_ref(),
            token_file: admin::TOKEN_FILE.given(raw),
            loopback: admin::LOOPBACK.given(raw).map(|given| given.value),
        }
    }

    pub(super) fn api(raw: &'a RawConfig) -> Self {
        Self {
            listen: api::LISTEN.given(raw),
            tls: raw.api_tls.as_ref(),
            token_file: api::TOKEN_FILE.given(raw),
            loopback: None,
        }
    }

    /// Returns the default loopback address, if it must be served in addition to `admin.listen`.
    /// That keeps local commands working when the admin interface listens on a network.
    pub(super) fn loopback(&self, admin: &Admin) -> Option<Loopback> {
        if self.loopback == Some(false) {
            return None;
        }
        let address = LISTEN_DEFAULT;

        // With port 0, the system chooses the port, so no local client expects this node at the
        // default address.
        let is_needed = !admin.listen.ip().is_loopback() && admin.listen.port() != 0;
        is_needed.then_some(Loopback { address })
    }

    /// Returns the users that need no token. A token file applies to all users of `listen`, but not
    /// of the additional loopback address.
    fn trusted_users(&self, listen: SocketAddr) -> TrustedUsers {
        if listen.ip().is_loopback() && self.token_file.is_some() {
            TrustedUsers::Nobody
        } else if self.loopback == Some(true) {
            TrustedUsers::All
        } else {
            TrustedUsers::root_and_own()
        }
    }

    /// Validates `[api]`, which has no default address. Returns `None` if `listen` is not set.
    pub(super) fn validate_api(
        &self,
        name: &str,
        pki: Option<&Path>,
        check: &mut Validator,
    ) -> Option<Admin> {
        if self.listen.is_some() {
            return Some(self.validate("api", name, pki, &mut check.problems));
        }

        if let Some(token_file) = self.token_file {
            check.error(token_file, "[api] needs listen = \"IP:PORT\"");
        }
        if let Some(tls) = self.tls {
            let given = Sourced::new((), tls.place.clone());
            check.warn(&given, "has no effect without `listen`");
        }
        None
    }

    /// Validates `[admin]`.
    pub(super) fn validate_admin(
        &self,
        name: &str,
        pki: Option<&Path>,
        problems: &mut Vec<Problem>,
    ) -> Admin {
        self.validate("admin", name, pki, problems)
    }

    /// Validates either table. Beyond loopback, the certificate defaults to the node's own in the
    /// cluster's `pki` directory.
    fn validate(
        &self,
        table: &str,
        name: &str,
        pki: Option<&Path>,
        problems: &mut Vec<Problem>,
    ) -> Admin {
        let default_port = (table == "admin").then_some(LISTEN_DEFAULT.port());
        let listen = match self.listen.map(|given| socket_addr(given, default_port)) {
            None => LISTEN_DEFAULT,
            Some(Ok(listen)) => listen,
            Some(Err(problem)) => {
                problems.push(problem);
                LISTEN_DEFAULT
            }
        };

        let is_exposed = !listen.ip().is_loopback();
        let tls = match (self.tls, pki) {
            (Some(tls), _) => tls.validate("tls", problems),
            (None, Some(pki)) if is_exposed => Some(TlsFiles {
                cert: pki.join(format!("{name}.pem")),
                key: pki.join(format!("{name}.key")),
            }),
            (None, _) => None,
        };

        if is_exposed && let Some(given) = self.listen {
            let mut missing = Vec::new();
            if tls.is_none() {
                missing.push("tls = { cert = \"FILE\", key = \"FILE\" }");
            }
            if self.token_file.is_none() {
                missing.push("token_file = \"FILE\"");
            }
            if !missing.is_empty() {
                problems.push(given.problem(format!(
                    "{listen} can be reached from outside this machine, so [{table}] needs {}",
                    missing.join(" and ")
                )));
            }
        }

        Admin {
            listen,
            tls,
            token_file: self.token_file.map(|given| PathBuf::from(&given.value)),
            trusted: self.trusted_users(listen),
        }
    }
}

//! The `[admin]` and `[api]` tables. A listener beyond loopback must have both TLS and tokens.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use callring_runtime::config_reader::address::socket_addr;
use callring_runtime::config_reader::{Problem, Section, Sourced, Validator};
use callring_runtime::http::server::access::{Access, TrustedUsers};
use callring_runtime::http::server::listeners::Loopback;
use callring_runtime::http::server::tokens::Tokens;
use callring_runtime::pki::{self, PkiError};

use super::certificates::{RawTlsFiles, TlsFiles};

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
#[derive(Clone, Debug, Default)]
pub(super) struct RawAdmin {
    pub(super) listen: Option<Sourced<String>>,
    tls: Option<RawTlsFiles>,
    token_file: Option<Sourced<String>>,
    /// True trusts all local users, and false disables the additional loopback address. Only
    /// `[admin]` has this key.
    loopback: Option<Sourced<bool>>,
}

fn path(given: &Sourced<String>) -> PathBuf {
    PathBuf::from(&given.value)
}

impl RawAdmin {
    /// Reads `[admin]`.
    pub(super) fn read_admin(mut admin: Section<'_, '_>) -> Self {
        let loopback = admin.boolean("loopback");
        Self {
            loopback,
            ..Self::read(admin)
        }
    }

    /// Returns the default loopback address, if it must be served in addition to `admin.listen`.
    /// That keeps local commands working when the admin interface listens on a network.
    pub(super) fn loopback(&self, admin: &Admin) -> Option<Loopback> {
        if self.loopback.as_ref().is_some_and(|given| !given.value) {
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
        } else if self.loopback.as_ref().is_some_and(|given| given.value) {
            TrustedUsers::All
        } else {
            TrustedUsers::root_and_own()
        }
    }

    /// Reads the keys that both tables have.
    pub(super) fn read(mut admin: Section<'_, '_>) -> Self {
        let listen = admin.string("listen");
        let tls = admin.table("tls").map(RawTlsFiles::read);
        let token_file = admin.string("token_file");
        admin.finish();
        Self {
            listen,
            tls,
            token_file,
            loopback: None,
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

        if let Some(token_file) = &self.token_file {
            check.error(token_file, "[api] needs listen = \"IP:PORT\"");
        }
        if let Some(tls) = &self.tls {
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
        let listen = match self
            .listen
            .as_ref()
            .map(|given| socket_addr(given, default_port))
        {
            None => LISTEN_DEFAULT,
            Some(Ok(listen)) => listen,
            Some(Err(problem)) => {
                problems.push(problem);
                LISTEN_DEFAULT
            }
        };

        let is_exposed = !listen.ip().is_loopback();
        let tls = match (&self.tls, pki) {
            (Some(tls), _) => tls.validate("tls", problems),
            (None, Some(pki)) if is_exposed => Some(TlsFiles {
                cert: pki.join(format!("{name}.pem")),
                key: pki.join(format!("{name}.key")),
            }),
            (None, _) => None,
        };

        if is_exposed && let Some(given) = &self.listen {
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
            token_file: self.token_file.as_ref().map(path),
            trusted: self.trusted_users(listen),
        }
    }
}

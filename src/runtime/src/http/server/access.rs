//! Access control for the admin interface and the API: TLS, bearer tokens, the local users that
//! need no token, and the accepted `Host` names.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;
use webpki::EndEntityCert;

use super::listeners::LocalUser;
use super::tokens::{Token, Tokens};
use super::wrong_tokens::WrongTokens;
use crate::util::tls::{provider, tls13_client, tls13_server};
use crate::util::{locked, pem};

#[derive(Clone)]
struct ServerTls {
    config: Arc<ServerConfig>,
    /// The certificate whose names are accepted as a `Host`.
    certificate: CertificateDer<'static>,
}

/// The users that need no token on a loopback address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustedUsers {
    Nobody,
    All,
    /// Those with these user IDs.
    Only(Vec<u32>),
}

impl TrustedUsers {
    /// Root and the user of this process, both of which can read the node's secrets anyway.
    #[must_use]
    pub fn root_and_own() -> Self {
        Self::Only(vec![0, rustix::process::geteuid().as_raw()])
    }
}

/// The access rules of a listener. The default suits loopback: plain HTTP for root and the user of
/// this process. All clones share the tokens and the certificate, so that a reload reaches them.
#[derive(Clone)]
pub struct Access {
    /// The node's name in lower case, which is accepted as a `Host`.
    name: String,
    tls: Option<Arc<Mutex<ServerTls>>>,
    tokens: watch::Sender<Tokens>,
    trusted: TrustedUsers,
    /// The file of the read-only token that the node has generated.
    generated_token_file: Option<PathBuf>,
    wrong_tokens: Arc<Mutex<WrongTokens>>,
}

impl Default for Access {
    fn default() -> Self {
        Self::new("", Tokens::default())
    }
}

impl Access {
    /// Creates rules that accept `tokens`, and `name` as a `Host`. If the tokens come from a token
    /// file, every client needs one. Otherwise root and the user of this process have access.
    #[must_use]
    pub fn new(name: &str, tokens: Tokens) -> Self {
        let trusted = if tokens.is_configured() {
            TrustedUsers::Nobody
        } else {
            TrustedUsers::root_and_own()
        };

        Self {
            name: name.to_ascii_lowercase(),
            tls: None,
            tokens: watch::Sender::new(tokens),
            trusted,
            generated_token_file: None,
            wrong_tokens: Arc::default(),
        }
    }

    /// Sets the users that need no token on a loopback address.
    #[must_use]
    pub fn trusting(self, trusted: TrustedUsers) -> Self {
        Self { trusted, ..self }
    }

    /// Accepts the token that the node has generated, and names its file in a 401.
    #[must_use]
    pub fn with_generated_token(self, tokens: Tokens, file: PathBuf) -> Self {
        Self {
            tokens: watch::Sender::new(tokens),
            generated_token_file: Some(file),
            ..self
        }
    }

    pub fn generated_token_file(&self) -> Option<&Path> {
        self.generated_token_file.as_deref()
    }

    /// Whether the listener has a token file.
    pub fn has_token_file(&self) -> bool {
        self.tokens.borrow().is_configured()
    }

    /// Returns the tokens, and notifies the receiver when a reload changes them.
    pub fn watch_tokens(&self) -> watch::Receiver<Tokens> {
        self.tokens.subscribe()
    }

    /// Looks up the token that a client has presented.
    pub fn find_token(&self, client: IpAddr, presented: &[u8]) -> Option<Token> {
        self.check_secret(client, presented, |tokens| tokens.find(presented).cloned())
    }

    /// Checks a token or password with `check`, unless the client has sent too many wrong ones.
    pub fn check_secret<T>(
        &self,
        client: IpAddr,
        presented: &[u8],
        check: impl FnOnce(&Tokens) -> Option<T>,
    ) -> Option<T> {
        let check = || check(&self.tokens.borrow());
        locked(&self.wrong_tokens).limit(client, presented, Instant::now(), check)
    }

    /// Whether a client needs no token. `user` is `None` unless it has connected to loopback.
    pub fn trusts(&self, user: Option<&LocalUser>) -> bool {
        match (&self.trusted, user) {
            (TrustedUsers::All, Some(_)) => true,
            (TrustedUsers::Only(trusted), Some(LocalUser(Ok(uid)))) => trusted.contains(uid),
            _ => false,
        }
    }

    /// Returns why a local client needs a token, if other local clients need none.
    pub fn distrust_reason(&self, user: Option<&LocalUser>) -> Option<String> {
        let (TrustedUsers::Only(_), Some(LocalUser(uid))) = (&self.trusted, user) else {
            return None;
        };
        Some(match uid {
            Ok(uid) => {
                format!("user {uid} is neither root nor the node's user. Run this as one of them")
            }
            Err(error) => format!(
                "the node cannot determine the local user: {error}. Allow it to use AF_NETLINK and \
                 the kernel's tcp_diag"
            ),
        })
    }

    /// Enables TLS 1.3. The certificate's names are also accepted as a `Host`.
    ///
    /// # Errors
    /// If the arguments are not a matching PEM certificate and key.
    pub fn with_tls(mut self, cert_pem: &[u8], key_pem: &[u8]) -> Result<Self, String> {
        let key = pem::certified_key(pem::certificates(cert_pem)?, pem::private_key(key_pem)?)?;
        let certificate = key.cert[0].clone();

        let mut config = tls13_server()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];

        let tls = ServerTls {
            config: Arc::new(config),
            certificate,
        };
        self.tls = Some(Arc::new(Mutex::new(tls)));
        Ok(self)
    }

    /// Also accepts TLS 1.2, if TLS is enabled.
    #[doc(hidden)]
    #[must_use]
    pub fn with_tls12(self) -> Self {
        if let Some(shared) = &self.tls {
            let mut tls = locked(shared);
            let strict = &tls.config;
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .expect("ring supports both versions")
                .with_no_client_auth()
                .with_cert_resolver(strict.cert_resolver.clone());
            config.alpn_protocols.clone_from(&strict.alpn_protocols);
            tls.config = Arc::new(config);
        }
        self
    }

    /// Whether TLS is enabled.
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub const fn scheme(&self) -> &'static str {
        if self.is_tls() { "https" } else { "http" }
    }

    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.as_ref().map(|tls| locked(tls).config.clone())
    }

    /// Presents the certificate of `reloaded` on new connections.
    pub fn reload_certificate(&self, reloaded: &Self) {
        if let (Some(tls), Some(renewed)) = (&self.tls, &reloaded.tls) {
            let renewed = locked(renewed).clone();
            *locked(tls) = renewed;
        }
    }

    /// Takes over the tokens and the certificate of `reloaded`.
    pub fn reload(&self, reloaded: &Self) {
        self.reload_certificate(reloaded);

        let renewed = reloaded.tokens.borrow().clone();
        self.tokens.send_if_modified(|tokens| {
            let has_changed = *tokens != renewed;
            *tokens = renewed;
            has_changed
        });
    }

    /// Checks that the rules are strict enough for a listener on `listen`.
    ///
    /// # Errors
    /// If `listen` is not a loopback address, and TLS or tokens are missing.
    pub fn suffices(&self, listen: SocketAddr) -> Result<(), String> {
        if listen.ip().is_loopback() || (self.is_tls() && self.has_token_file()) {
            return Ok(());
        }
        Err(format!(
            "{listen} is not a loopback address, so the admin interface requires TLS and tokens"
        ))
    }

    /// Whether a `Host` header can refer to this node. A DNS rebinding attack uses the attacker's
    /// own domain, which is neither an IP address nor one of the node's names.
    pub fn is_own_host(&self, authority: &str) -> bool {
        let host = host_of(authority);
        if host == "localhost" || host.parse::<IpAddr>().is_ok() {
            return true;
        }
        if host.is_empty() {
            return false;
        }

        let certified = || {
            let tls = locked(self.tls.as_ref()?);
            let certificate = EndEntityCert::try_from(&tls.certificate).ok()?;
            let name = ServerName::try_from(host).ok()?;
            certificate.verify_is_valid_for_subject_name(&name).ok()
        };
        host == self.name || certified().is_some()
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access")
            .field("name", &self.name)
            .field("tls", &self.is_tls())
            .field("tokens", &*self.tokens.borrow())
            .field("trusted", &self.trusted)
            .finish_non_exhaustive()
    }
}

/// The host of `host[:port]`, without the brackets of IPv6.
pub fn host_of(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    }
}

/// Builds a TLS client configuration that trusts only the given CA.
pub fn client_tls_config(ca_pem: &[u8]) -> Result<ClientConfig, String> {
    let roots = pem::roots(ca_pem).map_err(|reason| format!("the CA file: {reason}"))?;
    let config = tls13_client().with_root_certificates(roots);
    Ok(config.with_no_client_auth())
}

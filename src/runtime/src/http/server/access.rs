//! Access control for the admin interface: TLS, bearer tokens and the accepted `Host` names.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};
use webpki::EndEntityCert;

use super::tokens::Tokens;
use crate::util::tls::{provider, tls13_client, tls13_server};
use crate::util::{locked, pem};

/// The TLS configuration, shared by all clones so that a reload reaches them. The accepted names
/// stay those of the first certificate.
type SharedTlsConfig = Arc<Mutex<Arc<ServerConfig>>>;

/// The access rules of the admin interface. The default suits loopback: plain HTTP without
/// credentials.
#[derive(Clone, Default)]
pub struct Access {
    /// The node's name in lower case, which is accepted as a `Host`.
    name: String,
    /// The TLS configuration, and the certificate whose names are accepted as a `Host`.
    tls: Option<(SharedTlsConfig, CertificateDer<'static>)>,
    pub tokens: Tokens,
}

impl Access {
    /// Creates rules that accept `tokens`, and `name` as a `Host`.
    #[must_use]
    pub fn new(name: &str, tokens: Tokens) -> Self {
        Self {
            name: name.to_ascii_lowercase(),
            tls: None,
            tokens,
        }
    }

    /// Enables TLS 1.3. The certificate's names are also accepted as a `Host`.
    ///
    /// # Errors
    /// If the arguments are not a matching PEM certificate and key.
    pub fn with_tls(mut self, cert_pem: &[u8], key_pem: &[u8]) -> Result<Self, String> {
        let key = pem::certified_key(pem::certificates(cert_pem)?, pem::private_key(key_pem)?)?;
        let leaf = key.cert[0].clone();

        let mut config = tls13_server()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];

        self.tls = Some((Arc::new(Mutex::new(Arc::new(config))), leaf));
        Ok(self)
    }

    /// Also accepts TLS 1.2, if TLS is enabled.
    #[doc(hidden)]
    #[must_use]
    pub fn with_tls12(mut self) -> Self {
        if let Some((shared, _)) = &mut self.tls {
            let strict = locked(shared).clone();
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .expect("ring supports both versions")
                .with_no_client_auth()
                .with_cert_resolver(strict.cert_resolver.clone());
            config.alpn_protocols.clone_from(&strict.alpn_protocols);
            *shared = Arc::new(Mutex::new(Arc::new(config)));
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
        self.tls.as_ref().map(|(config, _)| locked(config).clone())
    }

    /// Presents the certificate of `reloaded` on new connections.
    pub fn reload_certificate(&self, reloaded: &Self) {
        if let (Some((config, _)), Some(renewed)) = (&self.tls, reloaded.tls()) {
            *locked(config) = renewed;
        }
    }

    /// Checks that the rules are strict enough for a listener on `listen`.
    ///
    /// # Errors
    /// If `listen` is not a loopback address, and TLS or tokens are missing.
    pub fn suffices(&self, listen: SocketAddr) -> Result<(), String> {
        if listen.ip().is_loopback() || (self.is_tls() && !self.tokens.is_empty()) {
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
            let (_, certificate) = self.tls.as_ref()?;
            let certificate = EndEntityCert::try_from(certificate).ok()?;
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
            .field("tokens", &self.tokens)
            .finish()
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

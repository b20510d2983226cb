//! Test helpers: a certificate authority, and polling for a condition.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::RootCertStore;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::pki::Pki;
use crate::util::tls::{provider, tls13_client};

/// A cluster's own CA.
pub(crate) struct Ca {
    cluster: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    pub(crate) fn new(cluster: &str) -> Self {
        init_logging();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self {
            cluster: cluster.into(),
            issuer,
        }
    }

    /// A certificate for the node called `name`.
    pub(crate) fn pki(&self, name: &str) -> Pki {
        self.pki_of(name, &self.cluster)
    }

    /// Like `pki`, but with another cluster ID under the same CA.
    pub(crate) fn pki_of(&self, name: &str, cluster: &str) -> Pki {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.into()]).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Pki {
            cluster_id: cluster.into(),
            ca_pem: self.issuer.pem().into_bytes(),
            cert_pem: certificate.pem().into_bytes(),
            key_pem: key.serialize_pem().into_bytes(),
            revoked: crate::pki::Revocations::default(),
        }
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        roots
    }

    /// A TLS client configuration that trusts the CA.
    pub(crate) fn tls_client(
        &self,
        version: &'static rustls::SupportedProtocolVersion,
    ) -> rustls::ClientConfig {
        rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(self.roots())
            .with_no_client_auth()
    }

    /// A QUIC client that trusts the CA and presents no certificate.
    pub(crate) fn client_without_certificate(&self, cluster: &str) -> quinn::ClientConfig {
        let mut config = tls13_client()
            .dangerous()
            .with_custom_certificate_verifier(crate::quic::any_member(self.roots()))
            .with_no_client_auth();
        config.alpn_protocols = vec![format!("callring/1/{cluster}").into_bytes()];
        quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()))
    }
}

/// Enables logging for failing tests, filtered by `RUST_LOG`.
#[expect(clippy::disallowed_methods, reason = "tests read RUST_LOG")]
fn init_logging() {
    let wanted = std::env::var("RUST_LOG").unwrap_or_default();
    let wanted: Targets = wanted.parse().expect("RUST_LOG has targets and levels");
    let logs = tracing_subscriber::fmt::layer().with_test_writer();
    // This fails if another test has already done it.
    let _ = tracing_subscriber::registry()
        .with(wanted)
        .with(logs)
        .try_init();
}

/// Polls `condition` for up to ten seconds.
pub(crate) async fn eventually(condition: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("it did not come true within ten seconds");
}

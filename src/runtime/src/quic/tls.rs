//! TLS and QUIC transport configuration of the fabric: mutual TLS 1.3 under the cluster's CA.
//!
//! A member is identified solely by the first DNS name of its certificate. The cluster ID is part
//! of the ALPN, so that different clusters never connect.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::RootCertStore;
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};

use super::congestion::MinWindowConfig;
use crate::config::StartError;
use crate::pki::Pki;
use crate::util::tls::{ChainCheck, Verifier, algorithms, provider, tls13_client, tls13_server};

/// A placeholder server name for dialling. A seed's name is not known in advance, so names are
/// checked after the handshake. It is never sent, because SNI is disabled.
pub(super) const ANY_NAME: &str = "member.callring.invalid";

/// The QUIC idle timeout.
const IDLE_TIMEOUT_MS: u32 = 8_000;
/// The same timeout, after which the other nodes have closed their links to a silent one.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_millis(IDLE_TIMEOUT_MS as u64);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// A UDP payload size that every IPv6 path carries and that fits a membership datagram. It is
/// fixed, because QUIC's black-hole detection would otherwise reduce it until such a datagram no
/// longer fits.
pub const MTU_BYTES: u16 = 1_232;
/// How many packets may arrive before an immediate ACK is required. Usually a response can carry
/// the ACK instead. Gaps are acknowledged immediately.
const ACK_THRESHOLD: u32 = 16;
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// The buffer for membership datagrams. It is small because old ones are useless.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;
const UNI_STREAMS_MAX: u32 = 1_024;
const BIDI_STREAMS_MAX: u32 = 64;

/// The QUIC error codes of TLS alerts begin here (RFC 9001 4.8).
const CRYPTO_ERROR_BASE: u64 = 0x100;
/// TLS alerts (RFC 8446 6). The second means that the ALPN, and thus the cluster ID, differs.
const CERTIFICATE_REQUIRED: u64 = 116;
const NO_APPLICATION_PROTOCOL: u64 = 120;

/// The fabric's client and server configurations.
#[derive(Clone, Debug)]
pub(super) struct FabricTls {
    /// For dialled connections.
    pub(super) client: quinn::ClientConfig,
    /// For accepted connections.
    pub(super) server: quinn::ServerConfig,
    /// The trusted CAs, in PEM.
    pub(super) ca_pem: Vec<u8>,
    /// Checks the certificates of existing links again after a reload.
    verifier: Arc<Verifier<MemberCheck>>,
}

impl FabricTls {
    /// Builds the configurations, checking the certificates against each other and against `name`.
    pub(super) fn new(pki: &Pki, name: &str) -> Result<Self, StartError> {
        let roots = Arc::new(roots(&pki.ca_pem)?);
        let chain = certificates(&pki.cert_pem, "certificate")?;
        let key = PrivateKeyDer::from_pem_slice(&pki.key_pem)
            .map_err(|error| pki_error(format!("private key: {error}")))?;

        let leaf = chain.first().ok_or_else(|| pki_error("no certificate"))?;
        let found = name_of(leaf).ok_or_else(|| pki_error("the certificate has no node name"))?;
        if found != name {
            return Err(pki_error(format!(
                "the certificate is for node {found:?}, but this node is {name:?}"
            )));
        }

        let verifier = Arc::new(Verifier(MemberCheck(roots.clone())));
        if let Err(error) = verifier.0.check(leaf, &chain[1..], None, UnixTime::now()) {
            let text = format!("the certificate is not valid under this CA: {error}");
            return Err(pki_error(text));
        }

        let alpn = vec![format!("callring/1/{}", pki.cluster_id).into_bytes()];
        let transport = Arc::new(transport());
        Ok(Self {
            client: client(verifier.clone(), &chain, key.clone_key(), &alpn, &transport)?,
            server: server(roots, chain, key, alpn, transport)?,
            ca_pem: pki.ca_pem.clone(),
            verifier,
        })
    }

    /// Returns true if the connection's certificate is valid under the current CAs.
    pub(super) fn trusts(&self, connection: &quinn::Connection) -> bool {
        let chain = peer_chain(connection).unwrap_or_default();
        chain.split_first().is_some_and(|(leaf, rest)| {
            self.verifier
                .0
                .check(leaf, rest, None, UnixTime::now())
                .is_ok()
        })
    }
}

fn client(
    verifier: Arc<Verifier<MemberCheck>>,
    chain: &[CertificateDer<'static>],
    key: PrivateKeyDer<'static>,
    alpn: &[Vec<u8>],
    transport: &Arc<quinn::TransportConfig>,
) -> Result<quinn::ClientConfig, StartError> {
    let mut config = tls13_client()
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain.to_vec(), key)
        .map_err(|error| pki_error(format!("certificate and key: {error}")))?;
    config.alpn_protocols = alpn.to_vec();
    config.enable_sni = false;
    // Every connection must present its certificate.
    config.resumption = Resumption::disabled();

    let quic = QuicClientConfig::try_from(config).map_err(|error| pki_error(error.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(quic));
    config.transport_config(transport.clone());
    Ok(config)
}

fn server(
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    alpn: Vec<Vec<u8>>,
    transport: Arc<quinn::TransportConfig>,
) -> Result<quinn::ServerConfig, StartError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| pki_error(format!("CA: {error}")))?;

    let mut config = tls13_server()
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| pki_error(format!("certificate and key: {error}")))?;
    config.alpn_protocols = alpn;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;

    let quic = QuicServerConfig::try_from(config).map_err(|error| pki_error(error.to_string()))?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(quic));
    config.transport_config(transport);
    // Members do not change address during a link.
    config.migration(false);
    Ok(config)
}

/// Returns the QUIC transport settings of a link.
pub(super) fn transport() -> quinn::TransportConfig {
    let mut config = quinn::TransportConfig::default();
    let mut acks = quinn::AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ACK_THRESHOLD.into());
    config
        .ack_frequency_config(Some(acks))
        .max_idle_timeout(Some(quinn::VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(Duration::from_millis(2))
        .initial_mtu(MTU_BYTES)
        .min_mtu(MTU_BYTES)
        .mtu_discovery_config(None)
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(CONNECTION_WINDOW_BYTES.into())
        .send_window(CONNECTION_WINDOW_BYTES.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
        .max_concurrent_bidi_streams(BIDI_STREAMS_MAX.into())
        .congestion_controller_factory(Arc::new(MinWindowConfig::default()));
    config
}

/// Returns the node name in the remote end's certificate.
pub(super) fn peer_name(connection: &quinn::Connection) -> Option<String> {
    name_of(&peer_certificate(connection)?)
}

/// Returns the remote end's certificate.
pub(super) fn peer_certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    peer_chain(connection)?.into_iter().next()
}

fn peer_chain(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    Some(*connection.peer_identity()?.downcast().ok()?)
}

/// Describes a TLS failure at either end, or returns `None` for any other error. Text from the
/// remote end is never included, so it cannot reach the log.
pub(super) fn auth_failure(error: &quinn::ConnectionError) -> Option<String> {
    let alert = |code: quinn::TransportErrorCode| {
        let code = u64::from(code);
        let alerts = CRYPTO_ERROR_BASE..CRYPTO_ERROR_BASE + 0x100;
        alerts.contains(&code).then(|| code - CRYPTO_ERROR_BASE)
    };
    match error {
        quinn::ConnectionError::TransportError(error) => Some(match alert(error.code)? {
            CERTIFICATE_REQUIRED => "it presented no certificate".into(),
            NO_APPLICATION_PROTOCOL => "it belongs to a different cluster".into(),
            _ => error.reason.clone(),
        }),
        quinn::ConnectionError::ConnectionClosed(close) => Some(match alert(close.error_code)? {
            NO_APPLICATION_PROTOCOL => "it belongs to a different cluster".into(),
            alert => format!("it does not trust this node's certificate (TLS alert {alert})"),
        }),
        _ => None,
    }
}

/// The first DNS name of a certificate.
fn name_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let name = parsed.valid_dns_names().next()?;
    Some(name.to_owned())
}

fn roots(pem: &[u8]) -> Result<RootCertStore, StartError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem, "CA")? {
        roots
            .add(certificate)
            .map_err(|error| pki_error(format!("CA: {error}")))?;
    }
    Ok(roots)
}

fn certificates(pem: &[u8], label: &str) -> Result<Vec<CertificateDer<'static>>, StartError> {
    let list: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| pki_error(format!("{label}: {error}")))?;
    if list.is_empty() {
        return Err(pki_error(format!("{label}: no PEM certificate found")));
    }
    Ok(list)
}

fn pki_error(reason: impl Into<String>) -> StartError {
    StartError::Pki(reason.into())
}

/// Accepts any certificate issued by the cluster's CA. The caller then identifies the node with
/// [`peer_name`].
#[derive(Debug)]
struct MemberCheck(Arc<RootCertStore>);

impl ChainCheck for MemberCheck {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.0, chain, now, algorithms().all)
    }
}

/// Returns a verifier that accepts any certificate issued by these CAs.
#[cfg(test)]
pub(crate) fn any_member(
    roots: RootCertStore,
) -> Arc<dyn rustls::client::danger::ServerCertVerifier> {
    Arc::new(Verifier(MemberCheck(Arc::new(roots))))
}

//! TLS configuration and certificate selection for SIP connections (FLOWS.md F8.1).
//!
//! The certificate is chosen by SNI, then by the listener's advertised name, and otherwise is the
//! first one. Only certificates whose extended key usage permits the node's role count. TLS 1.2
//! and 1.3 are enabled, and `ring` has no weak suites for either. The links between nodes use
//! separate certificates.

use std::io;
use std::sync::{Arc, RwLock};
use std::time::{Duration, SystemTime};

use callring_proto::base::tls_failure::TlsFailure;
use callring_proto::sip::locator::Sealer;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoClientAuth, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::KeyUsage;

use super::tickets::SessionTickets;
use crate::config::{SipCertificate, StartError};
use crate::util::tls::provider;
use crate::util::validity::{expiry, out_of_date, permits};
use crate::util::{pem, read_locked, write_locked};

/// The maximum number of names read from a client certificate.
const CLIENT_NAMES_MAX: usize = 16;

/// A parsed certificate with its matching key.
#[derive(Debug)]
struct LoadedCertificate {
    name: String,
    key: Arc<CertifiedKey>,
    expires: SystemTime,
    is_for_servers: bool,
    is_for_clients: bool,
}

impl LoadedCertificate {
    fn covers(&self, name: &str) -> bool {
        let leaf = self.key.cert.first().map(webpki::EndEntityCert::try_from);
        let (Some(Ok(leaf)), Ok(name)) = (leaf, ServerName::try_from(name)) else {
            return false;
        };
        leaf.verify_is_valid_for_subject_name(&name).is_ok()
    }
}

/// The node's SIP certificates. A reload does not affect established connections.
#[derive(Debug)]
pub(crate) struct SipCertificates(RwLock<Arc<[LoadedCertificate]>>);

impl SipCertificates {
    /// Loads the certificates at startup. One that is outside its validity period only causes a
    /// warning, whereas a reload rejects it.
    pub(super) fn read(certificates: &[SipCertificate]) -> Result<Self, StartError> {
        let loaded = read(certificates)?;
        for certificate in loaded.iter() {
            if let Some(reason) = out_of_date(&certificate.key.cert) {
                let name = &certificate.name;
                tracing::warn!(
                    name,
                    why = reason,
                    "the SIP certificate is outside its validity period; endpoints that verify it \
                     will not connect"
                );
            }
        }
        Ok(Self(RwLock::new(loaded)))
    }

    /// Replaces all certificates. If any is unusable, nothing changes.
    pub(crate) fn reload(&self, certificates: &[SipCertificate]) -> Result<(), StartError> {
        let renewed = read(certificates)?;
        for certificate in renewed.iter() {
            if let Some(reason) = out_of_date(&certificate.key.cert) {
                return Err(StartError::Certificate(format!(
                    "{}: {reason}",
                    certificate.name
                )));
            }
        }
        *write_locked(&self.0) = renewed;
        Ok(())
    }

    fn all(&self) -> Arc<[LoadedCertificate]> {
        Arc::clone(&read_locked(&self.0))
    }

    /// Returns each certificate's name and the seconds until it expires.
    pub(crate) fn expiries(&self) -> Vec<(String, i64)> {
        let certificates = self.all();
        let now = SystemTime::now();
        let seconds = |span: Duration| i64::try_from(span.as_secs()).unwrap_or(i64::MAX);
        let seconds_until = |at: SystemTime| match at.duration_since(now) {
            Ok(remaining) => seconds(remaining),
            Err(past) => -seconds(past.duration()),
        };

        certificates
            .iter()
            .map(|certificate| (certificate.name.clone(), seconds_until(certificate.expires)))
            .collect()
    }

    /// Among the certificates that are `usable`, returns the first that is valid for one of
    /// `names`, tried in order, or else the first.
    fn select(
        &self,
        names: &[&str],
        usable: fn(&LoadedCertificate) -> bool,
    ) -> Option<Arc<CertifiedKey>> {
        let all = self.all();
        let candidates = || all.iter().filter(|certificate| usable(certificate));
        let named = names
            .iter()
            .find_map(|name| candidates().find(|certificate| certificate.covers(name)));
        named
            .or_else(|| candidates().next())
            .map(|certificate| certificate.key.clone())
    }
}

fn read(certificates: &[SipCertificate]) -> Result<Arc<[LoadedCertificate]>, StartError> {
    certificates.iter().map(load).collect()
}

fn load(certificate: &SipCertificate) -> Result<LoadedCertificate, StartError> {
    let unusable =
        |reason: String| StartError::Certificate(format!("{}: {reason}", certificate.name));
    let key = certified_key(certificate).map_err(unusable)?;
    let expires =
        expiry(&key.cert).ok_or_else(|| unusable("cannot read its validity dates".into()))?;

    Ok(LoadedCertificate {
        name: certificate.name.clone(),
        is_for_servers: permits(&key.cert, KeyUsage::server_auth()),
        is_for_clients: permits(&key.cert, KeyUsage::client_auth()),
        key: Arc::new(key),
        expires,
    })
}

fn certified_key(certificate: &SipCertificate) -> Result<CertifiedKey, String> {
    let chain = pem::certificates(&certificate.chain_pem)?;
    let key =
        pem::private_key(&certificate.key_pem).map_err(|text| format!("its key file {text}"))?;
    pem::certified_key(chain, key)
}

/// Selects the certificate for the SNI name, or else for `host`.
#[derive(Debug)]
struct CertificateResolver {
    certificates: Arc<SipCertificates>,
    host: String,
}

impl ResolvesClientCert for CertificateResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // A server that only requests a certificate accepts none, but rejects an unsuitable one.
        self.certificates
            .select(&[&self.host], |certificate| certificate.is_for_clients)
    }

    fn has_certs(&self) -> bool {
        !self.certificates.all().is_empty()
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let sni = hello.server_name().unwrap_or_default();
        let names = [sni, &self.host];
        // A server cannot do without a certificate, and many phones do not verify it.
        self.certificates
            .select(&names, |certificate| certificate.is_for_servers)
            .or_else(|| self.certificates.select(&names, |_| true))
    }
}

/// Builds the TLS acceptor for a listener advertised as `host`. It trusts client certificates
/// signed by a CA in `clients`. `sealer` has the cluster's keys, which encrypt the session tickets.
pub(super) fn acceptor(
    certificates: &Arc<SipCertificates>,
    host: &str,
    clients: Option<&[u8]>,
    sealer: &tokio::sync::watch::Receiver<Arc<Sealer>>,
) -> Result<TlsAcceptor, StartError> {
    let unusable = |reason: String| StartError::Certificate(reason);
    if certificates.all().is_empty() {
        return Err(unusable("a TLS listener needs a certificate".into()));
    }

    let provider = provider();
    let verifier: Arc<dyn ClientCertVerifier> = match clients {
        Some(ca_pem) => verifier(ca_pem, &provider).map_err(unusable)?,
        None => Arc::new(NoClientAuth),
    };

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| unusable(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(CertificateResolver {
            certificates: certificates.clone(),
            host: host.to_owned(),
        }));
    config.max_early_data_size = 0;
    config.ticketer = Arc::new(SessionTickets::new(sealer.clone(), clients));
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Builds the TLS connector for outbound connections from `host`. It trusts the system's root
/// certificates, or those in `SSL_CERT_FILE`.
pub(super) fn connector(
    certificates: &Arc<SipCertificates>,
    host: &str,
) -> Result<TlsConnector, String> {
    let roots = crate::http::system_roots()?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);

    let host = host.to_owned();
    let certificates = certificates.clone();
    let config =
        config.with_client_cert_resolver(Arc::new(CertificateResolver { certificates, host }));
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Builds a verifier that checks a client's certificate if there is one, and also accepts clients
/// without one.
fn verifier(
    ca_pem: &[u8],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let roots = pem::roots(ca_pem).map_err(|text| format!("client CA certificates: {text}"))?;
    WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| format!("client CA certificates: {error}"))
}

/// Returns the cause of a failed handshake.
pub(super) fn failure_of(error: &io::Error) -> TlsFailure {
    use CertificateError as Certificate;

    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => TlsFailure::Alert((*alert).into()),
        Some(rustls::Error::InvalidCertificate(error)) => match error {
            Certificate::UnknownIssuer => TlsFailure::UnknownIssuer,
            Certificate::NotValidForNameContext { .. } => TlsFailure::WrongName,
            Certificate::ExpiredContext { .. } | Certificate::NotValidYetContext { .. } => {
                TlsFailure::OutOfDate
            }
            // OpenSSL marks a self-signed certificate as a CA's by default.
            Certificate::Other(other)
                if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
            {
                TlsFailure::CaCertificate
            }
            _ => TlsFailure::InvalidCertificate,
        },
        Some(rustls::Error::InvalidMessage(_)) => TlsFailure::NotTls,
        Some(_) => TlsFailure::Other,
        None => TlsFailure::Closed,
    }
}

/// Returns the DNS names of a client's certificate, which the handshake has already verified.
pub(super) fn names(certificate: Option<&[CertificateDer<'static>]>) -> Vec<String> {
    let leaf = certificate.and_then(<[_]>::first);
    let leaf = leaf.and_then(|leaf| webpki::EndEntityCert::try_from(leaf).ok());
    let names = leaf.iter().flat_map(|leaf| leaf.valid_dns_names());
    names
        .take(CLIENT_NAMES_MAX)
        .map(str::to_ascii_lowercase)
        .collect()
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};

    use super::*;

    fn certificate(name: &str, purposes: &[ExtendedKeyUsagePurpose]) -> SipCertificate {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.extended_key_usages = purposes.to_vec();
        SipCertificate {
            name: name.into(),
            chain_pem: params.self_signed(&key).unwrap().pem().into_bytes(),
            key_pem: key.serialize_pem().into_bytes(),
        }
    }

    #[test]
    fn certificate_of_a_ca_is_named_as_the_cause() {
        let cause = rustls::OtherError(Arc::new(webpki::Error::CaUsedAsEndEntity));
        let error = rustls::Error::from(CertificateError::Other(cause));
        assert_eq!(
            failure_of(&io::Error::other(error)),
            TlsFailure::CaCertificate
        );
    }

    #[test]
    fn client_presents_only_a_certificate_for_client_authentication() {
        let all = [
            certificate("own.example", &[ServerAuth]),
            certificate("other.example", &[ClientAuth]),
            certificate("own.example", &[]),
        ];
        for (count, expected) in [(1, None), (2, Some(1)), (3, Some(2))] {
            let certificates = Arc::new(SipCertificates::read(&all[..count]).unwrap());
            let loaded = certificates.all();
            let host = "own.example".to_owned();
            let resolver = CertificateResolver { certificates, host };

            let presented = ResolvesClientCert::resolve(&resolver, &[], &[]);
            let index = |key| {
                loaded
                    .iter()
                    .position(|other| Arc::ptr_eq(&other.key, &key))
            };
            assert_eq!(presented.and_then(index), expected);
        }
    }
}

//! Loads and validates a node's certificate, private key and cluster secrets, so that mistakes show
//! up at startup instead of as a failed handshake on another machine.
//!
//! The checks use the same verifier as TLS, and translate its errors into advice that names the
//! file. They cover the dates, the node's name, the issuer, the key usages and the private key.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use callring_proto::sip::locator::SealKeys;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, Error as VerifyError, KeyUsage};

use super::{
    CA_PEM, CLUSTER_KEY, ClusterSecrets, PkiError, REVOKED, Revocations, read, read_secret,
};
use crate::util::pem;
#[cfg(feature = "server")]
use crate::util::text_file::{PEM_MAX, SECRET_MAX, read_bytes};
use crate::util::tls::algorithms;

#[cfg(feature = "server")]
use rustls::pki_types::ServerName;

/// How long before a certificate expires a warning is given.
const EXPIRY_WARNING: Duration = Duration::from_hours(30 * 24);

/// The certificates and key with which cluster members authenticate each other.
#[derive(Clone)]
pub struct Pki {
    /// The cluster's ID. It is part of the ALPN of the links between nodes, so that different
    /// clusters never connect.
    pub cluster_id: String,
    /// The cluster's CA certificate, in PEM.
    pub ca_pem: Vec<u8>,
    /// This node's certificate followed by any intermediates, in PEM. Its first DNS name is the
    /// node's name. If it has extended key usages, they must include server and client
    /// authentication.
    pub cert_pem: Vec<u8>,
    /// The certificate's private key, PEM.
    pub key_pem: Vec<u8>,
    /// Revoked certificates.
    pub revoked: Revocations,
}

impl fmt::Debug for Pki {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pki")
            .field("cluster_id", &self.cluster_id)
            .finish_non_exhaustive()
    }
}

/// The credentials that a node needs to be a member of its cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Identity {
    /// The node's name, the first DNS name of its certificate.
    pub name: String,
    /// Certificates and key for the links to other members.
    pub pki: Pki,
    /// The keys that encrypt a call's key into the tags and URIs sent to endpoints.
    pub keys: SealKeys,
    /// The cluster's secrets, from which `keys` is derived.
    pub secrets: ClusterSecrets,
    /// Problems that do not prevent the node from starting.
    pub warnings: Vec<String>,
}

impl Identity {
    /// Adds the revocations in `dir`, and saves further ones there. Use this if the node cannot
    /// write to its certificate directory.
    ///
    /// # Errors
    /// If the revocations cannot be read, or include the node's own certificate.
    pub fn keeping_in(mut self, dir: &Path) -> Result<Self, PkiError> {
        self.warnings
            .extend(self.pki.revoked.read(dir, &self.pki.ca_pem)?);

        let own = CertificateDer::from_pem_slice(&self.pki.cert_pem);
        if own.is_ok_and(|own| self.pki.revoked.line_for(&own).is_some()) {
            let name = &self.name;
            let text = format!("{name}.pem is revoked; create a new one with `callring pki issue`");
            return Err(PkiError::new(&dir.join(REVOKED), text));
        }
        Ok(self)
    }
}

/// Loads the identity of node `name` from the files that `callring pki` created in `dir`. Validity
/// periods are checked against `now`.
///
/// # Errors
/// For the first file that is missing, invalid or accessible to other users.
pub fn load(dir: impl AsRef<Path>, name: &str, now: SystemTime) -> Result<Identity, PkiError> {
    let dir = dir.as_ref();
    if !dir.is_dir() {
        let text = "is not a directory; to join a cluster, pass a join token or copy this node's \
                    certificates here; to create a cluster, run `callring init` or \
                    `callring pki init`; for a standalone node, remove `pki` and `seeds`";
        return Err(PkiError::new(dir, text));
    }

    let hint = format!(
        "create it with `callring pki issue --dir {} --name {name}` on the host that has the \
         cluster's CA",
        dir.display()
    );
    let ca_hint = "copy it from the directory in which `callring pki init` was run";
    let ca = Certificate::read(dir.join(CA_PEM), ca_hint)?;
    let own = Certificate::read(dir.join(format!("{name}.pem")), &hint)?;
    let key_path = dir.join(format!("{name}.key"));
    let key_pem = read_secret(&key_path, &hint)?.into_bytes();

    let secrets_path = dir.join(CLUSTER_KEY);
    let damaged = |text| PkiError::new(&secrets_path, text);
    let secrets =
        ClusterSecrets::from_toml(&read_secret(&secrets_path, ca_hint)?).map_err(damaged)?;
    let keys = secrets.seal_keys().map_err(damaged)?;

    let mut warnings = Vec::new();
    ca.check_dates(now, &mut warnings)?;
    own.check_dates(now, &mut warnings)?;
    own.check_name(name)?;
    own.check_issuer(&ca, now)?;
    own.check_key(&key_path, &key_pem)?;

    let identity = Identity {
        name: name.into(),
        pki: Pki {
            cluster_id: secrets.id_hex(),
            ca_pem: ca.pem.into_bytes(),
            cert_pem: own.pem.into_bytes(),
            key_pem: strict(&key_path, &key_pem)?.into_bytes(),
            revoked: Revocations::default(),
        },
        keys,
        secrets,
        warnings,
    };
    identity.keeping_in(dir)
}

/// The result of [`check_sip_certificate`] for a valid certificate.
#[cfg(feature = "server")]
#[derive(Debug)]
pub struct SipCertificateReport<'h> {
    /// The given hosts that the certificate is valid for.
    pub covered_hosts: Vec<&'h str>,
    /// The warnings about its dates.
    pub warnings: Vec<String>,
}

/// Validates a SIP certificate and its key, and finds the `hosts` that it covers.
///
/// # Errors
/// If either file is unreadable or invalid, or they do not match.
#[cfg(feature = "server")]
pub fn check_sip_certificate<'h>(
    certificate: &Path,
    key: &Path,
    hosts: &[&'h str],
    now: SystemTime,
) -> Result<SipCertificateReport<'h>, PkiError> {
    let chain_pem = read_bytes(certificate, PEM_MAX)?;
    let mut certificate = Certificate::parse(certificate.to_owned(), &chain_pem)?;
    let signer =
        pem::private_key(&read_bytes(key, SECRET_MAX)?).map_err(|text| PkiError::new(key, text))?;
    let ordered = pem::certified_key(certificate.chain.clone(), signer);
    certificate.chain = ordered.map_err(|text| certificate.error(text))?.cert;

    let mut warnings = Vec::new();
    certificate.check_dates(now, &mut warnings)?;

    let parsed = certificate.parsed()?;
    let is_named = |host: &str| {
        ServerName::try_from(host)
            .is_ok_and(|name| parsed.verify_is_valid_for_subject_name(&name).is_ok())
    };
    let covered_hosts = hosts
        .iter()
        .copied()
        .filter(|host| is_named(host))
        .collect();
    Ok(SipCertificateReport {
        covered_hosts,
        warnings,
    })
}

/// Rewrites the content of a file in strict PEM, which the links between nodes and the code that
/// issues certificates expect.
fn strict(path: &Path, content: &[u8]) -> Result<String, PkiError> {
    pem::strict(content).map_err(|text| PkiError::new(path, text))
}

/// A certificate and its file.
struct Certificate {
    path: PathBuf,
    pem: String,
    /// The certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
}

impl Certificate {
    fn read(path: PathBuf, hint: &str) -> Result<Self, PkiError> {
        let content = read(&path, hint)?;
        let certificate = Self::parse(path, content.as_bytes())?;
        certificate.parsed()?;
        Ok(certificate)
    }

    fn parse(path: PathBuf, content: &[u8]) -> Result<Self, PkiError> {
        let chain = pem::certificates(content).map_err(|text| PkiError::new(&path, text))?;
        let pem = strict(&path, content)?;
        Ok(Self { path, pem, chain })
    }

    fn parsed(&self) -> Result<EndEntityCert<'_>, PkiError> {
        self.chain
            .first()
            .ok_or(VerifyError::BadDer)
            .and_then(EndEntityCert::try_from)
            .map_err(|error| self.error(format!("is not a valid X.509 certificate: {error}")))
    }

    fn error(&self, text: impl Into<String>) -> PkiError {
        PkiError::new(&self.path, text)
    }

    /// Verifies the chain as TLS would at time `at`, trusting only `anchors`. The outer error means
    /// that the certificate cannot be parsed, and the inner one that it does not verify.
    fn verify(
        &self,
        anchors: &[TrustAnchor<'_>],
        usage: KeyUsage,
        at: SystemTime,
    ) -> Result<Result<(), VerifyError>, PkiError> {
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
        let algorithms = algorithms().all;
        let intermediates = self.chain.get(1..).unwrap_or_default();
        let parsed = self.parsed()?;
        let path =
            parsed.verify_for_usage(algorithms, anchors, intermediates, at, usage, None, None);
        Ok(path.map(drop))
    }

    /// Checks the validity period. webpki checks dates first, so with no trust anchors, any other
    /// error means that the dates are valid.
    fn check_dates(&self, now: SystemTime, warnings: &mut Vec<String>) -> Result<(), PkiError> {
        let verify_at = |at| self.verify(&[], KeyUsage::server_auth(), at);
        match verify_at(now)? {
            Err(VerifyError::CertNotValidYet { time, not_before }) => {
                let remaining = format_span(not_before, time);
                let text = format!("is not valid for another {remaining}; check the clock");
                return Err(self.error(text));
            }
            Err(VerifyError::CertExpired { time, not_after }) => {
                let since = format_span(time, not_after);
                return Err(self.error(format!("expired {since} ago; issue a new one")));
            }
            _ => {}
        }

        if let Err(VerifyError::CertExpired { time, not_after }) = verify_at(now + EXPIRY_WARNING)?
        {
            let path = self.path.display();
            let now =
                UnixTime::since_unix_epoch(Duration::from_secs(time.as_secs()) - EXPIRY_WARNING);
            let remaining = format_span(not_after, now);
            warnings.push(format!("{path}: expires in {remaining}; issue a new one"));
        }
        Ok(())
    }

    fn check_name(&self, name: &str) -> Result<(), PkiError> {
        match self.parsed()?.valid_dns_names().next() {
            Some(first) if first == name => Ok(()),
            Some(first) => Err(self.error(format!(
                "is the certificate of node \"{}\" (its first DNS name), not of \"{name}\"",
                first.escape_debug()
            ))),
            None => Err(self.error(format!("has no DNS name; \"{name}\" is expected"))),
        }
    }

    fn check_issuer(&self, ca: &Self, now: SystemTime) -> Result<(), PkiError> {
        // webpki rejects a CA certificate as an end entity, which identifies it as a CA.
        if ca.verify(&[], KeyUsage::server_auth(), now)? != Err(VerifyError::CaUsedAsEndEntity) {
            return Err(ca.error("is not the certificate of a CA"));
        }

        // There are two CAs during a rotation.
        let anchors = ca
            .chain
            .iter()
            .map(webpki::anchor_from_trusted_cert)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| ca.error(error.to_string()))?;

        for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
            let text = match self.verify(&anchors, usage, now)? {
                Ok(()) => continue,
                Err(VerifyError::UnknownIssuer | VerifyError::InvalidSignatureForPublicKey) => {
                    format!("is not signed by {}", ca.path.display())
                }
                Err(
                    VerifyError::RequiredEkuNotFoundContext(_) | VerifyError::EmptyEkuExtension,
                ) => {
                    "must allow both server and client authentication, because members act as both"
                        .to_owned()
                }
                Err(error) => format!("cannot be used as a node certificate: {error}"),
            };
            return Err(self.error(text));
        }
        Ok(())
    }

    fn check_key(&self, path: &Path, key_pem: &[u8]) -> Result<(), PkiError> {
        let key = pem::private_key(key_pem).map_err(|text| PkiError::new(path, text))?;
        let certified = CertifiedKey::new(self.chain.clone(), key);
        certified.keys_match().map_err(|_| {
            let text = format!("does not match {}", self.path.display());
            PkiError::new(path, text)
        })
    }
}

/// Formats the time between two instants in minutes, hours or days.
fn format_span(later: UnixTime, earlier: UnixTime) -> String {
    let minutes = later.as_secs().saturating_sub(earlier.as_secs()) / 60;
    match minutes {
        0..120 => format!("{minutes} minutes"),
        120..2_880 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / 60 / 24),
    }
}

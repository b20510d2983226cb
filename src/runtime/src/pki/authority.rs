//! The cluster's certificate authority, backed by files in a directory.
//!
//! The directory is the only state: `ca.pem` and `ca.key`, a `NAME.pem` for each node that has a
//! certificate, and the revocations. During a rotation, `ca.pem` has two certificates, and the one
//! that matches `ca.key` issues.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use callring_proto::base::sort::DynSort as _;
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::bundle::CredentialBundle;
use super::generate::{check_name, replace_file, with_validity};
use super::{CA_KEY, CA_PEM, CLUSTER_KEY, PkiError, Revocations, Signer, read, read_secret};

/// The validity period of a member's certificate.
const NODE_DAYS: u32 = 730;
/// A certificate is renewed when this much validity remains. The margin is large because the
/// issuer, the one node that has `ca.key`, may be offline for months.
const RENEWAL_MARGIN: Duration = Duration::from_hours(240 * 24);

/// The cluster's CA. It issues and renews members' certificates and signs their credential bundles.
pub(crate) struct Authority {
    pub(super) dir: PathBuf,
    /// All CA certificates that members trust.
    pub(super) ca_pem: String,
    /// The CA certificate that matches `ca.key`.
    pub(super) signing_ca_pem: String,
    key_pem: String,
    /// Signs certificates with `ca.key`.
    certificate_signer: Issuer<'static, KeyPair>,
    pub(super) revoked: Revocations,
}

/// Splits a PEM file into its certificates.
pub(super) fn split_pem(pem: &str) -> impl Iterator<Item = &str> {
    pem.split_inclusive("-----END CERTIFICATE-----\n")
}

/// Parses the first certificate in `pem` and applies `inspect` to it.
fn with_certificate<T>(pem: &str, inspect: impl FnOnce(&X509Certificate<'_>) -> T) -> Option<T> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    Some(inspect(&X509Certificate::from_der(&der).ok()?.1))
}

/// Whether the first certificate of `pem` is for this key.
pub(super) fn matches_key(pem: &str, key: &impl PublicKeyData) -> bool {
    with_certificate(pem, |certificate| {
        certificate.public_key().raw == key.subject_public_key_info()
    }) == Some(true)
}

/// Returns the subject alternative names after the first.
fn extra_sans(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension
        .iter()
        .flat_map(|extension| &extension.value.general_names);
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(octets) => {
            let ipv4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
            let ip = ipv4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from));
            ip.ok().map(|ip| ip.to_string())
        }
        _ => None,
    };

    names.filter_map(text).skip(1).collect()
}

/// Returns a certificate's public key and its further names, which its replacement keeps.
fn key_and_sans(certificate: &X509Certificate<'_>) -> Option<(SubjectPublicKeyInfo, Vec<String>)> {
    let key = SubjectPublicKeyInfo::from_der(certificate.public_key().raw).ok()?;
    Some((key, extra_sans(certificate)))
}

/// Returns the sorted names of the nodes that have both their certificate and their private key in
/// `dir`. A directory that cannot be read has none.
#[must_use]
pub fn own_names(dir: &Path) -> Vec<String> {
    let is_own = |name: &String| {
        let pem = read(&dir.join(format!("{name}.pem")), "").unwrap_or_default();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
        let parsed = der.as_ref().map(webpki::EndEntityCert::try_from);
        // The directory may also contain SIP certificates, which name a domain.
        check_name(dir, name).is_ok()
            && matches!(parsed, Some(Ok(parsed)) if parsed.valid_dns_names().next() == Some(name))
    };
    file_stems(dir, ".key").into_iter().filter(is_own).collect()
}

/// Returns the sorted names of the files in `dir` that end with `extension`, without it.
fn file_stems(dir: &Path, extension: &str) -> Vec<String> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut stems: Vec<String> = files
        .filter_map(|file| {
            let file = file.file_name().into_string().ok()?;
            Some(file.strip_suffix(extension)?.to_owned())
        })
        .collect();
    stems.dyn_sort();
    stems
}

impl Authority {
    pub(crate) fn read(dir: &Path) -> Result<Self, PkiError> {
        let ca_path = dir.join(CA_PEM);
        let key_path = dir.join(CA_KEY);
        let hint = match ca_path.exists() {
            true => {
                "it stays on the host where `callring pki init` was run; issue certificates there \
                 and copy NAME.pem and NAME.key here"
            }
            false => "`callring pki init` creates it",
        };

        let ca_pem = read(&ca_path, hint)?;
        let key_pem = read_secret(&key_path, hint)?;
        let key = KeyPair::from_pem(&key_pem).map_err(|error| {
            PkiError::new(&key_path, format!("is not a valid private key: {error}"))
        })?;

        let no_ca =
            |error| PkiError::new(&ca_path, format!("is not a valid CA certificate: {error}"));
        Issuer::from_ca_cert_pem(&ca_pem, &key).map_err(no_ca)?;
        let signing_ca_pem = split_pem(&ca_pem)
            .find(|pem| matches_key(pem, &key))
            .ok_or_else(|| PkiError::new(&key_path, format!("is not the key of {CA_PEM}")))?
            .to_owned();

        let mut revoked = Revocations::default();
        revoked.read(dir, ca_pem.as_bytes())?;

        Ok(Self {
            dir: dir.into(),
            certificate_signer: Issuer::from_ca_cert_pem(&signing_ca_pem, key).map_err(no_ca)?,
            ca_pem,
            signing_ca_pem,
            key_pem,
            revoked,
        })
    }

    /// Issues a PEM certificate for node `name` and this public key.
    pub(super) fn certify(
        &self,
        name: &str,
        mut sans: Vec<String>,
        key: &impl PublicKeyData,
        now: SystemTime,
    ) -> Result<String, PkiError> {
        sans.insert(0, name.to_owned());
        let failed = |error: rcgen::Error| PkiError::new(&self.dir, error.to_string());
        let params = CertificateParams::new(sans).map_err(failed)?;
        let mut params = with_validity(params, now, NODE_DAYS);
        // A revocation covers every certificate whose validity began up to its time, so the new one
        // must begin later.
        if let Some(time) = self.revoked.revoked_until(name) {
            let after = UNIX_EPOCH + Duration::from_secs(time + 1);
            params.not_before = params.not_before.max(after.into());
        }

        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        Ok(params
            .signed_by(key, &self.certificate_signer)
            .map_err(failed)?
            .pem())
    }

    /// Returns the certificate issued to `name` in this directory, unless it is revoked.
    pub(super) fn issued_certificate(&self, name: &str) -> Option<String> {
        check_name(&self.dir, name).ok()?;
        let pem = read(&self.dir.join(format!("{name}.pem")), "").ok()?;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let parsed = webpki::EndEntityCert::try_from(&der).ok()?;

        // The directory may also contain SIP certificates.
        let issuer = with_certificate(&pem, |certificate| certificate.issuer().as_raw().to_vec())?;
        let has_issued =
            |ca| with_certificate(ca, |ca| ca.subject().as_raw() == issuer) == Some(true);
        let is_from_trusted_ca = split_pem(&self.ca_pem).any(has_issued);
        let name_matches = parsed.valid_dns_names().next() == Some(name);
        if !is_from_trusted_ca || !name_matches || self.revoked.line_for(&der).is_some() {
            return None;
        }
        Some(pem)
    }

    /// Returns the sorted names of all nodes with an unrevoked certificate.
    pub(crate) fn certified_node_names(&self) -> Vec<String> {
        let mut names = file_stems(&self.dir, ".pem");
        names.retain(|name| self.issued_certificate(name).is_some());
        names
    }

    /// Adds `address` to the certificate of `name`, unless that has an IP address. Returns true if
    /// it did.
    pub(crate) fn add_address(
        &self,
        name: &str,
        address: IpAddr,
        now: SystemTime,
    ) -> Result<bool, PkiError> {
        let old_pem = self.issued_certificate(name).unwrap_or_default();
        let Some((key, mut sans)) = with_certificate(&old_pem, key_and_sans).flatten() else {
            return Ok(false);
        };
        if sans.iter().any(|san| san.parse::<IpAddr>().is_ok()) {
            return Ok(false);
        }

        sans.push(address.to_canonical().to_string());
        let certificate = self.certify(name, sans, &key, now)?;
        replace_file(&self.dir.join(format!("{name}.pem")), &certificate)
    }

    /// Renews the certificate of `name` if it expires soon or was issued by a former CA. Returns
    /// true if it did.
    pub(crate) fn renew(&self, name: &str, now: SystemTime) -> Result<bool, PkiError> {
        let ca_subject =
            with_certificate(&self.signing_ca_pem, |ca| ca.subject().as_raw().to_vec());
        let soon = (now + RENEWAL_MARGIN).duration_since(UNIX_EPOCH);
        let soon = i64::try_from(soon.unwrap_or_default().as_secs()).unwrap_or(i64::MAX);

        // This returns `None` unless the old certificate is due for renewal.
        let renewal_inputs = |old: &X509Certificate<'_>| {
            let expires_soon = old.validity().not_after.timestamp() < soon;
            let has_former_ca = Some(old.issuer().as_raw()) != ca_subject.as_deref();
            if !expires_soon && !has_former_ca {
                return None;
            }
            key_and_sans(old)
        };

        let Some(old_pem) = self.issued_certificate(name) else {
            return Ok(false);
        };
        let Some((key, sans)) = with_certificate(&old_pem, renewal_inputs).flatten() else {
            return Ok(false);
        };

        let renewed = self.certify(name, sans, &key, now)?;
        replace_file(&self.dir.join(format!("{name}.pem")), &renewed)
    }

    /// Builds the unsigned credential bundle for node `name`: all PKI files that it needs, other
    /// than its private key.
    pub(crate) fn bundle(&self, name: &str) -> Result<CredentialBundle, PkiError> {
        let missing = || PkiError::new(&self.dir, format!("has no certificate for {name}"));
        Ok(CredentialBundle {
            ca_pem: self.ca_pem.clone(),
            cert_pem: self.issued_certificate(name).ok_or_else(missing)?,
            secrets: read_secret(&self.dir.join(CLUSTER_KEY), "`callring init` creates it")?,
            revoked: self.revoked.text(),
            signature: String::new(),
        })
    }

    /// Signs the bundle for the process whose random boot ID is `boot`.
    pub(crate) fn sign(&self, bundle: &mut CredentialBundle, boot: u32) -> Result<(), PkiError> {
        bundle.signature = self.signature(&bundle.statement(boot))?;
        Ok(())
    }

    /// Returns the CA's signature.
    pub(super) fn signature(&self, statement: &[u8]) -> Result<String, PkiError> {
        Signer::new(self.key_pem.as_bytes())
            .and_then(|signer| signer.sign(statement))
            .ok_or_else(|| PkiError::new(&self.dir.join(CA_KEY), "cannot be used for signing"))
    }
}

//! Generates a cluster's CA and secrets, and issues and revokes member certificates. All keys are
//! ECDSA P-256, which keeps handshakes small and works with every TLS library.
//!
//! These functions back the `callring pki` commands, and work only on the files of a directory. New
//! files are private to their owner, and an existing key is never overwritten.

use std::fmt::Write as _;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_bytes::ByteArray;

use super::authority::Authority;
use super::revoked::{AddOutcome, statement, valid_from};
use super::secrets::SealKey;
use super::{
    CA_KEY, CA_PEM, CLUSTER_KEY, ClusterSecrets, PkiError, Revocations, Signer, read, read_secret,
};
use crate::config_reader::address::{is_dns_label, is_host};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Ten years, so that the CA outlives several generations of machines.
const CA_DAYS: u32 = 3_652;
/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATED: Duration = Duration::from_secs(60 * 60);

/// Creates a CA and the cluster's secrets in `dir`.
///
/// # Errors
/// If a file already exists, or the directory is accessible to other users.
pub fn init(dir: &Path, cluster: &str, now: SystemTime) -> Result<(), PkiError> {
    if !is_dns_label(cluster) {
        let text = format!(
            "\"{}\" is not a valid cluster name: expected at most 63 letters, digits and inner \
             hyphens",
            cluster.escape_debug()
        );
        return Err(PkiError::new(dir, text));
    }

    private_dir(dir)?;
    for name in [CA_PEM, CA_KEY, CLUSTER_KEY] {
        let path = dir.join(name);
        if path.exists() {
            return Err(PkiError::new(
                &path,
                "already exists and is never overwritten",
            ));
        }
    }

    let secrets = ClusterSecrets::generate(cluster).map_err(|text| PkiError::new(dir, text))?;
    let key = new_key(dir)?;
    let certificate = new_ca_certificate(dir, &key, cluster, now)?;

    write_new(&dir.join(CA_KEY), &key.serialize_pem())?;
    write_new(&dir.join(CLUSTER_KEY), &secrets.to_toml())?;
    write_new(&dir.join(CA_PEM), &certificate)
}

/// Creates a self-signed CA certificate for `key`, in PEM.
pub(super) fn new_ca_certificate(
    dir: &Path,
    key: &KeyPair,
    cluster: &str,
    now: SystemTime,
) -> Result<String, PkiError> {
    let mut params = with_validity(CertificateParams::default(), now, CA_DAYS);
    params
        .distinguished_name
        .push(DnType::CommonName, format!("callring CA of {cluster}"));
    // A random OU distinguishes the two CAs that are trusted during a rotation.
    let unit = random::<4>().map_err(|reason| PkiError::new(dir, reason))?;
    params.distinguished_name.push(
        DnType::OrganizationalUnitName,
        HEXLOWER.encode(unit.as_slice()),
    );
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let certificate = params
        .self_signed(key)
        .map_err(|error| PkiError::new(dir, error.to_string()))?;
    Ok(certificate.pem())
}

/// Issues a certificate for node `name`, signed by the CA in `dir`. Its first subject alternative
/// name is `name`, which identifies the node; `sans` follow.
///
/// # Errors
/// If the node already has a certificate, a name is invalid, or the CA cannot be read.
pub fn issue(dir: &Path, name: &str, sans: &[String], now: SystemTime) -> Result<(), PkiError> {
    check_name(dir, name)?;
    if let Some(bad) = sans.iter().find(|san| !is_san(san)) {
        let text = format!(
            "\"{}\" is neither a host name nor an IP address",
            bad.escape_debug()
        );
        return Err(PkiError::new(dir, text));
    }

    let authority = Authority::read(dir)?;
    let sans = sans.iter().map(|san| strip_brackets(san).to_owned());
    let key = new_key(dir)?;
    let certificate = authority.certify(name, sans.collect(), &key, now)?;

    // Write the certificate last, so that a half-written pair is never a usable identity.
    write_new(&dir.join(format!("{name}.key")), &key.serialize_pem())?;
    write_new(&dir.join(format!("{name}.pem")), &certificate)
}

/// Revokes all certificates issued to node `name` so far. Records that in the file `revoked` in
/// `dir`, and renames the node's files so that it can be issued a new certificate. Returns the line
/// to pass to [`Node::revoke`](crate::node::Node::revoke).
///
/// # Errors
/// If the name is invalid, the CA cannot be read, or the directory is not writable.
pub fn revoke(dir: &Path, name: &str, now: SystemTime) -> Result<String, PkiError> {
    check_name(dir, name)?;
    let hint = "revoke certificates on the host where `callring pki init` was run";
    let ca_pem = read(&dir.join(CA_PEM), hint)?;
    let signer = Signer::new(read_secret(&dir.join(CA_KEY), hint)?.as_bytes());

    let mut revoked = Revocations::default();
    revoked.read(dir, ca_pem.as_bytes())?;

    let time = revocation_time(dir, name, &revoked, now);

    // A key that cannot sign gets the same error as one whose signature the CA does not verify.
    let wrong_key = || PkiError::new(&dir.join(CA_KEY), format!("is not the key of {CA_PEM}"));
    let signature = signer
        .and_then(|signer| signer.sign(statement(name, time).as_bytes()))
        .ok_or_else(wrong_key)?;
    let line = format!("{name} {time} {signature}");
    if revoked.add(&line, ca_pem.as_bytes()) == AddOutcome::Invalid {
        return Err(wrong_key());
    }

    revoked.save()?;
    rename_revoked_files(dir, name)?;
    Ok(line)
}

/// Returns the Unix time for a new revocation of node `name`. The revocation covers the
/// certificates whose validity began at or before that time.
fn revocation_time(dir: &Path, name: &str, revoked: &Revocations, now: SystemTime) -> u64 {
    // The last certificate must be covered, even if the clock was ahead when it was issued.
    let last_pem = read(&dir.join(format!("{name}.pem")), "").unwrap_or_default();
    let last_issued = CertificateDer::from_pem_slice(last_pem.as_bytes())
        .ok()
        .and_then(|certificate| valid_from(&certificate));
    // A revocation replaces the previous one only if its time is later.
    let after_last_revocation = revoked.revoked_until(name).map(|time| time + 1);
    let earliest = last_issued.max(after_last_revocation).unwrap_or_default();

    // Certificates are backdated, so a later time would also cover the node's next certificate.
    let backdated_now = (now - BACKDATED)
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    backdated_now.as_secs().max(earliest)
}

/// Appends `.revoked` to the names of the node's certificate and key, where those files exist.
fn rename_revoked_files(dir: &Path, name: &str) -> Result<(), PkiError> {
    for extension in ["pem", "key"] {
        let path = dir.join(format!("{name}.{extension}"));
        if path.exists() {
            std::fs::rename(&path, dir.join(format!("{name}.{extension}.revoked")))
                .map_err(|error| PkiError::new(&path, format!("cannot be renamed: {error}")))?;
        }
    }
    Ok(())
}

/// Checks that `name` is a valid node name.
///
/// # Errors
/// A description of valid names. `dir` is only used in the error.
pub fn check_name(dir: &Path, name: &str) -> Result<(), PkiError> {
    // A node's files are `NAME.pem` and `NAME.key`, in the same directory as the cluster's files.
    let reserved = [CA_PEM, CLUSTER_KEY].map(|file| file.split('.').next());
    let has_upper_case = name.bytes().any(|byte| byte.is_ascii_uppercase());
    if !is_dns_label(name) || has_upper_case || reserved.contains(&Some(name)) {
        let text = format!(
            "\"{}\" is not a valid node name: expected at most 63 lower-case letters, digits and \
             inner hyphens, and neither \"ca\" nor \"cluster\"",
            name.escape_debug()
        );
        return Err(PkiError::new(dir, text));
    }
    Ok(())
}

/// Sets the validity period to `days` from `now`, and clears the default subject.
pub(super) fn with_validity(
    mut params: CertificateParams,
    now: SystemTime,
    days: u32,
) -> CertificateParams {
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + DAY * days).into();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
}

pub(super) fn new_key(dir: &Path) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(|error| PkiError::new(dir, format!("cannot generate a private key: {error}")))
}

/// Whether `san` is usable as a subject alternative name: a host name or an IP address.
fn is_san(san: &str) -> bool {
    is_host(san) || san.parse::<std::net::IpAddr>().is_ok()
}

fn strip_brackets(san: &str) -> &str {
    san.strip_prefix('[')
        .and_then(|inner| inner.strip_suffix(']'))
        .unwrap_or(san)
}

impl ClusterSecrets {
    /// Generates the secrets of a new cluster from the system's random number generator.
    ///
    /// `position` keys the hash that places a call on the ring of members, and `stateless` keys the
    /// To tags of stateless responses. A key in `seals` encrypts the call key in tags and URIs.
    pub(crate) fn generate(cluster: &str) -> Result<Self, String> {
        Ok(Self {
            cluster: cluster.into(),
            id: random()?,
            position: random()?,
            stateless: random()?,
            current: 1,
            seals: vec![SealKey {
                id: 1,
                key: random()?,
            }],
        })
    }

    /// The content of `cluster.key`.
    pub(crate) fn to_toml(&self) -> String {
        let mut text = format!(
            "# Secrets of the callring cluster \"{name}\": the same file at every node, readable \
             by\n# nobody else. With it, anyone can forge the tokens by which calls are found.\n\
             cluster = \"{name}\"\n\
             id = \"{id}\"\n\
             position_secret = \"{position}\"\n\
             stateless_secret = \"{stateless}\"\n\
             # The seal key in use; another one only opens what it sealed.\n\
             current = {current}\n",
            name = self.cluster,
            id = self.id_hex(),
            position = HEXLOWER.encode(self.position.as_slice()),
            stateless = HEXLOWER.encode(self.stateless.as_slice()),
            current = self.current,
        );

        for seal in &self.seals {
            let key = HEXLOWER.encode(seal.key.as_slice());
            write!(text, "\n[[seal]]\nid = {}\nkey = \"{key}\"\n", seal.id)
                .expect("writing to a String");
        }
        text
    }
}

pub(super) fn random<const N: usize>() -> Result<ByteArray<N>, String> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| format!("cannot get random numbers from the system: {error}"))?;
    Ok(ByteArray::new(bytes))
}

/// Creates the directory with mode 0700, or checks that an existing one is private.
pub(super) fn private_dir(dir: &Path) -> Result<(), PkiError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| PkiError::new(dir, format!("cannot be created: {error}")))?;

    let meta = dir
        .metadata()
        .map_err(|error| PkiError::new(dir, error.to_string()))?;
    if meta.permissions().mode() & 0o077 != 0 {
        let text = format!(
            "is accessible to other users; run chmod 700 {}",
            dir.display()
        );
        return Err(PkiError::new(dir, text));
    }
    Ok(())
}

/// Creates a file with mode 0600. Fails if the file exists.
pub fn write_new(path: &Path, content: &str) -> Result<(), PkiError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let written = options.open(path).and_then(|mut file: File| {
        file.write_all(content.as_bytes())?;
        file.sync_all()
    });

    written.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => PkiError::new(path, "already exists and is never overwritten"),
        _ => PkiError::new(path, format!("cannot be written: {error}")),
    })
}

/// Atomically replaces a file's content, with mode 0600. Returns false if the content was already
/// the same.
pub(super) fn replace_file(path: &Path, content: &str) -> Result<bool, PkiError> {
    if std::fs::read_to_string(path).is_ok_and(|existing| existing == content) {
        return Ok(false);
    }

    let temp_path = path.with_added_extension(format!("{}.new", std::process::id()));
    let _ = std::fs::remove_file(&temp_path); // a crash may have left it behind
    write_new(&temp_path, content)?;

    let dir = path.parent().filter(|dir| dir != &Path::new(""));
    std::fs::rename(&temp_path, path)
        .and_then(|()| File::open(dir.unwrap_or(Path::new(".")))?.sync_all())
        .map_err(|error| PkiError::new(path, format!("cannot be written: {error}")))?;
    Ok(true)
}

//! Join tokens, with which new nodes enrol in a cluster.
//!
//! A token gives the new node the issuer's address and the CA's fingerprint, and proves to the
//! issuer that the node may join. The issuer stores a hash of each token's secret in a file under
//! `tokens/`.
//!
//! The new node trusts only the CA with that fingerprint, so it needs no files in advance. It
//! generates its own private key, and sends the token's secret with a certificate request. The
//! issuer returns the node's certificate and the cluster's secrets. The `enroll` module carries
//! this exchange.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use callring_proto::base::sort::DynSort as _;
use data_encoding::{BASE32_NOPAD_NOCASE as BASE32, HEXLOWER};
use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair};
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use super::authority::{Authority, matches_key};
use super::bundle::CredentialBundle;
use super::generate::{check_name, new_key, private_dir, random, replace_file, write_new};
use super::{PkiError, read_secret};

/// The token directory. A node that has it next to `ca.key` is the cluster's issuer.
pub(crate) const TOKENS: &str = "tokens";
/// The file in the token directory that holds the issuer's name and cluster address.
pub(crate) const ISSUER: &str = "issuer";
const PREFIX: &str = "join-";

/// A join token. Its text form is `join-FINGERPRINT_AND_SECRET.NAME@HOST:PORT`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// SHA-256 of the CA's certificate.
    pub(crate) fingerprint: [u8; 32],
    secret: [u8; 16],
    /// The issuer's node name.
    pub(crate) issuer: String,
    /// The issuer's cluster address.
    pub address: String,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token {}", self.id())
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = BASE32.encode(&[&self.fingerprint[..], &self.secret].concat());
        let bytes = bytes.to_ascii_lowercase();
        write!(f, "{PREFIX}{bytes}.{}@{}", self.issuer, self.address)
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (bytes, rest) = text.trim().strip_prefix(PREFIX)?.split_once('.')?;
            let bytes = BASE32.decode(bytes.as_bytes()).ok()?;
            let (fingerprint, secret) = bytes.split_first_chunk()?;
            let (issuer, address) = rest.split_once('@')?;
            Some(Self {
                fingerprint: *fingerprint,
                secret: secret.try_into().ok()?,
                issuer: issuer.to_owned(),
                address: address.to_owned(),
            })
        };
        read().ok_or(
            "expected join-....NAME@HOST:PORT, as printed by `callring cluster token` or \
             `callring token`",
        )
    }
}

/// The issuer's record of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// A prefix of the token's hash, used to list and revoke it.
    pub id: String,
    hash: String,
    /// The expiry time, in Unix seconds.
    pub expires: u64,
    /// How many nodes may join with the token, or `None` for any number.
    pub uses: Option<u32>,
    /// The names of the nodes that have joined with it.
    pub joined: Vec<String>,
    /// The issuer's files that a node may fetch with the token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    files: Vec<PathBuf>,
}

/// A node's request to join the cluster.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    secret: [u8; 16],
    pub(crate) name: String,
    /// A PKCS #10 request. Only its public key is used; its names are ignored.
    request_pem: String,
    /// Whether the node requests the files that the token grants.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) wants_files: bool,
}

impl JoinRequest {
    /// Returns the paths of the files to send in response. Call it only for an admitted request.
    pub(super) fn granted_files(&self, dir: &Path) -> Vec<PathBuf> {
        let record = TokenRecord::read(&file_of(dir, &hash_of(&self.secret).id));
        let record = record.filter(|_| self.wants_files);
        record.map_or_else(Vec::new, |record| record.files)
    }
}

fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The hash of a token's secret, in hexadecimal.
struct SecretHash {
    /// The prefix that identifies the token.
    id: String,
    hash: String,
}

fn hash_of(secret: &[u8; 16]) -> SecretHash {
    let hash = digest(&SHA256, secret);
    SecretHash {
        id: HEXLOWER.encode(&hash.as_ref()[..4]),
        hash: HEXLOWER.encode(hash.as_ref()),
    }
}

fn file_of(dir: &Path, id: &str) -> PathBuf {
    dir.join(TOKENS).join(format!("{id}.json"))
}

/// The SHA-256 fingerprint of a DER certificate.
pub(crate) fn fingerprint(der: &[u8]) -> [u8; 32] {
    let hash = digest(&SHA256, der);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl TokenRecord {
    fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    fn write(&self, dir: &Path) -> Result<(), PkiError> {
        replace_file(
            &file_of(dir, &self.id),
            &serde_json::json!(self).to_string(),
        )
        .map(drop)
    }
}

/// Makes the node that uses `dir` the issuer. Returns its name and address once it has announced
/// them.
///
/// # Errors
/// If the CA is missing.
pub fn open(dir: &Path) -> Result<Option<(String, String)>, PkiError> {
    Authority::read(dir)?;
    private_dir(&dir.join(TOKENS))?;

    let announced = std::fs::read_to_string(dir.join(TOKENS).join(ISSUER)).unwrap_or_default();
    let announced = announced.trim().split_once(' ');
    Ok(announced.map(|(name, address)| (name.to_owned(), address.to_owned())))
}

/// Records the issuer's name and address.
pub(crate) fn announce(dir: &Path, name: &str, address: &str) -> Result<(), PkiError> {
    replace_file(
        &dir.join(TOKENS).join(ISSUER),
        &format!("{name} {address}\n"),
    )
    .map(drop)
}

/// Returns the unexpired tokens, and deletes the expired ones.
#[must_use]
pub fn list(dir: &Path, now: SystemTime) -> Vec<TokenRecord> {
    let files = std::fs::read_dir(dir.join(TOKENS)).into_iter().flatten();
    let records = files.filter_map(|file| TokenRecord::read(&file.ok()?.path()));
    let (mut valid, expired): (Vec<_>, Vec<_>) =
        records.partition(|token| token.expires > unix_seconds(now));

    for token in expired {
        let _ = revoke(dir, &token.id); // an expired token admits nobody anyway
    }

    valid.dyn_sort_by_key(|token| token.expires);
    valid
}

/// Revokes a token. Nodes that joined with it remain members.
///
/// # Errors
/// If no token has that ID.
pub fn revoke(dir: &Path, id: &str) -> Result<(), PkiError> {
    // The ID becomes part of a path, so it must not contain anything else.
    let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id && std::fs::remove_file(file_of(dir, id)).is_ok() {
        return Ok(());
    }

    let text = "has no token with that ID; see `callring token list`";
    Err(PkiError::new(dir, text))
}

impl Token {
    /// Creates and records a token for the given issuer, number of uses and lifetime.
    ///
    /// # Errors
    /// If the CA cannot be read or the token cannot be saved.
    pub fn make(
        dir: &Path,
        issuer_and_address: (String, String),
        uses_and_lifetime: (Option<u32>, Duration),
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let (issuer, address) = issuer_and_address;
        let (uses, lifetime) = uses_and_lifetime;

        let ca = CertificateDer::from_pem_slice(Authority::read(dir)?.signing_ca_pem.as_bytes())
            .map_err(|error| PkiError::new(dir, error.to_string()))?;
        let secret = random().map_err(|reason| PkiError::new(dir, reason))?;

        let SecretHash { id, hash } = hash_of(&secret);
        let issued = TokenRecord {
            id,
            hash,
            expires: unix_seconds(now).saturating_add(lifetime.as_secs()),
            uses,
            joined: Vec::new(),
            files: Vec::new(),
        };
        issued.write(dir)?;

        Ok(Self {
            fingerprint: fingerprint(&ca),
            secret: secret.into_array(),
            issuer,
            address,
        })
    }

    /// Lets the nodes that join with this token fetch `files` from the issuer, whose directory is
    /// `dir`.
    ///
    /// # Errors
    /// If the token's record cannot be updated.
    pub fn grant_files(&self, dir: &Path, files: Vec<PathBuf>) -> Result<(), PkiError> {
        let path = file_of(dir, &self.id());
        let record = TokenRecord::read(&path).ok_or_else(|| PkiError::new(&path, "is missing"))?;
        TokenRecord { files, ..record }.write(dir)
    }

    /// Whether the token's CA is one of those in `ca_pem`.
    #[must_use]
    pub fn is_from(&self, ca_pem: &[u8]) -> bool {
        CertificateDer::pem_slice_iter(ca_pem)
            .flatten()
            .any(|ca| fingerprint(&ca) == self.fingerprint)
    }

    /// The ID by which the token is listed and revoked. It is not secret.
    #[must_use]
    pub fn id(&self) -> String {
        hash_of(&self.secret).id
    }

    /// Builds the join request of node `name`. Its private key is generated in `dir` and never
    /// sent.
    pub(crate) fn join_request(&self, dir: &Path, name: &str) -> Result<JoinRequest, PkiError> {
        check_name(dir, name)?;
        private_dir(dir)?;

        let path = dir.join(format!("{name}.key"));
        if !path.exists() {
            write_new(&path, &new_key(dir)?.serialize_pem())?;
        }

        let failed = |error: rcgen::Error| PkiError::new(&path, error.to_string());
        let key = KeyPair::from_pem(&read_secret(&path, "it was just created")?).map_err(failed)?;
        let request = CertificateParams::default().serialize_request(&key);
        Ok(JoinRequest {
            secret: self.secret,
            name: name.to_owned(),
            request_pem: request.and_then(|request| request.pem()).map_err(failed)?,
            wants_files: false,
        })
    }
}

impl Authority {
    /// Admits the node whose request came from address `from`, or returns the reason for rejecting
    /// it. `is_member` is true if a node of that name is running. Calls must not run concurrently.
    pub(crate) fn admit(
        &self,
        join_request: &JoinRequest,
        from: IpAddr,
        is_member: bool,
        now: SystemTime,
    ) -> Result<CredentialBundle, String> {
        let dir = &self.dir;
        let name = &join_request.name;
        let SecretHash { id, hash } = hash_of(&join_request.secret);
        let mut token = TokenRecord::read(&file_of(dir, &id))
            .filter(|token| token.hash == hash && token.expires > unix_seconds(now))
            .ok_or("the token is expired, revoked or unknown")?;

        check_name(dir, name).map_err(|error| error.text)?;
        let request = CertificateSigningRequestParams::from_pem(&join_request.request_pem);
        let key = request.map_err(|error| error.to_string())?.public_key;
        let describe = |error: PkiError| error.to_string();

        // This may be a retry after a lost response.
        let has_same_key = self
            .issued_certificate(name)
            .is_some_and(|pem| matches_key(&pem, &key));
        if has_same_key && token.joined.contains(name) {
            return self.bundle(name).map_err(describe);
        }
        if token
            .uses
            .is_some_and(|uses| token.joined.len() >= uses as usize)
        {
            return Err("the token is used up; create another on the issuer".to_owned());
        }

        // The node has joined with another token, and the request proves that it has the key.
        if has_same_key {
            token.joined.push(name.clone());
            token.write(dir).map_err(describe)?;
            return self.bundle(name).map_err(describe);
        }

        let path = dir.join(format!("{name}.pem"));
        // A revoked node stays in the membership view for a few seconds, but its name is free at
        // once.
        let is_name_in_use = is_member && self.revoked.revoked_until(name).is_none();
        if is_name_in_use || path.exists() {
            return Err(format!(
                "a node named \"{name}\" already exists; choose another name, or run `callring \
                 pki revoke {name}` first"
            ));
        }

        let revoked_pem = super::read(&dir.join(format!("{name}.pem.revoked")), "");
        if revoked_pem.is_ok_and(|pem| matches_key(&pem, &key)) {
            return Err(format!("this private key was revoked; remove {name}.key"));
        }

        // Include the IP address, so that the node's admin interface can be reached by it.
        let sans = vec![from.to_canonical().to_string()];
        let certificate = self.certify(name, sans, &key, now).map_err(describe)?;
        token.joined.push(name.clone());
        token.write(dir).map_err(describe)?;
        write_new(&path, &certificate).map_err(describe)?;
        self.bundle(name).map_err(describe)
    }
}

//! The cluster's PKI: certificates and secrets that `callring pki` creates and `callring node`
//! reads.
//!
//! A PKI directory contains `ca.pem`, `ca.key` (needed only to issue certificates), `cluster.key`
//! (the same on every node), `NAME.pem` and `NAME.key` for each node, and optionally `revoked`.

#[cfg(feature = "server")]
mod authority;
#[cfg(feature = "server")]
mod bundle;
#[cfg(feature = "server")]
pub mod enroll;
#[cfg(feature = "server")]
mod generate;
#[cfg(feature = "server")]
mod generation;
#[cfg(feature = "server")]
pub mod issuer;
mod load;
mod revoked;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod rotation;
mod secrets;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod shared_files;
mod signature;
#[cfg(feature = "server")]
mod standalone;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod tokens;

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

#[cfg(feature = "server")]
#[doc(hidden)]
pub use self::authority::own_names;
#[cfg(feature = "server")]
pub use self::bundle::CredentialBundle;
#[cfg(feature = "server")]
pub use self::generate::write_new;
#[cfg(feature = "server")]
pub use self::generate::{check_name, init, issue, revoke};
#[doc(hidden)]
pub use self::load::Pki;
pub use self::load::{Identity, load};
#[cfg(feature = "server")]
pub use self::load::{SipCertificateReport, check_sip_certificate};
pub(crate) use self::revoked::AddOutcome;
pub use self::revoked::Revocations;
pub use self::secrets::ClusterSecrets;
pub(crate) use self::signature::{Signer, is_signed};
#[cfg(feature = "server")]
pub(crate) use self::{authority::Authority, standalone::standalone_keys};
use crate::util::text_file::{self, SECRET_MAX, TextFileError};

/// The default PKI directory of a node that joins by token.
pub const DEFAULT_DIR: &str = "pki";
/// Certificate of the cluster's CA.
pub const CA_PEM: &str = "ca.pem";
/// Private key of the cluster's CA: keep it off the nodes.
pub const CA_KEY: &str = "ca.key";
/// Secrets that every node of the cluster shares.
pub const CLUSTER_KEY: &str = "cluster.key";
/// The revocation list. It is signed by the CA and is not secret.
pub const REVOKED: &str = "revoked";

/// A PKI file is invalid, or cannot be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {text}", path.display())]
pub struct PkiError {
    /// The file or directory concerned.
    pub path: PathBuf,
    /// What is wrong, and what was expected.
    pub text: String,
}

impl PkiError {
    #[doc(hidden)]
    pub fn new(path: &Path, text: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            text: text.into(),
        }
    }
}

impl From<TextFileError> for PkiError {
    fn from(error: TextFileError) -> Self {
        let text = match error.line() {
            Some(line) => format!("line {line} {}", error.cause),
            None => error.cause.to_string(),
        };
        Self::new(&error.path, text)
    }
}

/// Reads a file that the configuration names and that holds a secret, such as a key or tokens.
///
/// # Errors
/// If the file cannot be read, or other users can read it.
pub fn secret(path: &Path) -> Result<String, PkiError> {
    secret_up_to(path, SECRET_MAX)
}

/// Like [`secret`], for a file of at most `limit` bytes.
pub fn secret_up_to(path: &Path, limit: u64) -> Result<String, PkiError> {
    let content = read_up_to(path, limit, "the configuration refers to it")?;
    check_private(path)?;
    Ok(content)
}

/// Reads a file. If it is missing, the error includes `hint`, which explains how to create it.
fn read(path: &Path, hint: &str) -> Result<String, PkiError> {
    read_up_to(path, SECRET_MAX, hint)
}

fn read_up_to(path: &Path, limit: u64, hint: &str) -> Result<String, PkiError> {
    text_file::read(path, limit).map_err(|error| match error.is_not_found() {
        true => PkiError::new(path, format!("is missing; {hint}")),
        false => error.into(),
    })
}

/// Returns true if users other than `me` can access a secret. A file owned by root may be
/// group-readable, because that is how packages and Kubernetes give a node a secret that it cannot
/// change.
fn is_exposed(owner: u32, me: u32, mode: u32) -> bool {
    let provided_by_root = owner == 0 && me != 0;
    let forbidden_bits = if provided_by_root { 0o037 } else { 0o077 };
    mode & forbidden_bits != 0
}

/// Like [`read`], but fails if other users can access the file.
fn read_secret(path: &Path, hint: &str) -> Result<String, PkiError> {
    let content = read(path, hint)?;
    check_private(path)?;
    Ok(content)
}

/// Checks that other users cannot access a file.
pub fn check_private(path: &Path) -> Result<(), PkiError> {
    let meta = path
        .metadata()
        .map_err(|error| PkiError::new(path, error.to_string()))?;
    let mode = meta.permissions().mode() & 0o7777;

    // `/proc/self` is owned by the user that the process runs as.
    let me = Path::new("/proc/self")
        .metadata()
        .map_or(meta.uid(), |process| process.uid());

    if is_exposed(meta.uid(), me, mode) {
        let text = format!(
            "is a secret that other users can read (mode {mode:04o}); run chmod 600 {}",
            path.display()
        );
        return Err(PkiError::new(path, text));
    }
    Ok(())
}

#[cfg(all(test, feature = "server"))]
mod tests;

//! The credential bundle that the issuer sends to a member.
//!
//! A running member accepts a bundle only with the CA's signature, so a stolen member key cannot be
//! used to install another CA.

use std::fmt;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use super::generate::replace_file;
use super::generation::{generation_of, read_cluster_key};
use super::{CA_KEY, CA_PEM, CLUSTER_KEY, PkiError, REVOKED, Revocations, is_signed, read};

/// The words by which the issuer recognises [`InstallError::Outdated`] in a member's reply, which
/// is text. They are part of the protocol between members.
const OUTDATED: &str = "the issuer sent the older generation";

/// Why a member has not installed a bundle.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    /// The member has newer keys, so the issuer was restored from an old backup.
    #[error("{0}")]
    Outdated(String),
    #[error("{0}")]
    Failed(String),
}

impl InstallError {
    /// Decodes the error that a member has replied with.
    pub(super) fn from_reply(text: String) -> Self {
        if text.contains(OUTDATED) {
            Self::Outdated(text)
        } else {
            Self::Failed(text)
        }
    }
}

impl From<PkiError> for InstallError {
    fn from(error: PkiError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The contents of all PKI files that a member needs, other than its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialBundle {
    pub(super) ca_pem: String,
    pub(super) cert_pem: String,
    pub(super) secrets: String,
    pub(super) revoked: String,
    pub(super) signature: String,
}

impl fmt::Debug for CredentialBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialBundle")
    }
}

impl CredentialBundle {
    /// Returns the bytes that the CA signs. They include the random `boot` ID of the receiving
    /// process, so a bundle cannot be replayed to another one.
    pub(super) fn statement(&self, boot: u32) -> Vec<u8> {
        let files = [&self.ca_pem, &self.cert_pem, &self.secrets, &self.revoked];
        postcard::to_vec(&("callring parcel", boot, files)).expect("writing to a Vec cannot fail")
    }

    /// Installs the bundle in the directory of the running node `name`, if a CA trusted there
    /// signed it for this `boot` ID.
    pub(crate) fn install(&self, dir: &Path, name: &str, boot: u32) -> Result<(), InstallError> {
        let trusted = read(&dir.join(CA_PEM), "the node was started with it")?;
        let is_trusted = CertificateDer::pem_slice_iter(trusted.as_bytes())
            .flatten()
            .any(|ca| is_signed(&ca, &self.statement(boot), &self.signature));
        if !is_trusted {
            let text = "did not sign the keys that a member sent; ignoring them";
            return Err(PkiError::new(&dir.join(CA_PEM), text).into());
        }

        if dir.join(CA_KEY).exists() && dir.join(super::tokens::TOKENS).exists() {
            return Ok(()); // this is the issuer's own directory
        }

        // The generation in `cluster.key` rises with each stage of a key rotation. An issuer that
        // was restored from an old backup has a lower one, and must not undo the rotation.
        let offered = generation_of(&self.secrets);
        let own = generation_of(&read_cluster_key(dir)?);
        if offered < own {
            let text = format!(
                "has generation {own}, and {OUTDATED} {offered}: it was restored from an old backup"
            );
            let error = PkiError::new(&dir.join(CLUSTER_KEY), text);
            return Err(InstallError::Outdated(error.to_string()));
        }

        Ok(self.write_files(dir, name)?)
    }

    /// Writes the files without checking the signature, the certificate last. The node can start
    /// after any of the writes.
    #[doc(hidden)]
    pub fn write_files(&self, dir: &Path, name: &str) -> Result<(), PkiError> {
        if replace_file(&dir.join(CA_PEM), &self.ca_pem)? {
            prune_revocations(dir, &self.revoked, &self.ca_pem)?;
        }
        replace_file(&dir.join(CLUSTER_KEY), &self.secrets)?;
        replace_file(&dir.join(format!("{name}.pem")), &self.cert_pem).map(drop)
    }
}

/// Merges `more` into the revocations in `dir`, keeping only those signed by a CA in `ca_pem`.
pub(super) fn prune_revocations(dir: &Path, more: &str, ca_pem: &str) -> Result<(), PkiError> {
    let mut revocations = Revocations::default();
    revocations.read(dir, ca_pem.as_bytes())?;
    for line in more.lines() {
        revocations.add(line, ca_pem.as_bytes());
    }

    let path = dir.join(REVOKED);
    let text = revocations.text();
    if text.is_empty() && !path.exists() {
        return Ok(());
    }
    replace_file(&path, &text).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_keys_are_recognised_in_the_reply_of_release_0_1_2() {
        let reply = "pki/cluster.key: has generation 3, and the issuer sent the older generation \
                     1: it was restored from an old backup";
        let decode = |text: &str| InstallError::from_reply(text.to_owned());

        assert!(matches!(decode(reply), InstallError::Outdated(_)));
        assert!(matches!(decode("timed out"), InstallError::Failed(_)));
    }
}

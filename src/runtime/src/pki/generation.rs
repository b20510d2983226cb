//! The generation of a cluster's keys, which rises with each stage of a rotation.
//!
//! It is the last line of `cluster.key`: a comment with the number and the CA's signature. A file
//! without the line has generation 0.
//!
//! The generation protects against an issuer that was restored from an old backup. Members reject
//! its keys as outdated, and the issuer then adopts a member's file.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::authority::Authority;
use super::generate::replace_file;
use super::{CLUSTER_KEY, ClusterSecrets, PkiError, is_signed, read_secret};

const PREFIX: &str = "# generation ";

/// The parts of a `cluster.key` file.
struct KeyFile<'a> {
    /// The text before the generation's line.
    secrets: &'a str,
    generation: u64,
    signature: &'a str,
}

fn split(file: &str) -> KeyFile<'_> {
    let parts = file.rsplit_once(PREFIX).and_then(|(secrets, line)| {
        let mut words = line.split_whitespace();
        Some(KeyFile {
            secrets,
            generation: words.next()?.parse().ok()?,
            signature: words.next().unwrap_or_default(),
        })
    });
    parts.unwrap_or(KeyFile {
        secrets: file,
        generation: 0,
        signature: "",
    })
}

/// The generation of a `cluster.key` file.
pub(crate) fn generation_of(file: &str) -> u64 {
    split(file).generation
}

/// The contents of `cluster.key` in `dir`.
pub(crate) fn read_cluster_key(dir: &Path) -> Result<String, PkiError> {
    read_secret(&dir.join(CLUSTER_KEY), "`callring init` creates it")
}

impl Authority {
    /// Returns the bytes that the CA signs for a generation.
    fn statement(&self, secrets: &str, generation: u64) -> Vec<u8> {
        let statement = ("callring key generation", generation, &self.ca_pem, secrets);
        postcard::to_vec(&statement).expect("writing to a Vec cannot fail")
    }

    /// Writes `secrets` as the next generation.
    pub(super) fn write_next_generation(&self, secrets: &ClusterSecrets) -> Result<(), PkiError> {
        let generation = generation_of(&read_cluster_key(&self.dir)?) + 1;
        let secrets = secrets.to_toml();
        let signature = self.signature(&self.statement(&secrets, generation))?;
        let file = format!("{secrets}{PREFIX}{generation} {signature}\n");
        replace_file(&self.dir.join(CLUSTER_KEY), &file).map(drop)
    }

    /// Replaces `cluster.key` by `file`, a member's copy, if that copy has a later generation and
    /// this CA signed it. A rotation that the outdated directory had under way is abandoned.
    pub(crate) fn adopt_later_generation(&self, file: &str) -> Result<u64, PkiError> {
        let path = self.dir.join(CLUSTER_KEY);
        let KeyFile {
            secrets,
            generation,
            signature,
        } = split(file);
        let statement = self.statement(secrets, generation);
        let is_signed_by_ca = || {
            CertificateDer::pem_slice_iter(self.ca_pem.as_bytes())
                .flatten()
                .any(|ca| is_signed(&ca, &statement, signature))
        };

        if generation <= generation_of(&read_cluster_key(&self.dir)?) || !is_signed_by_ca() {
            let text = "is older than the members' copy, which was edited or belongs to a \
                        different ca.pem; restore a later backup, or see docs/security.md";
            return Err(PkiError::new(&path, text));
        }

        super::rotation::abandon(&self.dir)?;
        replace_file(
            &path,
            &format!("{secrets}{PREFIX}{generation} {signature}\n"),
        )?;
        Ok(generation)
    }
}

//! The certificate revocation list.
//!
//! A revocation is a line, `NAME SECONDS SIGNATURE`, signed by the CA. It revokes every certificate
//! of that node whose validity began at or before that time. This covers superseded certificates
//! and still allows a new one to be issued.
//!
//! The list only grows. Any node may forward lines in any order, and none can be withdrawn.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::signature::is_signed;
use super::{PkiError, REVOKED};
use crate::util::text_file;

/// The result of [`Revocations::add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddOutcome {
    /// The line was added, and replaces an earlier one for its node.
    Added,
    /// The list already has a revocation of that node with the same or a later time.
    Redundant,
    /// The line is malformed, or not signed by a trusted CA.
    Invalid,
}

/// The known revocations, and the file in which new ones are saved. The default is empty and has no
/// file.
#[derive(Clone, Debug, Default)]
pub struct Revocations {
    /// The latest revocation of each node, by node name.
    by_name: BTreeMap<String, Revocation>,
    file: Option<PathBuf>,
}

#[derive(Clone, Debug)]
struct Revocation {
    /// The certificates whose validity began at or before this Unix time are revoked.
    until: u64,
    /// The signed line.
    line: String,
}

impl Revocations {
    /// Adds the revocations in `dir`, and saves further ones there. Returns warnings about invalid
    /// lines.
    pub(super) fn read(&mut self, dir: &Path, ca_pem: &[u8]) -> Result<Vec<String>, PkiError> {
        let path = dir.join(REVOKED);
        let mut warnings = Vec::new();
        for (number, line) in (1_u64..).zip(content(&path)?.lines()) {
            if !line.trim().is_empty() && self.add(line, ca_pem) == AddOutcome::Invalid {
                let path = path.display();
                warnings.push(format!(
                    "{path}:{number}: ignoring a revocation that is not signed by this CA"
                ));
            }
        }

        self.file = Some(path);
        Ok(warnings)
    }

    /// Adds a revocation line, if a CA in `ca_pem` has signed it.
    pub(crate) fn add(&mut self, line: &str, ca_pem: &[u8]) -> AddOutcome {
        if self.lines().any(|known| known == line) {
            return AddOutcome::Redundant;
        }

        let mut words = line.split_whitespace();
        let (Some(name), Some(Ok(until)), Some(signature)) =
            (words.next(), words.next().map(str::parse), words.next())
        else {
            return AddOutcome::Invalid;
        };
        let is_trusted = CertificateDer::pem_slice_iter(ca_pem)
            .flatten()
            .any(|ca| is_signed(&ca, statement(name, until).as_bytes(), signature));
        if !is_trusted {
            return AddOutcome::Invalid;
        }
        if self.revoked_until(name).is_some_and(|known| known >= until) {
            return AddOutcome::Redundant;
        }

        let line = format!("{name} {until} {signature}");
        self.by_name
            .insert(name.to_owned(), Revocation { until, line });
        AddOutcome::Added
    }

    /// Removes revocations that no CA in `ca_pem` signed. Returns true if there were any.
    pub(crate) fn remove_unsigned(&mut self, ca_pem: &[u8]) -> bool {
        let before = std::mem::take(&mut self.by_name);
        for revocation in before.values() {
            self.add(&revocation.line, ca_pem);
        }
        self.by_name.len() < before.len()
    }

    /// Returns the Unix time up to which the certificates of node `name` are revoked, if any are.
    pub(super) fn revoked_until(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).map(|revocation| revocation.until)
    }

    /// Returns the line that revokes this certificate, if any.
    pub(crate) fn line_for(&self, certificate: &CertificateDer<'_>) -> Option<&str> {
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        let node_name = parsed.valid_dns_names().next()?;
        let revocation = self.by_name.get(node_name)?;

        // A certificate whose start cannot be read counts as revoked.
        let is_covered = valid_from(certificate).is_none_or(|start| start <= revocation.until);
        is_covered.then_some(&revocation.line)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.by_name.keys().cloned().collect()
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = &str> {
        self.by_name
            .values()
            .map(|revocation| revocation.line.as_str())
    }

    /// Returns all revocations in the file's format.
    #[cfg(feature = "server")]
    pub(super) fn text(&self) -> String {
        self.lines().flat_map(|line| [line, "\n"]).collect()
    }

    /// Saves the revocations. It appends only the missing lines, because several nodes may share
    /// the file.
    pub(crate) fn save(&self) -> Result<(), PkiError> {
        let no_file = || {
            PkiError::new(
                Path::new(REVOKED),
                "cannot be saved: no directory is configured for it",
            )
        };
        let path = self.file.as_deref().ok_or_else(no_file)?;

        let existing = content(path)?;
        let missing: Vec<&str> = self
            .lines()
            .filter(|line| !existing.contains(line))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }

        let separator = if existing.is_empty() || existing.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        let file = OpenOptions::new().append(true).create(true).open(path);
        let written = file.and_then(|mut file| {
            file.write_all(format!("{separator}{}\n", missing.join("\n")).as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| PkiError::new(path, format!("cannot be written: {error}")))
    }
}

fn content(path: &Path) -> Result<String, PkiError> {
    match text_file::read(path, text_file::PEM_MAX) {
        Err(error) if error.is_not_found() => Ok(String::new()),
        read => Ok(read?),
    }
}

/// Returns the text that the CA signs.
pub(super) fn statement(name: &str, time: u64) -> String {
    format!("callring revokes {name} {time}")
}

/// Returns a certificate's `notBefore` time. webpki exposes it only in the error for verifying too
/// early.
pub(super) fn valid_from(certificate: &CertificateDer<'_>) -> Option<u64> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    let early = UnixTime::since_unix_epoch(Duration::ZERO);
    let usage = KeyUsage::server_auth();
    match parsed.verify_for_usage(&[], &[], &[], early, usage, None, None) {
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => Some(not_before.as_secs()),
        _ => None,
    }
}

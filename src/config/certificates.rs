//! The settings that name a TLS certificate and its key, and the reading of those files.
//!
//! `{ cert = FILE, key = FILE }` names both files. In `[sip] certificates`, an entry may also be a
//! *stem*: a path without an extension, which stands for `PATH.pem` and `PATH.key`.

use std::path::{Path, PathBuf};

use callring_runtime::config_reader::toml_reader::StringOrTable;
use callring_runtime::config_reader::{Place, Problem, Section, Sourced};
use callring_runtime::node::SipCertificate;
use callring_runtime::pki::PkiError;
use callring_runtime::util::pem;
use callring_runtime::util::text_file::{self, PEM_MAX, SECRET_MAX};

/// The notation that names both files, for error messages.
pub(super) const BOTH_FILES: &str = "{ cert = \"FILE\", key = \"FILE\" }";

/// The PEM files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate and its chain.
    pub cert: PathBuf,
    /// The private key, which only the node's user should be able to read.
    pub key: PathBuf,
}

impl TlsFiles {
    /// Returns the files that a path without an extension stands for.
    pub(super) fn from_stem(stem: &Path) -> Self {
        let with_suffix = |suffix| {
            let mut name = stem.as_os_str().to_owned();
            name.push(suffix);
            PathBuf::from(name)
        };

        Self {
            cert: with_suffix(".pem"),
            key: with_suffix(".key"),
        }
    }

    /// Reads both files, and checks that they belong together.
    pub(super) fn read(&self) -> Result<SipCertificate, PkiError> {
        let name = self.cert.display().to_string();
        let chain_pem = text_file::read_bytes(&self.cert, PEM_MAX)?;
        let key_pem = text_file::read_bytes(&self.key, SECRET_MAX)?;

        let in_chain = |text| PkiError::new(&self.cert, text);
        let in_key = |text| PkiError::new(&self.key, format!("{text} (the key for {name})"));
        let chain = pem::certificates(&chain_pem).map_err(in_chain)?;
        let key = pem::private_key(&key_pem).map_err(in_key)?;
        pem::certified_key(chain, key)
            .map_err(|text| in_chain(format!("{text} (the key is {})", self.key.display())))?;

        Ok(SipCertificate {
            name,
            chain_pem,
            key_pem,
        })
    }
}

/// `{ cert = .., key = .. }` as written.
#[derive(Clone, Debug)]
pub(super) struct RawTlsFiles {
    pub(super) place: Place,
    cert: Option<Sourced<String>>,
    key: Option<Sourced<String>>,
}

impl RawTlsFiles {
    pub(super) fn read(mut table: Section<'_, '_>) -> Self {
        let raw = Self {
            place: table.place(),
            cert: table.string("cert"),
            key: table.string("key"),
        };

        table.finish();
        raw
    }

    /// Checks that both files are named. The error begins with `subject`.
    pub(super) fn validate(&self, subject: &str, problems: &mut Vec<Problem>) -> Option<TlsFiles> {
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            return Some(TlsFiles {
                cert: PathBuf::from(&cert.value),
                key: PathBuf::from(&key.value),
            });
        }

        let given = self.cert.as_ref().or(self.key.as_ref());
        problems.push(Problem {
            place: given.map_or(&self.place, |given| &given.place).clone(),
            text: format!("{subject} needs both files: {BOTH_FILES}"),
        });
        None
    }
}

/// An entry of `[sip] certificates` as written.
#[derive(Clone, Debug)]
pub(super) enum RawCertificate {
    /// The path of both files, without their extensions.
    Stem(Sourced<String>),
    Files(RawTlsFiles),
}

impl RawCertificate {
    pub(super) fn read(entry: StringOrTable<'_, '_>) -> Self {
        match entry {
            StringOrTable::String(stem) => Self::Stem(stem),
            StringOrTable::Table(table) => Self::Files(RawTlsFiles::read(table)),
        }
    }

    /// Returns this entry's part of `Config::certificates` and of `Config::certificate_keys`.
    pub(super) fn validate(
        &self,
        problems: &mut Vec<Problem>,
    ) -> Option<(PathBuf, Option<PathBuf>)> {
        match self {
            Self::Stem(stem) => Some(((&stem.value).into(), None)),
            Self::Files(files) => {
                let TlsFiles { cert, key } = files.validate("a certificate", problems)?;
                Some((cert, Some(key)))
            }
        }
    }
}

/// Reads a file of the CAs that sign client certificates.
pub(super) fn read_client_cas(path: &Path) -> Result<Vec<u8>, PkiError> {
    let bytes = text_file::read_bytes(path, PEM_MAX)?;
    pem::roots(&bytes).map_err(|text| PkiError::new(path, text))?;
    Ok(bytes)
}

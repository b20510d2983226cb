//! Reads the certificates, keys and tokens that a configuration names.

use std::path::PathBuf;

use super::Config;
use super::certificates::{BOTH_FILES, TlsFiles, certificate_files};
use crate::http::server::access::Access;
use crate::node::SipCertificate;

impl Config {
    /// Reads the files that `[api]` names.
    pub(crate) fn api_access(&self) -> Result<Access, String> {
        let Some(api) = &self.api else {
            return Ok(Access::default());
        };
        api.api_access(&self.name)
            .map_err(|error| error.to_string())
    }

    /// Returns the files of each SIP server certificate.
    pub(crate) fn certificate_files(&self) -> Vec<TlsFiles> {
        let files = |(index, path): (usize, &PathBuf)| {
            let [cert, key] = match self.certificate_keys.get(index) {
                Some(Some(key)) => [path.clone(), key.clone()],
                _ => certificate_files(path),
            };
            TlsFiles { cert, key }
        };
        self.certificates.iter().enumerate().map(files).collect()
    }

    /// Reads the SIP server certificates. Each result is a certificate or the reason why it is
    /// unusable.
    pub(crate) fn read_certificates(&self) -> impl Iterator<Item = Result<SipCertificate, String>> {
        let all = self.certificate_files().into_iter().zip(&self.certificates);
        all.map(|(files, written)| {
            files.read().map_err(|error| match files.cert != *written && !error.path.exists() {
                true => format!(
                    "{error}; a path in `certificates` stands for PATH.pem and PATH.key, and files \
                     with other names need {BOTH_FILES}"
                ),
                false => error.to_string(),
            })
        })
    }
}

//! Reads the certificates, keys and tokens that a configuration names.

use callring_runtime::http::server::access::Access;
use callring_runtime::node::SipCertificate;

use super::Config;
use super::certificates::{BOTH_FILES, TlsFiles};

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
        self.certificates
            .iter()
            .enumerate()
            .map(|(index, path)| match self.certificate_keys.get(index) {
                Some(Some(key)) => TlsFiles {
                    cert: path.clone(),
                    key: key.clone(),
                },
                _ => TlsFiles::from_stem(path),
            })
            .collect()
    }

    /// Reads the SIP server certificates. Each result is a certificate or the reason why it is
    /// unusable.
    pub(crate) fn read_certificates(&self) -> impl Iterator<Item = Result<SipCertificate, String>> {
        self.certificate_files()
            .into_iter()
            .zip(&self.certificates)
            .map(|(files, written)| {
                files.read().map_err(|error| {
                    let is_stem = files.cert != *written;
                    if is_stem && !error.path.exists() {
                        format!(
                            "{error}; a path in `certificates` stands for PATH.pem and PATH.key, \
                             and files with other names need {BOTH_FILES}"
                        )
                    } else {
                        error.to_string()
                    }
                })
            })
    }
}

//! The `[cdr]` table: the file and the URL that receive CDRs.

use std::path::PathBuf;

use callring_proto::app::CdrSink;

use crate::config_reader::{Section, Sourced, Validator};
use crate::http::Url;

/// `[cdr]`, validated.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CdrConfig {
    /// The file to which CDRs are appended as JSON Lines.
    pub file: Option<PathBuf>,
    /// The URL to which each CDR is posted.
    pub url: Option<Url>,
}

impl CdrConfig {
    /// Checks that the file could be written, without creating it.
    pub(crate) fn check_file(&self) -> Result<(), String> {
        self.file.as_deref().map_or(Ok(()), super::file::check)
    }

    /// Returns the destinations that are configured.
    pub(crate) fn sinks(&self) -> impl Iterator<Item = CdrSink> {
        let file = self.file.as_ref().map(|_| CdrSink::File);
        let url = self.url.as_ref().map(|_| CdrSink::Url);
        file.into_iter().chain(url)
    }
}

/// `[cdr]` as written.
#[derive(Clone, Debug, Default)]
pub(crate) struct RawCdr {
    file: Option<Sourced<String>>,
    url: Option<Sourced<String>>,
}

impl RawCdr {
    pub(crate) fn read(mut cdr: Section<'_, '_>) -> Self {
        let is_set = |setting: &Sourced<String>| !setting.value.is_empty();
        let raw = Self {
            file: cdr.string("file").filter(is_set),
            url: cdr.string("url").filter(is_set),
        };
        cdr.finish();
        raw
    }

    pub(crate) fn validate(&self, check: &mut Validator) -> CdrConfig {
        let url = self.url.as_ref().and_then(|setting| {
            let url = setting.value.parse::<Url>();
            url.map_err(|reason| check.error(setting, reason)).ok()
        });
        CdrConfig {
            file: self
                .file
                .as_ref()
                .map(|setting| PathBuf::from(&setting.value)),
            url,
        }
    }
}

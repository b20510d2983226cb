//! The `[cdr]` table: the file and the URL that receive CDRs.

use std::path::{Path, PathBuf};

use callring_proto::app::CdrSink;
use callring_runtime::config_reader::{Section, Sourced, Validator};
use callring_runtime::http::Url;

/// The name of the file in the log directory. deploy/callring.logrotate rotates it.
const DEFAULT_FILE: &str = "cdr.jsonl";

/// `[cdr]`, validated.
#[derive(Clone, Debug, Default)]
pub struct CdrConfig {
    /// The file to which CDRs are appended as JSON Lines.
    pub file: Option<PathBuf>,
    /// The URL to which each CDR is posted.
    pub url: Option<Url>,
    is_file_default: bool,
}

impl CdrConfig {
    /// Returns the file, if no setting has named it. The node then starts even if it cannot write
    /// the file.
    pub(crate) fn default_file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|_| self.is_file_default)
    }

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
            file: cdr.string("file"),
            url: cdr.string("url").filter(is_set),
        };
        cdr.finish();
        raw
    }

    pub(crate) fn validate(
        &self,
        check: &mut Validator,
        log_directory: Option<&Path>,
    ) -> CdrConfig {
        let url = self.url.as_ref().and_then(|setting| {
            let url = setting.value.parse::<Url>();
            url.map_err(|reason| check.error(setting, reason)).ok()
        });
        let file = match &self.file {
            Some(setting) if setting.value.is_empty() => None,
            Some(setting) => Some(PathBuf::from(&setting.value)),
            None => log_directory.map(|directory| directory.join(DEFAULT_FILE)),
        };

        CdrConfig {
            file,
            url,
            is_file_default: self.file.is_none(),
        }
    }
}

//! The `[cdr]` table: the file and the URL that receive CDRs.

use std::path::{Path, PathBuf};

use callring_proto::app::CdrSink;
use callring_runtime::config_reader::Validator;
use callring_runtime::config_reader::keys::{GivenValues, Key, Reload, Text, declare_keys};
use callring_runtime::http::Url;

/// The name of the file in the log directory. deploy/callring.logrotate rotates it.
const DEFAULT_FILE: &str = "cdr.jsonl";

declare_keys! {
    pub(crate) table "cdr" with reload(Reload::UnlessEmbedded), listed_as_written();

    /// The file to which this node appends the CDRs of the calls that end on it, one per line. Its
    /// directory must exist. "" turns the file off. Default: `cdr.jsonl` in the directory
    /// LOGS_DIRECTORY, which systemd sets. Without that variable, there is no file.
    const FILE: Key<Text> = Key::text("file", None).example(r#""/var/log/callring/cdr.jsonl""#);

    /// The URL to which each CDR is posted until it responds with 2xx. Default: none.
    const URL: Key<Text> = Key::text("url", None).example(r#""https://billing.example.com/cdr""#);
}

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

pub(crate) fn validate(
    check: &mut Validator,
    values: &GivenValues,
    log_directory: Option<&Path>,
) -> CdrConfig {
    let url = URL.non_empty(values).and_then(|setting| {
        let url = setting.value.parse::<Url>();
        url.map_err(|reason| check.error(setting, reason)).ok()
    });
    let file = match FILE.given(values) {
        Some(setting) if setting.value.is_empty() => None,
        Some(setting) => Some(PathBuf::from(&setting.value)),
        None => log_directory.map(|directory| directory.join(DEFAULT_FILE)),
    };

    CdrConfig {
        file,
        url,
        is_file_default: FILE.given(values).is_none(),
    }
}

//! Checks that the node can write to its spool of recordings.

use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::Finding;
use crate::config::Config;

const SUBJECT: &str = "recordings";

pub(super) fn check(config: &Config) -> Option<Finding> {
    let mut remotes = config.app.remotes.iter();
    let records = remotes.any(|remote| remote.settings.recordings);
    records.then(|| check_dir(&config.recording_spool))
}

/// The node creates the directory when it needs it, so this checks the nearest that exists.
fn check_dir(spool: &Path) -> Finding {
    let mut results = spool
        .ancestors()
        .map(|dir| access(dir, Access::WRITE_OK | Access::EXEC_OK));
    let shown = spool.display();
    match results.find(|result| *result != Err(Errno::NOENT)) {
        Some(Err(error)) => Finding::warn(
            SUBJECT,
            format!(
                "cannot write to {shown}: {error}. This node cannot record; set CALLRING_STATE to \
                 a writable directory"
            ),
        ),
        _ => Finding::ok(SUBJECT, format!("{shown} is writable")),
    }
}

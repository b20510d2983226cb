//! Checks that the node can delete recordings after it has delivered them.

use std::path::Path;

use callring_proto::base::sort::DynSort as _;
use rustix::fs::{Access, access};

use super::Finding;
use crate::config::Config;

/// The `--recording-dir` of Debian's rtpengine package.
const DEFAULT_DIR: &str = "/var/spool/rtpengine";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let app = &config.app;
    if app.remotes.iter().all(|remote| !remote.settings.recordings) {
        return Vec::new();
    }

    let mut dirs: Vec<&Path> = app
        .media
        .iter()
        .map(|engine| {
            engine
                .recording_dir
                .as_deref()
                .unwrap_or(DEFAULT_DIR.as_ref())
        })
        .collect();
    dirs.dyn_sort();
    dirs.dedup();

    dirs.into_iter().filter_map(check_dir).collect()
}

/// Returns `None` if the directory does not exist, which the check of the engine reports.
fn check_dir(dir: &Path) -> Option<Finding> {
    let pcaps = dir.join("pcaps");
    let shown = pcaps.display();
    match access(&pcaps, Access::WRITE_OK | Access::EXEC_OK) {
        Ok(()) => Some(Finding::ok("recordings", format!("{shown} is writable"))),
        Err(rustix::io::Errno::NOENT) => None,
        Err(error) => Some(Finding::warn(
            "recordings",
            format!(
                "cannot write to {shown}: {error}. Delivered recordings will not be deleted; see \
                 \"Recordings\" in install.md"
            ),
        )),
    }
}

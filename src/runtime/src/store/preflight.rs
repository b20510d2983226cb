//! Checks that the store can be used, without changing its records.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;

use callring_proto::cluster::recovery::Contents;
use callring_proto::sip::locator::Sealer;
use rustix::fs::{Access, access, statvfs};

use super::config::{StoreConfig, StoreLocation};
use super::{DiskContents, cluster_hash};
use crate::util::{Finding, Level, spawn_blocking};

/// A disk with less free space causes a warning.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// The text of a finding, with its severity if it is a problem.
type Outcome = Result<String, (Level, String)>;

/// Checks the store. If `sealer` gives the cluster's keys, it also warns of a disk store that
/// another cluster has written. `is_node_running` is true if the store's own node is running.
pub async fn check(store: StoreConfig, sealer: Option<&Sealer>, is_node_running: bool) -> Finding {
    let cluster = sealer.map(cluster_hash);
    let checked = spawn_blocking(move || match store.location {
        StoreLocation::Disk(dir) => check_disk(&dir, cluster, is_node_running),
        #[cfg(feature = "redis")]
        StoreLocation::Redis(redis) => check_redis(&redis),
    });

    match checked.await {
        Ok(Ok(text)) => Finding::ok("store", text),
        Ok(Err((level, text))) => Finding::new(level, "store", text),
        Err(error) => Finding::fail("store", error.to_string()),
    }
}

#[cfg(feature = "redis")]
fn check_redis(config: &super::config::RedisConfig) -> Outcome {
    let mut redis = config
        .open("callring:preflight")
        .map_err(|reason| (Level::Fail, reason.to_owned()))?;
    let address = redis.check().map_err(|error| {
        let text = format!("{error}; calls would not survive a power cut");
        (Level::Warn, text)
    })?;
    Ok(format!("Redis at {address} responds"))
}

/// Checks that a store can be opened in `dir`. Returns `dir`, or its nearest existing ancestor.
pub(super) fn check_writable(dir: &Path) -> Result<&Path, String> {
    let existing = dir
        .ancestors()
        .find(|ancestor| ancestor.exists())
        .unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(format!("{} is not a directory", existing.display()));
    }

    let file = dir.join("records");
    for path in [existing, &file].into_iter().filter(|path| path.exists()) {
        let denied = |error| format!("{} is not writable: {error}", path.display());
        access(path, Access::WRITE_OK).map_err(denied)?;
    }
    Ok(existing)
}

fn check_disk(dir: &Path, cluster: Option<u64>, is_node_running: bool) -> Outcome {
    let shown = dir.display();
    let file = dir.join("records");
    let existing = check_writable(dir).map_err(|text| (Level::Fail, text))?;

    let free = statvfs(existing).map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
    if let Some(free) = free.ok().filter(|free| *free < FREE_BYTES_MIN) {
        return Err((
            Level::Warn,
            format!("{shown} has only {} MiB free", free >> 20),
        ));
    }

    let bytes = match std::fs::read(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err((Level::Fail, format!("{}: {error}", file.display())));
        }
        bytes => bytes.unwrap_or_default(),
    };

    let is_locked = |dir: File| matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock));
    if File::open(dir).is_ok_and(is_locked) {
        if is_node_running {
            return Ok(format!("{shown} is in use by a running node (this one)"));
        }
        let reason = "is in use by a running node; each node needs its own directory";
        return Err((Level::Warn, format!("{shown} {reason}")));
    }

    let is_foreign = |contents: &DiskContents| {
        let head = Contents::parse(&contents.entries).head;
        head.zip(cluster)
            .is_some_and(|(head, cluster)| head.cluster != cluster)
    };
    match DiskContents::parse(&bytes) {
        Some(contents) if is_foreign(&contents) => {
            let reason = "was written by another cluster; the node will archive it, not restore it";
            Err((Level::Warn, format!("{} {reason}", file.display())))
        }
        _ if bytes.is_empty() => Ok(format!("{shown} is writable, and has no records yet")),
        Some(contents) if !contents.is_damaged() => {
            Ok(format!("{shown} is writable, and its records are intact"))
        }
        _ => {
            let reason = "is damaged or has another format; the node will archive it";
            Err((Level::Warn, format!("{} {reason}", file.display())))
        }
    }
}

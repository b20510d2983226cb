//! Where a member keeps its records too: `disk`, `redis` and `store_wait_s` of `[replication]`.

use std::path::PathBuf;
use std::time::Duration;

use super::draft::Draft;
use super::place::Problem;
use crate::store::{Disk, Keeping};

const WAIT_S_MAX: u64 = 3_600;

/// A store, validated.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    place: StorePlace,
    /// `ack = "disk"`.
    pub(super) waits: bool,
    patience: Duration,
}

#[derive(Clone)]
enum StorePlace {
    Disk(PathBuf),
    Redis(String),
}

impl std::fmt::Debug for StorePlace {
    /// A URL may have a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Disk(dir) => dir.fmt(f),
            Self::Redis(_) => f.write_str("Redis"),
        }
    }
}

#[cfg(feature = "redis")]
fn redis(url: &str, name: &str) -> Result<Keeping, &'static str> {
    crate::store::Redis::new(url, name).map(Keeping::new)
}

#[cfg(not(feature = "redis"))]
fn redis(_url: &str, _name: &str) -> Result<Keeping, &'static str> {
    Err("this program was built without the feature `redis`")
}

pub(super) fn judge(draft: &Draft, problems: &mut Vec<Problem>) -> Option<StoreConfig> {
    let waits = draft.ack.as_ref().filter(|ack| ack.value == "disk");
    let named = [&draft.disk, &draft.redis].map(Option::as_ref);
    let [disk, url] = named.map(|given| given.filter(|one| !one.value.is_empty()));
    let (given, place) = match (disk, url) {
        (Some(dir), None) => (dir, StorePlace::Disk(dir.value.clone().into())),
        (None, Some(url)) => {
            problems.extend(redis(&url.value, "").err().map(|why| url.problem(why)));
            (url, StorePlace::Redis(url.value.clone()))
        }
        (Some(_), Some(url)) => {
            problems.push(url.problem("records go to `disk` or to `redis`, not to both"));
            return None;
        }
        (None, None) => {
            problems.extend(waits.map(|ack| ack.problem("\"disk\" needs `disk` or `redis`")));
            return None;
        }
    };
    if draft.pki.is_none() {
        let why = "a standalone node forgets its keys, and its calls with them: give it `pki`";
        problems.push(given.problem(why));
    }
    let seconds = draft.store_wait_s.as_ref();
    let wrong = seconds.filter(|seconds| seconds.value > WAIT_S_MAX);
    problems.extend(wrong.map(|one| one.problem(format!("0 to {WAIT_S_MAX} is expected"))));
    Some(StoreConfig {
        place,
        waits: waits.is_some(),
        patience: seconds.map_or(Keeping::PATIENCE, |one| Duration::from_secs(one.value)),
    })
}

impl StoreConfig {
    /// The store of this member of this cluster.
    pub(super) fn open(&self, cluster: &str, node: &str) -> Result<Keeping, String> {
        let mut keeping = match &self.place {
            StorePlace::Redis(url) => redis(url, &format!("callring:{cluster}:{node}"))?,
            StorePlace::Disk(dir) => Disk::open(dir).map(Keeping::new).map_err(|error| {
                format!("{}: records can't be kept there: {error}", dir.display())
            })?,
        };
        (keeping.waits, keeping.patience) = (self.waits, self.patience);
        Ok(keeping)
    }
}

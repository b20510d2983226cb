//! The settings of the store in `[replication]`: `disk`, `redis` and related keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use callring_proto::sip::locator::SealKeys;

#[cfg(feature = "redis")]
use super::Redis;
use super::{Disk, StoreOptions};
use crate::config_reader::{Section, Sourced, Validator};
use crate::pki;

const WAIT_S_MAX: u64 = 3_600;
/// A standalone node keeps its store in this subdirectory of the state directory. It is thus not in
/// the way if the node later joins a cluster.
const STANDALONE_DIR: &str = "standalone";

/// The validated settings of the store, in which a member persists its calls and registrations.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub(super) location: StoreLocation,
    /// Whether outgoing messages wait until the store has written their state: `ack = "disk"`.
    #[doc(hidden)]
    pub synchronous: bool,
    /// How long a starting node waits for its store, and then for the members that it knew.
    recovery_timeout: Duration,
    /// Whether the store is in the state directory because no setting names one.
    is_default: bool,
}

#[derive(Clone, Debug)]
pub(super) enum StoreLocation {
    Disk(PathBuf),
    #[cfg(feature = "redis")]
    Redis(RedisConfig),
}

#[cfg(feature = "redis")]
#[derive(Clone)]
pub(super) struct RedisConfig {
    url: String,
    sentinels: Vec<String>,
    password_file: Option<String>,
    ca: Option<String>,
}

#[cfg(feature = "redis")]
impl std::fmt::Debug for RedisConfig {
    /// Omits the fields, because a URL may contain a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RedisConfig")
    }
}

#[cfg(feature = "redis")]
impl RedisConfig {
    pub(super) fn open(&self, hash: &str) -> Result<Redis, &'static str> {
        let mut redis = Redis::new(&self.url, hash)?;
        for url in &self.sentinels {
            redis = redis.sentinel(url)?;
        }
        if let Some(path) = &self.password_file {
            redis = redis.password_file(path);
        }
        if let Some(path) = &self.ca {
            redis = redis.ca_file(path);
        }
        Ok(redis)
    }
}

/// Returns a setting unless it is unset or empty.
fn non_empty(setting: Option<&Sourced<String>>) -> Option<&Sourced<String>> {
    setting.filter(|setting| !setting.value.is_empty())
}

#[cfg(feature = "redis")]
fn redis(raw: &RawStore, url: &Sourced<String>, check: &mut Validator) -> Option<StoreLocation> {
    for url in [url].into_iter().chain(&raw.redis_sentinels) {
        if let Err(reason) = Redis::new(&url.value, "") {
            check.error(url, reason);
        }
    }

    let password_file = non_empty(raw.redis_password_file.as_ref());
    let ca = non_empty(raw.redis_ca.as_ref());
    let is_tls = |url: &str| url.starts_with("rediss://");
    let sentinels = Sourced::values(&raw.redis_sentinels);
    let has_tls = is_tls(&url.value) || sentinels.iter().any(|sentinel| is_tls(sentinel));
    if !has_tls && let Some(ca) = ca {
        check.error(ca, "this setting needs a URL that begins with rediss://");
    }

    Some(StoreLocation::Redis(RedisConfig {
        url: url.value.clone(),
        sentinels,
        password_file: password_file.map(|path| path.value.clone()),
        ca: ca.map(|path| path.value.clone()),
    }))
}

#[cfg(not(feature = "redis"))]
fn redis(_: &RawStore, url: &Sourced<String>, check: &mut Validator) -> Option<StoreLocation> {
    check.error(url, "this program was built without the `redis` feature");
    None
}

/// The store's keys of `[replication]` as written.
#[derive(Clone, Debug, Default)]
pub struct RawStore {
    disk: Option<Sourced<String>>,
    redis: Option<Sourced<String>>,
    redis_sentinels: Vec<Sourced<String>>,
    redis_password_file: Option<Sourced<String>>,
    redis_ca: Option<Sourced<String>>,
    store_wait_s: Option<Sourced<u64>>,
}

impl RawStore {
    /// Reads the store's keys from the `[replication]` table.
    pub fn read(replication: &mut Section<'_, '_>) -> Self {
        Self {
            disk: replication.string("disk"),
            redis: replication.string("redis"),
            redis_sentinels: replication.strings("redis_sentinels"),
            redis_password_file: replication.string("redis_password_file"),
            redis_ca: replication.string("redis_ca"),
            store_wait_s: replication.number("store_wait_s"),
        }
    }

    /// Validates the settings, and returns the store if the node has one. `ack` is the setting of
    /// that name, and `has_pki` is whether `cluster.pki` is set.
    pub fn validate(
        &self,
        check: &mut Validator,
        ack: Option<&Sourced<String>>,
        has_pki: bool,
        state_dir: Option<&Path>,
    ) -> Option<StoreConfig> {
        let disk_ack = ack.filter(|ack| ack.value == "disk");
        let disk = non_empty(self.disk.as_ref());
        let url = non_empty(self.redis.as_ref());

        if url.is_none() {
            let redis_settings = self
                .redis_password_file
                .iter()
                .chain(&self.redis_ca)
                .chain(&self.redis_sentinels);
            for unused in redis_settings.filter(|setting| !setting.value.is_empty()) {
                check.error(unused, "this setting has no effect without `redis`");
            }
        }

        let location = match (disk, url) {
            (Some(dir), None) => StoreLocation::Disk(dir.value.clone().into()),
            (None, Some(url)) => {
                if !has_pki {
                    let reason = "a store in Redis needs cluster.pki; a standalone node keeps its \
                                  keys in the directory of its store, so use `disk`";
                    check.error(url, reason);
                }
                redis(self, url, check)?
            }
            (Some(_), Some(url)) => {
                let text = "a node has only one store; set either `disk` or `redis`, not both";
                check.error(url, text);
                return None;
            }
            // An empty `disk` turns the default off.
            (None, None) => match state_dir.filter(|_| self.disk.is_none()) {
                Some(dir) if has_pki => StoreLocation::Disk(dir.into()),
                Some(dir) => StoreLocation::Disk(dir.join(STANDALONE_DIR)),
                None => {
                    check.error(disk_ack?, "\"disk\" needs a store; set `disk` or `redis`");
                    return None;
                }
            },
        };

        let seconds = self.store_wait_s.as_ref();
        if let Some(wrong) = seconds.filter(|seconds| seconds.value > WAIT_S_MAX) {
            check.error(wrong, format!("expected 0 to {WAIT_S_MAX}"));
        }

        // A standalone node has no members to wait for.
        let default_timeout = if has_pki {
            StoreOptions::PATIENCE
        } else {
            Duration::ZERO
        };

        Some(StoreConfig {
            location,
            synchronous: disk_ack.is_some(),
            recovery_timeout: seconds.map_or(default_timeout, |seconds| {
                Duration::from_secs(seconds.value)
            }),
            is_default: disk.is_none() && url.is_none(),
        })
    }
}

impl StoreConfig {
    /// Returns the directory of the store, if no setting has named it.
    #[must_use]
    pub fn default_directory(&self) -> Option<&Path> {
        self.directory().filter(|_| self.is_default)
    }

    /// Returns whether the node starts without the store if it cannot open it. That is so if no
    /// setting asks for a store.
    #[must_use]
    pub fn is_optional(&self) -> bool {
        self.is_default && !self.synchronous
    }

    fn directory(&self) -> Option<&Path> {
        match &self.location {
            StoreLocation::Disk(dir) => Some(dir),
            #[cfg(feature = "redis")]
            StoreLocation::Redis(_) => None,
        }
    }

    /// Opens the store of the standalone node `node`, and returns it with the node's keys.
    #[doc(hidden)]
    pub fn open_standalone(&self, node: &str) -> Result<(StoreOptions, SealKeys), String> {
        let dir = self.directory().ok_or("Redis needs cluster.pki")?;
        // This creates the directory, and locks it against other nodes.
        let options = self.open("", node)?;
        let keys = pki::standalone_keys(dir).map_err(|error| error.to_string())?;
        Ok((options, keys))
    }

    /// Checks that the directory of a disk store is writable or can be created.
    #[doc(hidden)]
    pub fn check_directory(&self) -> Result<(), String> {
        self.directory().map_or(Ok(()), |dir| {
            super::preflight::check_writable(dir).map(drop)
        })
    }

    /// Checks the password and CA files of a Redis store. A node starts without them, but cannot
    /// connect.
    #[doc(hidden)]
    pub fn check_redis_files(&self) -> Result<(), String> {
        match &self.location {
            StoreLocation::Disk(_) => Ok(()),
            #[cfg(feature = "redis")]
            StoreLocation::Redis(redis) => redis
                .open("")?
                .read_files()
                .map(drop)
                .map_err(|error| format!("{error}; the node cannot connect to Redis")),
        }
    }

    /// Opens the store of the member `node` of `cluster`.
    #[cfg_attr(
        not(feature = "redis"),
        expect(unused_variables, reason = "only Redis needs them")
    )]
    #[doc(hidden)]
    pub fn open(&self, cluster: &str, node: &str) -> Result<StoreOptions, String> {
        let mut options = match &self.location {
            #[cfg(feature = "redis")]
            StoreLocation::Redis(redis) => {
                StoreOptions::new(redis.open(&format!("callring:{cluster}:{node}"))?)
            }
            StoreLocation::Disk(dir) => Disk::open(dir)
                .map(StoreOptions::new)
                .map_err(|error| format!("{}: cannot open the store: {error}", dir.display()))?,
        };

        options.waits = self.synchronous;
        options.patience = self.recovery_timeout;
        Ok(options)
    }
}

//! The settings of the store in `[replication]`: `disk`, `redis` and related keys.

use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "redis")]
use super::Redis;
use super::{Disk, StoreOptions};
use crate::config_reader::{Section, Sourced, Validator};

const WAIT_S_MAX: u64 = 3_600;

/// A store, validated.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub(super) location: StoreLocation,
    /// Whether outputs wait for the store: `ack = "disk"`.
    #[doc(hidden)]
    pub synchronous: bool,
    recovery_timeout: Duration,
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
        let redis = self.password_file.iter().fold(redis, Redis::password_file);
        Ok(self.ca.iter().fold(redis, Redis::ca_file))
    }
}

#[cfg(feature = "redis")]
fn redis(draft: &RawStore, url: &Sourced<String>, check: &mut Validator) -> Option<StoreLocation> {
    for url in [url].into_iter().chain(&draft.redis_sentinels) {
        if let Err(reason) = Redis::new(&url.value, "") {
            check.error(url, reason);
        }
    }
    let [password_file, ca] = [&draft.redis_password_file, &draft.redis_ca]
        .map(|given| given.as_ref().filter(|one| !one.value.is_empty()));
    let is_tls = |url: &str| url.starts_with("rediss://");
    let sentinels = Sourced::values(&draft.redis_sentinels);
    let has_tls = is_tls(&url.value) || sentinels.iter().any(|one| is_tls(one));
    if let Some(ca) = ca.filter(|_| !has_tls) {
        check.error(ca, "this setting needs a URL that begins with rediss://");
    }
    Some(StoreLocation::Redis(RedisConfig {
        url: url.value.clone(),
        sentinels,
        password_file: password_file.map(|one| one.value.clone()),
        ca: ca.map(|one| one.value.clone()),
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
            redis_sentinels: replication.one_or_more("redis_sentinels"),
            redis_password_file: replication.string("redis_password_file"),
            redis_ca: replication.string("redis_ca"),
            store_wait_s: replication.number("store_wait_s"),
        }
    }

    /// Validates the settings, and returns the store if one is configured.
    pub fn validate(
        &self,
        check: &mut Validator,
        ack: Option<&Sourced<String>>,
        has_pki: bool,
    ) -> Option<StoreConfig> {
        let waits = ack.filter(|ack| ack.value == "disk");
        let named = [&self.disk, &self.redis].map(Option::as_ref);
        let [disk, url] = named.map(|given| given.filter(|one| !one.value.is_empty()));
        if url.is_none() {
            let files = self.redis_password_file.iter().chain(&self.redis_ca);
            let given = files.chain(&self.redis_sentinels);
            for unused in given.filter(|one| !one.value.is_empty()) {
                check.error(unused, "this setting has no effect without `redis`");
            }
        }
        let (given, place) = match (disk, url) {
            (Some(dir), None) => (dir, StoreLocation::Disk(dir.value.clone().into())),
            (None, Some(url)) => (url, redis(self, url, check)?),
            (Some(_), Some(url)) => {
                let text = "a node has only one store; set either `disk` or `redis`, not both";
                check.error(url, text);
                return None;
            }
            (None, None) => {
                check.error(waits?, "\"disk\" needs a store; set `disk` or `redis`");
                return None;
            }
        };
        if !has_pki {
            let reason = "a store needs cluster.pki; without it the node generates a new cluster \
                          key at each start and cannot restore its calls";
            check.error(given, reason);
        }
        let seconds = self.store_wait_s.as_ref();
        if let Some(wrong) = seconds.filter(|seconds| seconds.value > WAIT_S_MAX) {
            check.error(wrong, format!("expected 0 to {WAIT_S_MAX}"));
        }
        Some(StoreConfig {
            location: place,
            synchronous: waits.is_some(),
            recovery_timeout: seconds
                .map_or(StoreOptions::PATIENCE, |one| Duration::from_secs(one.value)),
        })
    }
}

impl StoreConfig {
    /// Checks that the directory of a disk store is writable or can be created.
    #[doc(hidden)]
    pub fn check_directory(&self) -> Result<(), String> {
        match &self.location {
            StoreLocation::Disk(dir) => super::preflight::check_writable(dir).map(drop),
            #[cfg(feature = "redis")]
            StoreLocation::Redis(_) => Ok(()),
        }
    }

    /// Checks the password and CA files of a Redis store. A node starts without them, but cannot
    /// connect.
    #[doc(hidden)]
    pub fn check_redis_files(&self) -> Result<(), String> {
        match &self.location {
            StoreLocation::Disk(_) => Ok(()),
            #[cfg(feature = "redis")]
            StoreLocation::Redis(redis) => {
                let read = redis.open("")?.read_files().map(drop);
                read.map_err(|error| format!("{error}; the node cannot connect to Redis"))
            }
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
        (options.waits, options.patience) = (self.synchronous, self.recovery_timeout);
        Ok(options)
    }
}

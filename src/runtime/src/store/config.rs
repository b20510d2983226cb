//! The settings of the store in `[replication]`: `disk`, `redis` and related keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use callring_proto::sip::locator::SealKeys;

#[cfg(feature = "redis")]
use super::Redis;
use super::{Disk, StoreOptions};
use crate::config_reader::keys::{GivenValues, Key, Number, Text, Texts, declare_keys};
use crate::config_reader::{Sourced, Validator};
use crate::pki;

const WAIT_S_MAX: u64 = 3_600;
/// A standalone node keeps its store in this subdirectory of the state directory. It is thus not in
/// the way if the node later joins a cluster.
const STANDALONE_DIR: &str = "standalone";

declare_keys! {
    pub table "replication" with listed_as_written();

    /// The directory of the store, from which calls and registrations are restored after all nodes
    /// were down at once. "" turns the store off. Default: the directory CALLRING_STATE, or its
    /// subdirectory `standalone` on a standalone node. Without that variable, there is no store.
    const DISK: Key<Text> = Key::text("disk", None).example(r#""/var/lib/callring""#);

    /// The URL of a Redis server to use as the store instead of `disk`, such as
    /// `redis://127.0.0.1:6379`. Use `rediss://` for TLS. Default: none.
    const REDIS: Key<Text> = Key::text("redis", None).example(r#""""#);

    /// The URLs of Redis Sentinels, such as `["redis://10.0.0.7:26379"]`. The host in `redis` is
    /// then the name of the master. Default: none.
    const REDIS_SENTINELS: Key<Texts> = Key::texts("redis_sentinels");

    /// A file whose first line is the Redis password. Default: none.
    const REDIS_PASSWORD_FILE: Key<Text> = Key::text("redis_password_file", None).example(r#""""#);

    /// A PEM file of the CAs to trust for `rediss://`. Default: the system's CAs.
    const REDIS_CA: Key<Text> = Key::text("redis_ca", None).example(r#""""#);

    /// The time that a starting member waits for its store, and then for the other members, in
    /// seconds ({range}). Default: {default}.
    const STORE_WAIT_S: Key<Number> =
        Key::number("store_wait_s", 0..=WAIT_S_MAX, || StoreOptions::PATIENCE.as_secs());
}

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

#[cfg(feature = "redis")]
fn redis(
    values: &GivenValues,
    url: &Sourced<String>,
    check: &mut Validator,
) -> Option<StoreLocation> {
    for url in [url].into_iter().chain(REDIS_SENTINELS.given(values)) {
        if let Err(reason) = Redis::new(&url.value, "") {
            check.error(url, reason);
        }
    }

    let password_file = REDIS_PASSWORD_FILE.non_empty(values);
    let ca = REDIS_CA.non_empty(values);
    let is_tls = |url: &str| url.starts_with("rediss://");
    let sentinels = Sourced::values(REDIS_SENTINELS.given(values));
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
fn redis(_: &GivenValues, url: &Sourced<String>, check: &mut Validator) -> Option<StoreLocation> {
    check.error(url, "this program was built without the `redis` feature");
    None
}

/// Validates the settings, and returns the store if the node has one. `ack` is the setting of
/// that name, and `has_pki` is whether `cluster.pki` is set.
pub fn validate(
    check: &mut Validator,
    values: &GivenValues,
    ack: Option<&Sourced<String>>,
    has_pki: bool,
    state_dir: Option<&Path>,
) -> Option<StoreConfig> {
    let disk_ack = ack.filter(|ack| ack.value == "disk");
    let disk = DISK.non_empty(values);
    let url = REDIS.non_empty(values);

    if url.is_none() {
        let redis_settings = REDIS_PASSWORD_FILE
            .given(values)
            .into_iter()
            .chain(REDIS_CA.given(values))
            .chain(REDIS_SENTINELS.given(values));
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
            redis(values, url, check)?
        }
        (Some(_), Some(url)) => {
            let text = "a node has only one store; set either `disk` or `redis`, not both";
            check.error(url, text);
            return None;
        }
        // An empty `disk` turns the default off.
        (None, None) => match state_dir.filter(|_| DISK.given(values).is_none()) {
            Some(dir) if has_pki => StoreLocation::Disk(dir.into()),
            Some(dir) => StoreLocation::Disk(dir.join(STANDALONE_DIR)),
            None => {
                check.error(disk_ack?, "\"disk\" needs a store; set `disk` or `redis`");
                return None;
            }
        },
    };

    let seconds = STORE_WAIT_S.given(values);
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

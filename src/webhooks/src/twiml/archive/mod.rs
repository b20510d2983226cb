//! The recordings, the ended calls and the ended conferences in an application's storage.
//!
//! A *resource* is the JSON object with which Twilio's REST API describes a call or another item,
//! and a *SID* is its ID. The storage has these keys:
//!
//! | key | content |
//! |---|---|
//! | `calls/SID.json`, `conferences/SID.json`, `transcriptions/SID.json` | a resource |
//! | `recordings/PREFIX/SID.json` | a recording's resource, written after its `.wav` |
//! | `parts/SID/…` | the parts of an unfinished recording; see `recordings` |
//! | `index/…` | the order of the lists; see `index` |
//!
//! All recordings of one call or conference have the same prefix.
//!
//! Accounts can share a storage. The keys of resources do not name the account, but each resource
//! does.

mod ended;
mod filter;
mod index;
mod migration;
mod mp3;
mod recordings;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use callring_proto::cluster::view::{MemberState, View};
use callring_runtime::service_errors::{Service, ServiceErrors};
use callring_twiml::complete_resource;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::sync::watch;

use self::ended::Writers;
pub use self::filter::Filter;
pub use self::index::{Entry, Kind, Listing, Position, Query};
use self::mp3::Encoders;
pub(super) use self::mp3::check_encoder;
pub(super) use self::recordings::Upload;
pub use self::recordings::{Audio, Format};
use super::storage::{Result, Storage, StorageError};

/// The length of the part of a recording's SID that names its call or conference.
const PREFIX_LENGTH: usize = 18;
const CONCURRENT_REQUESTS: usize = 32;

/// What one account has in a storage.
pub struct Archive {
    storage: Storage,
    account_sid: String,
    errors: ServiceErrors,
    /// The name under which `errors` gets the failures of work in the background.
    service: Service,
    writers: Writers,
    /// Whether the resources that earlier releases have stored are in the index.
    is_indexed: watch::Sender<bool>,
    encoders: Encoders,
}

/// Returns the key of a resource, or of a recording's audio.
fn key_of(sid: &str, extension: &str) -> String {
    match Kind::of(sid) {
        Kind::Recording => {
            let prefix = sid.get(..PREFIX_LENGTH).unwrap_or_default();
            format!("recordings/{prefix}/{sid}.{extension}")
        }
        kind => format!("{}/{sid}.{extension}", kind.directory()),
    }
}

impl Archive {
    pub(super) fn new(
        storage: Storage,
        account_sid: &str,
        errors: ServiceErrors,
        service: Service,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage,
            account_sid: account_sid.to_owned(),
            errors,
            service,
            writers: Writers::default(),
            is_indexed: watch::Sender::new(false),
            encoders: Encoders::default(),
        })
    }

    /// Selects a layout of the index that all members can read, including those that are down.
    pub(crate) fn on_view(&self, view: &View) {
        let mut members = view.members().iter();
        let are_all_current = members.all(|member| {
            member.state == MemberState::Left || (member.known && !member.meta.is_release_0_1())
        });
        self.storage
            .allow_nesting(are_all_current && view.awaited().is_empty());
    }

    fn report(&self, error: &StorageError) {
        self.errors.report(&self.service, None, error);
    }

    /// Reads a resource, if it belongs to this account. A damaged resource is logged and treated as
    /// absent.
    async fn read(&self, key: &str) -> Result<Option<Value>> {
        let Some(bytes) = self.storage.get(key).await? else {
            return Ok(None);
        };
        let resource = serde_json::from_slice::<Value>(&bytes).inspect_err(
            |error| tracing::warn!(file = key, %error, "ignoring a damaged file in `storage`"),
        );

        let is_in_account = |resource: &Value| resource["account_sid"] == self.account_sid;
        let own = resource.ok().filter(is_in_account);
        Ok(own.map(|resource| complete_resource(&self.account_sid, resource)))
    }

    /// Reads the resources among these keys concurrently, and returns those of this account.
    async fn read_all(&self, mut keys: Vec<String>) -> Result<Vec<Value>> {
        keys.retain(|key| key.ends_with(".json"));
        let reads = stream::iter(keys).map(|key| async move { self.read(&key).await });
        let found: Vec<_> = reads.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns the stored resource with this valid SID.
    pub async fn resource(&self, sid: &str) -> Result<Option<Value>> {
        self.read(&key_of(sid, "json")).await
    }

    /// Stores a resource without adding it to the index, so it can be fetched by its SID but is in
    /// no list.
    pub async fn put_unlisted(&self, resource: &Value) {
        if let Err(error) = self.write(resource).await {
            self.report(&error);
        }
    }

    async fn write(&self, resource: &Value) -> Result<()> {
        let key = key_of(resource["sid"].as_str().unwrap_or_default(), "json");
        self.storage.put(&key, resource.to_string().into()).await
    }

    /// Deletes a resource. Its own key goes last, so that a failed deletion can be repeated.
    pub async fn delete(&self, resource: &Value) -> Result<()> {
        self.storage.delete(&self.index_key(resource)).await?;
        let sid = resource["sid"].as_str().unwrap_or_default();
        self.storage.delete(&key_of(sid, "json")).await
    }

    /// Stores a resource, and adds it to the index.
    async fn write_and_index(&self, resource: &Value) -> Result<()> {
        self.write(resource).await?;
        self.add_to_index(resource).await
    }
}

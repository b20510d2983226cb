//! The recordings and the ended calls in an application's storage.
//!
//! `calls/SID.json` is a call's resource. `recordings/PREFIX/SID.json` is a recording's, and is
//! written after its `.wav`. All recordings of one call or conference have the same prefix.
//!
//! Accounts can share a storage. The keys do not name the account, but each resource does.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_twiml::{API_VERSION, date, recording_prefix};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::storage::Storage;
use crate::log;
use crate::util::{spawn, wall};

const WAV_HEADER: usize = 44;
const BYTES_PER_SECOND: usize = 16_000;
/// How long a reader waits for a recording. An application gets its URL before it is stored.
const UPLOAD_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PREFIX_LENGTH: usize = 18;
/// The most recordings in all pages of a list.
const LISTED_MAX: usize = 500;
const CONCURRENT_READS: usize = 32;

/// What one account has in a storage.
#[derive(Clone)]
pub struct Archive {
    storage: Arc<Storage>,
    account_sid: String,
}

/// One part of a recording.
pub(crate) struct Upload<'a> {
    pub(crate) sid: &'a str,
    /// The SID of its call or conference.
    pub(crate) owner: &'a str,
    pub(crate) source: &'a str,
    /// Its position among the parts, unless it is the last.
    pub(crate) number: Option<u32>,
    pub(crate) wav: Bytes,
}

/// Returns whether this is a SID with these two letters, and therefore a safe part of a key.
pub fn is_sid(text: &str, kind: &str) -> bool {
    text.strip_prefix(kind)
        .is_some_and(|rest| rest.len() == 32 && rest.bytes().all(|one| one.is_ascii_hexdigit()))
}

fn key_of(sid: &str, extension: &str) -> String {
    format!(
        "recordings/{}/{sid}.{extension}",
        sid.get(..PREFIX_LENGTH).unwrap_or_default()
    )
}

/// Returns one WAV file with the audio of all, which have the same format.
fn concatenate(parts: &[Bytes]) -> Vec<u8> {
    let mut wav = parts.first().map_or(Vec::new(), |one| one.to_vec());
    wav.resize(wav.len().max(WAV_HEADER), 0);
    parts
        .iter()
        .skip(1)
        .for_each(|one| wav.extend(one.get(WAV_HEADER..).unwrap_or_default()));
    for at in [4, WAV_HEADER - 4] {
        let length = u32::try_from(wav.len() - at - 4).unwrap_or(u32::MAX);
        wav[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
    wav
}

impl Archive {
    pub(super) fn new(storage: Storage, account_sid: &str) -> Self {
        Self {
            storage: Arc::new(storage),
            account_sid: account_sid.to_owned(),
        }
    }

    /// Reads a resource, if it belongs to this account. A damaged one belongs to none.
    async fn resource(&self, key: &str) -> Result<Option<Value>, String> {
        let Some(bytes) = self.storage.get(key).await? else {
            return Ok(None);
        };
        let resource = serde_json::from_slice::<Value>(&bytes).inspect_err(
            |error| log::warn!(file = key, %error, "ignoring a damaged file in `storage`"),
        );
        Ok(resource
            .ok()
            .filter(|resource| resource["account_sid"] == self.account_sid))
    }

    /// Reads resources concurrently, and returns those of this account.
    async fn resources(&self, keys: &[String]) -> Result<Vec<Value>, String> {
        let reads = Vec::from_iter(keys.iter().map(|key| {
            let (archive, key) = (self.clone(), key.clone());
            spawn(async move { archive.resource(&key).await })
        }));

        let mut found = Vec::new();
        for read in reads {
            let resource = read.await.map_err(|error| error.to_string())?;
            // The error has a SID, which may give access to the audio of another account.
            found.extend(resource.map_err(|error| {
                log::warn!(error, "cannot list the recordings");
                "cannot read a recording; the node's log has the reason"
            })?);
        }
        Ok(found)
    }

    pub(super) async fn put_call(&self, call: &Value) -> Result<(), String> {
        let key = format!("calls/{}.json", call["sid"].as_str().unwrap_or_default());
        self.storage.put(&key, call.to_string().into()).await
    }

    pub async fn call(&self, sid: &str) -> Result<Option<Value>, String> {
        self.resource(&format!("calls/{sid}.json")).await
    }

    /// Stores a part. The last completes the recording. It is safe to repeat this.
    pub(super) async fn put_recording(&self, upload: Upload<'_>) -> Result<(), String> {
        let (sid, owner, directory) = (upload.sid, upload.owner, format!("parts/{}", upload.sid));
        if let Some(number) = upload.number {
            return self
                .storage
                .put(&format!("{directory}/{number:010}.wav"), upload.wav)
                .await;
        }
        let keys = self.storage.list(&directory, "").await?;
        if self.storage.get(&key_of(sid, "json")).await?.is_none() {
            let account_sid = &self.account_sid;
            let mut parts = Vec::new();
            for key in keys.iter().filter(|key| key.ends_with(".wav")) {
                parts.extend(self.storage.get(key).await?);
            }
            parts.push(upload.wav);
            let wav = concatenate(&parts);
            let channels = usize::from(wav[22]).max(1);
            let ms = ((wav.len() - WAV_HEADER) * 1_000 / BYTES_PER_SECOND / channels) as u64;
            let (now, of) = (wall().as_millis() as u64, |kind| {
                Some(owner).filter(|_| is_sid(owner, kind))
            });
            let resource = json!({
                "sid": sid, "account_sid": account_sid, "api_version": API_VERSION, "call_sid": of("CA"), "conference_sid": of("CF"),
                "status": "completed", "source": upload.source, "channels": channels, "duration": ((ms + 500) / 1_000).to_string(),
                "start_time": date(now.saturating_sub(ms)), "date_created": date(now), "date_updated": date(now),
                "price": null, "price_unit": "USD", "error_code": null, "encryption_details": null, "subresource_uris": {},
                "uri": format!("/{API_VERSION}/Accounts/{account_sid}/Recordings/{sid}.json"),
            });
            self.storage.put(&key_of(sid, "wav"), wav.into()).await?;
            self.storage
                .put(&key_of(sid, "json"), resource.to_string().into())
                .await?;
        }
        for key in keys {
            self.storage.delete(&key).await?;
        }
        Ok(())
    }

    async fn recording(&self, sid: &str) -> Result<Option<Value>, String> {
        self.resource(&key_of(sid, "json")).await
    }

    /// Returns a recording's resource, and waits for one that is about to be stored.
    pub async fn await_recording(&self, sid: &str) -> Result<Option<Value>, String> {
        let end = Instant::now() + UPLOAD_TIME;
        loop {
            match self.recording(sid).await? {
                None if Instant::now() < end => sleep(POLL_INTERVAL).await,
                found => return Ok(found),
            }
        }
    }

    pub async fn audio(&self, sid: &str) -> Result<Option<Bytes>, String> {
        match self.await_recording(sid).await? {
            Some(_) => self.storage.get(&key_of(sid, "wav")).await,
            None => Ok(None),
        }
    }

    /// Returns the first `count` recordings of a call or a conference, or else of the account.
    pub async fn recordings(
        &self,
        owner: Option<&str>,
        count: usize,
    ) -> Result<Vec<Value>, String> {
        let directory = owner.map_or("recordings".to_owned(), |owner| {
            format!("recordings/{}", recording_prefix(owner))
        });
        let count = count.min(LISTED_MAX);

        let (mut found, mut after) = (Vec::new(), String::new());
        loop {
            let mut keys = self.storage.list(&directory, &after).await?;
            let Some(last) = keys.last() else {
                return Ok(found);
            };
            after.clone_from(last);

            keys.retain(|key| key.ends_with(".json"));
            for keys in keys.chunks(CONCURRENT_READS) {
                found.extend(self.resources(keys).await?);
                if found.len() >= count {
                    found.truncate(count);
                    return Ok(found);
                }
            }
        }
    }

    /// Returns false if the account has no such recording.
    pub async fn delete_recording(&self, sid: &str) -> Result<bool, String> {
        if self.await_recording(sid).await?.is_none() {
            return Ok(false);
        }

        self.storage.delete(&key_of(sid, "wav")).await?;
        self.storage.delete(&key_of(sid, "json")).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use callring_twiml::recording_sid;

    use super::super::config::StorageConfig;
    use super::*;
    use crate::http::Client;
    use crate::media::pcm::wav;

    struct SharedDirectory(PathBuf);

    impl SharedDirectory {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("callring-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).unwrap();
            Self(path)
        }

        fn archive(&self, account_sid: &str) -> Archive {
            let config = StorageConfig::Directory(self.0.clone());
            Archive::new(
                Storage::new(&config, Client::new(false)).unwrap(),
                account_sid,
            )
        }
    }

    impl Drop for SharedDirectory {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accounts_in_one_storage_stay_apart() {
        let directory = SharedDirectory::new("accounts");
        let (shop, clinic) = (directory.archive("AC1"), directory.archive("AC2"));
        let sid = &recording_sid("CA1", 7);
        let upload = Upload {
            sid,
            owner: "CA1",
            source: "RecordVerb",
            number: None,
            wav: wav(&[1]).into(),
        };
        shop.put_recording(upload).await.unwrap();
        let call = json!({"sid": "CA1", "account_sid": "AC1"});
        shop.put_call(&call).await.unwrap();

        for (archive, is_own) in [(clinic, false), (shop, true)] {
            let has_access = [
                archive.call("CA1").await.unwrap().is_some(),
                archive.recordings(None, 9).await.unwrap().len() == 1,
                archive.recordings(Some("CA1"), 9).await.unwrap().len() == 1,
                archive.await_recording(sid).await.unwrap().is_some(),
                archive.audio(sid).await.unwrap().is_some(),
                archive.delete_recording(sid).await.unwrap(),
            ];
            assert_eq!(has_access, [is_own; 6]);
        }
    }

    #[tokio::test]
    async fn files_of_another_account_do_not_shorten_a_list() {
        let directory = SharedDirectory::new("long-list");
        for number in 0..1_004 {
            let account_sid = if number < 997 { "AC2" } else { "AC1" };
            let resource = json!({"sid": number, "account_sid": account_sid});
            let call = directory.0.join(format!("recordings/RE{:04}", number / 7));
            fs::create_dir_all(&call).unwrap();
            fs::write(call.join(format!("{number:04}.json")), resource.to_string()).unwrap();
        }
        fs::write(directory.0.join("recordings/RE0000/damaged.json"), "{").unwrap();

        let listed = directory.archive("AC1").recordings(None, 6).await.unwrap();
        let sids = Value::from_iter(listed.iter().map(|recording| recording["sid"].clone()));
        assert_eq!(sids, Value::from_iter(997..1_003));
    }

    #[test]
    fn parts_become_one_file() {
        let parts = [&[1, 2][..], &[], &[3]].map(|samples| wav(samples).into());
        assert_eq!(concatenate(&parts), wav(&[1, 2, 3]));
    }
}

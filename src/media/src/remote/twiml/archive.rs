//! The recordings and the ended calls in an application's storage.
//!
//! `calls/SID.json` is a call's resource. `recordings/PREFIX/SID.json` is a recording's, and is
//! written after its `.wav`. All recordings of one call or conference have the same prefix.

use std::time::Duration;

use bytes::Bytes;
use callring_twiml::{API_VERSION, date, recording_prefix};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::storage::Storage;
use crate::util::wall;

const WAV_HEADER: usize = 44;
const BYTES_PER_SECOND: usize = 16_000;
/// How long a reader waits for a recording. An application gets its URL before it is stored.
const UPLOAD_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PREFIX_LENGTH: usize = 18;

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

impl Storage {
    pub(super) async fn put_call(&self, call: &Value) -> Result<(), String> {
        let key = format!("calls/{}.json", call["sid"].as_str().unwrap_or_default());
        self.put(&key, call.to_string().into()).await
    }

    pub async fn call(&self, sid: &str) -> Result<Option<Value>, String> {
        self.get_json(&format!("calls/{sid}.json")).await
    }

    /// Stores a part. The last completes the recording. It is safe to repeat this.
    pub(super) async fn put_recording(
        &self,
        account_sid: &str,
        upload: Upload<'_>,
    ) -> Result<(), String> {
        let (sid, owner, directory) = (upload.sid, upload.owner, format!("parts/{}", upload.sid));
        if let Some(number) = upload.number {
            return self
                .put(&format!("{directory}/{number:010}.wav"), upload.wav)
                .await;
        }
        let keys = self.list(&directory).await?;
        if self.recording(sid).await?.is_none() {
            let mut parts = Vec::new();
            for key in keys.iter().filter(|key| key.ends_with(".wav")) {
                parts.extend(self.get(key).await?);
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
            self.put(&key_of(sid, "wav"), wav.into()).await?;
            self.put(&key_of(sid, "json"), resource.to_string().into())
                .await?;
        }
        for key in keys {
            self.delete(&key).await?;
        }
        Ok(())
    }

    pub async fn recording(&self, sid: &str) -> Result<Option<Value>, String> {
        self.get_json(&key_of(sid, "json")).await
    }

    /// Like [`Self::recording`], but waits for one that is about to be stored.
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
        self.await_recording(sid).await?;
        self.get(&key_of(sid, "wav")).await
    }

    /// Returns the SIDs of the recordings of a call or a conference, or else of all.
    pub async fn recordings(&self, owner: Option<&str>) -> Result<Vec<String>, String> {
        let directory = owner.map_or("recordings".to_owned(), |owner| {
            format!("recordings/{}", recording_prefix(owner))
        });
        let sid = |key: &String| Some(key.rsplit('/').next()?.strip_suffix(".json")?.to_owned());
        Ok(self
            .list(&directory)
            .await?
            .iter()
            .filter_map(sid)
            .collect())
    }

    pub async fn delete_recording(&self, sid: &str) -> Result<(), String> {
        self.delete(&key_of(sid, "wav")).await?;
        self.delete(&key_of(sid, "json")).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::media::pcm::wav;

    #[test]
    fn parts_become_one_file() {
        let parts = [&[1, 2][..], &[], &[3]].map(|samples| wav(samples).into());
        assert_eq!(concatenate(&parts), wav(&[1, 2, 3]));
    }
}

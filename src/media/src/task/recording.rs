//! Delivers the recordings of calls and rooms.
//!
//! [`RecordingUploader`] joins the members' copies into a WAV file, posts or stores that, and then
//! deletes the copies. A member that takes the call over may repeat the task.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use callring_apps::conference::ROOM_SCHEME;
use callring_apps::media_commands::{RecordingDelivery, RecordingSource};
use callring_apps::routing::template::percent_encode;
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::cluster::view::MemberState;
use callring_runtime::http::describe_response;
use callring_runtime::util::locked;
use callring_stream::FRAME_MS;
use callring_twiml::{RecordingName, Track};
use callring_webhooks::audio::mixdown::Mixdown;
use callring_webhooks::audio::pcm::{self, WAV_HEADER};
use callring_webhooks::{RemoteApp, RemoteApps};
use hyper::StatusCode;
use tokio::time::timeout;

use crate::engine::Engines;
use crate::engine_files::rooms::RoomFile;
use crate::engine_files::upload::{PcapPart, SavedAudio};
use crate::spool::members::{Spools, spooling_members};
use crate::spool::reader::{Copies, Format, Place};
use crate::spool::{self, COPIES};

/// A post is reported once it has taken this fraction of its time limit.
const SLOW_POST_DIVISOR: u32 = 8;
/// The wait before a conference room's copies are read, so that the member that mixes the room can
/// write its last audio.
const FLUSH_TIME: Duration = Duration::from_secs(1);
/// For how long an upload is retried while all members that have a part of it are missing. After
/// that, the part is silence.
const MEMBER_WAIT: Duration = Duration::from_mins(10);

/// Returns the tracks that the recording with this name includes.
pub(super) fn track_of(app: &RemoteApp, name: &str) -> Track {
    let name = app.twiml.as_ref().and_then(|_| RecordingName::parse(name));
    name.map_or(Track::Both, |name| name.track)
}

fn warn_if_not_deleted(call: CallId, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(key = %call, %error, "cannot delete a delivered recording");
    }
}

/// Runs the task [`DELIVER_RECORDING`](callring_apps::media_commands::DELIVER_RECORDING).
pub(crate) struct RecordingUploader {
    engines: Engines,
    apps: Arc<RemoteApps>,
    spools: Arc<Spools>,
    /// Since when each upload, by its call and number, has waited for members.
    waiting_since: Mutex<HashMap<(CallId, u32), Instant>>,
}

/// Identifies one uploaded file.
#[derive(Clone, Copy)]
struct Upload<'a> {
    /// Its idempotency key.
    key: &'a str,
    /// `None` for the recording of a call.
    conference: Option<RecordedConference<'a>>,
    /// Whether it is saved for the operator instead, because its call has given up.
    is_abandoned: bool,
}

/// Identifies one recording of a conference.
#[derive(Clone, Copy)]
struct RecordedConference<'a> {
    id: &'a str,
    /// The number of that conference's earlier recordings.
    index: u32,
}

impl RecordingUploader {
    pub(crate) fn new(engines: Engines, apps: Arc<RemoteApps>, spools: Arc<Spools>) -> Self {
        Self {
            engines,
            apps,
            spools,
            waiting_since: Mutex::default(),
        }
    }

    /// Delivers one recording. Returns its duration in milliseconds, or 0 for a room's recording
    /// and for one that was already delivered.
    pub(crate) async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let (delivery, source) = RecordingDelivery::decode_with_source(&run.task.payload)?;
        let format = Format {
            channels: 1 + u8::from(source.leg.is_some_and(|leg| leg.is_stereo)),
            track: track_of(&*self.app(&delivery)?, &delivery.name),
        };

        let bytes = if let Some(ids) = delivery.place.strip_prefix(ROOM_SCHEME) {
            let ids = serde_json::from_str(ids)?;
            self.upload_room(&run, &delivery, ids, &source).await?;
            0
        } else if let Some(place) = Place::decode(&delivery.place) {
            self.upload_spooled(&run, &delivery, &source, &place?, format)
                .await?
        } else {
            self.upload_pcaps(&run, &delivery, &source, format).await?
        };

        let duration_ms = u32::try_from(pcm::duration_ms(bytes, format.channels))?;
        Ok(postcard::to_vec(&duration_ms)?)
    }

    fn app(&self, delivery: &RecordingDelivery) -> Result<Arc<RemoteApp>, BoxError> {
        let app = self.apps.app(&delivery.app);
        Ok(app.ok_or("no such application on this node")?)
    }

    /// Fails an upload of which a part is missing for this reason, until [`MEMBER_WAIT`] is over.
    fn await_members(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        reason: &str,
    ) -> Result<(), BoxError> {
        let mut waiting = locked(&self.waiting_since);
        waiting.retain(|_, since| since.elapsed() < 6 * MEMBER_WAIT);
        let since = waiting.entry((run.key, delivery.number));
        if since.or_insert_with(Instant::now).elapsed() < MEMBER_WAIT {
            return Err(format!("cannot read a part of the recording: {reason}").into());
        }
        drop(waiting);

        let error = format!("the recording is delivered without a part of its audio: {reason}");
        self.app(delivery)?.recording_failed(run.key, &error);
        Ok(())
    }

    /// Delivers the recording of a call from the spools, and returns the size of its samples.
    async fn upload_spooled(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        source: &RecordingSource,
        place: &Place,
        format: Format,
    ) -> Result<u64, BoxError> {
        let copies = place.find(&self.spools, run.key, delivery.number).await;
        let missing = place.missing_part(&copies);
        let slots = match (copies.slots(), missing) {
            _ if copies.is_delivered() => None,
            (None, Some(reason)) => return Err(format!("cannot read it: {reason}").into()),
            (None, None) => {
                let error = "no member has the recording: its spools are lost, or it was delivered before they restarted";
                self.app(delivery)?.recording_failed(run.key, &error);
                None
            }
            (Some(slots), missing) => {
                if let Some(reason) = missing {
                    self.await_members(run, delivery, &reason)?;
                } else if place.has_lost_start(&copies) {
                    let error = "the recording is delivered without its start, which its members \
                                 no longer have in their spools";
                    self.app(delivery)?.recording_failed(run.key, &error);
                }
                Some(slots)
            }
        };

        let mut bytes = 0;
        if let Some(slots) = slots {
            let audio = copies.mix(0..slots.end, format);
            self.deliver_call(run, delivery, source, &audio).await?;
            bytes = audio.bytes;
        }
        // A transcription reads the copies, and deletes them.
        if !source.is_transcribed || source.is_abandoned {
            copies.delete_all().await;
        }
        Ok(bytes)
    }

    /// Delivers one part from an engine's files, and returns the size of its samples.
    async fn upload_pcaps(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        source: &RecordingSource,
        format: Format,
    ) -> Result<u64, BoxError> {
        let part = PcapPart::open(
            &self.engines,
            delivery,
            source,
            format.channels,
            format.track,
        );
        let Some(part) = part.await? else {
            tracing::warn!(key = %run.key, "the recording was already delivered or deleted");
            return Ok(0);
        };

        self.deliver_call(run, delivery, source, &part.audio)
            .await?;
        let is_needed = source.is_transcribed && !source.is_abandoned;
        let has_recogniser = self.app(delivery)?.config.speech.has_recogniser();
        if is_needed && has_recogniser && !delivery.place.is_empty() {
            let saved =
                SavedAudio::locate(&self.engines, &delivery.place, run.key, delivery.number)?;
            saved.save(&part.audio).await?;
        }

        let bytes = part.audio.bytes;
        warn_if_not_deleted(run.key, part.delete().await);
        Ok(bytes)
    }

    async fn deliver_call(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        source: &RecordingSource,
        audio: &Mixdown,
    ) -> Result<(), BoxError> {
        // An application without a destination for recordings may record only to get a transcript.
        if source.is_transcribed && !self.app(delivery)?.config.settings.recordings {
            return Ok(());
        }
        let key = format!("{}-{}", run.key, delivery.number);
        let upload = Upload {
            key: &key,
            conference: None,
            is_abandoned: source.is_abandoned,
        };
        self.store_or_post(run, delivery, upload, audio).await
    }

    /// Asks all members for their copies of the conference with these IDs.
    async fn find_room(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        ids: &[u64],
    ) -> Result<Copies, BoxError> {
        let view = self.spools.view()?;
        let prefixes = ids.iter().copied().map(spool::room_prefix).collect();
        let copies = Copies::find(&self.spools, spooling_members(&view), prefixes).await;

        // Members that are known to be gone cannot be waited for, because it is unknown whether
        // they have had the room.
        let is_alive = |id| {
            view.node(id)
                .is_some_and(|member| member.state == MemberState::Alive)
        };
        let failed = copies.failed.iter().filter(|(id, _)| is_alive(**id));
        let errors = Vec::from_iter(failed.map(|(_, error)| error.as_str()));
        if errors.len() >= COPIES.min(view.live().count()) {
            self.await_members(run, delivery, &errors.join("; "))?;
        }
        Ok(copies)
    }

    /// Uploads each recording of the conference with these IDs that has audio. If the room
    /// continues, only its finished recordings are uploaded.
    async fn upload_room(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        ids: Vec<u64>,
        source: &RecordingSource,
    ) -> Result<(), BoxError> {
        let Some(id) = ids.iter().min().map(|id| format!("{id:016x}")) else {
            return Ok(());
        };
        let is_finished = |index: &u32| source.finished.is_none_or(|finished| *index < finished);
        tokio::time::sleep(FLUSH_TIME).await;

        let listed = match self.engines.recording_dir() {
            Some(dir) => RoomFile::find(dir, delivery.app.clone(), ids.clone()).await,
            None => Ok(Vec::new()),
        };
        let files = listed.as_deref().unwrap_or_default();
        for file in files.iter().filter(|file| is_finished(&file.index)) {
            file.copy_to(&self.spools.local).await?;
        }

        let all = self.find_room(run, delivery, &ids).await?;
        let indexes = BTreeSet::from_iter(all.keys().filter_map(spool::room_index));
        match &listed {
            // The room was not spooled, so its audio can only be in that directory.
            Err(error) if indexes.is_empty() => return Err(error.clone().into()),
            Err(error) => tracing::warn!(%error, "remove `recording_dir`, which rooms do not need"),
            Ok(_) => {}
        }

        for index in indexes.into_iter().filter(is_finished) {
            let copies = all.select(|key| spool::room_index(key) == Some(index));
            if let Some(slots) = copies.slots() {
                let start_ms = slots.start * FRAME_MS;
                let key = match index {
                    0 => format!("{id}-{start_ms}"),
                    _ => format!("{id}-{start_ms}-{index}"),
                };
                let upload = Upload {
                    key: &key,
                    conference: Some(RecordedConference { id: &id, index }),
                    is_abandoned: source.is_abandoned,
                };
                let audio = copies.mix(slots, Format::MONO);
                self.store_or_post(run, delivery, upload, &audio).await?;
            }

            for file in files.iter().filter(|file| file.index == index) {
                warn_if_not_deleted(run.key, file.delete().await);
            }
            copies.delete_delivered().await;
        }
        Ok(())
    }

    /// Delivers one file, to the storage of a TwiML application or else to the `recordings` URL.
    async fn store_or_post(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        upload: Upload<'_>,
        audio: &Mixdown,
    ) -> Result<(), BoxError> {
        let app = &*self.app(delivery)?;
        if upload.is_abandoned {
            let reason = "its upload has failed for `legless_s`";
            return self.save(app, run.key, upload, audio, reason).await;
        }
        let Some(twiml) = &app.twiml else {
            return self.post_to_url(app, run, delivery, upload, audio).await;
        };

        let hasher = app.sid_hasher(&self.apps).await;
        match upload.conference {
            Some(RecordedConference { id, index }) => {
                twiml
                    .put_room_recording(&hasher, &delivery.name, id, index, audio)
                    .await
            }
            None => {
                twiml
                    .put_call_recording(&hasher, run.key, delivery, audio)
                    .await
            }
        }
    }

    /// Posts one file to the `recordings` URL. If the server rejects its size, the WAV file is
    /// saved beside the spool's files, and that counts as delivered.
    async fn post_to_url(
        &self,
        app: &RemoteApp,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        upload: Upload<'_>,
        audio: &Mixdown,
    ) -> Result<(), BoxError> {
        let url = app.config.recordings.as_ref();
        let url = url.ok_or("the application has no `recordings` URL")?;
        let name = percent_encode(&delivery.name.replace('%', "%25"), b"-_.");
        let call = run.key.to_string();
        let is_last = delivery.is_last.to_string();
        let mut headers = vec![
            ("callring-call", call.as_str()),
            ("callring-recording", &name),
            ("callring-recording-last", &is_last),
        ];
        if let Some(conference) = upload.conference {
            headers.push(("callring-conference", conference.id));
        }

        let limit = run.task.timeout;
        let mut post = pin!(
            app.outlet
                .post_recording(url, upload.key, &headers, audio, limit)
        );
        // The status names a server that hangs long before the time limit.
        let slow_after = limit / SLOW_POST_DIVISOR;
        let response = match timeout(slow_after, &mut post).await {
            Ok(response) => response?,
            Err(_) => {
                let error = format!(
                    "not accepted after {} s; still waiting",
                    slow_after.as_secs()
                );
                app.recording_failed(run.key, &error);
                post.await?
            }
        };
        if response.status().is_success() {
            return Ok(());
        }

        let error = describe_response(url, &response);
        if response.status() != StatusCode::PAYLOAD_TOO_LARGE {
            return Err(error.into());
        }

        let reason = format!("raise the server's size limit: {error}");
        self.save(app, run.key, upload, audio, &reason).await
    }

    /// Saves the WAV file of a recording that cannot be delivered, and reports that.
    async fn save(
        &self,
        app: &RemoteApp,
        call: CallId,
        upload: Upload<'_>,
        audio: &Mixdown,
        reason: &str,
    ) -> Result<(), BoxError> {
        let saved = self.spools.local.save_wav(upload.key, audio).await;
        let file =
            saved.map_err(|error| format!("cannot save it in the spool: {error}; {reason}"))?;

        let error = format!(
            "the recording of {} bytes is saved as {} and is not sent again; {reason}",
            WAV_HEADER + audio.bytes,
            file.display()
        );
        app.recording_failed(call, &error);
        Ok(())
    }
}

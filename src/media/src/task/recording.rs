//! Starts, stops and delivers recordings.
//!
//! An engine writes a call's packets to a pcap file, which members read through `recording_dir`. A
//! [`RecordingFile`] locates that file and lists the addresses of the streams in it. After the
//! recording has stopped, the call keeps that information as a JSON string, called its *place*.
//!
//! When a recording ends, [`RecordingUploader`] mixes its pcaps into a WAV file, posts that to the
//! application, and deletes the pcaps that no other recording needs. A member that takes the call
//! over may repeat the task, so a missing pcap means that the recording has been delivered.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use callring_apps::conference::ROOM_SCHEME;
use callring_apps::media_commands::{LineId, RecordingDelivery};
use callring_apps::routing::template::percent_encode;
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::http::describe_response;
use callring_runtime::util::spawn_blocking;
use callring_twiml::{RecordingName, Track};
use callring_webhooks::audio::mixdown::Mixdown;
use callring_webhooks::audio::pcap::Selection;
use callring_webhooks::audio::pcm::{self, WAV_HEADER};
use callring_webhooks::{RemoteApp, RemoteApps};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::conference::recording::{RoomFile, RoomFiles};
use crate::engine::{Engine, EngineId, EngineSession, Engines, MediaError};
use crate::line::line_table::LineTable;
use crate::line::lines::Lines;

/// The limit on the WAV files that are in memory at once, in MiB. A webhook application needs the
/// whole file in memory, because its requests are signed. A larger file takes the whole limit.
const MEMORY_MB: u32 = 256;
/// The share of that limit that an upload takes while it is mixed or streamed.
const STREAMING_MB: u32 = 4;
/// The limit on each of a recording's lists of addresses.
const SOURCES_MAX: usize = 64;
const RESPONSE_MAX: usize = 65_536;
/// The wait before a conference room's files are read, so that the member that mixes the room can
/// write its last audio.
const FLUSH_TIME: Duration = Duration::from_secs(1);
/// The time limit for a file lookup in the directory of an engine that does not respond. That
/// directory may be a network mount that hangs.
const LOOKUP_TIME: Duration = Duration::from_millis(200);

/// The location of a recording, and the streams in it to mix.
#[derive(Clone, Debug)]
pub(crate) struct RecordingFile {
    pub(crate) engine: EngineId,
    /// Its path on the engine's host.
    pub(crate) file: String,
    /// The addresses of the inner ends, which send their UAs' audio.
    pub(crate) sources: Vec<SocketAddr>,
    /// The inner end of each line when the file was started.
    pub(crate) lines: BTreeMap<LineId, SocketAddr>,
    pub(crate) side_streams: SideStreams,
}

/// The packets of a file that are neither from nor to an inner end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SideStreams {
    /// The address from which each line's prompts are played a second time, so that the engine
    /// records them.
    prompts: Vec<(LineId, SocketAddr)>,
    /// The destinations of the audio that passes between a conference room and a bot. Those packets
    /// are left out, because the room's mix already includes that audio.
    bot_hops: Vec<SocketAddr>,
}

impl SideStreams {
    pub(crate) const fn is_empty(&self) -> bool {
        self.prompts.is_empty() && self.bot_hops.is_empty()
    }
}

/// Appends the items that `list` lacks, up to [`SOURCES_MAX`].
fn add_new<T: PartialEq>(list: &mut Vec<T>, items: impl Iterator<Item = T>) {
    for item in items {
        if list.len() < SOURCES_MAX && !list.contains(&item) {
            list.push(item);
        }
    }
}

/// The JSON of [`RecordingDelivery::place`].
#[derive(Serialize, Deserialize)]
struct Place {
    engine: EngineId,
    file: String,
    #[serde(rename = "voices")]
    sources: Vec<SocketAddr>,
    #[serde(default)]
    lines: Vec<(LineId, SocketAddr)>,
    #[serde(default, skip_serializing_if = "SideStreams::is_empty")]
    side_streams: SideStreams,
}

impl RecordingFile {
    /// Encodes it for [`RecordingDelivery::place`].
    pub(crate) fn into_place(self) -> String {
        let place = Place {
            engine: self.engine,
            file: self.file,
            sources: self.sources,
            lines: self.lines.into_iter().collect(),
            side_streams: self.side_streams,
        };
        json!(place).to_string()
    }

    /// Returns the file at this place, and its path on this member.
    pub(crate) fn locate(engines: &Engines, place: &str) -> Result<(Self, PathBuf), BoxError> {
        let place: Place = serde_json::from_str(place)?;
        let file = Self {
            engine: place.engine,
            file: place.file,
            sources: place.sources,
            lines: place.lines.into_iter().collect(),
            side_streams: place.side_streams,
        };

        let path = engines
            .by_id(file.engine)
            .and_then(|engine| file.path(engine))
            .ok_or("the recording's engine is not in this node's [[media]]")?;
        Ok((file, path))
    }

    /// Selects the audio of one line, or of the whole call.
    pub(crate) fn selection(&self, line: Option<LineId>, has_prompts: bool) -> Selection {
        let audio = match line {
            None => Selection::of_sources(self.sources.clone()),
            Some(line) => match self.lines.get(&line) {
                Some(inner) => Selection::of_line(*inner),
                // The line did not exist when the file was started.
                None => Selection::default(),
            },
        };
        let prompts = self
            .side_streams
            .prompts
            .iter()
            .filter(|(to, _)| has_prompts && line.is_none_or(|line| line == *to));

        Selection {
            prompts: prompts.map(|(_, source)| *source).collect(),
            ignored: self.side_streams.bot_hops.clone(),
            ..audio
        }
    }

    /// Starts a recording, and checks that this node can read its file.
    pub(crate) async fn start(lines: &mut Lines<'_>) -> Result<Self, MediaError> {
        let engine = lines.session.engine;
        let recording = Self {
            engine: engine.id(),
            file: lines.record().await?,
            sources: Vec::new(),
            lines: lines
                .table
                .lines
                .iter()
                .map(|(line, state)| (*line, state.inner))
                .collect(),
            side_streams: SideStreams::default(),
        };

        let pcap = recording.path(engine);
        let path_for_error = pcap.clone().unwrap_or_else(|| (&recording.file).into());
        let opened = spawn_blocking(move || File::open(pcap.ok_or(ErrorKind::InvalidFilename)?));
        let Err(error) = opened.await.map_err(io::Error::other).flatten() else {
            return Ok(recording);
        };

        lines.session.request("stop recording", json!({})).await?;
        Err(MediaError::Refused(format!(
            "cannot read {}: {error}; recording_dir in [[media]] must be the engine's \
             --recording-dir",
            path_for_error.display()
        )))
    }

    /// Stops the recording and adds the number of this `task` to the file's name, because rtpengine
    /// 12.5 writes all recordings of a call to one path. A member that takes the call over may
    /// repeat the task.
    pub(crate) async fn stop(self, mut session: EngineSession<'_>, task: u32) -> Self {
        let is_stopped = session.request("stop recording", json!({})).await.is_ok();

        let renamed = Self {
            file: format!("{}-{task}.pcap", self.file.trim_end_matches(".pcap")),
            ..self.clone()
        };
        let (Some(from), Some(to)) = (self.path(session.engine), renamed.path(session.engine))
        else {
            return self;
        };

        let is_renamed = if is_stopped {
            let result = spawn_blocking(move || rename_once(&from, &to)).await;
            let result = result.map_err(io::Error::other).flatten();
            if let Err(error) = &result {
                tracing::warn!(file = self.file, %error, "cannot rename a finished recording");
            }
            result.is_ok()
        } else {
            // The engine does not respond, but a previous owner may have renamed the file.
            let found = timeout(LOOKUP_TIME, spawn_blocking(move || to.exists())).await;
            matches!(found, Ok(Ok(true)))
        };

        if is_renamed { renamed } else { self }
    }

    /// Notes the addresses that the call uses now.
    pub(crate) fn add_sources(&mut self, table: &LineTable) {
        add_new(&mut self.sources, table.audio_sources());

        let prompts = table
            .prompt_copies
            .iter()
            .map(|(line, copy)| (*line, copy.address));
        add_new(&mut self.side_streams.prompts, prompts);

        let bot_hops = table
            .lines
            .keys()
            .filter_map(|line| table.bot_hop_addresses(*line));
        add_new(&mut self.side_streams.bot_hops, bot_hops.flatten());
    }

    /// Returns the pcap's path on this member. Returns `None` unless the engine has named a `.pcap`
    /// file of this cluster, directly inside a `pcaps` directory.
    pub(crate) fn path(&self, engine: &Engine) -> Option<PathBuf> {
        let (engine_dir, name) = self.file.rsplit_once("/pcaps/")?;
        let dir = engine
            .config
            .recording_dir
            .as_deref()
            .unwrap_or(Path::new(engine_dir));

        let is_pcap_of_this_cluster =
            name.starts_with(&engine.call_id_prefix) && name.ends_with(".pcap");
        (is_pcap_of_this_cluster && !name.contains('/')).then(|| dir.join("pcaps").join(name))
    }
}

/// Returns the paths that a pcap's metadata file can have. The file stays in `tmp` if the engine
/// has crashed.
fn metadata_paths(pcap: &Path) -> [PathBuf; 2] {
    let stem = pcap.file_stem().unwrap_or_default().display();
    [("metadata", "txt"), ("tmp", "tmp")].map(|(dir, extension)| {
        pcap.with_file_name(format!("../{dir}/rtpengine-meta-{stem}.{extension}"))
    })
}

/// Renames a pcap and its metadata, unless a previous owner has done so.
fn rename_once(from: &Path, to: &Path) -> io::Result<()> {
    if to.try_exists()? {
        return Ok(());
    }

    fs::rename(from, to)?;
    for (from, to) in metadata_paths(from).iter().zip(metadata_paths(to)) {
        let _ = fs::rename(from, to);
    }

    Ok(())
}

/// Deletes a pcap and its metadata, which contains the SDP.
pub(crate) fn remove(pcap: &Path) -> io::Result<()> {
    for path in metadata_paths(pcap) {
        let _ = fs::remove_file(path);
    }
    fs::remove_file(pcap)
}

/// Runs the task [`DELIVER_RECORDING`](callring_apps::media_commands::DELIVER_RECORDING).
pub(crate) struct RecordingUploader {
    engines: Engines,
    apps: Arc<RemoteApps>,
    /// Has one permit for each MiB of [`MEMORY_MB`].
    memory: Semaphore,
}

/// Identifies one uploaded file.
#[derive(Clone, Copy)]
struct Upload<'a> {
    /// Its idempotency key.
    key: &'a str,
    /// `None` for the recording of a call.
    conference: Option<RecordedConference<'a>>,
}

/// Identifies one recording of a conference.
#[derive(Clone, Copy)]
struct RecordedConference<'a> {
    id: &'a str,
    /// The number of that conference's earlier recordings.
    index: u32,
}

impl<'a> Upload<'a> {
    const fn of_call(key: &'a str) -> Self {
        Self {
            key,
            conference: None,
        }
    }
}

impl RecordingUploader {
    pub(crate) const fn new(engines: Engines, apps: Arc<RemoteApps>) -> Self {
        Self {
            engines,
            apps,
            memory: Semaphore::const_new(MEMORY_MB as usize),
        }
    }

    /// Delivers one recording. Returns its duration in milliseconds, or 0 for a room's recording
    /// and for one that was already delivered.
    pub(crate) async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let (delivery, source) = RecordingDelivery::decode_with_source(&run.task.payload)?;
        if let Some(ids) = delivery.place.strip_prefix(ROOM_SCHEME) {
            self.upload_room(&run, &delivery, serde_json::from_str(ids)?, source.finished)
                .await?;
            return Ok(postcard::to_stdvec(&0_u32)?);
        }

        let line = source.leg.map(|leg| leg.line);
        let channels = 1 + u8::from(source.leg.is_some_and(|leg| leg.is_stereo));
        let places = source.earlier.iter().chain([&delivery.place]);
        let app = self.app(&delivery)?;
        let name = match app.twiml {
            Some(_) => RecordingName::parse(&delivery.name),
            None => None,
        };
        let track = name.map_or(Track::Both, |name| name.track);

        let mut pcaps = Vec::new();
        let mut files = Vec::new();
        for (index, place) in places.filter(|place| !place.is_empty()).enumerate() {
            let (recording, pcap) = RecordingFile::locate(&self.engines, place)?;
            let path = pcap.clone();
            let opened = spawn_blocking(move || open(&path)).await?;
            let opened =
                opened.map_err(|error| format!("cannot read {}: {error}", pcap.display()))?;
            let PcapLookup::Opened(file) = opened else {
                let file = pcap.display();
                tracing::warn!(
                    key = %run.key,
                    %file,
                    "the recording was already delivered or deleted"
                );
                return Ok(postcard::to_stdvec(&0_u32)?);
            };

            // `paused_files` has one bit for each file.
            let is_paused = source.paused_files >> index & 1 == 1;
            if !is_paused {
                let selection = recording.selection(line, source.has_prompts);
                files.push((Arc::new(file), selection.of_track(track)));
            }
            pcaps.push(pcap);
        }

        let pauses_ms = [source.leading_pause_ms, source.trailing_pause_ms];
        let audio = self
            .mix_within_memory_limit(move || Mixdown::of_pcaps(files, channels, pauses_ms))
            .await
            .map_err(|error| format!("cannot read {pcaps:?}: {error}"))?;
        let duration_ms = u32::try_from(pcm::duration_ms(WAV_HEADER + audio.bytes, channels))?;

        let last_pcap = pcaps.last().map(PathBuf::as_path);
        let id = format!("{}-{}", run.key, delivery.number);
        // An application without a destination for recordings may record only to get a transcript.
        let is_only_transcribed = source.is_transcribed && !app.config.settings.recordings;
        if !is_only_transcribed {
            self.store_or_post(&run, &delivery, Upload::of_call(&id), &audio, last_pcap)
                .await?;
        }

        let needs_transcription = source.is_transcribed && app.config.speech.has_recogniser();
        if needs_transcription && let Some(pcap) = last_pcap {
            let path = saved_audio_path(pcap, run.key, delivery.number);
            let pcmu = audio.mono_pcmu();
            let saved = spawn_blocking(move || save(&path, pcmu)).await?;
            saved
                .map_err(|error| format!("cannot save audio beside {}: {error}", pcap.display()))?;
        }

        // The last `kept` files also belong to another recording.
        pcaps.truncate(pcaps.len().saturating_sub(source.kept));
        let removed = spawn_blocking(move || pcaps.iter().try_for_each(|pcap| remove(pcap)));
        if let Err(error) = removed.await? {
            tracing::warn!(key = %run.key, %error, "cannot delete a delivered recording");
        }

        Ok(postcard::to_stdvec(&duration_ms)?)
    }

    fn app(&self, delivery: &RecordingDelivery) -> Result<&RemoteApp, BoxError> {
        let app = self.apps.app(&delivery.app);
        Ok(app.ok_or("no such application on this node")?)
    }

    /// Runs `measure` on a blocking thread, within the memory limit.
    async fn mix_within_memory_limit(
        &self,
        measure: impl FnOnce() -> io::Result<Mixdown> + Send + 'static,
    ) -> io::Result<Mixdown> {
        let _permit = self.memory.acquire_many(STREAMING_MB).await;
        spawn_blocking(measure).await?
    }

    /// Uploads each recording of the conference with these IDs that has files. `finished` is set if
    /// the room continues, and limits the upload to that many recordings from the start.
    async fn upload_room(
        &self,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        ids: Vec<u64>,
        finished: Option<u32>,
    ) -> Result<(), BoxError> {
        let (Some(dir), Some(id)) = (self.engines.recording_dir(), ids.iter().min()) else {
            return Ok(()); // The host has reported that it cannot record.
        };
        tokio::time::sleep(FLUSH_TIME).await;

        let id = format!("{id:016x}");
        let app = delivery.app.clone();
        let find = move || {
            RoomFiles::find(&dir, &app, &ids, finished)
                .map_err(|error| format!("cannot read {}: {error}", dir.display()))
        };

        for (index, files) in spawn_blocking(find).await?? {
            let Some(RoomFile { start_ms, path }) = files.first().cloned() else {
                continue;
            };
            let files = Arc::new(files);
            let mixed = files.clone();
            let audio = self.mix_within_memory_limit(move || mixed.mix()).await?;

            let key = match index {
                0 => format!("{id}-{start_ms}"),
                _ => format!("{id}-{start_ms}-{index}"),
            };
            let upload = Upload {
                key: &key,
                conference: Some(RecordedConference { id: &id, index }),
            };
            self.store_or_post(run, delivery, upload, &audio, Some(&path))
                .await?;

            if let Err(error) = spawn_blocking(move || files.remove()).await? {
                tracing::warn!(key = %run.key, %error, "cannot delete a delivered recording");
            }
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
        pcap: Option<&Path>,
    ) -> Result<(), BoxError> {
        let app = self.app(delivery)?;
        let Some(twiml) = &app.twiml else {
            return self
                .post_to_url(app, run, delivery, upload, audio, pcap)
                .await;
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
    /// saved next to `pcap`, and that counts as delivered.
    async fn post_to_url(
        &self,
        app: &RemoteApp,
        run: &TaskRun,
        delivery: &RecordingDelivery,
        upload: Upload<'_>,
        audio: &Mixdown,
        pcap: Option<&Path>,
    ) -> Result<(), BoxError> {
        // One permit for each 512 KiB, because the buffer can have twice the size of its content.
        let mb = u32::try_from(audio.bytes >> 19).unwrap_or(MEMORY_MB);
        let _permit = self.memory.acquire_many(mb.clamp(1, MEMORY_MB)).await;
        let wav = audio.wav().await?;

        let url = app.config.recordings.as_ref();
        let url = url.ok_or("the application has no `recordings` URL")?;
        let name = percent_encode(&delivery.name.replace('%', "%25"), b"-_.");
        let call = run.key.to_string();
        let is_last = delivery.is_last.to_string();
        let mut headers = vec![
            ("content-type", "audio/wav"),
            ("callring-call", &call),
            ("callring-recording", &name),
            ("callring-recording-last", &is_last),
            ("idempotency-key", upload.key),
        ];
        if let Some(conference) = upload.conference {
            headers.push(("callring-conference", conference.id));
        }

        let response = app
            .outlet
            .post(url, &headers, wav.clone(), RESPONSE_MAX)
            .await?;
        if response.status().is_success() {
            return Ok(());
        }

        let error = describe_response(url, &response);
        let pcap = match pcap {
            Some(pcap) if response.status() == StatusCode::PAYLOAD_TOO_LARGE => pcap,
            _ => return Err(error.into()),
        };

        let saved = pcap.with_file_name(format!("{}.wav", upload.key));
        let size = wav.len();
        let file = saved.display().to_string();
        let written = spawn_blocking(move || save(&saved, [Ok(wav)].into_iter())).await?;
        written.map_err(|cause| format!("{error}; cannot save it as {file}: {cause}"))?;

        let error = format!(
            "the recording of {size} bytes is saved as {file} and is not sent again; raise the \
             server's size limit: {error}"
        );
        app.recording_failed(run.key, &error);
        Ok(())
    }
}

/// Returns where the upload with this number and last pcap saves its audio for a transcription.
pub(crate) fn saved_audio_path(pcap: &Path, call: CallId, number: u32) -> PathBuf {
    pcap.with_file_name(format!("{call}-{number}.ulaw"))
}

fn save(path: &Path, blocks: impl Iterator<Item = io::Result<impl AsRef<[u8]>>>) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o640);
    let mut file = options.open(path)?;

    for block in blocks {
        file.write_all(block?.as_ref())?;
    }

    file.sync_all()
}

/// The result of [`open`].
enum PcapLookup {
    Opened(File),
    /// Its directory lacks it, because a previous owner has delivered it or it was deleted.
    Removed,
}

/// Opens the pcap. A missing directory is an error, because it may just not be mounted.
fn open(pcap: &Path) -> io::Result<PcapLookup> {
    let is_mounted = pcap.parent().is_some_and(Path::is_dir);
    match File::open(pcap) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_mounted => Ok(PcapLookup::Removed),
        opened => opened.map(PcapLookup::Opened),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_rename_keeps_the_finished_file_and_the_next_one() {
        let dir = std::env::temp_dir().join(format!("callring-rename-{}", std::process::id()));
        for folder in ["pcaps", "metadata"] {
            fs::create_dir_all(dir.join(folder)).unwrap();
        }
        let [from, to] = ["pcaps/a.pcap", "pcaps/a-7.pcap"].map(|name| dir.join(name));
        fs::write(&metadata_paths(&from)[0], "SDP").unwrap();
        for content in ["first", "second"] {
            fs::write(&from, content).unwrap();
            rename_once(&from, &to).unwrap();
        }
        let contents = [&to, &from].map(|path| fs::read_to_string(path).unwrap());
        assert_eq!(contents, ["first", "second"]);
        remove(&to).unwrap();
        assert_eq!(dir.join("metadata").read_dir().unwrap().count(), 0);
        fs::remove_dir_all(dir).unwrap();
    }
}

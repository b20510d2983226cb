//! Starts and stops an engine's pcap files.
//!
//! An engine writes a call's packets to a pcap file, which members read through `recording_dir`. A
//! [`RecordingFile`] locates that file and lists the addresses of the streams in it. After the
//! recording has stopped, the call keeps that information as a JSON string, called its *place*.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use callring_apps::media_commands::LineId;
use callring_proto::app::BoxError;
use callring_runtime::util::DirectoryThreads;
use callring_webhooks::audio::pcap::Selection;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::engine::{Engine, EngineId, EngineSession, Engines, MediaError};
use crate::line::line_table::LineTable;
use crate::line::lines::Lines;

/// The limit on each of a recording's lists of addresses.
const SOURCES_MAX: usize = 64;
/// The time limit for a file lookup in the directory of an engine that does not respond. That
/// directory may be a network mount that hangs.
const LOOKUP_TIME: Duration = Duration::from_millis(200);

/// The location of a recording, and the streams in it to mix. Its JSON is a place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RecordingFile {
    pub(crate) engine: EngineId,
    /// Its path on the engine's host.
    pub(crate) file: String,
    /// The addresses of the inner ends, which send their UAs' audio.
    #[serde(rename = "voices")]
    pub(crate) sources: Vec<SocketAddr>,
    /// The inner end of each line when the file was started.
    #[serde(default)]
    pub(crate) lines: Vec<(LineId, SocketAddr)>,
    #[serde(default, skip_serializing_if = "SideStreams::is_empty")]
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

impl RecordingFile {
    /// Encodes it for the `place` of an upload.
    pub(crate) fn into_place(self) -> String {
        json!(self).to_string()
    }

    /// Returns the file at this place, and its path on this member.
    pub(crate) fn locate(engines: &Engines, place: &str) -> Result<(Self, PathBuf), BoxError> {
        let file: Self = serde_json::from_str(place)?;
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
            Some(line) => match self.lines.iter().find(|(id, _)| *id == line) {
                Some((_, inner)) => Selection::of_line(*inner),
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
        let open = move || File::open(pcap.ok_or(ErrorKind::InvalidFilename)?).map(drop);
        let opened = DirectoryThreads::of_file(&path_for_error).run(open);
        let Err(error) = opened.await.flatten() else {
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

        let threads = DirectoryThreads::of_file(&to);
        let is_renamed = if is_stopped {
            let result = threads.run(move || rename_once(&from, &to)).await.flatten();
            if let Err(error) = &result {
                tracing::warn!(file = self.file, %error, "cannot rename a finished recording");
            }
            result.is_ok()
        } else {
            // The engine does not respond, but a previous owner may have renamed the file.
            let found = threads.run_within(LOOKUP_TIME, move || to.exists()).await;
            matches!(found, Ok(true))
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
        let config = engine.config();
        let dir = config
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

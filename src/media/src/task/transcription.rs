//! Transcribes a recording, one part in each task. The task that delivered the recording has saved
//! its audio as PCMU in `recording_dir`.
//!
//! Long audio is cut at a quiet moment, so that no word is split. Each task returns the offset of
//! the next part, which the call passes to the next task. A last task without an offset deletes the
//! file.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use callring_apps::speech::{NO_RECOGNISER, TranscribedPart, TranscriptionJob};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::util::{blocking, spawn_blocking};
use callring_webhooks::audio::pcm::{RATE, from_ulaw};
use callring_webhooks::speech::recogniser::Clip;
use callring_webhooks::{RemoteApp, RemoteApps};

use super::recording::{RecordingFile, saved_audio_path};
use crate::engine::Engines;

const SECOND: usize = RATE as usize;
/// The longest part. Longer audio is cut in its quietest window between [`CUT_FROM`] and
/// [`CUT_UNTIL`]. All three are in samples.
const PART_MAX: usize = 130 * SECOND;
const CUT_FROM: usize = 100 * SECOND;
const CUT_UNTIL: usize = 120 * SECOND;
/// The number of samples over which loudness is measured.
const WINDOW: usize = SECOND / 5;
/// A window is silent up to this mean amplitude, which is about -56 dBFS.
const SILENCE_MAX: usize = 40;

fn loudness(window: &[i16]) -> usize {
    window
        .iter()
        .map(|sample| usize::from(sample.unsigned_abs()))
        .sum::<usize>()
        / WINDOW
}

/// Returns the part that begins at this sample, and the start of the next.
fn read_part(path: &Path, offset: u64) -> io::Result<(Vec<i16>, Option<u64>)> {
    let mut file = File::open(path)?;
    let mut pcmu = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(PART_MAX as u64 + 1).read_to_end(&mut pcmu)?;

    let mut samples = Vec::from_iter(pcmu.into_iter().map(from_ulaw));
    if samples.len() <= PART_MAX {
        return Ok((samples, None));
    }

    let starts = (CUT_FROM..CUT_UNTIL).step_by(WINDOW);
    let quietest = starts.min_by_key(|start| loudness(&samples[*start..][..WINDOW]));
    let length = quietest.unwrap_or(CUT_FROM) + WINDOW / 2;
    samples.truncate(length);
    Ok((samples, Some(offset + length as u64)))
}

/// Transcribes the job's next part. An error that it returns is already in the node's service
/// errors.
async fn transcribe_part(
    app: &RemoteApp,
    call: CallId,
    job: TranscriptionJob,
    path: Arc<Path>,
) -> Result<TranscribedPart, String> {
    let read = move || {
        let part = read_part(&path, job.offset.unwrap_or_default());
        part.map_err(|error| format!("cannot read {}: {error}", path.display()))
    };

    let read = if app.config.speech.has_recogniser() {
        blocking(read).await
    } else {
        Err(NO_RECOGNISER.to_owned())
    };
    let report = |error: &String| app.errors.report(&app.speech_service(), Some(call), error);
    let (samples, next_offset) = read.inspect_err(report)?;

    let mut part = TranscribedPart::default();
    part.next_offset = next_offset;

    // Whisper invents sentences for silence, and OpenAI rejects very short files.
    let has_sound = samples
        .chunks_exact(WINDOW)
        .any(|window| loudness(window) > SILENCE_MAX);
    if has_sound {
        let clip = Clip {
            samples: samples.into(),
            language: job.language,
            ..Clip::default()
        };
        part.text = app
            .transcribe_recording_part(call, clip)
            .await
            .map_err(|error| error.to_string())?
            .text;
    }

    Ok(part)
}

/// Runs the task [`TRANSCRIBE`](callring_apps::speech::TRANSCRIBE).
pub(crate) async fn run(
    engines: Engines,
    apps: Arc<RemoteApps>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let job: TranscriptionJob = serde_json::from_slice(&run.task.payload)?;
    let app = apps
        .app(&job.app)
        .ok_or("no such application on this node")?;
    let mut part = TranscribedPart::default();
    if job.place.is_empty() {
        return Ok(serde_json::to_vec(&part)?);
    }

    let (_, pcap) = RecordingFile::locate(&engines, &job.place)?;
    let path = saved_audio_path(&pcap, run.key, job.number);

    if job.offset.is_some() {
        match transcribe_part(app, run.key, job, path.into()).await {
            Ok(transcribed) => part = transcribed,
            Err(error) => part.error = Some(error),
        }
    } else if let Err(error) = spawn_blocking(move || fs::remove_file(path)).await?
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(key = %run.key, %error, "cannot delete a transcribed recording");
    }

    Ok(serde_json::to_vec(&part)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_audio_is_cut_in_a_pause_and_loses_no_sample() {
        let path = std::env::temp_dir().join(format!("callring-parts-{}", std::process::id()));
        let (mut pcmu, pause) = (vec![0x90; 200 * SECOND], 113 * SECOND..114 * SECOND);
        pcmu[pause.clone()].fill(0xff);
        fs::write(&path, &pcmu).unwrap();

        let (first, next) = read_part(&path, 0).unwrap();
        let (second, end) = read_part(&path, next.unwrap()).unwrap();
        fs::remove_file(path).unwrap();
        assert!(pause.contains(&first.len()));
        assert_eq!((first.len() + second.len(), end), (pcmu.len(), None));
    }
}

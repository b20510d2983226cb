//! Transcribes a recording after its upload, one part in each task.
//!
//! Long audio is cut at a quiet moment, so that no word is split. Each task returns the offset of
//! the next part, which the call passes to the next task. A last task without an offset deletes the
//! audio.

use std::sync::Arc;

use callring_apps::speech::{NO_RECOGNISER, TranscribedPart, TranscriptionJob};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::http::chunks;
use callring_stream::StoredFrame;
use callring_webhooks::RemoteApp;
use callring_webhooks::audio::pcm::RATE;
use callring_webhooks::speech::recogniser::Clip;

use super::recording::track_of;
use crate::engine_files::upload::SavedAudio;
use crate::spool::reader::{Copies, Format, Place};
use crate::stream::Streams;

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

/// Where the audio of a job is.
enum Audio {
    Spooled(Copies, Format),
    Saved(SavedAudio),
}

impl Audio {
    /// Returns the samples from this one on. They exceed [`PART_MAX`] unless the audio ends before.
    async fn read(&self, offset: u64) -> Result<Vec<i16>, BoxError> {
        let (copies, format) = match self {
            Self::Spooled(copies, format) => (copies, *format),
            Self::Saved(saved) => return Ok(saved.read(offset, PART_MAX + 1).await?),
        };

        let end = copies.slots().ok_or("no member has the recording")?.end;
        let first = offset / StoredFrame::SAMPLES as u64;
        let count = (PART_MAX / StoredFrame::SAMPLES + 1) as u64;
        let audio = copies.mix(first..end.min(first + count), format);
        let bytes = chunks::collect(audio.samples(), usize::MAX).await?;
        let samples = bytes.as_chunks().0.iter().copied();
        Ok(samples.map(i16::from_le_bytes).collect())
    }
}

/// Returns the first part of the samples that begin at `offset`, and the start of the next. That is
/// at the start of a frame.
fn cut_part(mut samples: Vec<i16>, offset: u64) -> (Vec<i16>, Option<u64>) {
    if samples.len() <= PART_MAX {
        return (samples, None);
    }

    let starts = (CUT_FROM..CUT_UNTIL).step_by(WINDOW);
    let quietest = starts.min_by_key(|start| loudness(&samples[*start..][..WINDOW]));
    let length = quietest.unwrap_or(CUT_FROM) + WINDOW / 2;
    samples.truncate(length);
    (samples, Some(offset + length as u64))
}

/// Transcribes the job's next part. An error that it returns is already in the node's service
/// errors.
async fn transcribe_part(
    app: &RemoteApp,
    call: CallId,
    job: TranscriptionJob,
    audio: &Audio,
) -> Result<TranscribedPart, String> {
    let offset = job.offset.unwrap_or_default();
    let read = if app.config.speech.has_recogniser() {
        audio.read(offset).await.map_err(|error| error.to_string())
    } else {
        Err(NO_RECOGNISER.to_owned())
    };
    let report = |error: &String| app.errors.report(&app.speech_service(), Some(call), error);
    let (samples, next_offset) = cut_part(read.inspect_err(report)?, offset);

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
pub(crate) async fn run(streams: Arc<Streams>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
    let job: TranscriptionJob = serde_json::from_slice(&run.task.payload)?;
    let app = streams
        .apps
        .app(&job.app)
        .ok_or("no such application on this node")?;
    let mut part = TranscribedPart::default();
    if job.place.is_empty() {
        return Ok(serde_json::to_vec(&part)?);
    }

    let audio = match Place::decode(&job.place).transpose()? {
        Some(place) => {
            let copies = place.find(&streams.spools, run.key, job.number).await;
            let track = track_of(app, &job.name);
            Audio::Spooled(copies, Format { channels: 1, track })
        }
        None => Audio::Saved(SavedAudio::locate(
            &streams.engines,
            &job.place,
            run.key,
            job.number,
        )?),
    };

    match audio {
        audio if job.offset.is_some() => match transcribe_part(app, run.key, job, &audio).await {
            Ok(transcribed) => part = transcribed,
            Err(error) => part.error = Some(error),
        },
        Audio::Spooled(copies, _) => copies.delete_all().await,
        Audio::Saved(saved) => {
            if let Err(error) = saved.delete().await {
                tracing::warn!(key = %run.key, %error, "cannot delete a transcribed recording");
            }
        }
    }

    Ok(serde_json::to_vec(&part)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_audio_is_cut_in_a_pause_and_loses_no_sample() {
        let (mut samples, pause) = (vec![9_000; 200 * SECOND], 113 * SECOND..114 * SECOND);
        samples[pause.clone()].fill(0);

        let (first, next) = cut_part(samples.clone(), 0);
        let next = next.unwrap();
        let (second, end) = cut_part(samples[next as usize..].to_vec(), next);
        assert!(pause.contains(&first.len()));
        assert_eq!(first.len() % StoredFrame::SAMPLES, 0);
        assert_eq!((first.len() + second.len(), end), (samples.len(), None));
    }
}

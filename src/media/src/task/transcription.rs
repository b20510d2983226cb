//! Transcribes a recording, one part in each task.
//!
//! Long audio is cut at a quiet moment, so that no word is split. Each task returns the offset of
//! the next part, which the call passes to the next task. A last task without an offset deletes the
//! audio.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::speech::{NO_RECOGNISER, TranscribedPart, TranscriptionJob};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::http::{Backoff, Retries, chunks};
use callring_stream::StoredFrame;
use callring_webhooks::RemoteApp;
use callring_webhooks::audio::pcm::RATE;
use callring_webhooks::speech::recogniser::Clip;
use tokio::time::sleep;

use super::recording::track_of;
use crate::engine_files::upload::SavedAudio;
use crate::spool::members::Spools;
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
/// For how long the audio of a part is read again while a member that has it does not respond. The
/// call's CDR waits meanwhile.
const MEMBER_WAIT: Duration = Duration::from_secs(30);
const MEMBER_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(2),
};

fn loudness(window: &[i16]) -> usize {
    window
        .iter()
        .map(|sample| usize::from(sample.unsigned_abs()))
        .sum::<usize>()
        / WINDOW
}

/// A recording in the members' spools.
struct SpooledAudio {
    spools: Arc<Spools>,
    place: Place,
    call: CallId,
    number: u32,
    format: Format,
}

impl SpooledAudio {
    async fn find(&self) -> Copies {
        self.place.find(&self.spools, self.call, self.number).await
    }

    async fn read_from(&self, copies: &Copies, offset: u64) -> Result<Vec<i16>, BoxError> {
        let end = copies.slots().ok_or("no member has the recording")?.end;
        let first = offset / StoredFrame::SAMPLES as u64;
        let count = (PART_MAX / StoredFrame::SAMPLES + 1) as u64;
        let audio = copies.mix(first..end.min(first + count), self.format);
        let bytes = chunks::collect(audio.samples(), usize::MAX).await?;
        let samples = bytes.as_chunks().0.iter().copied();
        Ok(samples.map(i16::from_le_bytes).collect())
    }

    /// Finds the copies again after a failure, because their member may just have died. After
    /// [`MEMBER_WAIT`], a part that cannot be reached is silence.
    async fn read(&self, offset: u64) -> Result<Vec<i16>, BoxError> {
        let mut retries = Retries::lasting(MEMBER_WAIT, MEMBER_BACKOFF);
        while let Some(pause) = retries.next_pause(None) {
            let copies = self.find().await;
            if self.place.missing_part(&copies).is_none() {
                let read = self.read_from(&copies, offset).await;
                if read.is_ok() || copies.slots().is_none() {
                    return read;
                }
            }
            sleep(pause).await;
        }

        let copies = self.find().await;
        if let Some(reason) = self.place.missing_part(&copies) {
            tracing::warn!(key = %self.call, reason, "a transcript lacks a part of the audio");
        }
        self.read_from(&copies, offset).await
    }
}

/// Where the audio of a job is.
enum Audio {
    Spooled(SpooledAudio),
    Saved(SavedAudio),
}

impl Audio {
    /// Returns the samples from this one on. They exceed [`PART_MAX`] unless the audio ends before.
    async fn read(&self, offset: u64) -> Result<Vec<i16>, BoxError> {
        match self {
            Self::Spooled(spooled) => spooled.read(offset).await,
            Self::Saved(saved) => Ok(saved.read(offset, PART_MAX + 1).await?),
        }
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
        Some(place) => Audio::Spooled(SpooledAudio {
            spools: streams.spools.clone(),
            place,
            call: run.key,
            number: job.number,
            format: Format {
                channels: 1,
                track: track_of(app, &job.name),
            },
        }),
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
        Audio::Spooled(spooled) => spooled.find().await.delete_all().await,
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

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
use callring_runtime::util::blocking;
use callring_stream::{StoredFrame, speech_only};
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
/// The longest part, in samples.
const PART_MAX: usize = 130 * SECOND;
/// The longest clip that is sent in one request. Whisper reads 30 s at a time.
const CLIP_MAX: usize = 25 * SECOND;
/// The number of samples over which loudness is measured.
const WINDOW: usize = SECOND / 5;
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

/// Returns the length of the first cut of at most `max` samples. Longer audio is cut in a quiet
/// window shortly before that, at the start of a frame.
fn cut_length(samples: &[i16], max: usize) -> usize {
    if samples.len() <= max {
        return samples.len();
    }

    let starts = (max * 3 / 4 / WINDOW..max / WINDOW).map(|window| window * WINDOW);
    let quietest = starts.min_by_key(|start| loudness(&samples[*start..][..WINDOW]));
    quietest.expect("a cut has several windows") + WINDOW / 2
}

/// Returns the speech in the samples, in clips for the recogniser.
fn clips_of(samples: &[i16], language: Option<String>) -> Vec<Clip> {
    let speech = speech_only(samples);
    let mut rest = speech.as_slice();
    let mut clips = Vec::new();
    while !rest.is_empty() {
        // The last clip is not left with a fragment.
        let max = CLIP_MAX.min(rest.len().saturating_sub(CLIP_MAX / 5));
        let length = cut_length(rest, if rest.len() > CLIP_MAX { max } else { CLIP_MAX });
        let (clip, later) = rest.split_at(length);
        clips.push(Clip {
            samples: clip.into(),
            language: language.clone(),
            ..Clip::default()
        });
        rest = later;
    }
    clips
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
    let samples = read.inspect_err(report)?;
    let length = cut_length(&samples, PART_MAX);

    let mut part = TranscribedPart::default();
    part.next_offset = (length < samples.len()).then_some(offset + length as u64);

    let clips = blocking(move || Ok::<_, String>(clips_of(&samples[..length], job.language)));
    let clips = clips.await.inspect_err(report)?;
    let text = app.transcribe_recording_part(call, &clips).await;
    part.text = text.map_err(|error| error.to_string())?;
    Ok(part)
}

/// Runs the task [`TRANSCRIBE`](callring_apps::speech::TRANSCRIBE).
pub(crate) async fn run(streams: Arc<Streams>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
    let job: TranscriptionJob = serde_json::from_slice(&run.task.payload)?;
    let app = &streams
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

        let length = cut_length(&samples, PART_MAX);
        assert!(pause.contains(&length));
        assert_eq!(length % StoredFrame::SAMPLES, 0);
        assert_eq!(
            cut_length(&samples[length..], PART_MAX),
            samples.len() - length
        );
    }
}

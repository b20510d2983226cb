//! The schedule of a test call: what it sends, and when it ends. Times count from the answer.

use std::path::Path;
use std::time::Duration;

use callring_media::prompt::decode_audio;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::util::text_file;
use callring_webhooks::audio::pcm::RATE;

use super::args::{DURATION_MAX, TestCallArgs, Timed};
use crate::tools::ToolError;

/// The time between the starts of two digits.
const DIGIT_INTERVAL: Duration = Duration::from_millis(250);
/// How long the call continues after the last step by default.
const TIME_AFTER_LAST_STEP: Duration = Duration::from_secs(5);
/// How long the call continues after the last step with `--expect-hangup`.
const HANGUP_WAIT: Duration = Duration::from_secs(60);
const FILE_BYTES_MAX: u64 = 256 << 20;

pub(super) enum Action {
    Digit(char),
    Play { path: String, samples: Vec<i16> },
}

pub(super) struct Step {
    pub(super) at: Duration,
    pub(super) action: Action,
}

impl Step {
    fn play(file: &Timed) -> Result<Self, ToolError> {
        let path = file.value.clone();
        let bytes = text_file::read_bytes(Path::new(&path), FILE_BYTES_MAX)?;
        let samples =
            decode_audio(&bytes.into()).map_err(|reason| ToolError(format!("{path}: {reason}")))?;
        Ok(Self {
            at: file.at,
            action: Action::Play { path, samples },
        })
    }

    fn end(&self) -> Duration {
        match &self.action {
            Action::Digit(_) => self.at + DIGIT_INTERVAL,
            Action::Play { samples, .. } => {
                self.at + Duration::from_secs(samples.len() as u64) / RATE
            }
        }
    }
}

pub(super) struct CallScript {
    /// The steps in the order of their times.
    pub(super) steps: Vec<Step>,
    /// The call fails if the callee hangs up before this time.
    pub(super) earliest_end: Duration,
    /// When the caller hangs up.
    pub(super) duration: Duration,
}

impl CallScript {
    /// Reads the audio files and checks that the steps fit into the call.
    pub(super) fn load(args: &TestCallArgs) -> Result<Self, ToolError> {
        let digits = args.digits.iter().flat_map(|digits| {
            digits.value.chars().zip(0..).map(|(digit, index)| Step {
                at: digits.at + DIGIT_INTERVAL * index,
                action: Action::Digit(digit),
            })
        });
        let digits = sort_disjoint("--digits", digits.collect())?;
        let files: Result<_, _> = args.play.iter().map(Step::play).collect();
        let files = sort_disjoint("--play", files?)?;

        // A callee may hang up as soon as the last digit begins.
        let all_sent_at = digits
            .last()
            .map(|step| step.at)
            .max(files.last().map(Step::end));
        let earliest_end = match args.duration {
            Some(duration) if !args.expect_hangup => duration,
            _ => all_sent_at.unwrap_or_default(),
        };

        let mut steps: Vec<Step> = digits.into_iter().chain(files).collect();
        steps.dyn_sort_by_key(|step| step.at);
        let end = steps.iter().map(Step::end).max().unwrap_or_default();
        let linger = if args.expect_hangup {
            HANGUP_WAIT
        } else {
            TIME_AFTER_LAST_STEP
        };
        let duration = args.duration.unwrap_or(end + linger).min(DURATION_MAX);
        if end > duration {
            return Err(ToolError(format!(
                "the digits and files take until {:.2} s, but the call ends at {:.2} s",
                end.as_secs_f64(),
                duration.as_secs_f64()
            )));
        }

        Ok(Self {
            steps,
            earliest_end,
            duration,
        })
    }
}

/// Sorts the steps of one flag, and fails if two overlap.
fn sort_disjoint(flag: &str, mut steps: Vec<Step>) -> Result<Vec<Step>, ToolError> {
    steps.dyn_sort_by_key(|step| step.at);
    match steps.windows(2).find(|pair| pair[1].at < pair[0].end()) {
        Some(pair) => Err(ToolError(format!(
            "two values of {flag} overlap at {:.2} s",
            pair[1].at.as_secs_f64()
        ))),
        None => Ok(steps),
    }
}

//! Callers who speak, their listeners and the transcription of their recordings (SIP.md S12.1).
//! It models `stream/recognition.rs` and `task/transcription.rs` in `src/media/src/`. Times are in
//! ticks.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::media_commands::{DELIVER_RECORDING, RecordingDelivery};
use callring_apps::remote::task_payloads::{DELIVER_EVENT, EventDelivery};
use callring_apps::speech::{SpeechStage, Transcript, TranscriptionJob};
use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use serde_json::{Value, json};

use super::process::Process;
use crate::cluster::env::Env;
use crate::invariants::Invariant;

const SENTENCE: u32 = 15;
const PAUSE: u32 = 10;
/// Shorter packet loss hides no word.
const OUTAGE: u32 = 3;
/// A caller speaks when its listener has waited for this long.
const HESITATION: u32 = 25;
/// The text of a sentence of which no part is missing.
const WHOLE: &str = "whole";
/// A call without faults has a result at least this often.
const TURN_MAX: Duration = Duration::from_secs(15);

/// The recognition of one stream at its host.
pub(super) struct Listener {
    /// The number of its `collect`, or 0.
    pub(super) collect: u32,
    pub(super) stage: SpeechStage,
    received: u32,
    quiet: u32,
    lost: u32,
}

impl Listener {
    pub(super) const fn new(collect: u32, is_replacement: bool) -> Self {
        Self {
            collect,
            stage: if is_replacement {
                SpeechStage::Settling
            } else {
                SpeechStage::Waiting
            },
            received: 0,
            quiet: 0,
            lost: 0,
        }
    }

    /// Handles a tick in which its host is paused.
    pub(super) fn on_stall(&mut self) {
        if !matches!(self.stage, SpeechStage::Done(_)) {
            *self = Self::new(self.collect, true);
        }
    }

    /// Notes whether its host has a network in this tick, and returns whether that is an outage.
    pub(super) fn on_network(&mut self, is_up: bool) -> bool {
        if is_up && self.lost >= OUTAGE {
            *self = Self::new(self.collect, true);
        }
        self.lost = if is_up { 0 } else { self.lost + 1 };
        self.lost >= OUTAGE
    }

    /// `sentence` is what remains of the caller's sentence, if the stream gets its audio.
    pub(super) fn on_tick(&mut self, mut sentence: Option<&mut u32>) {
        if self.collect != 0
            && self.stage == SpeechStage::Waiting
            && self.quiet >= HESITATION
            && let Some(remaining @ 0) = &mut sentence
        {
            **remaining = SENTENCE;
        }

        let has_speech = sentence.is_some_and(|remaining| *remaining > 0);
        self.quiet = if has_speech { 0 } else { self.quiet + 1 };

        match self.stage {
            SpeechStage::Settling if self.quiet >= PAUSE => self.stage = SpeechStage::Waiting,
            SpeechStage::Waiting | SpeechStage::Speaking if has_speech => {
                self.stage = SpeechStage::Speaking;
                self.received += 1;
            }
            SpeechStage::Speaking if self.quiet >= PAUSE => {
                let mut transcript = Transcript::default();
                transcript.text = if self.received == SENTENCE {
                    WHOLE
                } else {
                    "part"
                }
                .into();
                self.stage = SpeechStage::Done(transcript);
            }
            _ => {}
        }
    }
}

/// What the application and the storage of recordings observe.
#[derive(Default)]
pub(super) struct SpeechChecks {
    recognised_at: BTreeMap<CallId, Instant>,
    /// The uploads whose audio is saved.
    saved: BTreeSet<(CallId, u32)>,
    uploaded: BTreeSet<CallId>,
    transcribed: BTreeSet<CallId>,
}

impl SpeechChecks {
    /// Notes an upload, or checks an event.
    pub(super) fn observe(&mut self, env: &mut Env, node: usize, run: &TaskRun) {
        let key = run.key;
        let payload = &run.task.payload;
        if run.task.name == DELIVER_RECORDING {
            let upload = RecordingDelivery::decode(payload).expect("an upload");
            self.saved.insert((key, upload.number));
            self.uploaded.insert(key);
        }

        if run.task.name != DELIVER_EVENT || !env.reaches_endpoints(node) {
            return;
        }

        let delivery: EventDelivery = postcard::from_bytes(payload).expect("an event");
        let event: Value = serde_json::from_str(&delivery.body).expect("JSON");
        let mut is_right = true;
        let exemption = env.checker.split_exemption(key);
        match &*delivery.event {
            "speech" => {
                env.exercise.utterances += 1;
                self.recognised_at.insert(key, env.now);
                is_right = event["text"] == WHOLE;
            }
            "transcribed" => {
                env.exercise.transcripts += 1;
                if event["last"] == true {
                    self.transcribed.insert(key);
                }
                is_right = event["error"].is_null();
            }
            "over" => is_right = self.transcribed.contains(&key) || !self.uploaded.contains(&key),
            _ => {}
        }

        if !is_right {
            let violation = format!(
                "{key:?}: speech is missing at {} {}",
                delivery.event, delivery.n
            );
            env.checker
                .report_unless(exemption, env.now, Invariant::WholeSpeech, violation);
        }
    }

    /// Runs a transcription task. Each upload has two parts.
    pub(super) fn transcribe(&mut self, env: &mut Env, node: usize, run: &TaskRun) {
        let job: TranscriptionJob = serde_json::from_slice(&run.task.payload).expect("a job");
        if let Some(member) = env.nodes.member(node)
            && env.checker.may_be_split(env.now)
        {
            env.checker.on_served(run.key, member);
        }

        let file = (run.key, job.number);
        let result = match job.offset {
            Some(offset) if self.saved.contains(&file) => {
                json!({"text": WHOLE, "next_offset": (offset == 0).then_some(1)})
            }
            Some(_) => json!({"error": "the audio is missing"}),
            None => {
                self.saved.remove(&file);
                json!({})
            }
        };

        let process = Process::at(env, node).expect("the node has an output");
        let at = env.after_us(100..2_000_000);
        process.finish_task(env, at, run, Ok(result.to_string().into()));
    }

    /// Checks that the application still gets the caller's speech.
    pub(super) fn check_progress(&self, key: CallId, now: Instant) -> Result<(), String> {
        match self.recognised_at.get(&key) {
            Some(at) if now < *at + TURN_MAX => Ok(()),
            last => Err(format!("its speech was last recognised at {last:?}")),
        }
    }
}

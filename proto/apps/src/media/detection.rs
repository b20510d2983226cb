//! The messages for machine detection (SIP.md S12.4). It runs in a listen-only stream, whose host
//! reports who has answered the leg.

use serde::{Deserialize, Serialize};

/// Who has answered a dialled leg. The names in JSON are the values of Twilio's `AnsweredBy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AnsweredBy {
    /// A person.
    Human,
    /// A mailbox, whose greeting may still be playing.
    MachineStart,
    /// A mailbox that has played its beep.
    MachineEndBeep,
    /// A mailbox that has fallen silent.
    MachineEndSilence,
    /// A mailbox that has fallen silent after a failure, in which its beep may have been lost.
    MachineEndOther,
    /// A fax.
    Fax,
    /// Nobody has spoken, the time is up, or the detection has failed.
    Unknown,
}

/// How a host detects a machine. Times are in ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DetectionOptions {
    /// Whether the result for a mailbox waits for the end of its greeting.
    pub awaits_message_end: bool,
    /// This much speech is a machine's.
    pub speech_ms: u64,
    /// The pause that ends a person's greeting.
    pub pause_ms: u64,
    /// The silence from the start after which the result is unknown.
    pub silence_ms: u64,
    /// The time after which the result is unknown.
    pub max_ms: u64,
    /// Whether this stream replaces an earlier one, and has missed some of the greeting.
    pub is_renewed: bool,
    /// Whether an earlier stream has found a mailbox.
    pub is_machine: bool,
}

/// The progress of a detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DetectionStage {
    /// A mailbox is playing its greeting.
    Greeting,
    /// The detection has its result.
    Done(AnsweredBy),
}

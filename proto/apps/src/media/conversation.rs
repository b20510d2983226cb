//! The messages for a *conversation* (SIP.md S12.3): a two-way stream whose host exchanges text
//! with the bot. The host recognises the leg's speech, and synthesises the bot's.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The size limit of [`ConversationReport::handoff`].
pub const HANDOFF_MAX: usize = 8 * 1024;

/// A selection of a leg's speech and its digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Inputs {
    /// Neither.
    #[default]
    None,
    /// Only digits.
    Dtmf,
    /// Only speech.
    Speech,
    /// Both.
    Any,
}

impl Inputs {
    /// Returns whether it includes speech.
    #[must_use]
    pub const fn has_speech(self) -> bool {
        matches!(self, Self::Speech | Self::Any)
    }

    /// Returns whether it includes digits.
    #[must_use]
    pub const fn has_digits(self) -> bool {
        matches!(self, Self::Dtmf | Self::Any)
    }
}

/// A kind of `info` message that a bot can request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InfoKind {
    /// The start and the end of each side's speech.
    SpeakerEvents,
    /// The text that has been played.
    TokensPlayed,
}

/// The language tags of a conversation. Without one, the application's default applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Languages {
    /// That of the bot's text.
    pub tts: Option<String>,
    /// That of the leg's speech.
    pub stt: Option<String>,
}

/// How a host conducts a conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConversationOptions {
    /// The fields of the `setup` message that only the call knows.
    pub setup: BTreeMap<String, String>,
    /// The text that is spoken at the first connection. It may be empty.
    pub greeting: String,
    /// The inputs that stop the greeting.
    pub greeting_interrupted_by: Inputs,
    /// The inputs that stop the bot's speech.
    pub interrupted_by: Inputs,
    /// The inputs that are reported during the bot's speech, although they do not stop it.
    pub reported_while_speaking: Inputs,
    /// Whether digits are reported.
    pub reports_digits: bool,
    /// Whether the bot's next turn replaces the speech that is playing.
    pub is_preemptible: bool,
    /// The pause that ends an utterance.
    pub pause_ms: u64,
    /// The expected phrases, with commas between them.
    pub hints: String,
    /// The voice of the languages that `voices` lacks.
    pub voice: Option<String>,
    /// The voices by language tag.
    pub voices: BTreeMap<String, String>,
    /// The `info` messages that the bot gets.
    pub events: Vec<InfoKind>,
    /// What the bot has changed so far, which a new host continues with.
    pub progress: ConversationReport,
}

/// The part of a conversation's state that outlasts its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConversationReport {
    /// The current languages.
    pub languages: Languages,
    /// The data of the bot's `end` message, once it has sent one. It may be empty.
    pub handoff: Option<String>,
}

//! The streams that the application has requested for a party, and its membership of a room.
//!
//! A party can have several streams at once: one main stream, a bot that has followed it into a
//! room, named *listeners* that only receive audio, one for speech recognition and one for
//! machine detection. A [`Slot`] selects one of them. `open_streams` compares them with what their
//! hosts have.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::arguments::{self, DIGITS_MAX, StringList};
use crate::common::{Ms, is_default};
use crate::media::commands::{LineId, StreamSpec, Tracks};
use crate::media::conference::{Participant, RoomChange, RoomState};
use crate::media::conversation::ConversationOptions;
use crate::media::detection::DetectionOptions;

/// The parameter that gives a bot the name of its leg.
pub(super) const LEG_PARAMETER: &str = "callring_leg";
/// How many changes of a room may wait for its host.
const CHANGES_MAX: usize = 16;
/// How many lists of prompts for a room may wait behind the one that its host is sent, and their
/// total size.
const PROMPT_LISTS_MAX: usize = 32;
const PROMPT_BYTES_MAX: usize = 16 * 1024;

/// The place of a stream among those of its party.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// The stream to its bot or its room, or a listen-only stream without a name.
    Main,
    /// The stream to its room, while the party is being dialled.
    Ringing,
    /// The bot that has followed it into its room.
    RoomBot,
    /// The listener with this index.
    Listener(usize),
    /// The listener of a `collect` that takes speech.
    Speech,
    /// The listener that detects a machine.
    Detector,
}

/// A stream that the application has requested for a party. It carries the party's audio to a bot,
/// a speech recogniser or a conference room.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stream {
    /// Identifies this request for a stream within the call. A replacement gets a new number.
    pub(super) number: u32,
    pub(super) spec: StreamSpec,
    /// When it was first sent to its host.
    pub(super) began: Option<Ms>,
    /// Whether it has been without a bot for long enough to play the `hold` prompt.
    pub(super) is_waiting: bool,
    /// The DTMF digits that have not been passed on to its host.
    pub(super) digits: String,
    /// Whether the call is answered when the task that connects to the bot succeeds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_connecting: bool,
    /// Whether the bot has ended it, and only its last audio is left to play.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) has_ended: bool,
    /// Set if it goes to a conference room.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) room: Option<Box<Membership>>,
    /// Identifies it in media requests and in its host's signals. With `None`, it uses the ID of
    /// the party's line on the media engine, which only one stream of a party may do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) id: Option<LineId>,
    /// The name of a listener.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) name: Option<String>,
    /// Set if its host exchanges text with the bot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) conversation: Option<Box<ConversationOptions>>,
    /// Set if its host detects a machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) detection: Option<DetectionOptions>,
}

impl Stream {
    /// Creates the stream of a command for the leg with this name.
    pub(super) fn new(number: u32, command: arguments::Stream, leg: &str) -> Self {
        let mut parameters = command.parameters;
        parameters.insert(LEG_PARAMETER.into(), leg.to_owned());

        Self {
            number,
            spec: StreamSpec {
                urls: command.url.0,
                listen: command.listen,
                parameters,
            },
            began: None,
            is_waiting: false,
            digits: String::new(),
            is_connecting: false,
            has_ended: false,
            room: None,
            id: None,
            name: command.name.map(|name| name.0),
            conversation: command.conversation,
            detection: None,
        }
    }

    /// Creates a stream of what a leg's endpoint sends, which its host analyses itself. `label`
    /// stands in place of a bot's URL.
    pub(super) fn internal_listener(label: &str, number: u32, id: LineId, leg: &str) -> Self {
        let command = arguments::Stream {
            url: StringList(vec![label.to_owned()]),
            listen: Some(Tracks::Inbound),
            ..arguments::Stream::default()
        };
        Self {
            id: Some(id),
            ..Self::new(number, command, leg)
        }
    }

    pub(super) const fn is_two_way(&self) -> bool {
        self.spec.listen.is_none()
    }

    /// Returns whether it goes to the bot that `command` names, and can continue in its place.
    pub(super) fn is_to_bot(&self, command: &arguments::Stream) -> bool {
        let is_running = !self.is_connecting && !self.has_ended;
        let is_bot = self.is_two_way() && self.room.is_none() && command.listen.is_none();
        let has_text = self.conversation.is_some() || command.conversation.is_some();
        let parameters = self
            .spec
            .parameters
            .iter()
            .filter(|(name, _)| *name != LEG_PARAMETER);

        is_running
            && is_bot
            && !has_text
            && self.spec.urls == command.url.0
            && (command.parameters.is_empty() || parameters.eq(&command.parameters))
    }

    /// Returns how `callring why` names it.
    pub(super) fn label(&self, leg: &str) -> String {
        match &self.name {
            Some(name) => format!("the stream {name:?} of {leg}"),
            None => format!("the stream of {leg}"),
        }
    }

    /// Returns for how long it has run.
    pub(super) fn duration(&self, now: Ms) -> Ms {
        self.began.map_or(0, |began| now.saturating_sub(began))
    }

    /// Returns whether its host may send digits to its leg.
    pub(super) fn sends_digits(&self) -> bool {
        self.conversation.is_some() || self.passes_digits()
    }

    /// Returns whether its leg exchanges digits with a room.
    pub(super) fn passes_digits(&self) -> bool {
        self.room
            .as_ref()
            .is_some_and(|membership| membership.participant.passes_digits)
    }

    /// Queues a digit for its bot, or for a room that passes it on.
    pub(super) fn push_digit(&mut self, digit: char) {
        let is_wanted = match self.room {
            Some(_) => self.passes_digits() && self.began.is_some(),
            None => self.is_two_way(),
        };
        if is_wanted && self.digits.len() < DIGITS_MAX.into() {
            self.digits.push(digit);
        }
    }
}

/// The part of a party's stream that concerns its room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Membership {
    pub(super) participant: Participant,
    /// Replaces the `hold` prompt. It is empty for silence.
    pub(super) music: Option<String>,
    /// Whether the room ends when this party leaves.
    #[serde(rename = "ends")]
    pub(super) ends_on_exit: bool,
    /// When the party's bot was added to the room.
    pub(super) bot_began: Ms,
    /// Whether the host has yet to be sent a change.
    pub(super) has_changed: bool,
    /// Set if the party was still being dialled when it got its `conference` command.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) ringing: Option<RingingSeat>,
    /// The lists of prompts after [`Participant::prompt`]. A host takes one at a time.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) later_prompts: VecDeque<(u32, Vec<String>)>,
}

/// The seat that a party has at its room's host while it is still being dialled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RingingSeat {
    /// Identifies its stream.
    pub(super) id: LineId,
    /// Its copy of the room's state. The participant's own stays empty until it enters.
    pub(super) state: RoomState,
}

impl Membership {
    /// Returns the prompt that plays while the party is on hold, and before the conference starts.
    pub(super) fn music(&self, default: Option<&String>) -> Option<String> {
        self.music
            .as_ref()
            .or(default)
            .filter(|name| !name.is_empty())
            .cloned()
    }

    /// Returns whether a change of the room's recording waits for its host.
    pub(super) fn changes_recording(&self) -> bool {
        self.participant
            .changes
            .iter()
            .any(|(_, change)| matches!(change, RoomChange::Recording(_)))
    }

    /// Queues a list of prompts for the room. `number` is unique within the call. Returns false if
    /// too many are waiting.
    pub(super) fn play(&mut self, number: u32, prompts: Vec<String>) -> bool {
        if self.participant.prompt.is_none() {
            self.participant.prompt = Some((number, prompts));
            return true;
        }

        let waiting = self.later_prompts.iter().flat_map(|(_, list)| list);
        let bytes: usize = waiting.chain(&prompts).map(String::len).sum();
        let fits = self.later_prompts.len() < PROMPT_LISTS_MAX && bytes <= PROMPT_BYTES_MAX;
        if fits {
            self.later_prompts.push_back((number, prompts));
        }
        fits
    }

    /// Moves on to the next list of prompts if the host has accepted the current one.
    pub(super) fn on_prompt_accepted(&mut self, accepted: u32) {
        let current = &mut self.participant.prompt;
        if current.take_if(|(number, _)| *number == accepted).is_some() {
            *current = self.later_prompts.pop_front();
            self.has_changed |= current.is_some();
        }
    }

    /// Returns the number of the oldest change or list of prompts that the host has yet to confirm.
    pub(super) fn first_request(&self) -> Option<u32> {
        let change = self.participant.changes.first().map(|(number, _)| *number);
        let prompt = self.participant.prompt.as_ref().map(|(number, _)| *number);
        change.into_iter().chain(prompt).min()
    }

    /// Queues a change of the room for its host. `number` is unique within the call.
    pub(super) fn request(&mut self, number: u32, change: RoomChange) {
        let changes = &mut self.participant.changes;
        if changes.len() == CHANGES_MAX {
            changes.remove(0);
        }

        changes.push((number, change));
        self.has_changed = true;
    }
}

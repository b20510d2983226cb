//! Parses and validates an application's responses and originate requests, independently of any
//! call. `docs/api/exchange.schema.json` describes the same format, and a test keeps the two
//! consistent.
//!
//! Parsing has three stages: serde checks the types, `normalize` replaces shorthands, and `check`
//! tests the constraints between arguments. Checks that need the call, such as whether a leg
//! exists, are in `State::check_commands`. One invalid command makes the whole response invalid.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use callring_app::Callee;
use callring_base::ids::CallId;
use callring_sip::NameAddr;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::arguments::{
    BODY_MAX, DIGITS_MAX, DTMF_DIGITS, Language, Name, Seconds, Stream, StringList, check_pause,
    check_prompt, ensure, is_target, is_uri, join_hints, key,
};
use super::conference_command::ConferenceCommand;
use super::conversation_command::ConversationCommand;
use super::detect_argument::Detect;
use super::display_name::display_name;
use super::enqueue_command::{Enqueue, QUEUE_PREFIX, check_queue_name};
use super::settings::TargetAuthor;
use super::shared::SharedCommand;
use crate::common::{Headers, Ms, is_among};
use crate::media::commands::{DTMF_PREFIX, MediaProfile, SAY_PREFIX, Speech};
use crate::media::speech::HINTS_MAX;

/// The size limit for an application's state, and for the commands of one response.
const BYTES_MAX: usize = 16 * 1024;
/// The maximum number of commands in a response.
const COMMANDS_MAX: usize = 64;
const DISPLAY_NAME_MAX: usize = 256;
/// The range of a recording's silence limit.
const SILENCE_RANGE: RangeInclusive<Ms> = 1_000..=60_000;
const EXPECTED_FROM: &str = r#"from: expected sip:USER@HOST or "NAME" <sip:USER@HOST>"#;

/// The arguments of `dial`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Dial {
    pub(super) to: StringList,
    #[serde(rename = "as")]
    pub(super) name: Option<Name>,
    pub(super) from: Option<String>,
    pub(super) from_name: Option<String>,
    pub(super) ring_s: Option<Seconds>,
    pub(super) join: Option<Name>,
    /// Names the dialled leg, the `join` leg or both. A named leg stays up when the other leg ends.
    #[serde(default)]
    pub(super) keep: StringList,
    #[serde(default)]
    pub(super) early_media: bool,
    /// Whether the dialled leg's answer stops a prompt that the same response plays to the `join`
    /// leg. Otherwise the bridge waits for the end of that prompt.
    pub(super) cut_prompt: Option<bool>,
    #[serde(default)]
    pub(super) headers: Headers,
    pub(super) media: Option<MediaProfile>,
    pub(super) on_lost: Option<OnLost>,
    pub(super) detect: Option<Box<Detect>>,
    /// Whether a `route:` target has matched a route for emergency calls.
    #[serde(skip)]
    pub(super) is_emergency: bool,
    #[serde(skip)]
    pub(super) author: TargetAuthor,
    /// See [`TwimlOutput::queue_note`].
    #[serde(skip)]
    pub(super) queue_note: Option<String>,
}

/// The arguments of `transfer`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Transfer {
    pub(super) to: String,
    #[serde(default)]
    pub(super) headers: Headers,
    #[serde(skip)]
    pub(super) author: TargetAuthor,
}

/// What happens when the server of an answered leg is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum OnLost {
    Hangup,
    Redial,
}

/// The arguments of `collect`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Collect {
    pub(super) max: Option<u8>,
    pub(super) end: Option<String>,
    pub(super) first_s: Option<Seconds>,
    pub(super) next_s: Option<Seconds>,
    #[serde(default)]
    pub(super) secret: bool,
    #[serde(default)]
    pub(super) speech: bool,
    pub(super) digits: Option<bool>,
    pub(super) language: Option<Language>,
    hints: Option<Vec<String>>,
    pub(super) pause_s: Option<Seconds>,
    pub(super) barge_in: Option<bool>,
}

impl Collect {
    /// Returns the hints as a recogniser gets them.
    pub(super) fn hints(&self) -> String {
        join_hints(self.hints.as_deref().unwrap_or_default())
    }

    fn check(&self) -> Result<(), String> {
        let is_max_valid = self.max.is_none_or(|max| (1..=DIGITS_MAX).contains(&max));
        ensure(is_max_valid, "max: expected 1 to 64")?;

        check_pause(self.pause_s)?;
        ensure(self.hints().len() <= HINTS_MAX, "hints: more than 2 KiB")?;

        let speech_arguments = [
            ("digits", self.digits.is_some()),
            ("language", self.language.is_some()),
            ("hints", self.hints.is_some()),
            ("pause_s", self.pause_s.is_some()),
            ("barge_in", self.barge_in.is_some()),
        ];
        match speech_arguments.iter().find(|(_, is_given)| *is_given) {
            Some((name, _)) if !self.speech => Err(format!(r#"{name} requires "speech": true"#)),
            _ => Ok(()),
        }
    }
}

/// The arguments of `record`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    pub(super) name: Option<Name>,
    pub(super) max_s: Option<Seconds>,
    pub(super) silence_s: Option<Seconds>,
    pub(super) end: Option<String>,
    scope: Option<Scope>,
    pub(super) channels: Option<u8>,
    #[serde(default)]
    pub(super) prompts: bool,
    #[serde(default)]
    pub(super) transcribe: bool,
    pub(super) language: Option<Language>,
}

/// Whose audio a recording has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Scope {
    Call,
    Leg,
}

impl Record {
    pub(super) fn name(&self) -> &str {
        self.name.as_ref().map_or("call", |name| &name.0)
    }

    pub(super) fn is_of_leg(&self) -> bool {
        self.scope != Some(Scope::Call)
    }

    fn check(&self) -> Result<(), String> {
        let is_silence_valid = self
            .silence_s
            .is_none_or(|limit| SILENCE_RANGE.contains(&limit.0));
        ensure(is_silence_valid, "silence_s: expected 1 to 60")?;

        let message = r#"language requires "transcribe": true"#;
        ensure(self.transcribe || self.language.is_none(), message)?;

        match self.channels {
            None | Some(1) => Ok(()),
            Some(2) => ensure(self.is_of_leg(), r#"channels: 2 requires "scope": "leg""#),
            _ => Err("channels: expected 1 or 2".to_owned()),
        }
    }
}

/// The arguments of `request`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    pub(super) method: Option<String>,
    #[serde(rename = "type")]
    pub(super) kind: Option<String>,
    pub(super) body: Option<String>,
    #[serde(default)]
    pub(super) headers: Headers,
}

/// The arguments of `join`. In JSON, `keep` is beside the verb.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct Join {
    pub(super) legs: [Name; 2],
    /// Names one or both of `legs`. A named leg stays up when the other leg ends.
    #[serde(skip)]
    pub(super) keep: StringList,
}

/// An activity that `stop` can end selectively.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Activity {
    Play,
    Collect,
    Record,
    Stream,
    Conference,
    Queue,
}

/// The kind of a command, with its arguments. In JSON it is an object with one key.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub(super) enum Verb {
    Ring {},
    Answer {},
    Reject {
        status: Option<u16>,
        #[serde(default)]
        headers: Headers,
    },
    Dial(Dial),
    Collect(Collect),
    Play(StringList),
    /// [`Verb::normalize`] turns `Say` and `Dtmf` into `Play`.
    Say(StringList),
    Dtmf(String),
    Record(Record),
    #[serde(rename = "pause_recording")]
    PauseRecording {
        name: Option<Name>,
    },
    #[serde(rename = "resume_recording")]
    ResumeRecording {
        name: Option<Name>,
    },
    Stream(Stream),
    /// [`Verb::normalize`] turns it into `Stream`.
    Conversation(Box<ConversationCommand>),
    Conference(Box<ConferenceCommand>),
    Enqueue(Box<Enqueue>),
    Stop {
        #[serde(rename = "what")]
        activity: Option<Activity>,
        /// Selects one recording, or one named listen-only stream.
        name: Option<Name>,
    },
    Request(Request),
    Transfer(Transfer),
    Timer(BTreeMap<Name, Option<Seconds>>),
    Tell {
        #[serde(deserialize_with = "key")]
        call: CallId,
        #[serde(default)]
        body: Value,
    },
    Shared(SharedCommand),
    Join(Join),
    Hold {},
    Hangup {},
}

impl Dial {
    /// Returns the name of the queue among the targets, if there is one.
    fn queue(&self) -> Option<&str> {
        self.to
            .0
            .iter()
            .find_map(|to| to.strip_prefix(QUEUE_PREFIX))
    }

    /// Moves a display name from `from` to `from_name`.
    fn normalize(&mut self) -> Result<(), String> {
        let Some(from) = self.from.take_if(|from| from.ends_with('>')) else {
            return Ok(());
        };

        let address = NameAddr::parse(&from).map_err(|_| EXPECTED_FROM)?;
        let uri = address.uri.as_str();
        let is_plain = from.ends_with(&format!("<{uri}>")) && !from.contains(char::is_control);
        ensure(is_plain, EXPECTED_FROM)?;
        self.from = Some(uri.to_owned());

        if let Some(name) = display_name(&from) {
            let is_single = self.from_name.replace(name).is_none();
            ensure(is_single, "from_name: from has a display name already")?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        if let Some(name) = self.queue() {
            check_queue_name(name).map_err(|reason| format!("to: {reason}"))?;
            let is_plain = self.to.0.len() == 1 && self.on_lost.is_none() && self.detect.is_none();
            let message = "to: a queue must be the only target, without on_lost and detect";
            ensure(is_plain, message)?;
        } else {
            let message = "to: expected sip:USER@HOST or registered:USER@DOMAIN or route:NUMBER";
            ensure(self.to.0.iter().all(|to| is_target(to)), message)?;
        }

        let has_user = self.to.0.iter().any(|to| Callee::of(to).is_some());
        let message = "on_lost: redial is for servers, not for registered users";
        ensure(!has_user || self.on_lost != Some(OnLost::Redial), message)?;

        ensure(self.from.as_deref().is_none_or(is_uri), EXPECTED_FROM)?;

        let name = self.from_name.as_deref().unwrap_or_default();
        let is_name = name.len() <= DISPLAY_NAME_MAX && !name.contains(char::is_control);
        let message = "from_name: expected at most 256 bytes without control characters";
        ensure(is_name, message)?;

        self.detect.as_deref().map_or(Ok(()), Detect::check)?;

        let is_joined = self.join.is_some();
        ensure(is_joined || self.keep.0.is_empty(), "keep requires join")?;
        ensure(
            is_joined || self.cut_prompt.is_none(),
            "cut_prompt requires join",
        )
    }

    /// Checks that a leg or a room gets the early media. `later` are the commands that follow.
    fn check_early_media(&self, later: &[Command]) -> Result<(), String> {
        let enters_room = later.iter().any(|command| {
            let is_for_dialled_leg = command.leg.is_some() && command.leg == self.name;
            is_for_dialled_leg && matches!(command.verb, Verb::Conference(_))
        });
        let message = "early_media requires join, or `as` and a later `conference` for that leg";
        ensure(
            !self.early_media || self.join.is_some() || enters_room,
            message,
        )
    }
}

/// Checks that `keep` names only the two legs of a join.
pub(super) fn check_keep(keep: &StringList, legs: [&str; 2]) -> Result<(), String> {
    let [one, other] = legs;
    let message = format!("keep: expected {one:?}, {other:?} or both");
    ensure(keep.0.iter().all(|name| legs.contains(&&**name)), &message)
}

impl Verb {
    /// Like [`Self::legs_to_join`], but empty for a `dial` whose answer stops the prompt. The
    /// bridge waits for a prompt that the same response plays to one of the returned legs.
    /// `cuts_prompts` is the default of `cut_prompt`.
    pub(super) fn legs_to_join_after_prompt(&self, cuts_prompts: bool) -> &[Name] {
        match self {
            Self::Dial(dial) if dial.cut_prompt.unwrap_or(cuts_prompts) => &[],
            _ => self.legs_to_join(),
        }
    }

    /// Returns the existing legs that the command joins.
    pub(super) fn legs_to_join(&self) -> &[Name] {
        match self {
            Self::Dial(dial) => dial.join.as_slice(),
            Self::Join(join) => &join.legs,
            _ => &[],
        }
    }

    /// Replaces shorthands by what they stand for.
    fn normalize(mut self) -> Result<Self, String> {
        if let Self::Conversation(command) = self {
            return command.into_stream().map(Self::Stream);
        }

        let prompts = match &mut self {
            Self::Say(texts) => texts
                .0
                .iter()
                .map(|text| [SAY_PREFIX, text].concat())
                .collect(),
            Self::Dtmf(digits) => vec![[DTMF_PREFIX, digits].concat()],
            Self::Dial(dial) => return dial.normalize().map(|()| self),
            _ => return Ok(self),
        };
        Ok(Self::Play(StringList(prompts)))
    }

    /// Applies the `voice` and `language` beside the verb to its spoken prompts.
    fn apply_voice(&mut self, arguments: VoiceArguments) -> Result<(), String> {
        let voice = parse_optional_name("voice", arguments.voice)?;
        let language = parse_optional_name("language", arguments.language)?;
        if voice.is_empty() && language.is_empty() {
            return Ok(());
        }

        if let Self::Play(prompts) = self {
            for prompt in &mut prompts.0 {
                if prompt.starts_with(SAY_PREFIX) {
                    Speech::append(prompt, &voice, &language);
                }
            }
        }
        Ok(())
    }

    /// Checks the constraints that the types do not express.
    fn check(&self) -> Result<(), String> {
        let check_end = |end: &Option<String>| {
            let are_digits = end
                .as_deref()
                .unwrap_or_default()
                .chars()
                .all(|digit| DTMF_DIGITS.contains(digit));
            ensure(
                are_digits,
                "end: expected DTMF digits (0 to 9, *, #, A to D)",
            )
        };
        let check_size = |bytes| ensure(bytes <= BODY_MAX, "body: more than 4 KiB");

        match self {
            Self::Reject { status, .. } => {
                let is_failure = status.is_none_or(|status| (400..700).contains(&status));
                ensure(is_failure, "status: expected 400 to 699")
            }
            Self::Dial(dial) => dial.check(),
            Self::Stream(stream) => stream.check(),
            Self::Conference(conference) => conference.check(),
            Self::Enqueue(enqueue) => enqueue.check(),
            Self::Collect(collect) => collect.check().and(check_end(&collect.end)),
            Self::Play(prompts) => prompts.0.iter().try_for_each(|prompt| check_prompt(prompt)),
            Self::Record(record) => record.check().and(check_end(&record.end)),
            Self::Stop { activity, name } => {
                let has_names = matches!(activity, Some(Activity::Record | Activity::Stream));
                let message = r#"name requires "what": "record" or "stream""#;
                ensure(name.is_none() || has_names, message)
            }
            Self::Shared(shared) => shared.check(),
            Self::Request(request) => {
                let method = request.method.as_deref();
                let is_supported = matches!(method, None | Some("INFO" | "MESSAGE" | "OPTIONS"));
                ensure(is_supported, "method: expected INFO, MESSAGE or OPTIONS")?;

                let is_type = |kind: &str| kind.contains('/') && !kind.contains(char::is_control);
                let is_valid = request.kind.as_deref().is_none_or(is_type);
                ensure(is_valid, "type: expected a media type such as text/plain")?;

                check_size(request.body.as_ref().map_or(0, String::len))
            }
            Self::Transfer(Transfer { to, headers, .. }) => {
                let has_target = headers
                    .0
                    .iter()
                    .any(|(name, _)| is_among(name, &["Refer-To", "r"]));
                ensure(!has_target, "headers: Refer-To is set from `to`")?;
                ensure(is_uri(to), "to: expected sip:USER@HOST")
            }
            Self::Tell { body, .. } => check_size(body.to_string().len()),
            Self::Join(Join { legs, keep }) => {
                ensure(legs[0] != legs[1], "expected two different legs")?;
                check_keep(keep, [&legs[0].0, &legs[1].0])
            }
            _ => Ok(()),
        }
    }
}

/// The unparsed `voice` and `language` beside a `say` or `play`.
#[derive(Default)]
struct VoiceArguments {
    voice: Option<Value>,
    language: Option<Value>,
}

/// Parses the name in the argument `key`. The result is empty if that is absent or null.
fn parse_optional_name(key: &str, value: Option<Value>) -> Result<String, String> {
    let name: Option<Name> = serde_json::from_value(value.unwrap_or_default())
        .map_err(|error| format!("{key}: {error}"))?;
    Ok(name.map(|name| name.0).unwrap_or_default())
}

/// One entry of the `do` list.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) verb: Verb,
    /// The target leg, given either beside the verb or among its arguments.
    pub(super) leg: Option<Name>,
}

/// Parses a verb and its arguments. An error names the argument.
fn parse_verb(command: Value) -> Result<Verb, String> {
    serde_path_to_error::deserialize(command).map_err(|error| {
        let path = error.path().to_string();
        let reason = error.inner().to_string();
        // Name the argument, unless the message already does.
        match path.split_once('.') {
            Some((_, field))
                if !reason.starts_with(field) && !reason.starts_with("unknown field") =>
            {
                format!("{field}: {reason}")
            }
            _ => reason,
        }
    })
}

impl Command {
    fn parse(command: Value) -> Result<Self, String> {
        const EXPECTED_COMMAND: &str = r#"expected one command, like {"hangup": {}}"#;

        let Value::Object(mut command) = command else {
            return Err(EXPECTED_COMMAND.to_owned());
        };

        // Remove the fields that may stand beside the verb, so that only the verb remains.
        let mut leg = command.remove("leg");
        let keep = if command.contains_key("join") {
            command.remove("keep")
        } else {
            None
        };
        let mut voice = VoiceArguments::default();
        if command.contains_key("say") || command.contains_key("play") {
            voice.voice = command.remove("voice");
            voice.language = command.remove("language");
        }
        ensure(command.len() == 1, EXPECTED_COMMAND)?;

        let (verb, arguments) = command.iter_mut().next().ok_or(EXPECTED_COMMAND)?;
        let name = verb.clone();

        if matches!(&*name, "dial" | "timer" | "tell" | "shared" | "join") {
            ensure(leg.is_none(), &format!("{name} takes no leg"))?;
        } else if let Value::Object(arguments) = arguments {
            leg = arguments.remove("leg").or(leg);
        }

        // Serde's messages name Rust types, which mean nothing to the application's author.
        let describe = |reason: String| {
            let reason = reason.replace("struct variant", "an object: {}");
            let reason = reason.replace("unknown variant", "unknown name");
            format!("{name}: {reason}")
        };
        let leg = serde_json::from_value(leg.unwrap_or_default())
            .map_err(|error| describe(error.to_string()))?;

        let mut verb: Verb = parse_verb(command.into()).map_err(describe)?;

        if let (Verb::Join(join), Some(keep)) = (&mut verb, keep) {
            join.keep =
                serde_json::from_value(keep).map_err(|error| format!("join: keep: {error}"))?;
        }

        let with_verb_name = |reason: String| format!("{name}: {reason}");
        let mut verb = verb.normalize().map_err(with_verb_name)?;
        verb.check().map_err(with_verb_name)?;
        verb.apply_voice(voice).map_err(with_verb_name)?;

        Ok(Self { verb, leg })
    }
}

/// Parses a `do` list.
pub(super) fn parse_commands(json: &str) -> Result<Vec<Command>, String> {
    ensure(json.len() <= BYTES_MAX, "do: more than 16 KiB")?;
    let list: Vec<Value> = serde_json::from_str(json).map_err(|_| "do: expected a list")?;
    ensure(list.len() <= COMMANDS_MAX, "do: more than 64 commands")?;

    let commands = list
        .into_iter()
        .enumerate()
        .map(|(index, command)| {
            Command::parse(command).map_err(|reason| format!("do[{index}]: {reason}"))
        })
        .collect::<Result<Vec<_>, _>>()?;

    for (index, command) in commands.iter().enumerate() {
        if let Verb::Dial(dial) = &command.verb {
            dial.check_early_media(&commands[index + 1..])
                .map_err(|reason| format!("do[{index}]: dial: {reason}"))?;
        }
    }
    Ok(commands)
}

/// Validates a JSON `do` list as far as is possible without a call.
///
/// # Errors
/// A message that names the invalid command and what was expected.
pub fn check_commands(json: &str) -> Result<(), String> {
    parse_commands(json).map(drop)
}

/// A JSON object with unparsed values.
type RawFields<'a> = BTreeMap<String, &'a RawValue>;

/// The state and version that an application stores. In an update, `None` keeps the current value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AppState {
    /// The JSON as the application sent it.
    state: Option<String>,
    pub(super) version: Option<String>,
}

impl AppState {
    pub(super) fn json(&self) -> &str {
        self.state.as_deref().unwrap_or("{}")
    }

    pub(super) fn apply(&mut self, update: Self) {
        self.state = update.state.or(self.state.take());
        self.version = update.version.or(self.version.take());
    }

    /// Removes the state and the version from `fields`. The TwiML interpreter limits its state
    /// itself.
    fn take(fields: &mut RawFields<'_>, is_twiml: bool) -> Result<Self, String> {
        let state = fields.remove("state").map(RawValue::get);
        let fits = state.is_none_or(|state| state.len() <= BYTES_MAX);
        ensure(fits || is_twiml, "state: more than 16 KiB")?;

        let version = fields.remove("version").map_or("null", RawValue::get);
        let version: Option<Name> =
            serde_json::from_str(version).map_err(|_| r#"version: expected a string, like "2""#)?;

        Ok(Self {
            state: state.map(str::to_owned),
            version: version.map(|name| name.0),
        })
    }
}

/// What the interpreter of TwiML returns beside the state and the commands.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TwimlOutput {
    /// The payloads of [`SEND_CALLBACK`](super::task_payloads::SEND_CALLBACK).
    pub(super) callbacks: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The `StreamSid` of the response's `stream` command.
    pub(super) stream_sid: Option<String>,
    /// The fields of the `setup` message of the response's `conversation` command.
    pub(super) conversation_setup: BTreeMap<String, String>,
    /// The name of a leg that is being dialled, and whose ringback and early media are played to
    /// its conference room.
    pub(super) early_media: Option<String>,
    /// The name of a recording that the response pauses. The pause is cut from the recording,
    /// instead of being filled with silence.
    pub(super) skipped_pause: Option<String>,
    /// Whether the targets of the response's commands are from a [`TargetAuthor::ApiClient`].
    pub(super) has_client_targets: bool,
    /// Whether the response hangs up the call after its `fallback` commands.
    pub(super) ends_fallback: bool,
    /// A text for the caller that the response's `dial` of a queue gets. That caller's call then
    /// bridges the two only at a `join`.
    pub(super) queue_note: Option<String>,
}

/// Why the response of an application is not accepted.
#[derive(Debug)]
pub(super) enum ResponseError {
    NotAnObject,
    /// It is a JSON object, but violates the protocol for this reason.
    Invalid(String),
}

/// An application's response to an event.
#[derive(Debug, Default)]
pub(super) struct AppResponse {
    pub(super) update: AppState,
    pub(super) commands: Vec<Command>,
    pub(super) twiml: TwimlOutput,
}

impl AppResponse {
    /// Parses a response. An empty one changes nothing.
    pub(super) fn parse(text: &str, is_twiml: bool) -> Result<Self, ResponseError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }

        let fields = serde_json::from_str(text).map_err(|_| ResponseError::NotAnObject)?;
        Self::of(fields, is_twiml).map_err(ResponseError::Invalid)
    }

    fn of(mut fields: RawFields<'_>, is_twiml: bool) -> Result<Self, String> {
        let update = AppState::take(&mut fields, is_twiml)?;

        let twiml = if is_twiml && let Some(json) = fields.remove("twiml") {
            serde_json::from_str(json.get()).unwrap_or_else(|error| {
                tracing::error!(%error, "ignoring invalid output of the TwiML interpreter");
                TwimlOutput::default()
            })
        } else {
            TwimlOutput::default()
        };

        let commands = match fields.remove("do").map(RawValue::get) {
            None | Some("null") => Vec::new(),
            Some(list) => parse_commands(list)?,
        };

        // A response may also have `call`, `id` and `n`, with which a worker identifies the event
        // that it responds to. They are ignored here.
        let is_unknown_field = |name: &&String| !matches!(name.as_str(), "call" | "id" | "n");
        match fields.keys().find(is_unknown_field) {
            Some(name) => Err(format!(
                "{name}: unknown field; expected state, do or version"
            )),
            None => Ok(Self {
                update,
                commands,
                twiml,
            }),
        }
    }
}

/// How long a call waits for its trunk unless its request has `wait_s`, and the limit of that.
const WAIT_MAX: Ms = 86_400_000;

/// A request to originate a call: its first `dial` and its initial state.
#[derive(Debug)]
pub(super) struct OriginateRequest {
    pub(super) update: AppState,
    pub(super) dial: Dial,
    /// How long the call may wait for its trunk.
    pub(super) wait: Ms,
}

impl OriginateRequest {
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let describe = |error: serde_json::Error| error.to_string();
        let mut fields: RawFields<'_> = serde_json::from_slice(json).map_err(describe)?;
        let update = AppState::take(&mut fields, false)?;
        fields.remove("app");

        let wait = fields.remove("wait_s").map_or("null", RawValue::get);
        let wait = serde_json::from_str::<Option<Seconds>>(wait).ok();
        let wait = wait.map(|seconds| seconds.map_or(WAIT_MAX, |seconds| seconds.0));
        let wait = wait.filter(|wait| *wait <= WAIT_MAX);
        let wait = wait.ok_or("wait_s: expected 0 to 86400")?;

        let bytes: usize = fields.values().map(|value| value.get().len()).sum();
        let message = "the request is larger than 16 KiB, not counting state";
        ensure(bytes <= BYTES_MAX, message)?;

        let mut rest = Map::new();
        for (name, value) in fields {
            rest.insert(name, serde_json::from_str(value.get()).map_err(describe)?);
        }

        // An error may list the fields of `dial`, which differ from those of a request.
        let mut dial: Dial = serde_json::from_value(rest.into())
            .map_err(|error| describe(error).replace(", `join`,", ", `wait_s`, `state`, `app`,"))?;
        dial.normalize()?;

        ensure(dial.join.is_none(), "join: the call has no other leg")?;
        ensure(dial.queue().is_none(), "to: a call cannot begin at a queue")?;
        dial.check_early_media(&[])?;
        dial.check()?;

        Ok(Self { update, dial, wait })
    }
}

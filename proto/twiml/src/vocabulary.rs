//! The elements and attributes of TwiML that callring supports, and the check of a parsed document
//! against them.
//!
//! As at Twilio, an unknown attribute or an invalid value is a warning, and the default applies. An
//! unknown, misplaced or incomplete element is a warning too, and is skipped. An element that
//! Twilio would run and callring cannot is an error, unless it would only run in the background.

use std::ops::RangeInclusive;

use crate::document::Element;

/// The name of each element, the names of its children, and its attributes, separated by spaces.
/// An attribute is `NAME` for any text, `NAME=A|B` for a choice, `NAME=MIN..MAX` for a number, and
/// `NAME?` for a boolean.
const ELEMENTS: &[(&str, &str, &str)] = &[
    (
        "Response",
        "Say Play Pause Gather Record Dial Redirect Hangup Reject Refer Connect Start Stop \
         Enqueue Leave",
        "xmlns",
    ),
    ("Say", "", "loop=0..1000 voice language"),
    ("Play", "", "loop=0..1000 digits"),
    ("Pause", "", "length=0..14400"),
    (
        "Gather",
        "Say Play Pause",
        "action method=GET|POST timeout=0..3600 finishOnKey numDigits=1..64 input actionOnEmptyResult? \
         speechTimeout language hints bargeIn? speechModel enhanced? profanityFilter=false",
    ),
    (
        "Record",
        "",
        "action method=GET|POST timeout=0..3600 finishOnKey maxLength=1..14400 playBeep? trim=do-not-trim \
         transcribe? transcribeCallback recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent",
    ),
    (
        "Dial",
        "Number Sip Client Conference Queue",
        "action method=GET|POST timeout=1..600 timeLimit=1..86400 callerId answerOnBridge? hangupOnStar? sequential? \
         record=do-not-record|false|true|record-from-answer|record-from-ringing|record-from-answer-dual|record-from-ringing-dual \
         trim=do-not-trim recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent \
         recordingTrack=both|inbound|outbound",
    ),
    (
        "Number",
        "",
        "sendDigits url method=GET|POST statusCallback statusCallbackMethod=GET|POST statusCallbackEvent \
         machineDetection=Enable|DetectMessageEnd machineDetectionTimeout=1..600 machineDetectionSpeechThreshold=1..60000 \
         machineDetectionSpeechEndThreshold=1..60000 machineDetectionSilenceTimeout=1..60000 \
         amdStatusCallback amdStatusCallbackMethod=GET|POST",
    ),
    (
        "Sip",
        "",
        "url method=GET|POST statusCallback statusCallbackMethod=GET|POST statusCallbackEvent \
         machineDetection=Enable|DetectMessageEnd machineDetectionTimeout=1..600 machineDetectionSpeechThreshold=1..60000 \
         machineDetectionSpeechEndThreshold=1..60000 machineDetectionSilenceTimeout=1..60000 \
         amdStatusCallback amdStatusCallbackMethod=GET|POST",
    ),
    (
        "Client",
        "Identity Parameter",
        "url method=GET|POST statusCallback statusCallbackMethod=GET|POST statusCallbackEvent",
    ),
    ("Identity", "", ""),
    (
        "Conference",
        "",
        "muted? beep=true|false|onEnter|onExit startConferenceOnEnter? endConferenceOnExit? waitUrl waitMethod=GET|POST \
         maxParticipants=2..250 record=do-not-record|false|true|record-from-start coach participantLabel \
         trim=do-not-trim statusCallback statusCallbackMethod=GET|POST statusCallbackEvent \
         recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent",
    ),
    ("Queue", "", "url method=GET|POST"),
    (
        "Enqueue",
        "",
        "action method=GET|POST waitUrl waitUrlMethod=GET|POST maxQueueSize=1..5000",
    ),
    ("Leave", "", ""),
    ("Redirect", "", "method=GET|POST"),
    ("Hangup", "", ""),
    ("Reject", "", "reason=rejected|busy"),
    ("Refer", "Sip", "action method=GET|POST"),
    (
        "Connect",
        "Stream ConversationRelay",
        "action method=GET|POST",
    ),
    ("Start", "Stream Recording", ""),
    ("Stop", "Stream Recording", ""),
    (
        "Recording",
        "",
        "name channels=mono|dual track=both|inbound|outbound trim=do-not-trim \
         recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent",
    ),
    // The attributes from `ttsProvider` on tune Twilio's providers, and have no effect.
    (
        "ConversationRelay",
        "Parameter Language",
        "url welcomeGreeting language ttsLanguage transcriptionLanguage voice hints speechTimeout events debug \
         interruptible=none|dtmf|speech|any|true|false welcomeGreetingInterruptible=none|dtmf|speech|any|true|false \
         reportInputDuringAgentSpeech=none|dtmf|speech|any|true|false dtmfDetection? preemptible? \
         partialPrompts=false profanityFilter=false ttsProvider transcriptionProvider speechModel interruptSensitivity \
         elevenlabsTextNormalization deepgramSmartFormat ignoreBackchannel eotThreshold applicationReconnect",
    ),
    (
        "Language",
        "",
        "code voice ttsProvider transcriptionProvider speechModel",
    ),
    (
        "Stream",
        "Parameter",
        "url name track=inbound_track|outbound_track|both_tracks statusCallback statusCallbackMethod=GET|POST",
    ),
    ("Parameter", "", "name value"),
];
/// The elements of TwiML that callring lacks.
const UNSUPPORTED: &str = "Application Assistant Autopilot Conversation Echo Pay Room Sim Sms \
                           VirtualAgent WhatsApp";
/// Those that it lacks and skips, because Twilio runs them beside the call.
const UNSUPPORTED_IN_BACKGROUND: &str = "Siprec Transcription";
/// The elements whose text has a meaning.
const WITH_TEXT: &str =
    "Say Play Dial Number Sip Client Identity Conference Redirect Enqueue Queue";
/// The maximum number of targets of one `Dial`.
const NOUNS_MAX: usize = 10;
/// The longest name of a conference.
pub(crate) const ROOM_CHARS_MAX: usize = 128;

fn is_among(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Returns whether the text has 1 to 64 bytes and no control characters.
fn is_short_printable(text: &str) -> bool {
    (1..=64).contains(&text.len()) && !text.contains(char::is_control)
}

pub(crate) fn is_dtmf(text: &str) -> bool {
    text.chars().all(|key| "0123456789*#ABCDwW".contains(key))
}

/// The values that an attribute may have.
enum ValueRule<'a> {
    Text,
    /// One of these words, which are separated by `|`.
    Choice(&'a str),
    Number(RangeInclusive<u64>),
}

impl<'a> ValueRule<'a> {
    /// Finds the rule of the attribute `name` among an element's attributes in [`ELEMENTS`].
    fn find(attribute_rules: &'a str, name: &str) -> Option<Self> {
        let suffix = attribute_rules
            .split_whitespace()
            .filter_map(|attribute| attribute.strip_prefix(name))
            .find(|rest| rest.is_empty() || rest.starts_with(['=', '?']))?;

        let values = match suffix {
            "" => return Some(Self::Text),
            "?" => "true|false",
            _ => &suffix[1..],
        };
        if let Some((min, max)) = values.split_once("..")
            && let (Ok(min), Ok(max)) = (min.parse(), max.parse())
        {
            return Some(Self::Number(min..=max));
        }
        Some(Self::Choice(values))
    }
}

/// Checks an attribute against its element's `attribute_rules` from [`ELEMENTS`]. Returns the value
/// in its normal form, or why it is ignored.
fn check_value(attribute_rules: &str, name: &str, value: &str) -> Result<String, String> {
    match ValueRule::find(attribute_rules, name).ok_or("is not supported")? {
        ValueRule::Text => match name {
            "voice" | "language" if !is_short_printable(value) => {
                Err("must be 1 to 64 bytes".to_owned())
            }
            "digits" | "sendDigits" if !is_dtmf(value) => {
                Err("may have only 0 to 9, *, #, A to D, w and W".to_owned())
            }
            _ => Ok(value.to_owned()),
        },
        ValueRule::Choice(choices) => {
            let is_chosen = |choice: &&str| choice.eq_ignore_ascii_case(value.trim());
            match choices.split('|').find(is_chosen) {
                Some(choice) => Ok(choice.to_owned()),
                None => Err(format!("must be {}", choices.replace('|', " or "))),
            }
        }
        ValueRule::Number(range) => match value.trim().parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(number.to_string()),
            _ => Err(format!("must be {} to {}", range.start(), range.end())),
        },
    }
}

/// Returns why an element must be skipped although its attributes and children have been checked,
/// or `None` if it can run.
fn skip_reason(element: &Element) -> Option<&'static str> {
    let has_text = !element.text.is_empty();
    Some(match &*element.name {
        "Play" if !has_text && element.get("digits").is_none() => "needs a URL or digits",
        "Number" | "Sip" | "Client" | "Conference" | "Queue" if !has_text => "is empty",
        "Sip" if !element.text.starts_with("sip:") && !element.text.starts_with("sips:") => {
            "needs a SIP URI"
        }
        "Conference" if element.text.chars().count() > ROOM_CHARS_MAX => {
            "needs a name of at most 128 characters"
        }
        "Refer" if element.children.is_empty() => "needs a <Sip>",
        "Connect" | "Start" | "Stop" if element.children.is_empty() => "has no noun that can run",
        "Parameter" if element.get("name").is_none() => "needs a `name`",
        _ => return None,
    })
}

/// Removes a verb's surplus nouns, each with a warning. A `Dial` has one `Conference`, one `Queue`
/// or up to [`NOUNS_MAX`] other nouns, and `Refer` and `Connect` have one.
fn limit_nouns(verb: &mut Element, warnings: &mut Vec<String>) {
    let stands_alone = |noun: &Element| matches!(&*noun.name, "Conference" | "Queue");
    let limit = match &*verb.name {
        "Dial" if verb.children.is_empty() => {
            return warnings.push(verb.diagnostic("it has no target"));
        }
        "Dial" if !stands_alone(&verb.children[0]) => NOUNS_MAX,
        "Dial" | "Refer" | "Connect" => 1,
        _ => return,
    };

    let mut count = 0;
    verb.children.retain(|noun| {
        let fits = count < limit && (count == 0 || !stands_alone(noun));
        if fits {
            count += 1;
        } else {
            warnings.push(noun.diagnostic("its verb has too many nouns; skipping it"));
        }
        fits
    });
}

/// Returns the attribute or child with which an `Enqueue` or a `Queue` refers to TaskRouter.
fn task_router_part(element: &Element) -> Option<&'static str> {
    let has = |attribute| element.get(attribute).is_some_and(|sid| !sid.is_empty());
    match &*element.name {
        "Enqueue" if has("workflowSid") => Some("`workflowSid`"),
        "Enqueue" if element.children.iter().any(|child| child.name == "Task") => Some("<Task>"),
        "Queue" if has("reservationSid") => Some("`reservationSid`"),
        _ => None,
    }
}

/// Checks the children of an element, which may have those in `allowed`, and removes the invalid.
fn check_children(
    element: &mut Element,
    allowed: &str,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    for mut child in std::mem::take(&mut element.children) {
        let start = format!("line {}: <{}>", child.line, child.name);
        if is_among(UNSUPPORTED, &child.name) {
            return Err(format!("{start} is not supported"));
        }
        if let Some(part) = task_router_part(&child) {
            return Err(format!(
                "{start} with {part} needs TaskRouter, which is not supported"
            ));
        }
        if is_among(UNSUPPORTED_IN_BACKGROUND, &child.name) {
            warnings.push(format!("{start} is not supported, and is skipped"));
            continue;
        }
        if !is_among(allowed, &child.name) {
            warnings.push(format!(
                "{start} is not valid in <{}>, and is skipped",
                element.name
            ));
            continue;
        }

        check(&mut child, warnings)?;
        match skip_reason(&child) {
            Some(fault) => warnings.push(format!("{start} {fault}, and is skipped")),
            None => element.children.push(child),
        }
    }
    Ok(())
}

/// Checks an element and its children, and removes what is ignored.
pub(crate) fn check(element: &mut Element, warnings: &mut Vec<String>) -> Result<(), String> {
    let line = element.line;
    let found = ELEMENTS.iter().find(|(name, ..)| *name == element.name);
    let &(name, children, attribute_rules) =
        found.ok_or_else(|| element.diagnostic("it is not supported"))?;

    element.attributes.retain(|attribute, value| {
        match check_value(attribute_rules, attribute, value) {
            Ok(valid) => {
                *value = valid;
                true
            }
            Err(reason) => {
                warnings.push(format!(
                    "line {line}: `{attribute}` of <{name}> {reason}, and is ignored"
                ));
                false
            }
        }
    });

    let is_space = |letter: char| letter.is_whitespace() || letter.is_control();
    let words = element.text.split(is_space).filter(|word| !word.is_empty());
    element.text = Vec::from_iter(words).join(" ");
    if !is_among(WITH_TEXT, name) && !element.text.is_empty() {
        element.text.clear();
        warnings.push(format!("line {line}: the text in <{name}> is ignored"));
    }

    check_children(element, children, warnings)?;

    // `<Dial>123</Dial>` is short for `<Dial><Number>123</Number></Dial>`.
    if name == "Dial" && !element.text.is_empty() {
        let number = Element::new("Number", &std::mem::take(&mut element.text));
        element.children.insert(0, Element { line, ..number });
    }

    // A `Client` can give its name in an `Identity` child.
    if let Some(identity) = element
        .children
        .iter()
        .find(|child| child.name == "Identity")
    {
        element.text = identity.text.clone();
    }

    limit_nouns(element, warnings);
    Ok(())
}

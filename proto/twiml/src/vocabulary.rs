//! The elements and attributes of TwiML that callring supports.
//!
//! As at Twilio, an unknown attribute or an invalid value is a warning, and the default applies. An
//! element that cannot be run is an error.

use crate::document::Element;

/// Each element, its children, and its attributes. An attribute is `NAME` for any text, `NAME=A|B`
/// for a choice, `NAME=MIN..MAX` for a number, and `NAME?` for a boolean. Each line of an element
/// that is continued has the same name.
const ELEMENTS: &[(&str, &str, &str)] = &[
    (
        "Response",
        "Say Play Pause Gather Record Dial Redirect Hangup Reject Refer Connect Start Stop",
        "xmlns",
    ),
    ("Say", "", "loop=0..1000 voice language"),
    ("Play", "", "loop=0..1000 digits"),
    ("Pause", "", "length=0..14400"),
    (
        "Gather",
        "Say Play Pause",
        "action method=GET|POST timeout=0..3600 finishOnKey numDigits=1..64 input actionOnEmptyResult?",
    ),
    (
        "Record",
        "",
        "action method=GET|POST timeout=0..3600 finishOnKey maxLength=1..14400 playBeep? trim=do-not-trim \
         transcribe=false recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent",
    ),
    (
        "Dial",
        "Number Sip Client Conference",
        "action method=GET|POST timeout=1..600 timeLimit=1..86400 callerId answerOnBridge? hangupOnStar? sequential? \
         record=do-not-record|false|true|record-from-answer|record-from-ringing|record-from-answer-dual|record-from-ringing-dual \
         trim=do-not-trim recordingStatusCallback recordingStatusCallbackMethod=GET|POST recordingStatusCallbackEvent",
    ),
    (
        "Number",
        "",
        "sendDigits url method=GET|POST statusCallback statusCallbackMethod=GET|POST statusCallbackEvent",
    ),
    (
        "Sip",
        "",
        "url method=GET|POST statusCallback statusCallbackMethod=GET|POST statusCallbackEvent",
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
    ("Redirect", "", "method=GET|POST"),
    ("Hangup", "", ""),
    ("Reject", "", "reason=rejected|busy"),
    ("Refer", "Sip", "action method=GET|POST"),
    ("Connect", "Stream", "action method=GET|POST"),
    ("Start", "Stream", ""),
    ("Stop", "Stream", ""),
    (
        "Stream",
        "Parameter",
        "url name track=inbound_track|outbound_track|both_tracks statusCallback statusCallbackMethod=GET|POST",
    ),
    ("Parameter", "", "name value"),
];
/// The elements whose text has a meaning.
const WITH_TEXT: &str = "Say Play Dial Number Sip Client Identity Conference Redirect";
/// The most targets of one `Dial`.
const NOUNS_MAX: usize = 10;

fn is_among(list: &str, name: &str) -> bool {
    list.split(' ').any(|one| one == name)
}

fn is_name(text: &str) -> bool {
    (1..=64).contains(&text.len()) && !text.contains(char::is_control)
}

/// Returns the value in its normal form, or why it is ignored.
fn check_value(known: &str, name: &str, value: &str) -> Result<String, String> {
    let mut rules = known
        .split_whitespace()
        .filter_map(|one| one.strip_prefix(name));
    let rule = rules.find(|rest| rest.is_empty() || rest.starts_with(['=', '?']));
    let choices = match rule.ok_or("is not supported")? {
        "" if matches!(name, "voice" | "language") && !is_name(value) => {
            return Err("must be 1 to 64 bytes".to_owned());
        }
        "" => return Ok(value.to_owned()),
        "?" => "true|false",
        rule => &rule[1..],
    };
    let value = value.trim();
    let range = choices
        .split_once("..")
        .and_then(|(min, max)| Some(min.parse().ok()?..=max.parse().ok()?));
    let found = match range {
        Some(range) => value
            .parse::<u64>()
            .ok()
            .filter(|one| range.contains(one))
            .map(|one| one.to_string()),
        None => choices
            .split('|')
            .find(|one| one.eq_ignore_ascii_case(value))
            .map(str::to_owned),
    };
    found.ok_or_else(|| {
        format!(
            "must be {}",
            choices.replace('|', " or ").replace("..", " to ")
        )
    })
}

/// Returns what is wrong with an element whose parts are valid.
fn fault(element: &Element) -> Option<&'static str> {
    let (count, has_text) = (element.children.len(), !element.text.is_empty());
    let has_room = element.children.iter().any(|one| one.name == "Conference");
    let is_dtmf = |text: &str| text.chars().all(|one| "0123456789*#ABCDwW".contains(one));
    let lacks_url = |one: &Element| {
        !one.get("url")
            .is_some_and(|url| url.starts_with("ws://") || url.starts_with("wss://"))
    };
    let mut digits = ["digits", "sendDigits"]
        .into_iter()
        .filter_map(|name| element.get(name));
    Some(match &*element.name {
        _ if !digits.all(is_dtmf) => "may send only 0 to 9, *, #, A to D, w and W",
        "Play" if !has_text && element.get("digits").is_none() => "needs a URL or digits",
        "Gather"
            if element
                .get("input")
                .is_some_and(|input| !input.contains("dtmf")) =>
        {
            "needs dtmf in `input`: there is no speech recognition"
        }
        "Dial" if count == 0 => "needs a target",
        "Dial" if has_room && count > 1 => "with <Conference> can have no other target",
        "Dial" if count > NOUNS_MAX => "can have at most 10 targets",
        "Number" | "Sip" | "Client" | "Conference" if !has_text => "is empty",
        "Sip" if !element.text.starts_with("sip:") && !element.text.starts_with("sips:") => {
            "needs a SIP URI"
        }
        "Conference" if element.text.len() > 64 => "needs a name of at most 64 bytes",
        "Refer" if count != 1 => "needs one <Sip>",
        "Connect" | "Start" | "Stop" if count != 1 => "needs one <Stream>",
        "Connect" | "Start" if element.children.iter().any(lacks_url) => {
            "needs a <Stream> with a wss:// `url`"
        }
        "Parameter" if element.get("name").is_none() => "needs a `name`",
        _ => return None,
    })
}

/// Checks an element and its children, and removes what is ignored.
pub(crate) fn check(element: &mut Element, warnings: &mut Vec<String>) -> Result<(), String> {
    let (line, name) = (element.line, &*element.name);
    let found = ELEMENTS.iter().find(|(known, ..)| *known == name);
    let (_, children, known) = found.ok_or(format!("line {line}: <{name}> is not supported"))?;
    element.attributes.retain(
        |attribute, value| match check_value(known, attribute, value) {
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
        },
    );
    if element
        .attributes
        .get("input")
        .is_some_and(|input| input.contains("speech"))
    {
        warnings.push(format!(
            "line {line}: <{name}> collects only digits, and no speech"
        ));
    }
    let words = element
        .text
        .split(|one: char| one.is_whitespace() || one.is_control());
    element.text = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    if !is_among(WITH_TEXT, name) && !std::mem::take(&mut element.text).is_empty() {
        warnings.push(format!("line {line}: the text in <{name}> is ignored"));
    }
    for child in &mut element.children {
        if !is_among(children, &child.name) {
            return Err(format!(
                "line {}: <{}> is not supported in <{name}>",
                child.line, child.name
            ));
        }
        check(child, warnings)?;
    }
    if name == "Dial" && !element.text.is_empty() {
        let number = Element::new("Number", &std::mem::take(&mut element.text));
        element.children.insert(0, Element { line, ..number });
    }
    if let Some(identity) = element.children.iter().find(|one| one.name == "Identity") {
        element.text = identity.text.clone();
    }
    fault(element).map_or(Ok(()), |fault| {
        Err(format!("line {line}: <{name}> {fault}"))
    })
}

//! The legs of a call: the incoming one, `Dial` with its callees, and `Refer`.

use serde_json::{Map, Value, json};
use url::form_urlencoded;

use crate::document::Element;
use crate::interpreter::{Interpreter, Settings};
use crate::recording::OUTBOUND_API;
use crate::requests::WithoutAction;
use crate::session::{Activity, Callback, Dialling, Fetch, Leg, Program};
use crate::sid::{FIRST_LEG, LEGS_MAX, RecordingName, leg_name};
use crate::webhook::{Params, Target, params};

/// The host of a caller ID that is only a number. A route replaces it with its target's host.
const NO_HOST: &str = "callring.invalid";
/// The characters with which a user name could add a password, a host, parameters or headers.
const URI_DELIMITERS: [char; 4] = [':', '@', ';', '?'];
/// For how long `hangupOnStar` waits for a digit, in seconds.
const STAR_WAIT: u64 = 86_400;
/// The default `timeLimit` of a `Dial`, in seconds.
const TIME_LIMIT_DEFAULT: u64 = 14_400;

/// Returns how Twilio names the party with this URI: by its number, or else by the URI.
fn party(settings: &Settings, uri: &str) -> String {
    let has_user = uri.contains('@') || uri.starts_with("tel:");
    if has_user
        && let Some((_, rest)) = uri.split_once(':')
        && let Some(user) = rest.split(['@', ';']).next()
        && let Some(number) = settings.number(&user.replace("%2B", "+").replace("%2b", "+"))
    {
        return number;
    }

    uri.to_owned()
}

/// Returns the URI that presents a caller ID.
pub(crate) fn caller_uri(settings: &Settings, id: &str) -> Result<String, String> {
    let user = settings
        .number(id)
        .unwrap_or_else(|| id.trim_start_matches("client:").to_owned());
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "+-_.".contains(character);

    match id.split_once(':') {
        Some(("sip" | "sips", _)) if is_uri(id) && !id.contains('?') => Ok(id.to_owned()),
        Some(("client", _)) if user.chars().all(is_plain) => Ok(format!(
            "sip:{user}@{}",
            settings.domain.as_deref().unwrap_or(NO_HOST)
        )),
        None if !user.is_empty() && user.chars().all(is_plain) => {
            Ok(format!("sip:{user}@{NO_HOST}"))
        }
        _ => Err(format!(
            "the caller ID {id:?} is not a number, a client or a SIP URI without headers"
        )),
    }
}

fn is_uri(text: &str) -> bool {
    text.chars()
        .all(|character| character.is_ascii_graphic() && !"<>\"".contains(character))
}

/// Returns whether a header has only an application's own data.
fn is_custom_header(name: &str) -> bool {
    name.starts_with("x-") || name.starts_with("X-") || name.eq_ignore_ascii_case("user-to-user")
}

/// Returns the text before a `?`, and the decoded pairs after it. A `+` is not a space.
fn split_query(text: &str) -> (&str, Params) {
    let (start, query) = text.split_once('?').unwrap_or((text, ""));
    let query = query.replace('+', "%2B");
    let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
    (start, pairs.collect())
}

/// What a noun dials.
pub(crate) struct Destination {
    /// The value of `To` in its requests.
    pub(crate) name: String,
    /// The `to` and `headers` of a `dial` command.
    pub(crate) target: String,
    pub(crate) headers: Map<String, Value>,
}

impl Destination {
    fn number(settings: &Settings, text: &str) -> Result<Self, String> {
        let name = settings
            .number(text)
            .ok_or_else(|| format!("{text:?} is not a number"))?;
        Ok(Self {
            target: format!("route:{name}"),
            name,
            headers: Map::new(),
        })
    }

    /// Each parameter becomes an `X-` header.
    fn client(settings: &Settings, user: &str, parameters: Params) -> Result<Self, String> {
        let domain = settings
            .domain
            .as_ref()
            .ok_or("a client needs a [registrar] with `domains`")?;
        if user.is_empty() || !is_uri(user) || user.contains(URI_DELIMITERS) {
            return Err(format!("{user:?} is not the name of a client"));
        }

        let header = |(name, value)| (format!("X-{name}"), Value::String(value));
        Ok(Self {
            name: format!("client:{user}"),
            target: format!("registered:{user}@{domain}"),
            headers: parameters.into_iter().map(header).collect(),
        })
    }

    /// Reads a SIP URI with optional headers after a `?`.
    fn sip(text: &str) -> Result<Self, String> {
        let (uri, headers) = split_query(text);
        if !is_uri(uri) {
            return Err(format!("{uri:?} is not a SIP URI"));
        }

        let header = |(name, value)| (name, Value::String(value));
        Ok(Self {
            name: uri.to_owned(),
            target: uri.to_owned(),
            headers: headers.into_iter().map(header).collect(),
        })
    }

    /// Reads the REST API's `To`: a number, `client:NAME` or a SIP URI.
    pub(crate) fn parse(settings: &Settings, text: &str) -> Result<Self, String> {
        let destination = match text.split_once(':') {
            Some(("sip" | "sips", _)) => Self::sip(text)?,
            Some(("client", rest)) => {
                let (user, parameters) = split_query(rest);
                Self::client(settings, user, parameters)?
            }
            _ => {
                Self::number(settings, text).map_err(|reason| reason + ", a client or a SIP URI")?
            }
        };

        // The text selects its own kind, and a visitor may have typed it in place of a number.
        match destination
            .headers
            .keys()
            .find(|name| !is_custom_header(name))
        {
            Some(name) => Err(format!("{name:?} is not an X- header or User-to-User")),
            None => Ok(destination),
        }
    }

    /// Reads a noun. Its name selects the kind, whatever its text looks like.
    pub(crate) fn of(settings: &Settings, noun: &Element) -> Result<Self, String> {
        match &*noun.name {
            "Sip" => Self::sip(&noun.text),
            "Client" => {
                let parameters = noun
                    .parameters()
                    .into_iter()
                    .map(|(name, value)| (name.into(), value.into()))
                    .collect();
                Self::client(settings, &noun.text, parameters)
            }
            _ => Self::number(settings, &noun.text),
        }
    }
}

/// Returns a verb that sends these DTMF digits.
pub(crate) fn play_digits(digits: &str) -> Element {
    Element::new("Play", "").with_attribute("digits", digits)
}

/// Returns a verb that continues with the document at `target`.
pub(crate) fn redirect_to(target: &Target) -> Element {
    Element::new("Redirect", &target.url).with_attribute("method", target.method())
}

/// Returns a header's name as Twilio spells it, with a capital at the start of each word.
fn capitalise(name: &str) -> String {
    let mut capitalised = String::new();
    let mut starts_word = true;
    for character in name.chars() {
        capitalised.push(if starts_word {
            character.to_ascii_uppercase()
        } else {
            character
        });
        starts_word = character == '-';
    }

    capitalised.replace("-To-User", "-to-User")
}

/// Returns the parameters that only an incoming call has.
fn details(settings: &Settings, event: &Value) -> Params {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let diversion = event["headers"]["diversion"]
        .as_str()
        .and_then(|header| header.split(['<', '>']).nth(1));
    let known = [
        ("CallerName", text(&event["from_name"])),
        ("ForwardedFrom", diversion.map(|uri| party(settings, uri))),
        ("SipCallId", text(&event["call_id"])),
    ];
    let mut all: Params = known
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();

    for (name, value) in event["headers"].as_object().into_iter().flatten() {
        if is_custom_header(name)
            && let Some(value) = text(value)
        {
            all.push((format!("SipHeader_{}", capitalise(name)), value));
        }
    }
    all
}

impl Interpreter<'_> {
    pub(crate) fn on_incoming(&mut self) {
        let settings = self.settings;
        let [from, uri, to] = ["from", "uri", "to"].map(|field| party(settings, self.text(field)));

        // A trunk may put its account's name into the Request-URI, and the number into To.
        let rank = |text: &str| {
            (
                settings.own_number(text).is_some(),
                settings.number(text).is_some(),
            )
        };
        let to = if rank(&to) > rank(&uri) { to } else { uri };

        let (voice, fallback, status) = match settings.own_number(&to) {
            Some(own) => (&own.voice, &own.fallback, &own.status),
            None => (&settings.voice, &settings.fallback, &settings.status),
        };

        *self.leg(FIRST_LEG) = Leg {
            from,
            to: settings
                .own_number(&to)
                .map_or(to, |own| own.number.clone()),
            caller_id: self.text("from").to_owned(),
            direction: "inbound".to_owned(),
            status: "ringing".to_owned(),
            details: details(settings, self.event),
            created_at: self.now,
            fallback: fallback.clone(),
            callback: status.clone().map(|target| Callback {
                target,
                events: "completed".to_owned(),
            }),
            ..Leg::default()
        };

        // The record gets the leg first, so that the handler finds its call in the REST API.
        self.defer(FIRST_LEG, Activity::Fetch(Fetch::of(voice.clone())));
    }

    /// Returns the leg's `Dial`, if it is running one.
    fn dialling(&mut self, name: &str) -> Option<&mut Dialling> {
        match &mut self.session.legs.get_mut(name)?.activity {
            Activity::Dial(dialling) => Some(dialling),
            _ => None,
        }
    }

    /// Returns the leg that a noun dials, and the arguments of its `dial` command.
    fn callee(
        &mut self,
        name: &str,
        verb: &Element,
        noun: &Element,
    ) -> Result<(Leg, Value), String> {
        let destination = Destination::of(self.settings, noun)?;
        let given = verb.get("callerId").filter(|id| !id.is_empty());
        let from = given.map(|id| caller_uri(self.settings, id)).transpose()?;

        let url = self.target(name, noun, "url", "method")?;
        let digits = noun.get("sendDigits").map(play_digits);
        let verbs = digits
            .into_iter()
            .chain(url.as_ref().map(redirect_to))
            .collect();
        let callback = self.callback(name, noun, "statusCallback", "completed");

        let created_at = self.now;
        let given = given.map(|id| self.settings.number(id).unwrap_or_else(|| id.to_owned()));

        let parent = self.leg(name);
        let leg = Leg {
            from: given.unwrap_or(parent.from.clone()),
            to: destination.name,
            caller_id: from.unwrap_or(parent.caller_id.clone()),
            direction: "outbound-dial".to_owned(),
            created_at,
            parent: Some(name.to_owned()),
            is_callee: true,
            program: Program {
                url: parent.program.url.clone(),
                verbs,
            },
            callback,
            ..Leg::default()
        };

        let ring_s = verb.number("timeout").unwrap_or(30);
        let arguments =
            json!({"to": destination.target, "headers": destination.headers, "ring_s": ring_s});
        Ok((leg, arguments))
    }

    pub(crate) fn start_dial(&mut self, name: &str, verb: Element) -> Result<(), String> {
        self.action(name, &verb)?;

        if verb
            .get("record")
            .is_some_and(|mode| mode.starts_with("record") || mode == "true")
        {
            self.check_recording(name, &verb)?;
        }

        let given = verb.get("callerId").filter(|id| !id.is_empty());
        if let Some(Err(reason)) = given.map(|id| caller_uri(self.settings, id)) {
            self.warn(verb.fault(&reason));
            self.fail_dial(name, &verb);
            return Ok(());
        }

        let has_verbs = |noun: &Element| {
            noun.get("sendDigits").is_some() || noun.get("url").is_some_and(|url| !url.is_empty())
        };
        let is_screened = verb.children.iter().any(has_verbs);

        if !verb.flag("answerOnBridge", false) && self.leg(name).answered_at.is_none() {
            self.command_for(name, "answer", json!({}));
            self.on_answer(name);
        }

        self.leg(name).activity = Activity::Dial(Dialling {
            verb,
            is_screened,
            bridged: None,
            recording: None,
        });

        if is_screened {
            self.play_ringback(name);
        }
        self.dial_next(name);
        Ok(())
    }

    /// Ends a `Dial` that has nothing to dial.
    pub(crate) fn fail_dial(&mut self, name: &str, verb: &Element) {
        // This command makes the next verb wait for an event of its own.
        self.set_timer(&format!("limit {name}"), None);
        let more = params([("DialCallStatus", "failed"), ("DialBridged", "false")]);
        self.finish_verb(name, verb, more, WithoutAction::NextVerb);
    }

    /// Covers the wait for a callee that is not joined to the caller while it rings.
    pub(crate) fn play_ringback(&mut self, name: &str) {
        let is_screened = self
            .dialling(name)
            .is_some_and(|dialling| dialling.is_screened);
        let is_needed = is_screened && self.text("why") != "failed";
        match self.leg(name).answered_at {
            _ if !is_needed => {}
            Some(_) => self.command_for(name, "play", json!("tone:ringing")),
            None => self.command_for(name, "ring", json!({})),
        }
    }

    /// Dials the remaining nouns, or with `sequential` the first. Returns false if there is none,
    /// or if one is invalid.
    fn dial_next(&mut self, name: &str) -> bool {
        let Some(dialling) = self.dialling(name) else {
            return false;
        };

        let remaining = dialling.verb.children.len();
        let count = if dialling.verb.flag("sequential", false) {
            remaining.min(1)
        } else {
            remaining
        };
        let nouns = Vec::from_iter(dialling.verb.children.drain(..count));
        let verb = dialling.verb.clone();
        let is_screened = dialling.is_screened;

        for noun in &nouns {
            let Ok((leg, mut dial)) = self.callee(name, &verb, noun) else {
                return false;
            };
            self.session.dialled = self.session.dialled % LEGS_MAX + 1;
            let callee = leg_name(self.session.dialled);

            dial["as"] = json!(callee);
            // The caller's own leg also passes on its name and its privacy.
            let parent = self.leg(name);
            if is_screened || parent.direction != "inbound" || leg.caller_id != parent.caller_id {
                dial["from"] =
                    json!(Some(&leg.caller_id).filter(|id| is_uri(id) && id.contains(':')));
            }

            if !is_screened {
                dial["join"] = json!(name);
                dial["keep"] = json!(name);
                dial["early_media"] = json!(parent.answered_at.is_none());
            }

            self.command(json!({"dial": dial}));
            self.note(name, &format!("dialled {} as {callee}", leg.to));
            *self.leg(&callee) = leg;
            self.report(&callee, "initiated", "initiated", Vec::new());
        }

        !nouns.is_empty()
    }

    pub(crate) fn on_answered(&mut self, name: &str) {
        self.on_answer(name);
        if let Some(options) = self.leg(name).on_answer.take() {
            self.set_timer(&format!("end {name}"), options.number("timeLimit"));
            if let Err(reason) = self.record_call(name, &options, OUTBOUND_API) {
                self.warn(reason);
            }
        }

        // A callee without verbs has been bridged, even if it has hung up since.
        match self.leg(name) {
            leg if leg.room.is_some() => self.watch_room(name),
            leg if leg.is_redirected => {
                let verbs = std::mem::take(&mut leg.program.verbs);
                self.replace_verbs(name, verbs.into());
            }
            leg if leg.is_callee && leg.program.verbs.is_empty() => self.bridge(name),
            _ => self.run(name),
        }
    }

    /// Bridges a callee that has answered and has run its own verbs.
    pub(crate) fn bridge(&mut self, callee: &str) {
        let name = &self.leg(callee).parent.clone().unwrap_or_default();
        let Some(dialling) = self
            .dialling(name)
            .filter(|dialling| dialling.bridged.is_none())
        else {
            return self.hang_up(callee);
        };

        dialling.bridged = Some(callee.to_owned());
        let Dialling {
            verb, is_screened, ..
        } = dialling.clone();

        if is_screened {
            self.command_for(name, "stop", json!({"what": "play"}));
            self.command(json!({"join": [name, callee], "keep": name}));
        }
        for other in self.session.callees(name) {
            if other != callee {
                self.hang_up(&other);
            }
        }

        self.leg(callee).activity = Activity::Passive;
        self.on_answer(name);
        self.leg(name).requests = 0;
        self.watch_dial(name, &verb);

        let recording = self.record_call(name, &verb, "DialVerb").ok().flatten();
        if let Some(dialling) = self.dialling(name) {
            dialling.recording = recording;
        }
    }

    /// Starts `timeLimit` and `hangupOnStar`.
    pub(crate) fn watch_dial(&mut self, name: &str, verb: &Element) {
        let limit = verb.number("timeLimit").unwrap_or(TIME_LIMIT_DEFAULT);
        self.set_timer(&format!("limit {name}"), Some(limit));
        self.await_star(name, verb);
    }

    /// Collects the next digit, if the `Dial` has `hangupOnStar`.
    pub(crate) fn await_star(&mut self, name: &str, verb: &Element) {
        if verb.flag("hangupOnStar", false) {
            self.command_for(name, "collect", json!({"max": 1, "first_s": STAR_WAIT}));
        }
    }

    /// Ends what [`Self::watch_dial`] has started.
    pub(crate) fn unwatch_dial(&mut self, name: &str, verb: &Element) {
        self.set_timer(&format!("limit {name}"), None);
        if verb.flag("hangupOnStar", false) {
            self.command_for(name, "stop", json!({"what": "collect"}));
        }
    }

    pub(crate) fn on_dial_digit(&mut self, name: &str) {
        match self.text("digits") {
            _ if self.leg(name).room.is_none() && self.dialling(name).is_none() => {}
            "*" => self.end_dial(name),
            _ => self.command_for(name, "collect", json!({"max": 1, "first_s": STAR_WAIT})),
        }
    }

    /// Hangs up the callees or leaves the room, which then ends the `Dial`.
    pub(crate) fn end_dial(&mut self, name: &str) {
        if self.leg(name).room.is_some() {
            self.command_for(name, "stop", json!({"what": "conference"}));
        }
        for callee in self.session.callees(name) {
            self.hang_up(&callee);
        }
    }

    /// Ends what the `Dial` has started besides its legs, and returns it.
    pub(crate) fn stop_dial(&mut self, name: &str) -> Option<Dialling> {
        let dialling = self.dialling(name)?.clone();
        for callee in self.session.callees(name) {
            self.leg(&callee).is_callee = false;
            self.hang_up(&callee);
        }

        self.unwatch_dial(name, &dialling.verb);
        if dialling.is_screened {
            self.command_for(name, "stop", json!({"what": "play"}));
        }
        if let Some(recording) = &dialling.recording
            && self.is_present(name)
        {
            self.command_for(name, "stop", json!({"what": "record", "name": recording}));
        }
        Some(dialling)
    }

    /// Ends the leg's `Dial` with the outcome of this callee.
    fn finish_dial(&mut self, name: &str, callee: &str) {
        let Some(dialling) = self.stop_dial(name) else {
            return;
        };

        let now = self.now;
        let is_bridged = dialling.bridged.as_deref() == Some(callee);
        let sid = self.sid(callee);
        let leg = self.leg(callee);

        let status = match &*leg.status {
            _ if is_bridged => "completed",
            // The callee has declined in its own document.
            "completed" => "no-answer",
            status if leg.ended_at.is_some() => status,
            _ => "canceled",
        };
        let has_rung = status == "no-answer" && now >= leg.created_at + 1_000;

        let mut more = params([
            ("DialCallSid", &sid),
            ("DialCallStatus", status),
            ("DialBridged", &is_bridged.to_string()),
        ]);
        if is_bridged {
            more.push(("DialCallDuration".into(), leg.duration(now).to_string()));
        }
        if let Some(recording) = dialling.recording.as_deref().and_then(RecordingName::parse) {
            more.extend(self.recording_params(&recording.sid));
        }

        if has_rung {
            self.leg(name).requests = 0;
        }
        self.finish_verb(name, &dialling.verb, more, WithoutAction::NextVerb);
    }

    /// Handles the end of a leg during its `Dial`.
    pub(crate) fn abandon_dial(&mut self, name: &str) {
        let bridged = self
            .dialling(name)
            .and_then(|dialling| dialling.bridged.clone());
        if let Some(callee) = bridged.or(self.session.callees(name).pop()) {
            self.finish_dial(name, &callee);
        }
    }

    /// Handles a leg that has ended, or that no longer belongs to its `Dial`.
    pub(crate) fn on_callee_ended(&mut self, callee: &str) {
        let leg = self.leg(callee);
        let Some(name) = &leg.parent.clone() else {
            return;
        };
        if !leg.is_callee {
            return;
        }
        leg.is_callee = false;

        let Some(dialling) = self.dialling(name) else {
            return;
        };
        let is_over = match dialling.bridged.clone() {
            Some(bridged) => bridged == callee,
            None if !self.session.callees(name).is_empty() => false,
            None if !self.is_present(name) => true,
            None => !self.dial_next(name),
        };

        if is_over {
            self.finish_dial(name, callee);
        }
    }

    pub(crate) fn start_refer(&mut self, name: &str, verb: Element) -> Result<(), String> {
        self.action(name, &verb)?;
        let destination = Destination::of(self.settings, &verb.children[0])?;

        self.command_for(name, "answer", json!({}));
        self.command_for(
            name,
            "transfer",
            json!({"to": destination.target, "headers": destination.headers}),
        );

        self.on_answer(name);
        self.leg(name).activity = Activity::Await(verb);
        Ok(())
    }

    pub(crate) fn on_referred(&mut self, name: &str, verb: &Element) {
        let code = self.event["status"].as_u64();
        let status = match code {
            Some(200..300) => "in-progress",
            Some(486 | 600 | 603) => "busy",
            Some(408 | 480) => "no-answer",
            Some(487) => "canceled",
            _ => "failed",
        };

        let mut more = params([("ReferCallStatus", status)]);
        more.extend(code.map(|code| ("NotifySipResponseCode".to_owned(), code.to_string())));
        self.finish_verb(name, verb, more, WithoutAction::NextVerb);
    }
}

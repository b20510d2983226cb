//! Handles one event: finds the verb that it ends, requests documents and starts the next verbs.

use callring_apps::remote::check_commands;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::dial::Destination;
use crate::document::{Element, parse};
use crate::rest::resource;
use crate::session::{Activity, Callback, Fetch, Leg, Program, Session};
use crate::sid::{FIRST_LEG, call_sid, digest, leg_number};
use crate::webhook::{Effect, Params, Queued, Reply, Request, Target, date, params};

/// The most HTTP redirects of one request, and the most documents in a row that take no time.
const REDIRECTS_MAX: u8 = 10;
const REQUESTS_MAX: u8 = 30;
/// The size limit of a call's state, which leaves room for its legs and callbacks in the record.
const STATE_MAX: usize = 32 * 1024;
/// The most legs that are kept after their end.
const ENDED_MAX: usize = 10;
const WARNINGS_MAX: usize = 8;
/// Twilio's error codes.
const RETRIEVAL_FAILED: u16 = 11_200;
const TOO_MANY_REDIRECTS: u16 = 11_215;
const PARSE_FAILED: u16 = 12_100;
pub(crate) const INVALID_VERB: u16 = 12_200;

/// The settings of a TwiML application.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Its name.
    pub name: String,
    /// Its `AccountSid`.
    pub account_sid: String,
    /// The first document of an incoming call.
    pub voice: Target,
    /// The document that replaces one that has failed.
    pub fallback: Option<Target>,
    /// The status callback of incoming calls.
    pub status: Option<Target>,
    /// The URL at which applications reach the REST API.
    pub api_url: String,
    /// The domain of the users that `Client` dials.
    pub domain: Option<String>,
    /// Whether recordings and ended calls can be stored.
    pub has_storage: bool,
}

/// The handling of one event.
pub struct Interpreter<'a> {
    pub(crate) settings: &'a Settings,
    /// A hash that only the cluster can compute.
    pub(crate) keyed_hash: &'a (dyn Fn(&str) -> u64 + Sync),
    pub(crate) event: &'a Value,
    pub(crate) now: u64,
    pub(crate) session: Session,
    commands: Vec<Value>,
    effects: Vec<Effect>,
    notes: Vec<String>,
    warnings: Vec<String>,
    /// The leg whose request is to be sent now.
    fetching: Option<(String, Fetch)>,
    has_fetched: bool,
    failure: Option<String>,
}

impl<'a> Interpreter<'a> {
    /// Handles an event, as a webhook application gets it, at `now` ms since the Unix epoch.
    #[must_use]
    pub fn new(
        settings: &'a Settings,
        keyed_hash: &'a (dyn Fn(&str) -> u64 + Sync),
        event: &'a Value,
        now: u64,
    ) -> Self {
        let session = Session::deserialize(&event["state"])
            .map_err(|error| format!("invalid state: {error}"));
        let failure = session
            .as_ref()
            .err()
            .cloned()
            .or(event["refused"].as_str().map(str::to_owned));
        let mut session = session.unwrap_or_default();
        let mut this = Self {
            settings,
            keyed_hash,
            event,
            now,
            warnings: std::mem::take(&mut session.warnings),
            session,
            commands: Vec::new(),
            effects: Vec::new(),
            notes: Vec::new(),
            fetching: None,
            has_fetched: false,
            failure,
        };
        if this.failure.is_none() {
            this.on_event();
        }
        this
    }

    /// Returns the request whose result [`Self::on_reply`] needs, if there is one, and its
    /// idempotency token. Two sides of a partition that continue from the same verb compute the
    /// same token.
    #[must_use]
    pub fn request(&self) -> Option<(Request, String)> {
        let (leg, fetch) = self.fetching.as_ref()?;
        let (number, url) = (
            self.session.legs.get(leg)?.fetches,
            digest(&fetch.target.url),
        );
        let token = format!("{}-{number}-{url:016x}", self.sid(leg));
        Some((
            self.request_of(leg, &fetch.target, fetch.params.clone()),
            token,
        ))
    }

    /// Returns the response to the event. Its field `twiml` has `callbacks`, `notes` and
    /// `warnings`.
    ///
    /// # Errors
    /// Why the call needs its `fallback` commands.
    pub fn finish(mut self) -> Result<String, String> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        let state = serde_json::to_string(&self.session).map_err(|error| error.to_string())?;
        if self.has_fetched && state.len() > STATE_MAX {
            return Err("the documents and cookies of the call's legs exceed 32 KiB".to_owned());
        }
        let omitted = self
            .warnings
            .drain(WARNINGS_MAX.min(self.warnings.len())..)
            .count();
        self.warnings
            .extend((omitted > 0).then(|| format!("{omitted} more warnings")));
        let (id, app, at) = (self.text("id"), &self.settings.name, self.now);
        let queue = |(index, effect)| {
            json!(Queued {
                app: app.clone(),
                token: format!("{id}-{index}"),
                at,
                effect
            })
            .to_string()
        };
        let callbacks = Vec::from_iter(self.effects.into_iter().enumerate().map(queue));
        let twiml = json!({"callbacks": callbacks, "notes": self.notes, "warnings": self.warnings});
        Ok(format!(
            r#"{{"state":{state},"do":{},"twiml":{twiml}}}"#,
            Value::from(self.commands)
        ))
    }

    pub(crate) fn text(&self, field: &str) -> &'a str {
        self.event[field].as_str().unwrap_or_default()
    }

    pub(crate) fn leg(&mut self, name: &str) -> &mut Leg {
        self.session.legs.entry(name.to_owned()).or_default()
    }

    pub(crate) fn sid(&self, leg: &str) -> String {
        call_sid(self.text("call"), leg_number(leg))
    }

    /// Returns whether the leg still exists. Its last events arrive after its end.
    pub(crate) fn is_present(&self, leg: &str) -> bool {
        self.event["legs"].get(leg).is_some()
    }

    pub(crate) fn command(&mut self, command: Value) {
        self.commands.push(command);
    }

    pub(crate) fn command_for(&mut self, leg: &str, verb: &str, arguments: Value) {
        self.command(json!({verb: arguments, "leg": leg}));
    }

    pub(crate) fn set_timer(&mut self, name: &str, seconds: Option<u64>) {
        self.command(json!({"timer": {name: seconds}}));
    }

    pub(crate) fn note(&mut self, leg: &str, text: &str) {
        self.notes.push(format!("{leg}: {text}"));
    }

    pub(crate) fn warn(&mut self, text: String) {
        self.warnings.push(text);
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Builds a request with the leg's parameters, which `more` extends and overrides.
    pub(crate) fn request_of(&self, name: &str, target: &Target, more: Params) -> Request {
        let leg = self.session.legs.get(name);
        let mut all = leg.map_or_else(Vec::new, |leg| {
            leg.params(&self.settings.account_sid, self.text("call"), name)
        });
        all.retain(|(name, _)| more.iter().all(|(other, _)| other != name));
        all.extend(more);
        Request {
            target: target.clone(),
            params: all,
            cookie: self.session.cookies.header(&target.url, self.now),
        }
    }

    /// Resolves the URL in an attribute. `method` is the attribute with its method.
    pub(crate) fn target(
        &mut self,
        leg: &str,
        element: &Element,
        [url, method]: [&str; 2],
    ) -> Result<Option<Target>, String> {
        let (base, is_get) = (
            &self.leg(leg).program.url,
            element.get(method) == Some("GET"),
        );
        let resolve = |url| Target::resolve(base, url, is_get);
        let target = element
            .get(url)
            .filter(|one| !one.is_empty())
            .map(resolve)
            .transpose();
        target.map_err(|reason| format!("`{url}`: {reason}"))
    }

    /// Reads the attributes `NAME`, `NAMEMethod` and `NAMEEvent`.
    pub(crate) fn callback(
        &mut self,
        leg: &str,
        element: &Element,
        name: &str,
        default: &str,
    ) -> Result<Option<Callback>, String> {
        let target = self.target(leg, element, [name, &format!("{name}Method")])?;
        let events = element
            .get(&format!("{name}Event"))
            .unwrap_or(default)
            .to_owned();
        Ok(target.map(|target| Callback { target, events }))
    }

    /// Changes a leg's status, and reports that as `event` if its callback wants it.
    pub(crate) fn report(&mut self, name: &str, status: &str, event: &str, mut more: Params) {
        let now = self.now;
        let leg = self.leg(name);
        status.clone_into(&mut leg.status);
        if let Some(callback) = leg.callback.clone().filter(|one| one.wants(event)) {
            let sequence = &leg.sequence.to_string();
            leg.sequence += 1;
            let source = ("CallbackSource", "call-progress-events");
            more.extend(params([
                source,
                ("SequenceNumber", sequence),
                ("Timestamp", &date(now)),
            ]));
            self.effect(Effect::Callback(self.request_of(
                name,
                &callback.target,
                more,
            )));
        }
    }

    /// Notes that a leg is answered, or that a command answers it.
    pub(crate) fn on_answer(&mut self, name: &str) {
        if self.leg(name).answered_at.is_none() {
            self.leg(name).answered_at = Some(self.now);
            self.report(name, "in-progress", "answered", Vec::new());
        }
    }

    fn on_event(&mut self) {
        let (kind, name) = (self.text("event"), self.text("leg"));
        if self
            .session
            .legs
            .get(FIRST_LEG)
            .is_some_and(|leg| leg.status == "queued")
        {
            self.report(FIRST_LEG, "initiated", "initiated", Vec::new());
        }
        match kind {
            "incoming" => return self.on_incoming(),
            "timer" => return self.on_timer(self.text("name")),
            "signal" => return self.on_signal(&self.event["body"]),
            "shared" => return self.on_shared(),
            "conference_ended" => return self.on_conference_ended(),
            "recorded" => self.report_recording(),
            _ => {}
        }
        // The `fallback` commands have ended once no more than their own leg is left.
        let has_failed = self
            .session
            .legs
            .values()
            .any(|leg| matches!(leg.activity, Activity::Failed(_)));
        let is_last = [
            "played", "digits", "recorded", "streamed", "done", "failed", "left",
        ]
        .contains(&kind);
        let is_listener = kind == "streamed" && self.event["name"].is_string();
        if has_failed
            && is_last
            && !is_listener
            && self.event["legs"]
                .as_object()
                .is_some_and(|legs| legs.len() == 1)
        {
            self.command(json!({"hangup": {}}));
        }
        let Some(activity) = self.session.legs.get(name).map(|leg| leg.activity.clone()) else {
            return;
        };
        match (kind, activity) {
            ("left" | "failed", _) => self.on_ended(name),
            // A command that crosses an answer is skipped.
            ("answered", Activity::Ending) => self.hang_up(name),
            ("answered", _) => self.on_answered(name),
            ("ringing", _) => self.report(name, "ringing", "ringing", Vec::new()),
            ("streamed", _) => self.on_streamed(name),
            ("conference_joined" | "conference_started" | "conference_left", _) => {
                self.on_room_event(name, kind);
            }
            ("played", Activity::Prompts(verb, at)) if verb.name != "Gather" => {
                self.play(name, verb, at);
            }
            ("digits", Activity::Prompts(verb, at)) if verb.name == "Gather" => {
                self.on_gathered(name, verb, at);
            }
            ("recorded", Activity::Record(verb, own)) if own == self.text("name") => {
                self.on_recorded(name, &verb);
            }
            ("done", Activity::Await(verb)) if verb.name == "Refer" => {
                self.on_referred(name, &verb);
            }
            ("played", Activity::Dial(dial)) if dial.bridged.is_none() => self.play_ringback(name),
            ("digits", Activity::Dial(_) | Activity::Passive) => self.on_dial_digit(name),
            _ => {}
        }
    }

    fn on_timer(&mut self, name: &str) {
        if let Some(leg) = name.strip_prefix("limit ") {
            return self.end_dial(leg);
        }
        if let Some(leg) = name.strip_prefix("end ") {
            return self.hang_up(leg);
        }
        match self.session.legs.get(name).map(|leg| leg.activity.clone()) {
            Some(Activity::Next) => self.run(name),
            Some(Activity::Fetch(fetch)) => self.fetch(name, fetch),
            Some(Activity::Failed(reason)) => self.failure = Some(reason),
            _ => {}
        }
    }

    /// Makes the leg continue with `activity` after the events that are queued until then.
    pub(crate) fn defer(&mut self, name: &str, activity: Activity) {
        self.leg(name).activity = activity;
        self.set_timer(name, Some(0));
    }

    pub(crate) fn hang_up(&mut self, name: &str) {
        self.command_for(name, "hangup", json!({}));
        self.leg(name).activity = Activity::Ending;
    }

    /// Requests the leg's next document. Nothing that this event has done waits for the response.
    pub(crate) fn fetch(&mut self, name: &str, mut fetch: Fetch) {
        let is_idle = self.commands.is_empty() && self.effects.is_empty() && !self.has_fetched;
        if !self.is_present(name) {
            self.leg(name).activity = Activity::Ending;
            // The end of a verb is reported also after the hang-up.
            if !fetch.params.is_empty() {
                fetch.params.extend(params([("CallStatus", "completed")]));
                self.effect(Effect::Callback(self.request_of(
                    name,
                    &fetch.target,
                    fetch.params,
                )));
            }
        } else if is_idle {
            (self.fetching, self.has_fetched) = (Some((name.to_owned(), fetch)), true);
        } else {
            self.defer(name, Activity::Fetch(fetch));
        }
    }

    /// Requests the `action` of a verb that has ended. Without one, the next verb runs, unless the
    /// verb `repeats` its own document.
    pub(crate) fn finish_verb(
        &mut self,
        name: &str,
        verb: &Element,
        params: Params,
        repeats: bool,
    ) {
        let own = Target {
            url: self.leg(name).program.url.clone(),
            is_get: verb.get("method") == Some("GET"),
        };
        match self.target(name, verb, ["action", "method"]) {
            Ok(action) => match action.or(Some(own).filter(|own| repeats && !own.url.is_empty())) {
                Some(target) => self.fetch(
                    name,
                    Fetch {
                        target,
                        params,
                        ..Fetch::default()
                    },
                ),
                // The events of what the verb has stopped come first.
                None if !self.commands.is_empty() => self.defer(name, Activity::Next),
                None => self.run(name),
            },
            Err(reason) => self.fail_verb(name, verb, &reason),
        }
    }

    /// Handles the result of [`Self::request`]. An error says why there is no response.
    pub fn on_reply(&mut self, reply: Result<Reply, String>, now: u64) {
        self.now = now;
        let Some((name, mut fetch)) = self.fetching.take() else {
            return;
        };
        self.leg(&name).fetches += 1;
        let (name, shown) = (&*name, fetch.target.shown());
        let method = if fetch.target.is_get { "GET" } else { "POST" };
        let reply = match reply {
            Ok(reply) => reply,
            Err(reason) => return self.fail(name, &fetch, RETRIEVAL_FAILED, &reason),
        };
        self.note(name, &format!("{method} {shown} returned {}", reply.status));
        for cookie in &reply.cookies {
            if !self
                .session
                .cookies
                .set(&fetch.target.url, cookie, self.now)
            {
                self.warn(format!(
                    "{shown}: the call's cookies exceed 6 KiB, so the oldest are dropped"
                ));
            }
        }
        let is_get = fetch.target.is_get || reply.status < 307;
        match (reply.status, &reply.location) {
            (200..300, _) => self.load(name, &fetch, &reply),
            (300..400, Some(_)) if fetch.redirects == REDIRECTS_MAX => {
                self.fail(
                    name,
                    &fetch,
                    TOO_MANY_REDIRECTS,
                    "more than 10 HTTP redirects",
                );
            }
            (300..400, Some(location)) => {
                match Target::resolve(&fetch.target.url, location, is_get) {
                    Ok(target) => {
                        (fetch.target, fetch.redirects) = (target, fetch.redirects + 1);
                        self.fetch(name, fetch);
                    }
                    Err(reason) => self.fail(
                        name,
                        &fetch,
                        RETRIEVAL_FAILED,
                        &format!("Location: {reason}"),
                    ),
                }
            }
            (status, _) => self.fail(
                name,
                &fetch,
                RETRIEVAL_FAILED,
                &format!("the status is {status}"),
            ),
        }
    }

    /// Runs a response: TwiML, audio that is played, or plain text that is spoken.
    fn load(&mut self, name: &str, fetch: &Fetch, reply: &Reply) {
        let (kind, text) = (
            reply.content_type.to_ascii_lowercase(),
            String::from_utf8_lossy(&reply.body),
        );
        let text = text.trim_start_matches('\u{feff}').trim();
        let is_waiting = self.leg(name).room.is_some();
        let document = match () {
            () if kind.starts_with("audio/") => {
                let mut play = Element::new("Play", &fetch.target.url);
                play.attributes
                    .extend(is_waiting.then(|| ("loop".into(), "0".into())));
                Ok((vec![play], Vec::new()))
            }
            () if text.is_empty() => Ok((Vec::new(), vec!["the response is empty".to_owned()])),
            () if kind.starts_with("text/plain") && !text.starts_with('<') => {
                let escaped = quick_xml::escape::escape(text);
                parse(format!("<Response><Say>{escaped}</Say></Response>").as_bytes())
                    .map(|one| (one.verbs, one.warnings))
            }
            () => parse(&reply.body).map(|one| (one.verbs, one.warnings)),
        };
        let leg = self.leg(name);
        leg.requests += 1;
        match document {
            _ if leg.requests > REQUESTS_MAX => {
                self.fail(
                    name,
                    fetch,
                    TOO_MANY_REDIRECTS,
                    "30 documents in a row have only redirected",
                );
            }
            Ok((verbs, warnings)) => {
                leg.program = Program {
                    url: fetch.target.url.clone(),
                    verbs: verbs.into(),
                };
                let shown = fetch.target.shown();
                self.warnings
                    .extend(warnings.iter().map(|one| format!("{shown}: {one}")));
                self.run(name);
            }
            Err(reason) => self.fail(name, fetch, PARSE_FAILED, &reason),
        }
    }

    pub(crate) fn fail_verb(&mut self, name: &str, verb: &Element, reason: &str) {
        let target = Target {
            url: self.leg(name).program.url.clone(),
            is_get: false,
        };
        let reason = format!("line {}: <{}>: {reason}", verb.line, verb.name);
        self.fail(
            name,
            &Fetch {
                target,
                ..Fetch::default()
            },
            INVALID_VERB,
            &reason,
        );
    }

    /// Continues after the failure of a request or of its document.
    fn fail(&mut self, name: &str, fetch: &Fetch, code: u16, reason: &str) {
        let reason = format!(
            "{}: {reason}",
            Some(fetch.target.shown())
                .filter(|one| !one.is_empty())
                .unwrap_or("Twiml".into())
        );
        let leg = self.leg(name);
        leg.program.verbs.clear();
        leg.requests = 0;
        // A verb of the fallback document must not request that document again.
        let fallback = leg
            .fallback
            .clone()
            .filter(|one| !fetch.is_fallback && one.url != fetch.target.url);
        if leg.room.is_some() {
            leg.activity = Activity::Passive;
        } else if let Some(target) = fallback {
            let mut more = fetch.params.clone();
            more.extend(params([
                ("ErrorCode", &code.to_string()),
                ("ErrorUrl", &fetch.target.url),
            ]));
            self.fetch(
                name,
                Fetch {
                    target,
                    params: more,
                    is_fallback: true,
                    redirects: 0,
                },
            );
        } else if self.event["legs"]
            .as_object()
            .is_some_and(|legs| legs.len() > 1)
        {
            self.hang_up(name);
        } else {
            return self.defer(name, Activity::Failed(reason));
        }
        self.warn(reason);
    }

    /// Starts the leg's next verbs, up to the first that takes time.
    pub(crate) fn run(&mut self, name: &str) {
        if !self.is_present(name) {
            self.leg(name).activity = Activity::Ending;
            return;
        }
        let Some(verb) = self.leg(name).program.verbs.pop_front() else {
            return match self.leg(name) {
                leg if leg.room.is_some() => leg.activity = Activity::Passive,
                leg if leg.is_callee => self.bridge(name),
                _ => self.hang_up(name),
            };
        };
        // A verb without a line stands for an attribute or a parameter.
        if verb.line > 0 {
            self.note(name, &format!("<{}> in line {}", verb.name, verb.line));
        }
        let leg = self.leg(name);
        let allowed = match (leg.room.is_some(), leg.is_callee) {
            (true, _) => "Say Play Pause Redirect",
            (_, true) => "Say Play Pause Gather Redirect Hangup",
            _ => &verb.name,
        };
        if !allowed.split(' ').any(|one| one == verb.name) {
            return self.fail_verb(
                name,
                &verb,
                &format!("this document can have only {allowed}"),
            );
        }
        if let Err(reason) = self
            .check_arguments(&verb)
            .and_then(|()| self.start(name, verb.clone()))
        {
            self.fail_verb(name, &verb, &reason);
        }
    }

    /// Checks the text that a verb passes on to commands, so that a fault has its line.
    fn check_arguments(&self, verb: &Element) -> Result<(), String> {
        let command = |noun: &Element| match (&*verb.name, &*noun.name) {
            (_, "Conference") => Ok(json!({"conference": {"name": noun.text}})),
            ("Connect" | "Start", _) => {
                Ok(json!({"stream": {"url": noun.get("url"), "parameters": noun.parameters()}}))
            }
            _ => Destination::of(self.settings, noun).map(|to| match &*verb.name {
                "Refer" => json!({"transfer": {"to": to.target, "headers": to.headers}}),
                _ => json!({"dial": {"to": to.target, "headers": to.headers}}),
            }),
        };
        if matches!(&*verb.name, "Dial" | "Refer" | "Connect" | "Start") {
            let commands = verb
                .children
                .iter()
                .map(command)
                .collect::<Result<Value, _>>()?;
            check_commands(&commands.to_string())
                .map_err(|reason| reason.splitn(3, ": ").last().unwrap_or_default().to_owned())?;
        }
        Ok(())
    }

    fn start(&mut self, name: &str, verb: Element) -> Result<(), String> {
        match &*verb.name {
            "Say" | "Play" | "Gather" => self.start_prompts(name, verb)?,
            "Pause" => {
                if self.leg(name).answered_at.is_none() {
                    self.command_for(name, "ring", json!({}));
                }
                let seconds = verb.number("length").unwrap_or(1);
                let leg = self.leg(name);
                (leg.activity, leg.requests) =
                    (Activity::Next, leg.requests * u8::from(seconds == 0));
                self.set_timer(name, Some(seconds));
            }
            "Redirect" => {
                let target = Target::resolve(
                    &self.leg(name).program.url,
                    &verb.text,
                    verb.get("method") == Some("GET"),
                )?;
                self.fetch(
                    name,
                    Fetch {
                        target,
                        ..Fetch::default()
                    },
                );
            }
            "Reject" => {
                let status = if verb.get("reason") == Some("busy") {
                    486
                } else {
                    404
                };
                if status == 486 {
                    "busy".clone_into(&mut self.leg(name).status);
                }
                self.command(json!({"reject": {"status": status}}));
                self.hang_up(name);
            }
            "Record" => self.start_record(name, verb)?,
            "Dial" if verb.children[0].name == "Conference" => self.start_conference(name, verb)?,
            "Dial" => self.start_dial(name, verb)?,
            "Refer" => self.start_refer(name, verb)?,
            "Connect" => self.connect_stream(name, verb)?,
            "Start" => self.start_listener(name, &verb)?,
            "Stop" => self.stop_stream(name, &verb),
            _ => self.hang_up(name),
        }
        Ok(())
    }

    /// Handles `left` and `failed`.
    fn on_ended(&mut self, name: &str) {
        let (now, code) = (self.now, self.event["status"].as_u64());
        let (is_up, cause) = (self.leg(name).answered_at.is_some(), self.text("cause"));
        let status = match code {
            Some(486 | 600 | 603) => "busy",
            Some(408 | 480 | 487) => "no-answer",
            Some(_) => "failed",
            None if self.leg(name).status == "busy" && !is_up => "busy",
            None if is_up => "completed",
            None if matches!(cause, "cancelled" | "rejected") => "no-answer",
            None => "canceled",
        };
        match self.leg(name).activity.clone() {
            Activity::Fetch(fetch) => self.fetch(name, fetch),
            Activity::Dial(_) => self.abandon_dial(name),
            _ => {}
        }
        let timers = ["", "limit ", "end "].map(|kind| (format!("{kind}{name}"), Value::Null));
        self.command(json!({"timer": Value::from_iter(timers)}));
        let leg = self.leg(name);
        (leg.ended_at, leg.activity, leg.program) =
            (Some(now), Activity::Ending, Program::default());
        let seconds = leg.duration(now);
        let mut more = params([
            ("CallDuration", &seconds.to_string()),
            ("Duration", &seconds.div_ceil(60).to_string()),
        ]);
        more.append(&mut leg.recording);
        more.extend(code.map(|code| ("SipResponseCode".to_owned(), code.to_string())));
        self.report(name, status, "completed", more);
        if self.settings.has_storage {
            let leg = &self.session.legs[name];
            self.effect(Effect::Archive(resource(
                &self.settings.account_sid,
                self.text("call"),
                (name, leg),
            )));
        }
        self.on_callee_ended(name);
        let leg = self.leg(name);
        (leg.callback, leg.fallback, leg.on_answer) = (None, None, None);
        let ended = self
            .session
            .legs
            .iter()
            .filter(|(name, leg)| leg.ended_at.is_some() && *name != FIRST_LEG);
        let oldest = ended
            .clone()
            .min_by_key(|(_, leg)| leg.ended_at)
            .map(|(name, _)| name.clone());
        if let Some(oldest) = oldest.filter(|_| ended.count() > ENDED_MAX) {
            self.session.legs.remove(&oldest);
        }
    }
}

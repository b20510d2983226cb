//! `Record`, recordings in general, and `Stream`.

use serde_json::{Value, json};

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::session::{Activity, Callback, Stream};
use crate::sid::{RecordingName, leg_number, recording_sid};
use crate::webhook::{API_VERSION, Effect, Params, Request, date, params};

const KEYS: &str = "1234567890*#";
/// The longest silence that the `record` command can wait for, in seconds.
const SILENCE_MAX: u64 = 60;

impl Interpreter<'_> {
    /// Returns the SID of a recording of a call or a conference. Nobody can guess it, because its
    /// audio is served without authentication.
    pub(crate) fn recording_sid(&self, owner: &str, id: &str) -> String {
        recording_sid(owner, (self.keyed_hash)(id))
    }

    pub(crate) fn recording_params(&self, sid: &str) -> Params {
        let (base, account) = (&self.settings.api_url, &self.settings.account_sid);
        let url = format!("{base}/{API_VERSION}/Accounts/{account}/Recordings/{sid}");
        params([("RecordingSid", sid), ("RecordingUrl", &url)])
    }

    /// Sends a recording's callback for the event `in-progress`, or else for its completion.
    pub(crate) fn recording_callback(
        &mut self,
        callback: &Callback,
        (sid, source): (&str, &str),
        mut more: Params,
        is_start: bool,
    ) {
        more.extend(params([
            ("AccountSid", &self.settings.account_sid),
            ("RecordingSource", source),
        ]));
        more.extend(self.recording_params(sid));
        more.extend(is_start.then(|| ("RecordingStatus".into(), "in-progress".into())));
        let cookie = self.session.cookies.header(&callback.target.url, self.now);
        let request = Request {
            target: callback.target.clone(),
            params: more,
            cookie,
        };
        if is_start && callback.wants("in-progress") {
            self.effect(Effect::Callback(request));
        } else if !is_start && (callback.wants("completed") || callback.wants("absent")) {
            self.effect(Effect::RecordingCallback(sid.to_owned(), request));
        }
    }

    /// Checks that the verb's recording can be stored, and returns its callback.
    pub(crate) fn check_recording(
        &mut self,
        name: &str,
        verb: &Element,
    ) -> Result<Option<Callback>, String> {
        if !self.settings.has_storage {
            return Err("recording needs `storage` in [app.NAME]".to_owned());
        }
        self.callback(name, verb, "recordingStatusCallback", "completed")
    }

    /// Records a leg with these further arguments. Returns the recording's name.
    pub(crate) fn record(
        &mut self,
        name: &str,
        (verb, source): (&Element, &str),
        mut arguments: Value,
    ) -> Result<String, String> {
        let (callback, owner) = (self.check_recording(name, verb)?, self.sid(name));
        let sid = self.recording_sid(&owner, &format!("{} {source}", self.text("id")));
        let recording = RecordingName {
            sid: sid.clone(),
            leg: leg_number(name),
            source: source.to_owned(),
        }
        .to_string();
        (arguments["name"], arguments["scope"]) = (json!(recording), json!("leg"));
        self.command_for(name, "record", arguments);
        if let Some(callback) = callback {
            self.recording_callback(
                &callback,
                (&sid, source),
                params([("CallSid", &owner)]),
                true,
            );
            self.session.recordings.insert(recording.clone(), callback);
        }
        Ok(recording)
    }

    /// Starts the recording that the attribute `record` of a `Dial` requests, if any.
    pub(crate) fn record_call(
        &mut self,
        name: &str,
        verb: &Element,
        source: &str,
    ) -> Result<Option<String>, String> {
        let mode = verb
            .get("record")
            .filter(|one| !matches!(*one, "do-not-record" | "false"));
        let arguments =
            |mode: &str| json!({"max_s": 14_400, "channels": 1 + u8::from(mode.ends_with("dual"))});
        mode.map(|mode| self.record(name, (verb, source), arguments(mode)))
            .transpose()
    }

    /// Handles `recorded`, whichever verb has started the recording.
    pub(crate) fn report_recording(&mut self) {
        let callback = self.session.recordings.remove(self.text("name"));
        if let Some((callback, name)) = callback.zip(RecordingName::parse(self.text("name"))) {
            let call = params([("CallSid", &self.sid(self.text("leg")))]);
            self.recording_callback(&callback, (&name.sid, &name.source), call, false);
        }
    }

    pub(crate) fn start_record(&mut self, name: &str, verb: Element) -> Result<(), String> {
        self.target(name, &verb, ["action", "method"])?;
        self.check_recording(name, &verb)?;
        if verb.flag("playBeep", true) {
            self.command_for(name, "play", json!("tone:beep"));
        }
        let silence =
            Some(verb.number("timeout").unwrap_or(5).min(SILENCE_MAX)).filter(|one| *one > 0);
        let end = verb
            .get("finishOnKey")
            .unwrap_or(KEYS)
            .replace(|one| !KEYS.contains(one), "");
        let arguments = json!({"max_s": verb.number("maxLength").unwrap_or(3_600), "silence_s": silence, "end": end});
        let recording = self.record(name, (&verb, "RecordVerb"), arguments)?;
        self.on_answer(name);
        let leg = self.leg(name);
        (leg.activity, leg.requests) = (Activity::Record(verb, recording), 0);
        Ok(())
    }

    pub(crate) fn on_recorded(&mut self, name: &str, verb: &Element) {
        let (why, ms) = (self.text("why"), self.event["ms"].as_u64().unwrap_or(0));
        let Some(recording) = RecordingName::parse(self.text("name")).filter(|_| why != "failed")
        else {
            return self.fail_verb(name, verb, "the recording has failed");
        };
        let mut more = self.recording_params(&recording.sid);
        let digits = if why == "left" {
            "hangup"
        } else {
            self.text("digit")
        };
        more.extend(params([
            ("RecordingDuration", &((ms + 500) / 1_000).to_string()),
            ("Digits", digits),
        ]));
        self.finish_verb(name, verb, more, true);
    }

    fn report_stream(&mut self, name: &str, stream: &Stream, event: &str, error: Option<&str>) {
        let Some(target) = &stream.callback else {
            return;
        };
        let mut more = params([
            ("StreamSid", &stream.sid),
            ("StreamName", &stream.name),
            ("StreamEvent", event),
            ("Timestamp", &date(self.now)),
        ]);
        more.extend(error.map(|error| ("StreamError".to_owned(), error.to_owned())));
        self.effect(Effect::Callback(self.request_of(name, target, more)));
    }

    /// Ends the leg's `Start` stream for a verb that needs its place, and then runs that verb
    /// again. Returns false if there is no such stream.
    pub(crate) fn yields_stream(&mut self, name: &str, verb: &Element) -> bool {
        if self.leg(name).stream.is_none() {
            return false;
        }
        self.warn(format!(
            "line {}: <{}> ends the running <Stream>, because a leg has one at a time",
            verb.line, verb.name
        ));
        self.command_for(name, "stop", json!({"what": "stream"}));
        self.leg(name).program.verbs.push_front(verb.clone());
        self.defer(name, Activity::Next);
        true
    }

    /// Runs `Connect` or `Start`.
    pub(crate) fn start_stream(&mut self, name: &str, verb: Element) -> Result<(), String> {
        if self.yields_stream(name, &verb) {
            return Ok(());
        }
        let noun = &verb.children[0];
        self.target(name, &verb, ["action", "method"])?;
        let callback = self.target(name, noun, ["statusCallback", "statusCallbackMethod"])?;
        let track = noun.get("track").unwrap_or("inbound").split('_').next();
        let listen = track.filter(|_| verb.name == "Start");
        self.command_for(name, "answer", json!({}));
        self.command_for(
            name,
            "stream",
            json!({"url": noun.get("url"), "parameters": noun.parameters(), "listen": listen}),
        );
        self.on_answer(name);
        let sid = format!("MZ{}", self.text("id"));
        let stream = Stream {
            name: noun.get("name").unwrap_or(&sid).to_owned(),
            sid,
            callback,
        };
        self.report_stream(name, &stream, "stream-started", None);
        self.leg(name).stream = Some(stream);
        match listen {
            Some(_) => self.defer(name, Activity::Next),
            None => (self.leg(name).activity, self.leg(name).requests) = (Activity::Await(verb), 0),
        }
        Ok(())
    }

    pub(crate) fn stop_stream(&mut self, name: &str, verb: &Element) {
        let wanted = verb.children[0].get("name");
        let running = self.leg(name).stream.as_ref();
        match running
            .filter(|one| wanted.is_none_or(|wanted| wanted == one.name || wanted == one.sid))
        {
            Some(_) => self.command_for(name, "stop", json!({"what": "stream"})),
            None => self.warn(format!(
                "line {}: <Stop> names no running stream",
                verb.line
            )),
        }
        self.defer(name, Activity::Next);
    }

    pub(crate) fn on_streamed(&mut self, name: &str) {
        let error = self.event["error"].as_str();
        if let Some(stream) = self.leg(name).stream.take() {
            self.report_stream(
                name,
                &stream,
                error.map_or("stream-stopped", |_| "stream-error"),
                error,
            );
        }
        if let Activity::Await(verb) = self.leg(name).activity.clone()
            && verb.name == "Connect"
        {
            let status = error.map_or("completed", |_| "failed");
            self.finish_verb(name, &verb, params([("StreamStatus", status)]), false);
        }
    }
}

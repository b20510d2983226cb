//! `Record`, and recordings in general.

use serde_json::{Value, json};

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::session::{Activity, Callback};
use crate::sid::{RecordingName, leg_number, recording_sid};
use crate::webhook::{API_VERSION, Effect, Params, Request, params};

const KEYS: &str = "1234567890*#";
/// The longest silence that the `record` command can wait for, in seconds.
const SILENCE_MAX: u64 = 60;
/// The `RecordingSource` of a call that was created with `Record=true`.
pub(crate) const OUTBOUND_API: &str = "OutboundAPI";

/// Returns the recording that the attribute `record` of a `Dial` requests, if any.
pub(crate) fn recording_mode(verb: &Element) -> Option<&str> {
    verb.get("record")
        .filter(|mode| !matches!(*mode, "do-not-record" | "false"))
}

/// Returns the `RecordingDuration` of a `recorded` event.
fn recorded_seconds(event: &Value) -> String {
    ((event["ms"].as_u64().unwrap_or(0) + 500) / 1_000).to_string()
}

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
        let Some(mode) = recording_mode(verb) else {
            return Ok(None);
        };

        let channels = 1 + u8::from(mode.ends_with("dual"));
        let mut arguments = json!({"max_s": 14_400, "channels": channels});
        if source == OUTBOUND_API {
            arguments["prompts"] = json!(true);
        }
        self.record(name, (verb, source), arguments).map(Some)
    }

    /// Handles `recorded`, whichever verb has started the recording.
    pub(crate) fn report_recording(&mut self) {
        let callback = self.session.recordings.remove(self.text("name"));
        let Some(name) = RecordingName::parse(self.text("name")) else {
            return;
        };

        let leg = self.text("leg");
        if name.source == OUTBOUND_API && self.text("why") != "failed" {
            let mut recording = self.recording_params(&name.sid);
            let seconds = recorded_seconds(self.event);
            recording.extend(params([("RecordingDuration", &seconds)]));
            self.leg(leg).recording = recording;
        }
        if let Some(callback) = callback {
            let call = params([("CallSid", &self.sid(leg))]);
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
        let why = self.text("why");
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
            ("RecordingDuration", &recorded_seconds(self.event)),
            ("Digits", digits),
        ]));
        self.finish_verb(name, verb, more, true);
    }
}

//! Runs `Record`, and the recordings of a leg that `Dial`, `Start` and the REST API start.
//!
//! Each recording becomes a `record` command, and takes its options from the attributes of an
//! [`Element`]. The parameters of a REST request are first converted to the attributes of a `Dial`.
//! The command's name is a [`RecordingName`], so the `recorded` event and the upload can identify
//! the recording's SID, leg and `RecordingSource` from the name alone.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::document::Element;
use crate::form::{Form, INVALID_PARAMETER, Invalid};
use crate::interpreter::{Interpreter, Settings};
use crate::requests::WithoutAction;
use crate::resource::complete_resource;
use crate::session::{Activity, Callback};
use crate::sid::{RecordingName, Track, call_sid, is_sid, leg_number, recording_sid};
use crate::transcription;
use crate::update::{RecordingUpdate, Update};
use crate::webhook::{API_VERSION, Effect, Params, Request, date, params};

/// The default `finishOnKey` of `Record`, and the keys that it may have.
const FINISH_KEYS: &str = "1234567890*#";
/// The longest silence that the `record` command can wait for, in seconds.
const SILENCE_MAX_S: u64 = 60;
/// The `ErrorCode` of a recording that a failure has ended early.
const INTERNAL_ERROR: &str = "20500";
/// The `RecordingSource` of a call that was created with `Record=true`.
pub(crate) const OUTBOUND_API: &str = "OutboundAPI";
/// The `RecordingSource` of a recording that the REST API has started during a call.
pub(crate) const REST_API: &str = "StartCallRecordingAPI";
/// The supported parameters of the REST request that starts a recording during a call.
const START_PARAMS: &str = "RecordingChannels RecordingTrack RecordingStatusCallback \
                     RecordingStatusCallbackMethod RecordingStatusCallbackEvent";

/// What a recording's callback reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordingEvent {
    Started,
    Completed,
}

/// A recording that is running or paused.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunningRecording {
    /// Its [`RecordingName`].
    pub(crate) name: String,
    started_at: u64,
    channels: u64,
    is_paused: bool,
    /// The `name` of the `Recording` noun that has started it, which is empty if that has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    label: Option<String>,
}

impl RunningRecording {
    /// Returns its REST resource.
    pub(crate) fn resource(&self, account_sid: &str, call_key: &str) -> Value {
        let Some(name) = RecordingName::parse(&self.name) else {
            return Value::Null;
        };

        let base_fields = json!({
            "sid": name.sid,
            "call_sid": call_sid(call_key, name.leg),
            "status": if self.is_paused { "paused" } else { "in-progress" },
            "source": name.source,
            "channels": self.channels,
            "track": name.track.name(),
            "duration": "-1",
            "start_time": date(self.started_at),
            "date_created": date(self.started_at),
        });
        complete_resource(account_sid, base_fields)
    }
}

/// Returns the attributes of a `Dial` that would start the recording of this form.
fn recording_options(form: &Form) -> Result<Element, Invalid> {
    let mut form = form.clone();
    form.0.insert(0, ("Record".to_owned(), "true".to_owned()));
    form.call_options()
}

/// Returns the name and the channels of the recording that the attributes of `verb` request.
fn name_and_channels(sid: &str, leg: &str, verb: &Element, source: &str) -> (RecordingName, u64) {
    let track = Track::of(verb.get("recordingTrack").unwrap_or_default());
    let is_dual = verb
        .get("record")
        .is_some_and(|mode| mode.ends_with("dual"));

    let name = RecordingName {
        sid: sid.to_owned(),
        leg: leg_number(leg),
        source: source.to_owned(),
        track,
    };
    let channels = if is_dual && track == Track::Both {
        2
    } else {
        1
    };
    (name, channels)
}

/// Returns the REST resource of the recording that `update` starts.
///
/// # Errors
/// Twilio's error code and a message.
pub fn new_recording(
    settings: &Settings,
    call_key: &str,
    update: &Update,
    now: u64,
) -> Result<Value, Invalid> {
    let leg = &update.leg;
    let recording = update.recording.clone().unwrap_or_default();
    if !settings.has_storage {
        return Err((
            INVALID_PARAMETER,
            "recording needs `storage` in [app.NAME]".to_owned(),
        ));
    }
    if recording.form.get("Status").is_some() {
        return Err((
            INVALID_PARAMETER,
            "a new recording has no Status".to_owned(),
        ));
    }

    let (name, channels) = name_and_channels(
        &recording.sid,
        leg,
        &recording_options(&recording.form)?,
        REST_API,
    );
    let running = RunningRecording {
        name: name.to_string(),
        started_at: now,
        channels,
        is_paused: false,
        label: None,
    };
    Ok(running.resource(&settings.account_sid, call_key))
}

/// Returns the recording that the attribute `record` of a `Dial` requests, if any.
pub(crate) fn recording_mode(verb: &Element) -> Option<&str> {
    verb.get("record")
        .filter(|mode| !matches!(*mode, "do-not-record" | "false"))
}

/// Returns the arguments of the `record` command that are specific to the `Record` verb: the
/// conditions that end the recording, and the request for a transcription.
fn record_arguments(verb: &Element, is_transcribed: bool) -> Value {
    // A `timeout` of zero means that silence does not end the recording.
    let silence =
        Some(verb.number("timeout").unwrap_or(5).min(SILENCE_MAX_S)).filter(|seconds| *seconds > 0);
    let end = verb
        .get("finishOnKey")
        .unwrap_or(FINISH_KEYS)
        .replace(|key| !FINISH_KEYS.contains(key), "");
    let max_s = verb
        .number("maxLength")
        .unwrap_or(if is_transcribed { 120 } else { 3_600 });

    let mut arguments = json!({"max_s": max_s, "silence_s": silence, "end": end});
    if is_transcribed {
        arguments["transcribe"] = json!(true);
    }
    arguments
}

/// Returns the `RecordingDuration` of a `recorded` event.
fn recorded_seconds(event: &Value) -> String {
    ((event["ms"].as_u64().unwrap_or(0) + 500) / 1_000).to_string()
}

impl Interpreter<'_> {
    /// Returns the SID of a recording of a call or a conference. It is unguessable, because its
    /// audio is served without authentication.
    pub(crate) fn recording_sid(&self, owner: &str, id: &str) -> String {
        recording_sid(owner, (self.keyed_hash)(id))
    }

    pub(crate) fn recording_params(&self, sid: &str) -> Params {
        let base = &self.settings.api_url;
        let account = &self.settings.account_sid;
        let url = format!("{base}/{API_VERSION}/Accounts/{account}/Recordings/{sid}");
        params([("RecordingSid", sid), ("RecordingUrl", &url)])
    }

    /// Sends a recording's callback, if `callback` subscribes to the event. The callback for the
    /// completion waits until the recording is stored.
    pub(crate) fn send_recording_callback(
        &mut self,
        callback: &Callback,
        sid: &str,
        mut extra_params: Params,
        event: RecordingEvent,
    ) {
        extra_params.extend(params([("AccountSid", &self.settings.account_sid)]));
        extra_params.extend(self.recording_params(sid));
        if event == RecordingEvent::Started {
            extra_params.extend(params([
                ("RecordingStatus", "in-progress"),
                ("RecordingStartTime", &date(self.now)),
            ]));
        }

        let cookie = self.session.cookies.header(&callback.target.url, self.now);
        let request = Request {
            target: callback.target.clone(),
            params: extra_params,
            cookie,
        };

        match event {
            RecordingEvent::Started if callback.subscribes_to("in-progress") => {
                self.queue_effect(Effect::Callback(request));
            }
            RecordingEvent::Completed
                if callback.subscribes_to("completed") || callback.subscribes_to("absent") =>
            {
                let effect = Effect::RecordingCallback(sid.to_owned(), request);
                self.queue_effect_with_statuses(effect, Some(callback.events.clone()));
            }
            _ => {}
        }
    }

    /// Checks that the verb's recording can be stored, and returns its callback.
    pub(crate) fn check_recording(
        &mut self,
        leg_name: &str,
        verb: &Element,
    ) -> Result<Option<Callback>, String> {
        if !self.settings.has_storage {
            return Err("recording needs `storage` in [app.NAME]".to_owned());
        }
        Ok(self.callback(leg_name, verb, "recordingStatusCallback", "completed"))
    }

    /// Returns the SID of the recording from this source that the event starts for a leg.
    fn new_recording_sid(&self, leg: &str, source: &str) -> String {
        self.recording_sid(
            &self.sid(leg),
            &format!("{} {source}", self.event_text("id")),
        )
    }

    /// Adds the `record` command for a leg, with options from the attributes of `verb` and from
    /// `arguments`, and sends the callback for the start. Returns the recording's name.
    fn record_leg(
        &mut self,
        leg: &str,
        sid: &str,
        verb: &Element,
        source: &str,
        mut arguments: Value,
    ) -> Result<String, String> {
        let callback = self.check_recording(leg, verb)?;
        let (recording, channels) = name_and_channels(sid, leg, verb, source);
        let name = recording.to_string();

        arguments["name"] = json!(name);
        arguments["scope"] = json!("leg");
        arguments["channels"] = json!(channels);
        if matches!(source, OUTBOUND_API | REST_API) {
            arguments["prompts"] = json!(true);
        }
        self.command_for(leg, "record", arguments);

        self.session.running_recordings.push(RunningRecording {
            name: name.clone(),
            started_at: self.now,
            channels,
            is_paused: false,
            label: (verb.name == "Recording").then(|| verb.get("name").unwrap_or_default().into()),
        });
        if let Some(callback) = callback {
            let mut extra_params = self.owner_params(&recording);
            extra_params.extend(params([("RecordingChannels", &channels.to_string())]));
            self.send_recording_callback(&callback, sid, extra_params, RecordingEvent::Started);
            self.session
                .recording_callbacks
                .insert(name.clone(), callback);
        }
        Ok(name)
    }

    /// Returns the parameters that each callback of a leg's recording has.
    fn owner_params(&self, recording: &RecordingName) -> Params {
        params([
            ("CallSid", &call_sid(self.event_text("call"), recording.leg)),
            ("RecordingSource", &recording.source),
            ("RecordingTrack", recording.track.name()),
        ])
    }

    /// Starts the recording that the attribute `record` of a `Dial` requests, and returns its name.
    /// Returns `Ok(None)` if the verb requests none, or if the leg has ended.
    pub(crate) fn start_dial_recording(
        &mut self,
        leg_name: &str,
        verb: &Element,
        source: &str,
    ) -> Result<Option<String>, String> {
        if recording_mode(verb).is_none() || !self.has_dialog(leg_name) {
            return Ok(None);
        }

        let sid = self.new_recording_sid(leg_name, source);
        let recording = self.record_leg(leg_name, &sid, verb, source, json!({}));
        recording.map(Some)
    }

    /// Returns the names of the leg's running recordings that a `Start` has begun, and whose label
    /// matches.
    fn background_recordings(&self, leg: &str, matches: impl Fn(&str) -> bool) -> Vec<String> {
        let is_wanted = |running: &&RunningRecording| {
            let name = RecordingName::parse(&running.name);
            running.label.as_deref().is_some_and(&matches)
                && name.is_some_and(|name| name.leg == leg_number(leg))
        };
        let wanted = self.session.running_recordings.iter().filter(is_wanted);
        wanted.map(|running| running.name.clone()).collect()
    }

    /// Runs `Recording` in `Start`. One with the same name continues instead, so that a document
    /// that is requested repeatedly gives one file.
    pub(crate) fn start_background_recording(&mut self, leg: &str, noun: &Element) {
        let label = noun.get("name").unwrap_or_default();
        if !self
            .background_recordings(leg, |own| own == label)
            .is_empty()
        {
            return;
        }

        let options = noun
            .clone()
            .with_attribute("record", noun.get("channels").unwrap_or("dual"))
            .with_attribute("recordingTrack", noun.get("track").unwrap_or_default());
        let sid = self.new_recording_sid(leg, REST_API);
        if let Err(reason) = self.record_leg(leg, &sid, &options, REST_API, json!({})) {
            self.warn(noun.diagnostic(&format!("{reason}; skipping it")));
        }
    }

    /// Runs `Recording` in `Stop`. Without a name, it stops all that the leg's `Start` has begun.
    pub(crate) fn stop_background_recording(&mut self, leg: &str, noun: &Element) {
        let wanted = noun.get("name");
        let names = self.background_recordings(leg, |own| wanted.is_none_or(|name| name == own));
        if names.is_empty() {
            self.warn(noun.diagnostic("it names no running recording"));
        }
        for name in names {
            self.control_recording(leg, &name, "stopped");
        }
    }

    /// Starts, pauses, resumes or stops a recording for the REST API.
    pub(crate) fn update_recording(&mut self, leg: &str, update: &RecordingUpdate) {
        let RecordingUpdate { sid, form } = update;
        if !is_sid(sid, "RE") {
            return self.warn("the SID of a recording is invalid".to_owned());
        }

        let running = self
            .session
            .running_recordings
            .iter_mut()
            .find(|running| running.name.starts_with(sid));

        // A form without `Status` starts a recording, and one with `Status` changes it.
        match (running, form.get("Status")) {
            (None, None) => self.start_rest_recording(leg, sid, form),
            (None, Some(_)) => self.warn("a recording has ended before its update".to_owned()),
            // The request has been repeated.
            (Some(_), None) => {}
            (Some(running), Some(status)) => {
                let name = running.name.clone();
                running.is_paused = status == "paused";
                if running.is_paused && form.get("PauseBehavior") == Some("skip") {
                    self.output.skipped_pause = Some(name.clone());
                }
                self.control_recording(leg, &name, status);
            }
        }
    }

    /// Starts the recording that a REST form requests. A failure becomes a warning.
    fn start_rest_recording(&mut self, leg: &str, sid: &str, form: &Form) {
        let started = match recording_options(form) {
            Ok(verb) => self.record_leg(leg, sid, &verb, REST_API, json!({})),
            Err((_, reason)) => Err(reason),
        };

        for warning in form.unsupported_warnings(START_PARAMS) {
            self.warn(warning);
        }
        if let Err(reason) = started {
            self.warn(reason);
        }
    }

    /// Emits the command that gives the recording with this name the REST API's `status`.
    fn control_recording(&mut self, leg: &str, name: &str, status: &str) {
        match status {
            "paused" => self.command_for(leg, "pause_recording", json!({"name": name})),
            "stopped" => self.command_for(leg, "stop", json!({"what": "record", "name": name})),
            _ => self.command_for(leg, "resume_recording", json!({"name": name})),
        }
    }

    /// Handles `recorded` for a recording from any source: removes the recording from the session,
    /// and queues the callback for its completion.
    pub(crate) fn on_recording_ended(&mut self) {
        let ended = self.event_text("name");
        self.session
            .running_recordings
            .retain(|running| running.name != ended);
        let callback = self.session.recording_callbacks.remove(ended);
        if let Some(transcription) = self.session.transcriptions.get_mut(ended) {
            transcription.duration = recorded_seconds(self.event);
        }

        let Some(name) = RecordingName::parse(self.event_text("name")) else {
            return;
        };

        let leg = self.event_text("leg");
        let has_failed = self.event_text("why") == "failed";
        if name.source == OUTBOUND_API && !has_failed {
            let mut recording = self.recording_params(&name.sid);
            let seconds = recorded_seconds(self.event);
            recording.extend(params([("RecordingDuration", &seconds)]));
            self.leg(leg).recording_params = recording;
        }
        if let Some(callback) = callback {
            let mut extra_params = self.owner_params(&name);
            if has_failed {
                extra_params.extend(params([("ErrorCode", INTERNAL_ERROR)]));
            }
            self.send_recording_callback(
                &callback,
                &name.sid,
                extra_params,
                RecordingEvent::Completed,
            );
        }
    }

    /// Runs a `Record` verb.
    pub(crate) fn run_record_verb(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        // An invalid `action` or missing storage fails the verb now, before the beep.
        self.resolve_action(leg_name, &verb)?;
        self.check_recording(leg_name, &verb)?;
        if verb.flag("playBeep", true) {
            self.command_for(leg_name, "play", json!("tone:beep"));
        }

        let is_transcribed = transcription::is_requested(&verb);
        let arguments = record_arguments(&verb, is_transcribed);
        let sid = self.new_recording_sid(leg_name, "RecordVerb");
        let recording = self.record_leg(leg_name, &sid, &verb, "RecordVerb", arguments)?;
        if is_transcribed {
            self.await_transcription(leg_name, &verb, &recording);
        }

        self.mark_answered(leg_name);
        let leg = self.leg(leg_name);
        leg.activity = Activity::Record(verb, recording);
        leg.reset_loop_detection();
        Ok(())
    }

    /// Ends a `Record` verb, and requests its `action` with the recording's URL.
    pub(crate) fn finish_record_verb(&mut self, leg_name: &str, verb: &Element) {
        let reason = self.event_text("why");
        let recording = match RecordingName::parse(self.event_text("name")) {
            Some(recording) if reason != "failed" => recording,
            _ => return self.fail_verb(leg_name, verb, "the recording has failed"),
        };

        let mut extra_params = self.recording_params(&recording.sid);
        let digits = if reason == "left" {
            "hangup"
        } else {
            self.event_text("digit")
        };
        extra_params.extend(params([
            ("RecordingDuration", &recorded_seconds(self.event)),
            ("Digits", digits),
        ]));
        self.finish_verb(leg_name, verb, extra_params, WithoutAction::RepeatDocument);
    }
}

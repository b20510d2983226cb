//! Runs `Stream`, which sends a leg's audio to a WebSocket, in `Connect`, `Start` and `Stop`.
//!
//! `Connect` starts the leg's one *unnamed* stream, and the leg waits until that ends. `Start` adds
//! a *listener*: a stream that only receives audio while the next verbs run. The commands and
//! events of a listener have its SID as their `name`, and those of the unnamed stream have none.

use serde_json::json;

use crate::conversation::CONVERSATION_RELAY;
use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::requests::WithoutAction;
use crate::session::{Activity, Stream};
use crate::webhook::{Effect, date, params};

/// The maximum number of listeners that the `stream` command allows for one leg.
const LISTENERS_MAX: usize = 4;

impl Interpreter<'_> {
    /// Sends the stream's status callback for this `StreamEvent`, if it has a callback.
    fn report_stream(&mut self, leg_name: &str, stream: &Stream, event: &str, error: Option<&str>) {
        let Some(target) = &stream.callback else {
            return;
        };

        let mut extra_params = params([
            ("StreamSid", &stream.sid),
            ("StreamName", &stream.name),
            ("StreamEvent", event),
            ("Timestamp", &date(self.now)),
        ]);
        if !self.has_dialog(leg_name) {
            extra_params.extend(params([("CallStatus", "completed")]));
        }
        extra_params.extend(error.map(|error| ("StreamError".to_owned(), error.to_owned())));
        self.queue_effect(Effect::Callback(self.request_of(
            leg_name,
            target,
            extra_params,
        )));
    }

    /// Returns whether the leg has an unnamed stream. At the start of a verb, that happens only in
    /// a call that was taken over from release 0.1.1, which runs a `Start` as an unnamed stream.
    pub(crate) fn has_unnamed_stream(&self, leg_name: &str) -> bool {
        let leg = self.session.legs.get(leg_name);
        leg.is_some_and(|leg| leg.stream.is_some())
    }

    /// Stops the unnamed stream that release 0.1.1 has started, to make way for `verb`. The verb is
    /// queued again, and runs in a later event.
    pub(crate) fn stop_unnamed_stream(&mut self, leg_name: &str, verb: &Element) {
        self.warn(format!(
            "line {}: <{}> ends the <Stream> that an earlier release has started",
            verb.line, verb.name
        ));
        self.command_for(leg_name, "stop", json!({"what": "stream"}));
        self.leg(leg_name).program.verbs.push_front(verb.clone());
        self.defer(leg_name, Activity::Next);
    }

    /// Reads a `Stream` noun. An event starts at most one stream, so the event's ID makes the SID
    /// unique.
    fn new_stream(&mut self, leg_name: &str, noun: &Element) -> Stream {
        let callback =
            self.optional_target(leg_name, noun, "statusCallback", "statusCallbackMethod");
        let sid = format!("MZ{}", self.event_text("id"));
        self.output.stream_sid = (noun.name == "Stream").then(|| sid.clone());
        Stream {
            name: noun.get("name").unwrap_or(&sid).to_owned(),
            sid,
            callback,
        }
    }

    /// Runs `Connect`.
    pub(crate) fn connect_stream(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        if self.has_unnamed_stream(leg_name) {
            self.stop_unnamed_stream(leg_name, &verb);
            return Ok(());
        }

        let noun = &verb.children[0];
        // An invalid `action` fails the verb now, before the stream starts.
        self.resolve_action(leg_name, &verb)?;
        let stream = if noun.name == CONVERSATION_RELAY {
            self.check_conversation(noun)?;
            let stream = self.new_stream(leg_name, noun);
            self.start_conversation(leg_name, noun, &stream.sid);
            stream
        } else {
            let arguments = json!({"url": noun.get("url"), "parameters": noun.parameters()});
            self.command_for(leg_name, "stream", arguments);
            self.new_stream(leg_name, noun)
        };

        // The command answers a caller once the bot has accepted. No event reports that, so the leg
        // counts as answered unless the stream ends while it still rings.
        self.mark_answered(leg_name);
        self.report_stream(leg_name, &stream, "stream-started", None);

        let leg = self.leg(leg_name);
        leg.stream = Some(stream);
        leg.activity = Activity::Await(verb);
        leg.reset_loop_detection();
        Ok(())
    }

    /// Runs `Stream` in `Start`. It replaces a stream of the same name, so that a document that is
    /// requested repeatedly does not accumulate streams.
    pub(crate) fn start_listener(&mut self, leg_name: &str, noun: &Element) {
        let stream = self.new_stream(leg_name, noun);
        self.stop_matching_streams(leg_name, |running| running.name == stream.name);
        let others = self
            .leg(leg_name)
            .listeners
            .iter()
            .filter(|other| other.name != stream.name)
            .count();
        if others < LISTENERS_MAX {
            // The command takes `inbound` for TwiML's `inbound_track`, and likewise for the others.
            let track = noun.get("track").unwrap_or("inbound").split('_').next();
            let arguments = json!({
                "name": stream.sid, "url": noun.get("url"), "parameters": noun.parameters(),
                "listen": track,
            });
            self.command_for(leg_name, "stream", arguments);
            self.report_stream(leg_name, &stream, "stream-started", None);
            self.leg(leg_name).listeners.push(stream);
        } else {
            let error = format!("the leg has {LISTENERS_MAX} streams already");
            self.warn(format!("line {}: <Start>: {error}", noun.line));
            self.report_stream(leg_name, &stream, "stream-error", Some(&error));
        }
    }

    /// Stops the leg's streams that match. Returns whether there are any.
    fn stop_matching_streams(
        &mut self,
        leg_name: &str,
        matches: impl Fn(&&Stream) -> bool,
    ) -> bool {
        let leg = self.leg(leg_name);
        let unnamed = leg
            .stream
            .iter()
            .filter(&matches)
            .map(|_| json!({"what": "stream"}));
        let named = leg
            .listeners
            .iter()
            .filter(&matches)
            .map(|stream| json!({"what": "stream", "name": stream.sid}));
        let stops = Vec::from_iter(unnamed.chain(named));

        let has_any = !stops.is_empty();
        for arguments in stops {
            self.command_for(leg_name, "stop", arguments);
        }
        has_any
    }

    /// Runs `Stream` in `Stop`. Without a name, it stops all streams of the leg.
    pub(crate) fn stop_listener(&mut self, leg_name: &str, noun: &Element) {
        let wanted = noun.get("name");
        let is_wanted = |stream: &&Stream| {
            wanted.is_none_or(|wanted| wanted == stream.name || wanted == stream.sid)
        };
        if !self.stop_matching_streams(leg_name, is_wanted) {
            let line = noun.line;
            self.warn(format!("line {line}: <Stop> names no running stream"));
        }
    }

    /// Handles the end of a stream. If it is the unnamed stream, the leg's `Connect` ends too.
    pub(crate) fn on_streamed(&mut self, leg_name: &str) {
        let error = self.event["error"].as_str();
        let listener = self.event["name"].as_str();
        let leg = self.leg(leg_name);
        let ended = match listener {
            Some(sid) => leg
                .listeners
                .extract_if(.., |stream| stream.sid == sid)
                .next(),
            None => leg.stream.take(),
        };
        if let Some(stream) = &ended {
            let event = if error.is_some() {
                "stream-error"
            } else {
                "stream-stopped"
            };
            self.report_stream(leg_name, stream, event, error);
        }

        if let Activity::Await(verb) = self.leg(leg_name).activity.clone()
            && verb.name == "Connect"
            && listener.is_none()
        {
            if self.event["legs"][leg_name] == "ringing" {
                let leg = self.leg(leg_name);
                leg.answered_at = None;
                "ringing".clone_into(&mut leg.status);
            }

            let result = match ended {
                Some(stream) if verb.children[0].name == CONVERSATION_RELAY => {
                    self.conversation_result(&stream.sid)
                }
                _ if error.is_some() => params([("StreamStatus", "failed")]),
                _ => params([("StreamStatus", "completed")]),
            };
            self.finish_verb(leg_name, &verb, result, WithoutAction::NextVerb);
        }
    }
}

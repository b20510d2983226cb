//! `Stream` in `Connect`, `Start` and `Stop`. That of a `Start` is a listener, named by its SID.

use serde_json::json;

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::requests::WithoutAction;
use crate::session::{Activity, Stream};
use crate::webhook::{Effect, date, params};

/// The maximum number of listeners that the `stream` command allows for one leg.
const LISTENERS_MAX: usize = 4;

impl Interpreter<'_> {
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
        if !self.is_present(name) {
            more.extend(params([("CallStatus", "completed")]));
        }
        more.extend(error.map(|error| ("StreamError".to_owned(), error.to_owned())));
        self.effect(Effect::Callback(self.request_of(name, target, more)));
    }

    /// Ends the leg's unnamed stream for a verb that needs its place, and then runs that verb
    /// again. Returns false if there is none. Only 0.1.1 runs a `Start` as an unnamed stream.
    pub(crate) fn yields_stream(&mut self, name: &str, verb: &Element) -> bool {
        if self.leg(name).stream.is_none() {
            return false;
        }

        self.warn(format!(
            "line {}: <{}> ends the <Stream> that an earlier release has started",
            verb.line, verb.name
        ));
        self.command_for(name, "stop", json!({"what": "stream"}));
        self.leg(name).program.verbs.push_front(verb.clone());
        self.defer(name, Activity::Next);
        true
    }

    /// Reads a `Stream` noun. An event starts at most one, so its ID makes the SID unique.
    fn new_stream(&mut self, name: &str, noun: &Element) -> Stream {
        let callback = self.optional_target(name, noun, "statusCallback", "statusCallbackMethod");
        let sid = format!("MZ{}", self.text("id"));
        self.output.stream_sid = Some(sid.clone());
        Stream {
            name: noun.get("name").unwrap_or(&sid).to_owned(),
            sid,
            callback,
        }
    }

    /// Runs `Connect`.
    pub(crate) fn connect_stream(&mut self, name: &str, verb: Element) -> Result<(), String> {
        if self.yields_stream(name, &verb) {
            return Ok(());
        }

        let noun = &verb.children[0];
        self.action(name, &verb)?;
        let stream = self.new_stream(name, noun);

        let arguments = json!({"url": noun.get("url"), "parameters": noun.parameters()});
        self.command_for(name, "answer", json!({}));
        self.command_for(name, "stream", arguments);
        self.on_answer(name);
        self.report_stream(name, &stream, "stream-started", None);

        let leg = self.leg(name);
        leg.stream = Some(stream);
        leg.activity = Activity::Await(verb);
        leg.requests = 0;
        Ok(())
    }

    /// Runs `Start`. It replaces a stream of the same name, so a document that repeats has one.
    pub(crate) fn start_listener(&mut self, name: &str, verb: &Element) {
        let noun = &verb.children[0];
        let stream = self.new_stream(name, noun);
        // The command answers the caller, also if a callee's document has this verb.
        if self.leg(name).answered_at.is_none() {
            self.command_for(name, "answer", json!({}));
            self.on_answer(name);
        }

        self.stop_streams(name, |running| running.name == stream.name);
        let others = self
            .leg(name)
            .listeners
            .iter()
            .filter(|other| other.name != stream.name)
            .count();
        if others < LISTENERS_MAX {
            let track = noun.get("track").unwrap_or("inbound").split('_').next();
            let arguments = json!({
                "name": stream.sid, "url": noun.get("url"), "parameters": noun.parameters(),
                "listen": track,
            });
            self.command_for(name, "stream", arguments);
            self.report_stream(name, &stream, "stream-started", None);
            self.leg(name).listeners.push(stream);
        } else {
            let error = format!("the leg has {LISTENERS_MAX} streams already");
            self.warn(format!("line {}: <Start>: {error}", verb.line));
            self.report_stream(name, &stream, "stream-error", Some(&error));
        }

        self.defer(name, Activity::Next);
    }

    /// Stops the leg's streams that match. Returns whether there are any.
    fn stop_streams(&mut self, name: &str, matches: impl Fn(&&Stream) -> bool) -> bool {
        let leg = self.leg(name);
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
            self.command_for(name, "stop", arguments);
        }
        has_any
    }

    /// Runs `Stop`. Without a name, it stops all streams of the leg.
    pub(crate) fn stop_stream(&mut self, name: &str, verb: &Element) {
        let wanted = verb.children[0].get("name");
        let is_wanted = |stream: &&Stream| {
            wanted.is_none_or(|wanted| wanted == stream.name || wanted == stream.sid)
        };
        if !self.stop_streams(name, is_wanted) {
            let line = verb.line;
            self.warn(format!("line {line}: <Stop> names no running stream"));
        }
        self.defer(name, Activity::Next);
    }

    pub(crate) fn on_streamed(&mut self, name: &str) {
        let error = self.event["error"].as_str();
        let listener = self.event["name"].as_str();
        let leg = self.leg(name);
        let ended = match listener {
            Some(sid) => leg
                .listeners
                .extract_if(.., |stream| stream.sid == sid)
                .next(),
            None => leg.stream.take(),
        };
        if let Some(stream) = ended {
            let event = if error.is_some() {
                "stream-error"
            } else {
                "stream-stopped"
            };
            self.report_stream(name, &stream, event, error);
        }

        if let Activity::Await(verb) = self.leg(name).activity.clone()
            && verb.name == "Connect"
            && listener.is_none()
        {
            let status = if error.is_some() {
                "failed"
            } else {
                "completed"
            };
            self.finish_verb(
                name,
                &verb,
                params([("StreamStatus", status)]),
                WithoutAction::NextVerb,
            );
        }
    }
}

//! Runs `Enqueue` and `Leave`: a caller's wait in a queue, and the conversation that ends it.
//!
//! The `enqueue` command gives the leg its place (docs/queues.md). While the leg is [`Enqueued`],
//! the remaining verbs of its own document are suspended, and it runs side documents instead: that
//! of `waitUrl` while it waits, and that of the `url` of a `Queue` noun before it is bridged.
//!
//! The queue connects the caller to a *partner*, which is a leg of the same call. It leads to the
//! call that has dialled the queue, or to an agent that the queue has rung. It is no call in
//! Twilio's terms, so the session has no [`Leg`](crate::session::Leg) for it. If a leg of the same
//! call has dialled the queue, the partner is that leg's [local callee](crate::dial_queue).

use callring_apps::remote::{self, check_commands};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::dial_queue::QueueNote;
use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::requests::WithoutAction;
use crate::session::{Activity, Fetch, Program};
use crate::sid::queue_sid;
use crate::webhook::{Effect, Params, Target, params};

/// The longest name of a queue.
const NAME_CHARS_MAX: usize = 64;
/// The number of callers at which a queue is full, unless the application sets another.
pub const QUEUE_SIZE_DEFAULT: u32 = 1_000;

/// Checks the name of a queue.
///
/// # Errors
/// Why no queue can have this name.
pub fn check_queue_name(name: &str) -> Result<(), String> {
    if name.chars().count() > NAME_CHARS_MAX || remote::check_queue_name(name).is_err() {
        return Err(format!(
            "a queue needs a name of 1 to {NAME_CHARS_MAX} printable characters"
        ));
    }
    Ok(())
}

/// Why a leg has left its `Enqueue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueueResult {
    Bridged,
    BridgingInProcess,
    Error,
    Hangup,
    Leave,
    QueueFull,
    Redirected,
    RedirectedFromBridged,
    SystemError,
}

impl QueueResult {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Bridged => "bridged",
            Self::BridgingInProcess => "bridging-in-process",
            Self::Error => "error",
            Self::Hangup => "hangup",
            Self::Leave => "leave",
            Self::QueueFull => "queue-full",
            Self::Redirected => "redirected",
            Self::RedirectedFromBridged => "redirected-from-bridged",
            Self::SystemError => "system-error",
        }
    }
}

/// How far an `Enqueue` has got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// The leg has no place yet.
    Entering,
    /// It has a place, and runs the document of `waitUrl`.
    Waiting,
    /// It is being taken out for this reason, unless the queue connects it first.
    Leaving(QueueResult),
    /// It has been connected, and the `answered` event of its partner is next.
    Connected(Option<QueueNote>),
    /// It runs the document of the `Queue` noun, and is then bridged to this partner.
    Announcing(String, QueueNote),
    /// It is bridged to this partner.
    Bridged(String),
}

/// Where a leg stands in its queue, with the field names of the event `queued`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Position {
    position: u32,
    size: u32,
    max: u32,
    average_wait_s: u64,
}

/// The state of a leg's `Enqueue`. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Enqueued {
    verb: Element,
    /// The `waitUrl`, unless it is an audio file, which the queue plays as music.
    wait_document: Option<Target>,
    /// The leg's own document.
    suspended: Program,
    stage: Stage,
    position: Position,
    pub(crate) entered_at: u64,
    /// When the wait ended with a connection.
    connected_at: Option<u64>,
}

impl Enqueued {
    /// Returns whether the leg waits in the queue with this name, or is about to.
    pub(crate) fn waits_in(&self, queue: &str) -> bool {
        matches!(self.stage, Stage::Entering | Stage::Waiting) && self.verb.text == queue
    }

    /// Returns whether the leg runs the document of a `Queue` noun.
    pub(crate) const fn is_announcing(&self) -> bool {
        matches!(self.stage, Stage::Announcing(..))
    }

    fn partner(&self) -> Option<&str> {
        match &self.stage {
            Stage::Announcing(partner, _) | Stage::Bridged(partner) => Some(partner),
            _ => None,
        }
    }

    /// Returns `QueueSid` and `QueueTime`.
    fn wait_params(&self, account_sid: &str, now: u64) -> Params {
        let waited_ms = (self.connected_at.unwrap_or(now)).saturating_sub(self.entered_at);
        params([
            ("QueueSid", &queue_sid(account_sid, &self.verb.text)),
            ("QueueTime", &(waited_ms / 1_000).to_string()),
        ])
    }

    /// Returns the further parameters of a request for a side document.
    pub(crate) fn side_params(&self, account_sid: &str, now: u64) -> Params {
        let mut all = self.wait_params(account_sid, now);
        all.extend(match &self.stage {
            // Twilio spells it so.
            Stage::Announcing(_, note) => params([("DequeingCallSid", &note.call_sid)]),
            _ => params([
                ("QueuePosition", &self.position.position.to_string()),
                ("CurrentQueueSize", &self.position.size.to_string()),
                ("MaxQueueSize", &self.position.max.to_string()),
                ("AvgQueueTime", &self.position.average_wait_s.to_string()),
            ]),
        });
        all
    }

    /// Returns the parameters of the `action`.
    fn result_params(&self, result: QueueResult, account_sid: &str, now: u64) -> Params {
        let mut all = params([("QueueResult", result.as_str())]);
        if self.stage != Stage::Entering {
            all.extend(self.wait_params(account_sid, now));
        }
        all
    }
}

impl Interpreter<'_> {
    fn enqueued(&mut self, leg_name: &str) -> Option<&mut Enqueued> {
        self.session.legs.get_mut(leg_name)?.queue.as_mut()
    }

    /// Returns the name of the first leg whose `Enqueue` matches.
    fn find_enqueued(&self, matches: impl Fn(&Enqueued) -> bool) -> Option<String> {
        let mut legs = self.session.legs.iter();
        let found = legs.find(|(_, leg)| leg.queue.as_ref().is_some_and(&matches));
        found.map(|(name, _)| name.clone())
    }

    /// Runs an `Enqueue`. As at Twilio, a fault of the verb is reported to its `action`.
    pub(crate) fn start_enqueue(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        // An invalid `action` fails the verb now, before the leg enters.
        self.resolve_action(leg_name, &verb)?;

        let (arguments, wait_document) = match self.enqueue_arguments(leg_name, &verb) {
            Ok(valid) => valid,
            Err(reason) => {
                self.warn(verb.diagnostic(&reason));
                // The command defers the `action` or the next verb to a separate event.
                self.set_timer(leg_name, None);
                let result = params([("QueueResult", QueueResult::Error.as_str())]);
                self.finish_verb(leg_name, &verb, result, WithoutAction::NextVerb);
                return Ok(());
            }
        };
        self.command_for(leg_name, "enqueue", arguments);
        self.mark_answered(leg_name);

        let entered_at = self.now;
        let leg = self.leg(leg_name);
        leg.activity = Activity::Passive;
        leg.queue = Some(Enqueued {
            verb,
            wait_document,
            suspended: std::mem::take(&mut leg.program),
            stage: Stage::Entering,
            position: Position::default(),
            entered_at,
            connected_at: None,
        });
        Ok(())
    }

    /// Returns the arguments of the verb's `enqueue` command, and the document of its `waitUrl`.
    fn enqueue_arguments(
        &mut self,
        leg_name: &str,
        verb: &Element,
    ) -> Result<(Value, Option<Target>), String> {
        check_queue_name(&verb.text)?;
        let wait_url = self.target(leg_name, verb, "waitUrl", "waitUrlMethod")?;

        let max = verb.number("maxQueueSize");
        let max = max.unwrap_or(QUEUE_SIZE_DEFAULT.into());
        // `keep` lets the leg outlive its partner, so that it can run its next verbs.
        let mut arguments = json!({"name": verb.text, "max": max, "keep": true});
        match &wait_url {
            Some(target) if target.is_audio() => arguments["music"] = json!(target.url),
            _ if verb.get("waitUrl").is_some() => arguments["music"] = json!(""),
            _ => {}
        }

        check_commands(&json!([{"enqueue": arguments}]).to_string())
            .map_err(|_| "`waitUrl` is too long for an audio file")?;
        Ok((arguments, wait_url.filter(|target| !target.is_audio())))
    }

    /// Stores the current positions, which each event has.
    pub(crate) fn update_positions(&mut self) {
        let event = self.event;
        for (leg_name, fields) in event["queues"].as_object().into_iter().flatten() {
            if let Some(enqueued) = self.enqueued(leg_name)
                && let Ok(position) = Position::deserialize(fields)
            {
                enqueued.position = position;
            }
        }
    }

    /// Handles `queued`, which starts the document of `waitUrl`.
    pub(crate) fn on_queued(&mut self, leg_name: &str) {
        let event = self.event;
        let Some(enqueued) = self.enqueued(leg_name) else {
            return;
        };
        if matches!(enqueued.stage, Stage::Waiting | Stage::Leaving(_)) {
            return;
        }

        enqueued.stage = Stage::Waiting;
        enqueued.connected_at = None;
        if event["queues"][leg_name].is_null() {
            enqueued.position = Position::deserialize(event).unwrap_or(enqueued.position);
        }
        if self.leg(leg_name).activity != Activity::Ending {
            self.request_wait_document(leg_name);
        }
    }

    fn request_wait_document(&mut self, leg_name: &str) {
        let leg = self.leg(leg_name);
        leg.activity = Activity::Passive;
        // The document repeats even if it takes no time. The leg's rate limit then applies.
        leg.reset_loop_detection();

        let enqueued = leg.queue.as_ref();
        if let Some(target) = enqueued.and_then(|enqueued| enqueued.wait_document.clone()) {
            self.fetch(leg_name, Fetch::of(target));
        }
    }

    /// Handles the end of the side document of a leg in `Enqueue`.
    pub(crate) fn on_queue_document_ended(&mut self, leg_name: &str) {
        match self
            .enqueued(leg_name)
            .map(|enqueued| enqueued.stage.clone())
        {
            Some(Stage::Announcing(partner, _)) => self.bridge_to_partner(leg_name, partner),
            _ => self.request_wait_document(leg_name),
        }
    }

    /// Handles the failure of that document. A leg that has its partner is bridged all the same.
    pub(crate) fn on_queue_document_failed(&mut self, leg_name: &str) {
        match self
            .enqueued(leg_name)
            .map(|enqueued| enqueued.stage.clone())
        {
            Some(Stage::Announcing(partner, _)) => self.bridge_to_partner(leg_name, partner),
            _ => self.leave_queue(leg_name, QueueResult::Error),
        }
    }

    /// Takes the leg out of its queue. The `Enqueue` ends when `dequeued` arrives.
    pub(crate) fn leave_queue(&mut self, leg_name: &str, result: QueueResult) {
        if let Some(enqueued) = self.enqueued(leg_name) {
            enqueued.stage = Stage::Leaving(result);
        }
        self.leg(leg_name).activity = Activity::Passive;
        self.command_for(leg_name, "stop", json!({"what": "queue"}));
    }

    /// Handles the `dequeued` of a leg that a `Dial` of the same call has taken.
    fn connect_locally(&mut self, leg_name: &str, callee: &str, note: Option<QueueNote>) {
        let waited_ms = self.event["ms"].as_u64().unwrap_or(0);
        let is_announced = note.is_some();
        self.make_local(callee, leg_name);

        // An update has given the leg other verbs meanwhile.
        let Some(enqueued) = self.enqueued(leg_name) else {
            return self.defer(callee, Activity::Ending);
        };
        enqueued.stage = Stage::Connected(note);
        enqueued.connected_at = Some(enqueued.entered_at + waited_ms);
        self.stop_queue_document(leg_name);

        // The `Dial` has ended meanwhile.
        if self.leg(callee).activity == Activity::Ending {
            self.defer(callee, Activity::Ending);
            return self.end_enqueue(leg_name);
        }
        self.answer_local_callee(callee, leg_name, waited_ms);
        self.on_partner_answered(callee);
        if !is_announced && self.leg(leg_name).activity != Activity::Ending {
            self.bridge_to_partner(leg_name, callee.to_owned());
        }
    }

    /// Hangs up the partner of an `Enqueue` that has ended, if it is a local callee. Any other
    /// partner ends with its caller.
    fn release_local_callee(&mut self, partner: Option<&str>) {
        if let Some(callee) = partner.filter(|partner| self.local_pair(partner).is_some()) {
            self.hang_up(callee);
        }
    }

    /// Handles `dequeued`.
    pub(crate) fn on_dequeued(&mut self, leg_name: &str) {
        let reason = self.event_text("why");
        let note = serde_json::from_str(self.event_text("note")).ok();
        let agent = self.event_text("agent");
        if self.session.legs.contains_key(agent) {
            return self.connect_locally(leg_name, agent, note);
        }

        let waited_ms = self.event["ms"].as_u64().unwrap_or(0);
        let Some(enqueued) = self.enqueued(leg_name) else {
            return;
        };

        let result = match (reason, enqueued.stage.clone()) {
            ("connected", _) => {
                enqueued.stage = Stage::Connected(note);
                enqueued.connected_at = Some(enqueued.entered_at + waited_ms);
                return self.stop_queue_document(leg_name);
            }
            // The leg's own `left` event follows.
            ("left", _) => return,
            ("full", _) => QueueResult::QueueFull,
            (_, Stage::Leaving(result)) => result,
            ("stopped" | "joined", _) => QueueResult::Redirected,
            _ => QueueResult::SystemError,
        };
        self.finish_enqueue(leg_name, result);
    }

    /// Stops the side document of a leg in `Enqueue`.
    fn stop_queue_document(&mut self, leg_name: &str) {
        self.command_for(leg_name, "stop", json!({"what": "collect"}));
        self.command_for(leg_name, "stop", json!({"what": "play"}));
        self.set_timer(leg_name, None);

        let leg = self.leg(leg_name);
        leg.program = Program::default();
        if leg.activity != Activity::Ending {
            leg.activity = Activity::Passive;
        }
    }

    /// Handles an event of a leg that the session lacks, which may be the partner of a caller.
    pub(crate) fn on_partner_event(&mut self, partner: &str, kind: &str) {
        match kind {
            "answered" => self.on_partner_answered(partner),
            "left" => self.on_partner_left(partner),
            _ => {}
        }
    }

    fn on_partner_answered(&mut self, partner: &str) {
        let is_connected = |enqueued: &Enqueued| matches!(enqueued.stage, Stage::Connected(_));
        let Some(leg_name) = &self.find_enqueued(is_connected) else {
            // An update has given the caller other verbs while the queue was connecting it.
            return self.command_for(partner, "hangup", json!({}));
        };

        let leg = self.leg(leg_name);
        leg.reset_loop_detection();
        let enqueued = leg.queue.as_mut().expect("the leg was found by its queue");
        let announcement = match enqueued.stage.clone() {
            Stage::Connected(Some(note)) => {
                enqueued.stage = Stage::Announcing(partner.to_owned(), note.clone());
                Some(note.target)
            }
            _ => {
                enqueued.stage = Stage::Bridged(partner.to_owned());
                None
            }
        };

        if leg.activity == Activity::Ending {
            // A `hangup` command that was on its way during the connection has been skipped.
            self.hang_up(leg_name);
        } else if let Some(target) = announcement {
            self.fetch(leg_name, Fetch::of(target));
        }
    }

    fn bridge_to_partner(&mut self, leg_name: &str, partner: String) {
        self.command(match self.local_pair(&partner) {
            Some(legs) => json!({"join": legs, "keep": legs}),
            None => json!({"join": [leg_name, partner], "keep": leg_name}),
        });
        self.leg(leg_name).activity = Activity::Passive;
        if let Some(enqueued) = self.enqueued(leg_name) {
            enqueued.stage = Stage::Bridged(partner);
        }
    }

    fn on_partner_left(&mut self, partner: &str) {
        let has_partner = |enqueued: &Enqueued| enqueued.partner() == Some(partner);
        let Some(leg_name) = &self.find_enqueued(has_partner) else {
            return;
        };

        // A caller whose agent is lost returns to its queue, and gets `queued` again.
        if self.event_text("cause") == "lost" && self.event["queues"].get(leg_name).is_some() {
            return self.stop_queue_document(leg_name);
        }
        self.end_enqueue(leg_name);
    }

    /// Ends the `Enqueue` of a leg, if it runs one, because that leg or its partner has ended.
    pub(crate) fn end_enqueue(&mut self, leg_name: &str) {
        let Some(enqueued) = self.enqueued(leg_name) else {
            return;
        };

        let result = match enqueued.stage {
            // Twilio reports this too for a caller that hangs up before it has its place.
            Stage::Entering => QueueResult::SystemError,
            Stage::Waiting | Stage::Leaving(_) => QueueResult::Hangup,
            Stage::Connected(_) | Stage::Announcing(..) => QueueResult::BridgingInProcess,
            Stage::Bridged(_) => QueueResult::Bridged,
        };
        // The `action` of a leg that is being hung up is reported at its `left` event.
        if self.leg(leg_name).activity != Activity::Ending || !self.has_dialog(leg_name) {
            self.finish_enqueue(leg_name, result);
        }
    }

    /// Restores the leg's own document, and continues with the `action` or the next verb.
    fn finish_enqueue(&mut self, leg_name: &str, result: QueueResult) {
        let Some(enqueued) = self.leg(leg_name).queue.take() else {
            return;
        };
        self.stop_queue_document(leg_name);
        self.release_local_callee(enqueued.partner());
        self.add_note(leg_name, &format!("<Enqueue> ended: {}", result.as_str()));

        let result = enqueued.result_params(result, &self.settings.account_sid, self.event_time());
        let is_hung_up = self.leg(leg_name).activity == Activity::Ending;
        self.leg(leg_name).program = enqueued.suspended;
        if is_hung_up && self.has_dialog(leg_name) {
            self.report_to_action(leg_name, &enqueued.verb, result);
        } else {
            self.finish_verb(leg_name, &enqueued.verb, result, WithoutAction::NextVerb);
        }
    }

    /// Ends the leg's `Enqueue`, if it runs one, because an update replaces its verbs. Unlike that
    /// of other verbs, the `action` is notified.
    pub(crate) fn abandon_enqueue(&mut self, leg_name: &str) {
        let Some(enqueued) = self.leg(leg_name).queue.take() else {
            return;
        };

        self.command_for(leg_name, "stop", json!({"what": "queue"}));
        match enqueued.partner() {
            Some(callee) if self.local_pair(callee).is_some() => self.hang_up(callee),
            Some(partner) => self.command_for(partner, "hangup", json!({})),
            None => {}
        }

        let result = match enqueued.stage {
            Stage::Entering | Stage::Waiting | Stage::Leaving(_) => QueueResult::Redirected,
            Stage::Connected(_) | Stage::Announcing(..) => QueueResult::BridgingInProcess,
            Stage::Bridged(_) => QueueResult::RedirectedFromBridged,
        };
        let result = enqueued.result_params(result, &self.settings.account_sid, self.now);
        self.leg(leg_name).program = enqueued.suspended;
        self.report_to_action(leg_name, &enqueued.verb, result);
    }

    /// Sends the result to the verb's `action` as a callback, whose response is not used.
    fn report_to_action(&mut self, leg_name: &str, verb: &Element, result: Params) {
        if let Ok(Some(action)) = self.resolve_action(leg_name, verb) {
            let request = self.request_of(leg_name, &action, result);
            self.queue_effect(Effect::Callback(request));
        }
    }
}

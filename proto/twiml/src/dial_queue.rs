//! Runs `Queue` in `Dial`, which connects a leg to the first caller of a queue.
//!
//! The noun becomes a callee like any other, so the `Dial` keeps its limits and its recording. That
//! callee leads to the caller's own call, and is therefore no call in Twilio's terms: it has no
//! REST resource, and the `action` gets the caller's `CallSid` instead.
//!
//! An application puts a party on hold by sending it to a queue, from which the other leg of the
//! same call later takes it back. A call cannot dial itself, so that callee is *local*: it has no
//! dialog, the two legs are joined directly, and the callee's timer stands for its `left` event.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::dial::ring_s;
use crate::document::Element;
use crate::enqueue::check_queue_name;
use crate::interpreter::Interpreter;
use crate::session::{Activity, Leg};
use crate::sid::{self, call_sid, leg_number, queue_sid};
use crate::webhook::{Params, Target, params};

/// The size limit of the note that a `dial` of a queue sends to the caller's call.
const NOTE_BYTES_MAX: usize = 1_024;

/// What the call of a dequeued caller needs to run the `url` of a `Queue` noun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueNote {
    pub(crate) target: Target,
    /// The `CallSid` of the leg that has dialled the queue.
    pub(crate) call_sid: String,
}

/// The state of the callee that stands for a `Queue` noun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DialledQueue {
    name: String,
    caller: Option<DequeuedCaller>,
    /// The leg of this call that a local callee takes.
    local_caller: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DequeuedCaller {
    sid: String,
    waited_s: u64,
}

impl Interpreter<'_> {
    /// Checks a `Queue` noun of this leg, and returns its [`QueueNote`] if it has a `url`.
    pub(crate) fn queue_note(
        &mut self,
        leg_name: &str,
        noun: &Element,
    ) -> Result<Option<QueueNote>, String> {
        check_queue_name(&noun.text)?;
        let Some(target) = self.target(leg_name, noun, "url", "method")? else {
            return Ok(None);
        };

        let call_sid = self.sid(leg_name);
        let note = QueueNote { target, call_sid };
        if json!(note).to_string().len() > NOTE_BYTES_MAX {
            return Err("`url` is longer than about 950 bytes".to_owned());
        }
        Ok(Some(note))
    }

    /// Dials the queue of this noun of the leg's `Dial`.
    pub(crate) fn dial_queue(
        &mut self,
        leg_name: &str,
        verb: &Element,
        noun: &Element,
    ) -> Result<(), String> {
        let note = self.queue_note(leg_name, noun)?;
        self.session.last_leg_number += 1;
        let callee_name = sid::leg_name(self.session.last_leg_number);

        self.output.queue_note = note.map(|note| json!(note).to_string());
        self.command(json!({"dial": {
            "to": format!("queue:{}", noun.text), "as": callee_name,
            "ring_s": ring_s(verb), "join": leg_name, "keep": leg_name,
        }}));
        self.add_note(leg_name, &format!("dialled a queue as {callee_name}"));

        *self.leg(&callee_name) = Leg {
            direction: "outbound-dial".to_owned(),
            created_at: self.now,
            parent: Some(leg_name.to_owned()),
            is_callee: true,
            dialled_queue: Some(DialledQueue {
                name: noun.text.clone(),
                caller: None,
                local_caller: None,
            }),
            ..Leg::default()
        };
        Ok(())
    }

    /// Stores which caller the `answered` event has connected, if this callee stands for a queue.
    pub(crate) fn note_dequeued_caller(&mut self, callee: &str) {
        let number = leg_number(self.event_text("queued_leg"));
        let caller = DequeuedCaller {
            sid: call_sid(self.event_text("queued_call"), number),
            waited_s: self.event["queued_ms"].as_u64().unwrap_or(0) / 1_000,
        };
        if let Some(queue) = &mut self.leg(callee).dialled_queue {
            queue.caller = Some(caller);
        }
    }

    /// Makes a callee local, because the queue has given it this leg and has ended its dialling.
    pub(crate) fn make_local(&mut self, callee: &str, caller: &str) {
        if let Some(queue) = &mut self.leg(callee).dialled_queue {
            queue.local_caller = Some(caller.to_owned());
        }
    }

    /// Returns the dequeued leg and the leg with the `Dial`, if this is a local callee.
    pub(crate) fn local_pair(&self, callee: &str) -> Option<[String; 2]> {
        let leg = self.session.legs.get(callee)?;
        let caller = leg.dialled_queue.as_ref()?.local_caller.clone()?;
        Some([caller, leg.parent.clone()?])
    }

    /// Lets a local callee answer, because its caller has left the queue after this wait.
    pub(crate) fn answer_local_callee(&mut self, callee: &str, caller: &str, waited_ms: u64) {
        let caller = DequeuedCaller {
            sid: self.sid(caller),
            waited_s: waited_ms / 1_000,
        };
        if let Some(queue) = &mut self.leg(callee).dialled_queue {
            queue.caller = Some(caller);
        }
        self.mark_answered(callee);
        self.bridge(callee);
    }

    /// Separates the two legs of a local callee, and schedules its end.
    pub(crate) fn hang_up_local_callee(&mut self, callee: &str, caller: &str) {
        let is_bridged = self.event["bridged"].get(caller).is_some();
        if self.leg(callee).activity != Activity::Ending {
            if is_bridged && self.leg(callee).answered_at.is_some() {
                self.command_for(caller, "hold", json!({}));
            }
            self.defer(callee, Activity::Ending);
        }
    }

    /// Returns the parameters that identify the callee of a `Dial` that has ended with this
    /// `DialCallStatus`.
    pub(crate) fn callee_params(&self, callee: &str, status: &str) -> Params {
        let leg = &self.session.legs[callee];
        let Some(queue) = &leg.dialled_queue else {
            return params([("DialCallSid", &self.sid(callee))]);
        };

        let result = match status {
            "completed" => "bridged",
            "no-answer" | "canceled" => "queue-empty",
            _ => "system-error",
        };
        let queue_sid = queue_sid(&self.settings.account_sid, &queue.name);
        let mut all = params([("QueueSid", &queue_sid), ("DequeueResult", result)]);

        if let Some(caller) = &queue.caller {
            let duration = leg.duration(self.event_time());
            all.extend(params([
                ("DialCallSid", &caller.sid),
                ("DequeuedCallSid", &caller.sid),
                ("DequeuedCallQueueTime", &caller.waited_s.to_string()),
                ("DequeuedCallDuration", &duration.to_string()),
            ]));
        }
        all
    }
}

//! Responds to the events of an application that has `queue` and no `url`.
//!
//! The call itself rings the agents, bridges one of them, executes transfers, and returns a caller
//! that has lost its agent. The responder adds the announcements and the overflow, and ends a leg
//! that would otherwise stay alone.

use callring_apps::media_commands::BEEP;
use callring_proto::queues::limits::PRIORITY_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const ANNOUNCEMENT_TIMER: &str = "announce";
const SPOKEN_APOLOGY: &str = "say:Sorry, nobody can take your call. Please try again later.";

/// The spoken position of a waiting caller.
#[derive(Clone, Debug)]
pub(super) struct Announcement {
    pub(super) interval_s: u64,
    /// The text, with the placeholders `{position}` and `{minutes}`.
    pub(super) template: String,
}

impl Announcement {
    pub(super) const DEFAULT: &str = "You are number {position} in the queue.";

    /// Returns the text to speak. While the wait is unknown, the default text replaces one that
    /// needs it.
    pub(super) fn text(&self, position: u64, expected_wait_s: Option<u64>) -> String {
        let text = match expected_wait_s {
            Some(wait_s) => {
                let minutes = wait_s.div_ceil(60).max(1);
                self.template.replace("{minutes}", &minutes.to_string())
            }
            None if self.template.contains("{minutes}") => Self::DEFAULT.to_owned(),
            None => self.template.clone(),
        };
        text.replace("{position}", &position.to_string())
    }
}

/// The `state` of a call.
#[derive(Serialize, Deserialize)]
struct CallState {
    /// The name of the leg that has entered the queue. In an outbound call, that is the callee.
    queue_leg: String,
    stage: Stage,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    /// The leg has no place yet.
    Entering,
    Waiting {
        position: u64,
        expected_wait_s: Option<u64>,
    },
    /// An agent has answered.
    Connected,
    /// The leg has left the queue without an agent.
    Unserved,
}

/// The behaviour of a queue without code.
#[derive(Clone, Debug)]
pub(crate) struct Responder {
    /// The arguments of `enqueue`.
    pub(crate) arguments: Value,
    pub(super) announcement: Option<Announcement>,
    pub(super) overflow: Vec<String>,
    /// Whether the application has `tts_url`.
    pub(super) can_speak: bool,
}

impl Responder {
    /// Returns the response to one event, in the form that a webhook would send.
    pub(crate) fn respond(&self, event: &Value) -> Value {
        let kind = event["event"].as_str().unwrap_or("");
        // An outbound call starts with the state that the API client has given it.
        let mut state = CallState::deserialize(&event["state"]).ok();

        let commands = match (&mut state, sole_leg(event)) {
            (Some(state), _) => self.advance(state, kind, event),
            (None, Some(leg)) if matches!(kind, "incoming" | "answered") => {
                state = Some(CallState {
                    queue_leg: leg.to_owned(),
                    stage: Stage::Entering,
                });
                vec![json!({"enqueue": self.arguments, "leg": leg})]
            }
            (None, _) => return json!({}),
        };
        json!({"state": state, "do": commands})
    }

    /// Updates the state of a call whose leg has entered the queue, and returns the commands.
    fn advance(&self, state: &mut CallState, kind: &str, event: &Value) -> Vec<Value> {
        let leg = &*state.queue_leg;
        // The event has the call's current legs, which include an agent as soon as it has answered.
        let is_alone = sole_leg(event) == Some(leg);

        match (kind, state.stage) {
            ("queued", _) => {
                state.stage = waiting(event);
                self.announce(state, is_alone)
            }
            ("queue_position", Stage::Waiting { .. }) => {
                state.stage = waiting(event);
                Vec::new()
            }
            ("timer", Stage::Waiting { .. }) => self.announce(state, is_alone),
            ("dequeued", _) => {
                let why = event["why"].as_str();
                state.stage = match why {
                    Some("connected" | "joined") => Stage::Connected,
                    _ => Stage::Unserved,
                };

                // A timer would keep the call after its last leg has ended.
                let mut commands = vec![json!({"timer": {ANNOUNCEMENT_TIMER: null}})];
                if is_alone && matches!(why, Some("full" | "timeout")) {
                    commands.extend(self.overflow(leg));
                }
                commands
            }
            ("failed", Stage::Unserved) if is_alone => self.apologise(leg),
            // The agent has hung up during a transfer, which has now failed. The caller has had its
            // turn, and so precedes the others.
            ("failed", Stage::Connected) if is_alone => {
                let mut arguments = self.arguments.clone();
                arguments["priority"] = PRIORITY_MAX.into();
                state.stage = Stage::Entering;
                vec![json!({"enqueue": arguments, "leg": leg})]
            }
            // A transfer has left a leg other than the caller's without a partner.
            ("failed" | "left", _) if !is_alone && sole_leg(event).is_some() => {
                vec![json!({"hangup": {}})]
            }
            _ => Vec::new(),
        }
    }

    /// Speaks the position unless the leg has a partner, and schedules the next announcement.
    fn announce(&self, state: &CallState, is_alone: bool) -> Vec<Value> {
        let Some(announcement) = &self.announcement else {
            return Vec::new();
        };

        let mut commands = vec![json!({"timer": {ANNOUNCEMENT_TIMER: announcement.interval_s}})];
        if is_alone
            && let Stage::Waiting {
                position,
                expected_wait_s,
            } = state.stage
        {
            let text = announcement.text(position, expected_wait_s);
            commands.push(json!({"say": text, "leg": state.queue_leg}));
        }
        commands
    }

    fn overflow(&self, leg: &str) -> Vec<Value> {
        if self.overflow.is_empty() {
            return self.apologise(leg);
        }
        vec![
            json!({"stop": {"what": "play"}, "leg": leg}),
            json!({"dial": {"to": self.overflow, "join": leg}}),
        ]
    }

    fn apologise(&self, leg: &str) -> Vec<Value> {
        let prompt = if self.can_speak { SPOKEN_APOLOGY } else { BEEP };
        vec![json!({"play": prompt, "leg": leg}), json!({"hangup": {}})]
    }
}

/// Returns the name of the call's leg, if it has exactly one.
fn sole_leg(event: &Value) -> Option<&str> {
    let legs = event["legs"].as_object().filter(|legs| legs.len() == 1)?;
    legs.keys().next().map(String::as_str)
}

fn waiting(event: &Value) -> Stage {
    Stage::Waiting {
        position: event["position"].as_u64().unwrap_or(1),
        expected_wait_s: event["expected_wait_s"].as_u64(),
    }
}

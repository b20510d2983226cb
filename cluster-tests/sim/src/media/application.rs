//! The webhook applications of the calls with media. They keep a call until a phone hangs up.

use serde_json::{Value, json};

use crate::remote::Delivery;
use crate::ua::{Host, index_of};

/// Whether the call with this number is bridged to its callee. The others stay in a menu.
pub(crate) const fn is_bridged(call: usize) -> bool {
    !call.is_multiple_of(3)
}

/// Plays a menu in a loop, or dials the callee after a prompt. A request of a phone causes another
/// prompt, which interrupts the bridge and may be slow to load. Menus and callees are recorded, and
/// each call writes a shared record. Some callees have a machine detection. If that has no result
/// in time, the call is hung up, which is a violation.
pub(super) fn menu(delivery: &Delivery<'_>) -> Value {
    let event = delivery.body;
    let call = index_of(delivery.phone());
    let to = format!("sip:call{call}@{}", Host::Callees.address(call));
    let mut dial = json!([{"dial": {"to": to, "as": "desk", "join": "caller", "ring_s": 30}}]);
    let detects = call % 3 == 1;
    if detects {
        dial[0]["dial"]["detect"] = json!({});
    }
    let record = json!({"record": {"name": event["leg"], "scope": "leg"}});
    let has_leg = |name: &str| event["legs"].get(name).is_some();
    let may_dial = is_bridged(call) && has_leg("caller") && !has_leg("desk");

    match event["event"].as_str().unwrap_or_default() {
        "incoming" => {
            json!([{"play": "prompt"}, {"shared": {"name": "last", "value": call, "ttl_s": 5}}])
        }
        "answered" if detects => json!([record, {"timer": {"detection": 60}}]),
        "answered" => json!([record]),
        "detected" | "left" => json!([{"timer": {"detection": null}}]),
        "timer" => json!([{"hangup": {}}]),
        "digits" | "request" => json!([{"play": format!("slow{}", delivery.nonce % 50)}]),
        "played" if !is_bridged(call) => json!([{"collect": {"max": 1, "first_s": 6}}, record]),
        "played" if may_dial => dial,
        "failed" if may_dial && event["status"] != 486 => json!([{"play": "prompt"}]),
        _ => json!([]),
    }
}

/// Streams the caller's audio, pauses the stream for a prompt now and then, and hangs up when the
/// stream ends. The bot never ends a conversation, so that is a violation.
pub(super) fn agent(delivery: &Delivery<'_>) -> Value {
    let timer = json!({"timer": {"prompt": 5 + delivery.nonce % 40}});
    match delivery.body["event"].as_str().unwrap_or_default() {
        "incoming" => {
            let verb = ["stream", "stream", "conversation"][delivery.nonce as usize % 3];
            json!([{verb: {"connect_first": delivery.nonce.is_multiple_of(2)}}, timer])
        }
        "timer" => json!([{"play": "prompt"}, timer]),
        "streamed" | "left" => json!([{"hangup": {}}, {"timer": {"prompt": null}}]),
        _ => json!([]),
    }
}

/// Collects speech in a loop, and transcribes the call's first seconds. Some calls have a listener.
pub(super) fn voice_menu(delivery: &Delivery<'_>) -> Value {
    let prompt = json!({"play": "prompt"});
    let collect = json!({"collect": {"speech": true, "digits": false, "first_s": 10}});
    let record = json!({"record": {"transcribe": true, "max_s": 2 + delivery.nonce % 40}});
    match delivery.body["event"].as_str().unwrap_or_default() {
        "incoming" if delivery.nonce.is_multiple_of(3) => {
            json!([{"stream": {"name": "copy", "listen": "both"}}, prompt, collect, record])
        }
        "incoming" => json!([prompt, collect, record]),
        "speech" | "digits" => json!([prompt, collect]),
        _ => json!([]),
    }
}

/// How a call takes part in its room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RoomOptions {
    pub(super) is_muted: bool,
    pub(super) coaches: bool,
}

/// Returns the options of the call with this number.
pub(super) const fn room_options(call: usize) -> RoomOptions {
    RoomOptions {
        is_muted: call.is_multiple_of(3),
        coaches: call % 4 == 3,
    }
}

/// What a call does in its room besides taking part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoomRole {
    /// It pauses and resumes the recording. Each room has one such call.
    Pauses,
    /// It talks to a bot first, which then follows it.
    BringsBot,
    /// It has a named listener.
    HasListener,
    Plain,
}

pub(super) const fn room_role(call: usize) -> RoomRole {
    match call % 4 {
        0 => RoomRole::Pauses,
        1 => RoomRole::BringsBot,
        2 => RoomRole::HasListener,
        _ => RoomRole::Plain,
    }
}

/// Puts four calls into each room, some muted or coaching, and plays a prompt to a leg now and
/// then. No room is full or is ended, so it is a violation if a leg is no longer in its room.
pub(super) fn conference(delivery: &Delivery<'_>) -> Value {
    let event = delivery.body;
    let call = index_of(delivery.phone());
    let name = format!("room{}", call / 4);
    let RoomOptions { is_muted, coaches } = room_options(call);
    let coach = coaches.then(|| json!({"leg": "agent"}));
    let mut options =
        json!({"name": name, "coach": coach, "music": "hold", "record": true, "muted": is_muted});
    let timer = json!({"timer": {"prompt": 5 + delivery.nonce % 40}});
    let welcome = json!({"conference": {"name": name, "play": "welcome"}});

    match (event["event"].as_str().unwrap_or_default(), room_role(call)) {
        ("incoming", RoomRole::BringsBot) => json!([{"stream": {}}, {"timer": {"enter": 1}}]),
        ("timer", _) if event["name"] == "enter" => {
            options["bot"] = json!({});
            json!([{"conference": options}, timer])
        }
        ("incoming", RoomRole::HasListener) => {
            let listener = json!({"name": "transcript", "listen": "both"});
            json!([{"stream": listener}, {"conference": options}, timer])
        }
        ("incoming", _) => json!([{"conference": options}, timer]),
        ("conference_started", RoomRole::Pauses) => json!([welcome, {"pause_recording": {}}]),
        ("conference_started", _) => json!([welcome]),
        ("timer", RoomRole::Pauses) => {
            let command = ["pause_recording", "resume_recording"][usize::from(delivery.nonce % 2)];
            json!([{command: {}}, {"play": "prompt"}, timer])
        }
        ("timer", _) => json!([{"play": "prompt"}, timer]),
        ("conference_left" | "left", _) => {
            json!([{"hangup": {}}, {"timer": {"prompt": null, "enter": null}}])
        }
        _ => json!([]),
    }
}

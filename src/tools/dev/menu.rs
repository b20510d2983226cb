//! The built-in menu of `callring dev`, a webhook application.
//!
//! Digit 1 counts aloud until another digit is pressed, 2 enters a conference room, and 3 calls the
//! phone in a second browser tab. The count is kept in the call's state, so a caller can hear that
//! it continues after a failover.

use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};

use super::services::DOMAIN;

const MENU: &str = "Press 1 to count, 2 for a conference, or 3 to ring a second tab.";
/// For how many seconds a caller in the room can press a key to leave it.
const A_DAY_S: u32 = 86_400;

/// Returns the new state and the commands for an event.
fn respond(event: &Value, can_speak: bool) -> Value {
    let text = |field| event[field].as_str().unwrap_or_default();
    let say = |words: &str| {
        if can_speak {
            json!({"say": words})
        } else {
            json!({"play": "tone:beep"})
        }
    };
    let collect_digit = |seconds: u32| json!({"collect": {"max": 1, "first_s": seconds}});
    let menu = |start: &str| vec![say(&format!("{start}{MENU}")), collect_digit(10)];

    // The phone in the first tab is alice, and that in the second is bob.
    let other = if text("from").starts_with("sip:bob@") {
        "alice"
    } else {
        "bob"
    };
    let other = event["state"]["other"].as_str().unwrap_or(other);
    let count = event["state"]["count"].as_u64().unwrap_or(0) + 1;
    let mut state = json!({"other": other});

    // An empty `digits` means that the wait for a digit has timed out.
    let is_counting = count > 1;
    let mut commands = match (text("event"), text("digits")) {
        ("incoming", _) => menu("Welcome to callring. "),
        ("digits", digit) if digit == "1" || (digit.is_empty() && is_counting) => {
            state["count"] = json!(count);
            vec![say(&count.to_string()), collect_digit(1)]
        }
        ("digits", "2") => {
            state["in_room"] = json!(true);
            let room = json!({"conference": {"name": "lobby"}});
            vec![say("Join from a second tab."), room, collect_digit(A_DAY_S)]
        }
        ("digits", "3") => {
            let to = format!("sip:{other}@{DOMAIN}");
            let dial = json!({"dial": {"to": to, "join": "caller", "ring_s": 30}});
            vec![say(&format!("Calling {other}.")), dial]
        }
        ("digits", _) => menu(""),
        ("failed", _) => menu(&format!("No tab with the name {other} has answered. ")),
        _ => return json!({}),
    };

    if event["state"]["in_room"] == true {
        commands.insert(0, json!({"stop": {"what": "conference"}}));
    }
    json!({"state": state, "do": commands})
}

/// Returns the menu's route. If `can_speak` is false, each prompt is a beep.
pub(super) fn routes(can_speak: bool) -> Router {
    let handle = move |Json(event): Json<Value>| async move { Json(respond(&event, can_speak)) };
    Router::new().route("/menu", post(handle))
}

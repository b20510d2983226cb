//! The built-in menu of `callring dev`, a webhook application.
//!
//! Digit 1 counts aloud until another digit is pressed, 2 enters a conference room, and 3 calls the
//! phone in a second browser tab. The count is kept in the call's state, so a caller can hear that
//! it continues after a failover.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};

use crate::admin::Client;
use crate::admin::api::RegistrationsResponse;

const MENU: &str = "Press 1 to count, 2 for a conference, or 3 to ring a second tab.";
/// For how many seconds a caller in the room can press a key to leave it.
const A_DAY_S: u32 = 86_400;

/// Explains why the other tab was not connected, by the status of its INVITE.
fn failure(name: &str, status: Option<u64>) -> String {
    match status {
        Some(486 | 600) => format!("{name} is busy. "),
        Some(603) => format!("{name} has declined the call. "),
        Some(408 | 487) => format!("{name} has not answered. "),
        _ => format!("{name} cannot be reached. "),
    }
}

/// Returns the new state and the commands for an event. `phones` are those that 3 can ring.
fn respond(event: &Value, phones: &[String], can_speak: bool) -> Value {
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

    let own = event["state"]["own"].as_str().unwrap_or(text("from"));
    let other = phones.iter().find(|phone| *phone != own);
    let dialled = event["state"]["dialled"].as_str().unwrap_or_default();
    let count = event["state"]["count"].as_u64().unwrap_or(0) + 1;
    let mut state = json!({"own": own});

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
        ("digits", "3") if let Some(to) = other => {
            let name = to.split([':', '@']).nth(1).unwrap_or_default();
            state["dialled"] = json!(name);
            let dial = json!({"dial": {"to": to, "join": "caller", "ring_s": 30}});
            vec![say(&format!("Calling {name}.")), dial]
        }
        ("digits", "3") => menu("No other tab is open. "),
        ("digits", _) => menu(""),
        ("failed", _) => menu(&failure(dialled, event["status"].as_u64())),
        _ => return json!({}),
    };

    if event["state"]["in_room"] == true {
        commands.insert(0, json!({"stop": {"what": "conference"}}));
    }
    json!({"state": state, "do": commands})
}

/// Returns the addresses of the users that have a reachable phone, in alphabetical order.
async fn reachable_phones(admin: &Client) -> Vec<String> {
    let listed = admin.get_async::<RegistrationsResponse>("/v1/registrations");
    let users = listed.await.into_iter().flat_map(|list| list.registrations);
    users
        .filter(|user| user.contacts.iter().any(|contact| contact.reachable))
        .map(|user| user.aor)
        .collect()
}

/// Returns the menu's route. If `can_speak` is false, each prompt is a beep.
pub(super) fn routes(admin: Client, can_speak: bool) -> Router {
    let handle = move |State(admin): State<Arc<Client>>, Json(event): Json<Value>| async move {
        let phones = match event["digits"] == "3" {
            true => reachable_phones(&admin).await,
            false => Vec::new(),
        };
        Json(respond(&event, &phones, can_speak))
    };
    let router = Router::new().route("/menu", post(handle));
    router.with_state(Arc::new(admin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_tab_is_called_by_its_current_name_and_its_failure_is_explained() {
        let phones = ["sip:alice@dev.test", "sip:zoe@dev.test"].map(String::from);
        let press = json!({"event": "digits", "digits": "3", "state": {"own": phones[0]}});
        let first_words = |response: &Value| response["do"][0]["say"].to_string();
        assert!(first_words(&respond(&press, &phones[..1], true)).contains("No other tab"));

        let dialling = respond(&press, &phones, true);
        assert_eq!(dialling["do"][1]["dial"]["to"], phones[1]);
        for (status, words) in [(486, "is busy"), (603, "has declined"), (408, "has not")] {
            let failed = json!({"event": "failed", "status": status, "state": dialling["state"]});
            assert!(first_words(&respond(&failed, &[], true)).contains(&format!("zoe {words}")));
        }
    }
}

//! Decodes and encodes every version of each record in the stores of 0.1.2. That shows the loss of
//! a field which a restored node does not list, or which a call has only for a moment.

use std::collections::BTreeSet;

use callring::App;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::remote::{self, Remote};
use callring_apps::{Answer, B2bua};
use callring_proto::base::ids::USER;
use callring_proto::cluster::wire::Record;
use callring_proto::shard::plain_state;
use callring_proto::sip::leg::LegSnapshot;
use callring_proto::sip::registrar::Bindings;
use callring_twiml::{Interpreter, Settings};
use serde_json::{Value, json};

use super::files::path;
use super::json::assert_contains;
use super::store_file;

fn records() -> Vec<Record> {
    let stores = [
        "237f7e7f/node/store/records",
        "237f7e7f/records-without-media",
    ];
    stores
        .map(|store| store_file::all_versions(&path(store)))
        .concat()
}

/// The state of a call's application in one version of its record.
struct AppState {
    app: String,
    bytes: Vec<u8>,
}

fn app_states() -> Vec<AppState> {
    let mut records = records();
    records.retain(|record| !record.key.is_name() && !record.has_ended());

    let states = records.iter().map(|record| {
        let plain = plain_state(&record.state);
        let (_version, layout) = plain.split_first().unwrap();
        let (_, app, bytes): (LegSnapshot, String, Vec<u8>) = postcard::from_bytes(layout).unwrap();
        AppState { app, bytes }
    });
    states.collect()
}

fn rewrite<A: App>(bytes: &[u8]) -> Vec<u8> {
    postcard::to_vec(&postcard::from_bytes::<A::State>(bytes).unwrap()).unwrap()
}

/// Splits the state of a webhook application into its fixed layout and the JSON that follows it.
fn split_extension(bytes: &[u8]) -> (&[u8], Value) {
    let split_at = |start: usize| {
        let (json, rest) = postcard::take_from_bytes::<&[u8]>(&bytes[start..]).ok()?;
        let extension = match json {
            _ if !rest.is_empty() => return None,
            [] => json!({}),
            _ => Value::Object(serde_json::from_slice(json).ok()?),
        };
        Some((&bytes[..start], extension))
    };
    (0..bytes.len()).find_map(split_at).unwrap()
}

#[test]
fn states_of_the_other_applications_keep_their_bytes() {
    let mut checked = BTreeSet::new();
    for AppState { app, bytes } in app_states() {
        let rewritten = match &*app {
            "answer" => rewrite::<Answer>(&bytes),
            "b2bua" => rewrite::<B2bua>(&bytes),
            "relay" => rewrite::<Relay>(&bytes),
            _ => continue,
        };
        assert_eq!(rewritten, bytes, "{app}");
        checked.insert(app);
    }
    assert_eq!(checked.len(), 3, "{checked:?}");
}

/// A field that is no longer read would also change the bytes, but only if the stores have it.
#[test]
fn stores_have_each_step_of_a_join() {
    let mut described = String::new();
    for AppState { bytes, .. } in app_states().iter().filter(|state| state.app == "b2bua") {
        let state: <B2bua as App>::State = postcard::from_bytes(bytes).unwrap();
        described += &format!("{state:?}");
    }
    for part in ["InternalTarget {", "Replacement {", "Codec {"] {
        assert!(described.contains(part), "{part}");
    }
}

#[test]
fn states_of_webhook_applications_keep_every_field() {
    let mut extensions = String::new();
    for AppState { app, bytes } in app_states() {
        if !["menu", "shop", "rooms"].contains(&&*app) {
            continue;
        }

        let rewritten = rewrite::<Remote>(&bytes);
        let (layout, extension) = split_extension(&bytes);
        let (rewritten_layout, rewritten_extension) = split_extension(&rewritten);
        assert_eq!(rewritten_layout, layout, "{app}");
        assert_contains(&app, &extension, &rewritten_extension);
        extensions += &extension.to_string();
    }

    // The comparison has covered the fields that are new in 0.1.2.
    let added = "room_bot listeners speech speech_listener question silence_at codecs skips_pause \
                 was_resumed has_prompts transcription transcriptions internal_target \
                 is_dialled_by_number has_password partings";
    let is_missing = |field: &&str| !extensions.contains(&format!("\"{field}\":"));
    assert_eq!(Vec::from_iter(added.split(' ').filter(is_missing)), [""; 0]);
}

#[test]
fn twiml_sessions_keep_every_field() {
    let mut sessions = String::new();
    for AppState { bytes, .. } in app_states().iter().filter(|state| state.app == "shop") {
        let state: remote::State = postcard::from_bytes(bytes).unwrap();
        let mut event: Value = serde_json::from_str(&format!("{state:?}")).unwrap();
        event["event"] = "without effect".into();

        let settings = Settings::default();
        let response = Interpreter::new(&settings, &|_| 0, &event, 0).finish();
        let response: Value = serde_json::from_str(&response.unwrap()).unwrap();
        assert_contains("session", &event["state"], &response["state"]);
        sessions += &event["state"].to_string();
    }

    for field in ["listeners", "running", "transcriptions", "room"] {
        assert!(sessions.contains(&format!("\"{field}\":")), "{field}");
    }
}

#[test]
fn registrations_keep_their_bytes() {
    let mut records = records();
    records.retain(|record| record.key.kind() == Some(USER));

    let mut has_spares = false;
    for record in records {
        let bindings = Bindings::read(&record.state, 0).unwrap();
        assert_eq!(bindings.write(), record.state, "{}", bindings.aor());
        let endpoints = &bindings.at_servers.endpoints;
        has_spares |= endpoints.iter().any(|endpoint| endpoint.has_spares);
    }
    assert!(has_spares, "no registration names the servers of its PBX");
}

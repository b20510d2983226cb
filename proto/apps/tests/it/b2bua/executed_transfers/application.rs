//! A webhook application for the office, which bridges each caller to the number that it dialled.

use std::sync::Arc;

use callring_apps::media_commands::{MEDIA_STEP, StreamReport};
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EventDelivery,
};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::DialPlan;
use callring_proto::app::{Apps, TaskRun};
use callring_testkit::MediaEngines;
use serde_json::{Value, json};

use super::office::{ADDRESSES, CARRIER};
use crate::remote::fixture::{Host, settings};

/// The `dial_to` of an application that may call only the extensions.
pub(super) const EXTENSIONS: &[&str] = &[r"^sip:20\d@"];

pub(super) fn new(plan: DialPlan, dial_to: &[&str], has_engine: bool) -> Apps {
    let patterns = dial_to.iter().map(|pattern| pattern.parse().unwrap());
    let settings = Settings {
        dial_to: patterns.collect(),
        ..settings(has_engine)
    };
    Remote::new(settings, Arc::new(plan)).into()
}

/// Returns the outcome of one of the application's tasks.
pub(super) fn execute(engines: &mut MediaEngines, run: &TaskRun) -> Vec<u8> {
    match &*run.task.name {
        MEDIA_STEP => engines
            .step(run, &mut Host::default())
            .encode(StreamReport::default()),
        DELIVER_EVENT => {
            let delivery: EventDelivery = postcard::from_bytes(&run.task.payload).unwrap();
            let response = respond(&serde_json::from_str(&delivery.body).unwrap());
            let result = DeliveryResult {
                tries: 1,
                clock_ms: 1_000_000,
                outcome: DeliveryOutcome::Answered(response.to_string()),
            };
            postcard::to_vec(&result).unwrap()
        }
        _ => Vec::new(),
    }
}

fn respond(event: &Value) -> Value {
    if event["event"] == "failed" && event["legs"]["caller"] == "ringing" {
        return json!({"do": [{"hangup": {"leg": "caller"}}]});
    }
    if event["event"] != "incoming" {
        return json!({});
    }
    let (user, _) = event["uri"].as_str().unwrap().split_once('@').unwrap();
    let extension = user.strip_prefix("sip:20");
    let ua = extension.map_or(CARRIER, |digit| digit.parse::<usize>().unwrap() + 1);
    let to = format!("{user}@{}", ADDRESSES[ua]);
    json!({"do": [{"dial": {"to": to, "join": "caller", "ring_s": 50}}]})
}

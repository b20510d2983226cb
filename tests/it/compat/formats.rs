//! JSON formats of public types, with every field and variant, and the capture file.

use callring::admin::api;
use callring::capture::{Capture, CaptureEvent};
use callring_proto::app::Signal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::files::{read, read_interface};
use super::json::{assert_contains, assert_round_trip, lines};

fn round_trip<T: Serialize + DeserializeOwned>(name: &str) {
    assert_round_trip::<T>(name, &read_interface(&format!("{name}.jsonl")));
}

/// `name` includes the release that has stored the values.
fn stored_round_trip<T: Serialize + DeserializeOwned>(name: &str) {
    assert_round_trip::<T>(name, &read(name));
}

#[test]
fn admin_responses_round_trip() {
    round_trip::<api::CallResponse>("admin/call");
    round_trip::<api::CallsResponse>("admin/calls");
    round_trip::<api::Draining>("admin/drain");
    round_trip::<api::ErrorResponse>("admin/error");
    round_trip::<api::MembersResponse>("admin/members");
    round_trip::<api::PeersResponse>("admin/peers");
    round_trip::<api::RingResponse>("admin/ring");
    round_trip::<api::SafeToStop>("admin/safe-to-stop");
    round_trip::<api::StatusResponse>("admin/status");
    round_trip::<api::SettingsResponse>("admin/config");
    round_trip::<api::DutiesResponse>("admin/duties");
    round_trip::<api::FlowsResponse>("admin/flows");
    round_trip::<api::MediaEnginesResponse>("admin/media");
    round_trip::<api::RegistrationsResponse>("admin/registrations");
    round_trip::<api::Reloaded>("admin/reload");
    round_trip::<callring::RevocationReport>("admin/revoke");
    round_trip::<api::SourcesResponse>("admin/sources");
    round_trip::<api::TraceResponse>("admin/trace");

    round_trip::<api::ClusterReloaded>("admin/reload-all");
    round_trip::<api::ConferencesResponse>("admin/conferences");
    round_trip::<api::DetailedPeer>("admin/detailed-peer");
    round_trip::<api::DetailedStatus>("admin/detailed-status");
    round_trip::<api::PeerServersResponse>("admin/servers");
    round_trip::<api::SubscriptionsResponse>("admin/subscriptions");
}

#[test]
fn trace_entries_round_trip() {
    round_trip::<callring::trace::Entry>("members/trace-entries");
}

#[test]
fn capture_lines_round_trip() {
    stored_round_trip::<CaptureEvent>("3bb3eee/capture-lines.jsonl");
}

#[test]
fn application_signals_round_trip() {
    round_trip::<callring_apps::remote::task_payloads::RemoteSignal>("signals/application");
    round_trip::<callring_apps::media_commands::MediaEvent>("signals/media");
    round_trip::<callring_apps::media_commands::StreamSignal>("signals/stream");
    round_trip::<callring_apps::conference::ParticipantSignal>("signals/participant");
}

/// A successor delivers the CDRs and the TwiML callbacks that a call's previous owner has queued.
#[test]
fn queued_deliveries_round_trip() {
    stored_round_trip::<callring_proto::base::cdr::RevisedCdr>("2c442610/queued-cdrs.jsonl");
    stored_round_trip::<callring_twiml::Queued>("2c442610/queued-twiml-effects.jsonl");
}

/// A signal that the core does not recognise would be passed to the application without an error.
#[test]
fn core_signals_round_trip() {
    for line in read_interface("signals/core.jsonl").lines() {
        let encoded = match Signal::read(line.to_owned().into()) {
            Signal::HangUp => Signal::HANG_UP.into(),
            Signal::EndedElsewhere => Signal::ENDED_ELSEWHERE.into(),
            Signal::FlowLost(signal) => signal.body(),
            Signal::Phones(signal) => signal.body(),
            _ => panic!("the core does not recognise {line}"),
        };
        assert_eq!(encoded, line);
    }
}

#[test]
fn capture_file_loads_whole() {
    for name in ["3bb3eee/capture.jsonl", "237f7e7f/capture.jsonl"] {
        let text = read(name);
        let (golden, loaded) = (lines(&text), lines(&Capture::read(&text).unwrap().write()));
        assert_eq!(loaded.len(), golden.len());
        for (index, (golden, loaded)) in golden.iter().zip(&loaded).enumerate() {
            assert_contains(&format!("{name}:{}", index + 1), golden, loaded);
        }
    }
}

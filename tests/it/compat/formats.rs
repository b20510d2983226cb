//! JSON formats of public types, with every field and variant, and the capture file.

use callring::admin::api;
use callring::capture::{Capture, CaptureEvent};
use callring_proto::app::Signal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::files::{RELEASES, has_samples, read};
use super::json::{assert_contains, assert_round_trip, lines};

fn round_trip<T: Serialize + DeserializeOwned>(release: &str, name: &str) {
    let name = format!("{release}/{name}.jsonl");
    assert_round_trip::<T>(&name, &read(&name));
}

#[test]
fn admin_responses_round_trip() {
    for release in RELEASES.into_iter().filter(|release| has_samples(release)) {
        round_trip::<api::CallResponse>(release, "admin/call");
        round_trip::<api::CallsResponse>(release, "admin/calls");
        round_trip::<api::Draining>(release, "admin/drain");
        round_trip::<api::ErrorResponse>(release, "admin/error");
        round_trip::<api::MembersResponse>(release, "admin/members");
        round_trip::<api::PeersResponse>(release, "admin/peers");
        round_trip::<api::RingResponse>(release, "admin/ring");
        round_trip::<api::SafeToStop>(release, "admin/safe-to-stop");
        round_trip::<api::StatusResponse>(release, "admin/status");
    }
    let release = "3bb3eee";
    round_trip::<api::SettingsResponse>(release, "admin/config");
    round_trip::<api::DutiesResponse>(release, "admin/duties");
    round_trip::<api::FlowsResponse>(release, "admin/flows");
    round_trip::<api::MediaEnginesResponse>(release, "admin/media");
    round_trip::<api::RegistrationsResponse>(release, "admin/registrations");
    round_trip::<api::Reloaded>(release, "admin/reload");
    round_trip::<callring::RevocationReport>(release, "admin/revoke");
    round_trip::<api::SourcesResponse>(release, "admin/sources");
    round_trip::<api::TraceResponse>(release, "admin/trace");

    let release = "2c442610";
    round_trip::<api::ClusterReloaded>(release, "admin/reload-all");
    round_trip::<api::ConferencesResponse>(release, "admin/conferences");
    round_trip::<api::DetailedPeer>(release, "admin/detailed-peer");
    round_trip::<api::DetailedStatus>(release, "admin/detailed-status");
    round_trip::<api::PeerServersResponse>(release, "admin/servers");
    round_trip::<api::SubscriptionsResponse>(release, "admin/subscriptions");
}

#[test]
fn trace_entries_round_trip() {
    round_trip::<callring::trace::Entry>("3bb3eee", "members/trace-entries");
}

#[test]
fn capture_lines_round_trip() {
    round_trip::<CaptureEvent>("3bb3eee", "members/capture-lines");
}

#[test]
fn application_signals_round_trip() {
    round_trip::<callring_apps::remote::task_payloads::RemoteSignal>(
        "3bb3eee",
        "signals/application",
    );
    round_trip::<callring_apps::media_commands::MediaEvent>("3bb3eee", "signals/media");
    round_trip::<callring_apps::media_commands::StreamSignal>("2c442610", "signals/stream");
    round_trip::<callring_apps::conference::ParticipantSignal>("2c442610", "signals/participant");
}

/// A successor delivers the CDRs and the TwiML callbacks that a call's previous owner has queued.
#[test]
fn queued_deliveries_round_trip() {
    round_trip::<callring_proto::base::cdr::RevisedCdr>("2c442610", "members/cdrs");
    round_trip::<callring_twiml::Queued>("2c442610", "members/twiml-effects");
}

/// A signal that the core does not recognise would be passed to the application without an error.
#[test]
fn core_signals_round_trip() {
    for line in read("3bb3eee/signals/core.jsonl").lines() {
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

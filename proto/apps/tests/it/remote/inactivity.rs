//! An endpoint that sends no media is probed, and its leg ends only if it shows no sign of life
//! (SIP.md S11.1). The test plays the node that watches the media engine.

use callring_proto::app::Method::{Invite, Options};
use callring_proto::app::inactivity::{Inactivity, InactivityStep, MediaEndpoint};
use callring_testkit::{CALLER, OFFER};
use serde_json::json;

use super::fixture::{AppFixture, settings};
use super::twiml_cluster::TwimlCluster;

fn report(app: &mut AppFixture, step: InactivityStep) -> String {
    let endpoint = MediaEndpoint::Line(1);
    let body = Inactivity { endpoint, step }.body();
    app.signal(str::from_utf8(&body).unwrap())
}

/// Returns a call with a bot, whose caller has just been probed.
fn probed() -> AppFixture {
    let mut app = AppFixture::up(settings(true), json!([{"stream": {}}]));
    assert_eq!(report(&mut app, InactivityStep::Probe), "OPTIONS to caller");
    app
}

/// Reports for this many seconds that the caller is still silent, and returns what is sent.
fn stay_silent(app: &mut AppFixture, seconds: u32) -> String {
    let mut sent = String::new();
    for _ in 0..seconds {
        sent += &app.pass_ms(1_000);
        sent += &report(app, InactivityStep::Continue);
    }
    sent
}

#[track_caller]
fn assert_stays(mut app: AppFixture) {
    let sent = stay_silent(&mut app, 60);
    assert!(!sent.contains("BYE"), "{sent}");
}

#[track_caller]
fn assert_lost(mut app: AppFixture) {
    app.expect_event("streamed why=left");
    app.expect_event("left cause=lost");
}

#[test]
fn unresponsive_endpoint_is_lost_after_30_s() {
    let mut app = probed();
    assert!(!stay_silent(&mut app, 29).contains("BYE"));
    assert!(stay_silent(&mut app, 1).contains("BYE to caller"));
    assert_lost(app);
}

#[test]
fn any_response_of_the_endpoint_keeps_its_leg() {
    for status in [200, 405, 486, 501] {
        let mut app = probed();
        app.ua_responds(CALLER, &Options, status, "");
        assert_eq!(stay_silent(&mut app, 60), "", "{status}");
    }
}

#[test]
fn response_of_a_proxy_does_not_keep_the_leg() {
    for status in [100, 408, 430] {
        let mut app = probed();
        app.ua_responds(CALLER, &Options, status, "");
        stay_silent(&mut app, 30);
        assert_lost(app);
    }
}

#[test]
fn endpoint_that_ignores_options_keeps_its_leg_by_a_refresh() {
    let mut app = probed();
    assert!(stay_silent(&mut app, 25).contains("INVITE to caller"));
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert_stays(app);
}

#[test]
fn refresh_decides_after_481_to_options() {
    for status in [200, 481] {
        let mut app = probed();
        app.ua_responds(CALLER, &Options, 481, "");
        assert!(stay_silent(&mut app, 1).contains("INVITE to caller"));
        app.ua_responds(CALLER, &Invite, status, OFFER);
        if status == 200 {
            assert_stays(app);
        } else {
            assert_lost(app);
        }
    }
}

#[test]
fn request_after_a_change_of_network_keeps_the_leg() {
    let mut app = probed();
    stay_silent(&mut app, 20);
    assert_eq!(app.caller("UPDATE", "", ""), "200 UPDATE to caller");
    assert_stays(app);
}

#[test]
fn unanswered_probe_ends_nothing_once_media_has_returned() {
    let mut app = probed();
    stay_silent(&mut app, 20);
    assert!(!app.pass(120).contains("BYE"));

    report(&mut app, InactivityStep::Probe);
    assert!(!stay_silent(&mut app, 29).contains("BYE"), "a new probe");
}

#[test]
fn endpoint_without_media_and_allow_is_not_probed_at_first() {
    let mut app = AppFixture::up(settings(true), json!([{"stream": {}}]));
    assert_eq!(report(&mut app, InactivityStep::ProbeIfCapable), "");
    assert_stays(app);
}

/// After one member's failure, each late response of the other survivor begins a minority.
#[test]
fn only_a_long_minority_makes_a_probe_inconclusive() {
    for (ticks, is_lost) in [(25, true), (150, false)] {
        let mut cluster = TwimlCluster::new();
        cluster.call(0, "dead", "<Say>hello</Say><Pause length='600'/>");
        cluster.pass(2);
        cluster.world.kill(2);
        cluster.pass(3);

        cluster.world.freeze(1);
        cluster.report_dead_phone("dead", InactivityStep::Probe);
        (0..ticks).for_each(|_| cluster.tick());
        cluster.world.thaw(1, (0, 1), |_| ());
        for _ in 0..35 {
            cluster.pass(1);
            cluster.report_dead_phone("dead", InactivityStep::Continue);
        }

        let has_bye = cluster.world.labels().iter().any(|label| label == "BYE");
        assert_eq!(has_bye, is_lost, "{ticks}");
    }
}

//! Goal: the engine is asked for just what commands and events make necessary, in order, and a
//! new engine for all that stood at the old one.

use callring_apps::remote::Settings;
use callring_apps::sound::{DELIVER, News};
use callring_proto::app::Method::{Invite, Notify};
use serde_json::{Value, json};

use super::bench::{Bench, settings};
use super::legs::for_caller;
use super::{falling_back, one_key};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER};

fn menu() -> Value {
    json!([{"play": "menu"}, {"collect": {"max": 1, "first_s": 5}}])
}

#[test]
fn a_key_stops_the_menu_and_its_end_starts_the_clock() {
    let mut bench = Bench::up(settings(true), menu());
    assert_eq!(bench.steps(), "Answer(1) Play(1, menu)");
    for _ in 0..2 {
        bench.news(&News::Key(1, '2', 77));
    }
    assert_eq!(bench.steps(), "Stop(1)");
    bench.on("digits digits=2", menu());
    bench.pass(6);
    assert_eq!(bench.event(), Value::Null);
    bench.pass(1);
    bench.on("digits why=time", json!([{"play": ["a", "b"]}]));
    bench.pass(5);
    bench.on(
        "played name=b ms=4000 why=end",
        json!([{"play": "missing"}]),
    );
    bench.on("played why=failed", json!([{"hangup": {}}]));
    assert!(bench.steps().ends_with("Free"));
    bench.hears("left");
    bench.over();
}

#[test]
fn who_waits_hears_hold_and_then_the_whole_apology() {
    let sorry = json!([{"play": "sorry"}, {"hangup": {}}]);
    let mut bench = Bench::up(falling_back(true, &sorry), one_key());
    bench.press("1");
    bench.pass(4);
    assert_eq!(bench.steps(), "Answer(1) Play(1, hold) Play(1, hold)");
    assert_eq!(bench.pass(17), "");
    assert!(bench.steps().ends_with("Play(1, sorry)"));
    assert!(bench.pass(1).starts_with("BYE to caller"));
    bench.hears("digits digits=1 fallback=true");
    bench.hears("left");
    bench.over();
}

#[test]
fn joined_legs_are_parted_for_a_sound_and_move_together() {
    let mut bench = Bench::up(
        settings(true),
        json!([{"answer": {}}, for_caller(&[CALLEE])]),
    );
    assert_eq!(bench.says(CALLEE, &Invite, 200, ANSWER), "ACK to callee");
    assert_eq!(
        bench.steps(),
        "Answer(1) Offer(3, Rtp) Accept(3) Join(1, 3)"
    );
    let card = json!({"collect": {"secret": true, "leg": "caller", "first_s": 60}});
    bench.on("answered", json!([card, {"play": "whisper"}]));
    bench.pass(2);
    let steps = "Part(1, 3) Hide(1, true) Play(3, whisper) Stop(3) Join(1, 3)";
    assert_eq!(bench.steps(), steps);
    bench.hears("played leg=callee");
    bench.engine = 0;
    assert_eq!(bench.news(&News::Lost {}) + &bench.pass(5), "");
    bench.engine = 2;
    assert!(
        bench
            .pass(1)
            .starts_with("INVITE to caller, INVITE to callee")
    );
    assert_eq!(bench.steps(), "Move Hide(1, true) Join(1, 3)");
    bench.says(CALLEE, &Invite, 200, ANSWER);
    bench.says(CALLER, &Invite, 491, "");
    assert!(bench.pass(2).starts_with("INVITE to caller"));
    bench.says(CALLER, &Invite, 200, OFFER);
    assert_eq!(bench.steps(), "Accept(3) Accept(1)");
    assert_eq!(
        bench.event(),
        Value::Null,
        "the application notices nothing"
    );
}

#[test]
fn a_phone_that_rang_while_the_engine_died_is_brought_along() {
    let commands = json!([{"play": "wait"}, for_caller(&[CALLEE])]);
    let mut bench = Bench::up(settings(true), commands);
    bench.steps();
    bench.engine = 2;
    bench.news(&News::Lost {});
    bench.says(CALLER, &Invite, 200, OFFER);
    assert_eq!(bench.steps(), "Move Accept(1) Play(1, wait)");
    assert!(
        bench
            .says(CALLEE, &Invite, 200, ANSWER)
            .ends_with("INVITE to callee")
    );
    bench.says(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(bench.steps(), "Stop(1) Offer(3, Rtp) Join(1, 3) Accept(3)");
}

#[test]
fn without_any_engine_a_new_call_is_refused() {
    let mut bench = Bench::called(settings(true));
    bench.engine = 0;
    assert_eq!(bench.on("incoming", menu()), "503 INVITE to caller");
    bench.hears("left");
    bench.over();
}

#[test]
fn a_caller_without_an_offer_answers_in_his_ack() {
    let mut bench = Bench::invited(settings(true), "", "");
    bench.on("incoming", menu());
    bench.desk.caller("ACK", 1, "", OFFER);
    assert_eq!(bench.steps(), "Offer(1, Rtp) Accept(1) Play(1, menu)");
}

#[test]
fn a_recording_begins_after_the_beep_and_is_handed_over_after_the_caller_has_left() {
    let commands = json!([{"play": "beep"}, {"record": {"name": "message"}}]);
    let mut bench = Bench::up(settings(true), commands);
    assert_eq!(bench.steps(), "Answer(1) Play(1, beep)");
    bench.pass(5);
    bench.bye();
    assert_eq!(bench.steps(), "Stop(1) Record(3) Recorded(3) Free");
    bench.hears("recorded name=message why=left");
    bench.hears("left");
    bench.take(DELIVER).expect("it is handed over");
    bench.pass(123);
    let again = bench.take(DELIVER).expect("until it is taken");
    bench.finish(&again, &3_000_u32);
    assert_eq!(bench.over()["recordings"], json!(["message"]));
}

/// The caller is answered, and a desk rings for him; the engine has not done anything about it yet.
fn ringing(settings: Settings) -> Bench {
    let mut bench = Bench::up(settings, json!([{"answer": {}}, for_caller(&[CALLEE])]));
    bench.steps();
    bench.is_slow = true;
    bench.says(CALLEE, &Invite, 180, "");
    bench.hears("ringing");
    bench
}

fn talking(settings: Settings) -> Bench {
    let mut bench = ringing(settings);
    bench.is_slow = false;
    bench.pass(1);
    bench.says(CALLEE, &Invite, 200, ANSWER);
    bench.hears("answered");
    assert!(bench.steps().ends_with("Join(1, 3)"));
    bench
}

#[test]
fn an_answered_caller_hears_it_ring_and_never_for_a_few_packets_only() {
    let mut bench = ringing(settings(true));
    bench.says(CALLEE, &Invite, 200, ANSWER);
    bench.is_slow = false;
    assert_eq!(bench.steps(), "Play(1, tone:ringing)");
    bench.pass(1);
    assert_eq!(bench.steps(), "Stop(1) Accept(3) Join(1, 3)");
}

#[test]
fn a_phone_that_holds_is_played_to_later_and_its_partner_has_music() {
    let mut bench = talking(falling_back(true, &json!([])));
    bench
        .desk
        .callee("INVITE", 1, &format!("{ANSWER}a=sendonly\r\n"));
    assert_eq!(bench.steps(), "Answer(3) Part(1, 3) Play(1, hold)");
    bench.desk.callee("ACK", 1, "");
    bench.desk.signal("1");
    bench.on("signal", json!([{"play": "news", "leg": "callee"}]));
    bench.pass(1);
    assert_eq!(bench.steps(), "");
    bench.desk.callee("INVITE", 2, ANSWER);
    assert_eq!(bench.steps(), "Answer(3) Stop(1) Play(3, news)");
}

#[test]
fn a_desk_transfers_its_caller_within_dial_to_and_gets_him_back_if_that_fails() {
    let refer = |user| format!("Refer-To: <sip:{user}@{OTHER}>\r\nContent-Length: 0\r\n\r\n");
    let unbounded = talking(settings(true))
        .desk
        .callee_says("REFER", 1, &refer("b"));
    let mut bench = talking(Settings {
        dial_to: vec![regex_lite::Regex::new("^sip:b@").unwrap()],
        ..settings(true)
    });
    let far = bench.desk.callee_says("REFER", 1, &refer("far"));
    assert_eq!([unbounded, far], ["603 REFER to callee"; 2]);
    for (cseq, status, event, line) in [(2, 503, "failed", 3), (3, 200, "answered", 7)] {
        assert!(
            bench
                .desk
                .callee_says("REFER", cseq, &refer("b"))
                .starts_with("202")
        );
        bench.hears("request method=REFER leg=callee");
        bench.says(CALLEE, &Notify, 200, "");
        bench.says(OTHER, &Invite, status, ANSWER);
        let told = bench.desk.asked(CALLEE, &Notify);
        assert!(
            told.body()
                .starts_with(format!("SIP/2.0 {status}").as_bytes())
        );
        bench.says(CALLEE, &Notify, 200, "");
        bench.hears(&format!("{event} leg=callee2"));
        assert!(bench.steps().ends_with(&format!("Join(1, {line})")));
    }
    assert_eq!(bench.desk.callee("BYE", 4, ""), "200 BYE to callee");
}

//! A call that cannot be redialled survives a stall of its server, and ends with its death.

use callring_proto::base::peer::DrainMode;
use callring_testkit::{CALLEE, CALLER, MS, SECOND, request};

use super::farm::{Farm, Setup};
use crate::b2bua::endpoint::Health;
use crate::b2bua::relayed::sdp;

/// The state of a call when the first server fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Trying,
    Ringing,
    EarlyMedia,
    Talking,
    OnHold,
    Reinviting,
    /// From here on, the first server is the caller, and the second is the phone.
    PhoneRings,
    AwaitingAck,
    PhoneTalks,
}

const STAGES: [Stage; 9] = [
    Stage::Trying,
    Stage::Ringing,
    Stage::EarlyMedia,
    Stage::Talking,
    Stage::OnHold,
    Stage::Reinviting,
    Stage::PhoneRings,
    Stage::AwaitingAck,
    Stage::PhoneTalks,
];

fn call_phone(farm: &mut Farm, stage: Stage) {
    farm.drain(0, DrainMode::Drain);
    farm.servers[1].answer_delay = SECOND * 100 * u32::from(stage == Stage::PhoneRings);
    farm.servers[0]
        .dialogs
        .insert("c".to_owned(), String::new());
    let send = |farm: &mut Farm, text: String| {
        farm.world
            .packet_from(CALLEE, 0, text.replace(CALLER, CALLEE).into());
        farm.run(MS * 250);
    };

    send(
        farm,
        request("INVITE", "c", 1, "c", "")
            .sdp(&sdp("pbx", ""))
            .to_string(),
    );
    if stage == Stage::PhoneTalks {
        let ack = request("ACK", "c", 1, "a", "").to_tag(farm.world.tag_of("c"));
        send(farm, ack.to_string());
    }
    assert_eq!(farm.calls(), [1, 1, 0]);
}

fn call_server(farm: &mut Farm, stage: Stage) {
    farm.drain(1, DrainMode::Drain);
    let progress = match stage {
        Stage::Trying => Some(100),
        Stage::Ringing => Some(180),
        Stage::EarlyMedia => Some(183),
        _ => None,
    };
    farm.servers[0].progress = progress;
    farm.servers[0].answer_delay = SECOND * 100 * u32::from(progress.is_some());
    farm.call("c", 0);

    if stage == Stage::Reinviting {
        farm.servers[0].health = Health::Unreachable;
    }
    if matches!(stage, Stage::OnHold | Stage::Reinviting) {
        farm.send(
            "INVITE",
            2,
            &sdp("192.0.2.9", "a=sendonly\r\n").replace("- 1 1", "- 1 2"),
        );
        farm.run(MS * 250);
    }
    assert_eq!(farm.calls(), [1, 0, 0]);
}

fn farm_at(stage: Stage) -> Farm {
    let mut farm = Farm::new(Setup {
        hangs_up: true,
        ring_timeout: Some(SECOND * 300),
        ..Setup::default()
    });
    farm.drain(2, DrainMode::Drain);
    match stage {
        Stage::PhoneRings | Stage::AwaitingAck | Stage::PhoneTalks => call_phone(&mut farm, stage),
        _ => call_server(&mut farm, stage),
    }
    farm
}

/// Returns whether the phone's call has been ended.
fn has_ended(farm: &Farm) -> bool {
    let mut to_phone = farm
        .world
        .sent
        .iter()
        .filter(|sent| CALLEE.parse() != Ok(sent.to));
    to_phone.any(|sent| {
        let is_failure = sent.message.status() >= Some(300) && sent.message.cseq_number() == 1;
        matches!(&*sent.label(), "BYE" | "CANCEL") || is_failure && CALLER.parse() == Ok(sent.to)
    })
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn stall_ends_no_call() {
    for stage in STAGES {
        let mut farm = farm_at(stage);
        farm.servers[0].health = Health::Unreachable;
        farm.run(SECOND * 14);
        farm.servers[0].health = Health::Up;
        farm.run(SECOND * if stage == Stage::AwaitingAck { 10 } else { 30 });
        assert!(!has_ended(&farm), "{stage:?}");

        let requests = farm.servers[0].requests.iter();
        assert!(
            requests.is_sorted_by_key(callring_proto::app::Message::cseq_number),
            "{stage:?}"
        );
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn closed_port_ends_calls_in_every_state_even_after_a_stall() {
    for stage in STAGES {
        for stall_s in [0, 8] {
            let mut farm = farm_at(stage);
            farm.servers[0].health = Health::Unreachable;
            farm.run(SECOND * stall_s);
            farm.servers[0].crash(Health::Killed);
            farm.run(SECOND * 5);
            assert!(has_ended(&farm), "{stage:?} after {stall_s} s");
        }
    }
}

#[test]
fn restart_ends_every_call_that_has_a_dialog() {
    for stage in STAGES.into_iter().filter(|stage| *stage != Stage::Trying) {
        let mut farm = farm_at(stage);
        farm.servers[0].crash(Health::Unreachable);
        farm.run(SECOND * 3);
        farm.servers[0].health = Health::Up;
        farm.run(SECOND * 4);
        assert!(has_ended(&farm), "{stage:?}");
        assert_eq!(farm.calls(), [0; 3], "{stage:?}");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn long_silence_ends_calls_in_every_state() {
    for stage in STAGES {
        let mut farm = farm_at(stage);
        farm.servers[0].crash(Health::Unreachable);
        farm.run(SECOND * 29);
        assert!(!has_ended(&farm), "{stage:?}");
        farm.run(SECOND * 6);
        assert!(has_ended(&farm), "{stage:?}");
    }
}

#[test]
fn redial_without_another_server_waits_for_the_stalled_one() {
    let mut farm = Farm::with_call(Setup::default());
    farm.drain(1, DrainMode::Drain);
    farm.drain(2, DrainMode::Drain);
    farm.servers[0].health = Health::Unreachable;
    farm.run(SECOND * 10);
    farm.servers[0].health = Health::Up;
    farm.run(SECOND * 10);
    assert_eq!(
        (farm.connected(), farm.servers[0].invites.len()),
        (Some(0), 1)
    );
}

#[test]
fn redial_frees_the_phones_that_the_silent_server_has_called() {
    let mut farm = Farm::new(Setup::default());
    farm.drain(2, DrainMode::Drain);
    call_phone(&mut farm, Stage::PhoneTalks);
    farm.drain(0, DrainMode::Off);
    farm.call("d", 1);

    farm.servers[0].crash(Health::Unreachable);
    farm.run(SECOND * 7);
    assert!(has_ended(&farm));
    assert_eq!(farm.connected(), Some(1));
}

#[test]
fn answer_after_a_long_silence_gets_a_bye() {
    let mut farm = farm_at(Stage::Ringing);
    farm.servers[0].health = Health::Unreachable;
    farm.run(SECOND * 90);
    farm.servers[0].health = Health::Up;
    farm.run(SECOND * 13);
    assert_eq!(farm.connected(), None);
}

//! Commands and events give each leg, bot, listener and recording the audio of the model.

use serde_json::json;

use super::audio_model::pairs::{self, Situation};
use super::audio_model::play;

#[test]
fn commands_have_the_audio_of_the_model() {
    let steps: usize = (0..8).map(|seed| play(seed, false).len()).sum();
    assert!(steps > 150, "most sequences end early: {steps}");
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn commands_that_cross_events_have_the_audio_of_the_model() {
    for seed in 0..400 {
        play(seed, true);
    }
}

#[test]
fn room_plays_each_prompt_of_a_response_in_order() {
    let play = |name, leg| json!({"conference": {"name": "sales", "play": name}, "leg": leg});
    let hang_up = json!({"hangup": {}, "leg": "caller"});
    for commands in [
        [
            play("a", "caller"),
            play("b", "caller"),
            play("c", "caller"),
        ],
        [play("a", "agent"), play("b", "caller"), play("c", "agent")],
        [play("a", "caller"), play("b", "caller"), hang_up],
    ] {
        pairs::play_response(Situation::InRoom, &commands);
    }
}

#[test]
fn prompt_after_a_record_command_has_its_event() {
    let record = json!({"record": {"name": "notes", "scope": "leg"}, "leg": "caller"});
    let say = json!({"say": "Hello.", "leg": "caller"});
    let story = pairs::play_response(Situation::Idle, &[record, say]);
    let events = &story.last().unwrap()["audio"]["events"];
    assert!(events[0].as_str().unwrap().starts_with("played caller"));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn every_pair_of_commands_has_the_audio_of_the_model() {
    for situation in Situation::ALL {
        pairs::play(situation);
    }
}

//! Random commands and events give each leg, bot, listener and recording the audio of the model.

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

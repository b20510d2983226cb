//! Runs the client libraries' own tests, which play `clients/stories.json` against test doubles.
//! The doubles also play random scenarios that a shard has produced, and must have their audio.

pub(crate) mod random_stories;

use std::process::Command;

use random_stories::story;
use serde_json::Value;

use crate::audio_model;
use crate::audio_model::pairs::{self, Situation};

#[test]
fn the_libraries_pass_their_own_tests_and_play_random_stories() {
    let stories = (0..300).map(|seed| (format!("random {seed}"), story(seed)));
    let file = format!("{}/random-stories.json", env!("CARGO_TARGET_TMPDIR"));
    std::fs::write(&file, Value::from_iter(stories).to_string()).unwrap();

    let audio = (0..200).map(|seed| (format!("audio {seed}"), audio_model::play(seed, false)));
    let pairs = Situation::ALL.into_iter().flat_map(pairs::play).enumerate();
    let audio = audio.chain(pairs.map(|(number, story)| (format!("pair {number}"), story)));
    let audio_file = format!("{}/audio-stories.json", env!("CARGO_TARGET_TMPDIR"));
    std::fs::write(&audio_file, Value::from_iter(audio).to_string()).unwrap();

    let python = "python3 -B -m unittest discover -s tests";
    for (library, line) in [("python", python), ("js", "node --test")] {
        let dir = format!("{}/../clients/{library}", env!("CARGO_MANIFEST_DIR"));
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).env("MORE_STORIES", &file);
        shell.env("AUDIO_STORIES", &audio_file);
        let done = shell.current_dir(dir).output().unwrap();
        let output = [done.stdout, done.stderr].concat();
        assert!(
            done.status.success(),
            "{}",
            String::from_utf8_lossy(&output)
        );
    }
}

//! Repeats media tests with the rtpengine of later Debian releases, which `fetch-rtpengine.sh` has
//! unpacked. Each test here runs other tests of this program with that engine first in `PATH`.

use std::env;
use std::path::Path;
use std::process::Command;

use cluster_tests::prerequisite::require;
use cluster_tests::util::lock_machine;

/// A bridge after a prompt, recordings, moves, streams, speech, a relayed call and preflight.
const COMPACT: &[&str] = &[
    "site::media::baresip::phones_get_prompts_and_bridged_audio",
    "site::media::long_prompt_continues_after_its_host_vanishes",
    "site::media::srtp_audio_continues_on_another_engine",
    "site::media::recorded_call_survives_engine_drain_and_failure",
    "site::media::consultation_call_has_speech_music_and_recordings",
    "site::audio_streams::bot_transfers_the_caller_and_another_listens",
    "site::speech::baresip::spoken_menu_survives_failures_in_an_utterance",
    "media_relay::negotiation::relay_keeps_payload_types_that_the_answer_renumbers",
    "media_relay::preflight::test_call_succeeds_and_is_deleted",
];
const ALL: &[&str] = &[
    "media_relay",
    "site::browsers::chromium::relay",
    "site::media",
    "site::audio_streams",
    "site::speech::baresip",
    "site::speech::collect",
];

/// Returns the test with this path, or the tests in the module with it, except those of this file.
fn tests_at(path: &str) -> Vec<String> {
    let listed = Command::new(env::current_exe().unwrap())
        .arg("--list")
        .output();
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    let module = format!("{path}::");
    let tests: Vec<String> = listed
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .filter(|name| *name == path || name.starts_with(&module))
        .filter(|name| !name.starts_with("media_relay::versions::"))
        .map(str::to_owned)
        .collect();
    assert!(!tests.is_empty(), "{path} matches no test");
    tests
}

fn run_with_engine(release: &str, paths: &[&str]) {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let dir = require(files, &format!("rtpengine-{release}"));
    let (bin, shown) = (dir.join("bin"), dir.display());
    let advice = format!("run cluster-tests/fetch-rtpengine.sh {release} {shown}");
    assert!(bin.join("rtpengine").exists(), "{advice}");
    let path = format!("{}:{}", bin.display(), env::var("PATH").unwrap());
    let _lock = lock_machine();
    for selected in paths {
        let output = Command::new(env::current_exe().unwrap())
            .args(["--test-threads=1", "--exact"])
            .args(tests_at(selected))
            .env("PATH", &path)
            .output()
            .unwrap();
        let [report, errors] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let has_passed = output.status.success() && report.contains(" ... ok");
        assert!(has_passed, "{selected} with {release}:\n{report}\n{errors}");
    }
}

mod calls {
    use super::*;

    mod trixie {
        use super::*;

        #[test]
        fn prompts_recordings_streams_and_relaying_work() {
            run_with_engine("trixie", COMPACT);
        }
    }

    mod sid {
        use super::*;

        #[test]
        fn prompts_recordings_streams_and_relaying_work() {
            run_with_engine("sid", COMPACT);
        }
    }
}

mod chromium {
    use super::*;

    mod sid {
        use super::*;

        #[test]
        fn answer_may_follow_the_dtls_handshake() {
            run_with_engine("sid", &["site::browsers::chromium::rtpengine"]);
        }
    }
}

mod long {
    use super::*;

    mod trixie {
        use super::*;

        #[test]
        #[ignore = "long suite: ./test.sh --long"]
        fn all_media_tests_pass() {
            run_with_engine("trixie", ALL);
        }
    }

    mod sid {
        use super::*;

        #[test]
        #[ignore = "long suite: ./test.sh --long"]
        fn all_media_tests_pass() {
            run_with_engine("sid", ALL);
        }
    }
}

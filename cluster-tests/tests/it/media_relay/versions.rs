//! Repeats media tests with the rtpengine of later Debian releases, which `fetch-rtpengine.sh` has
//! unpacked. Each test here runs other tests of this program with that engine first in `PATH`.

use std::env;
use std::path::Path;
use std::process::Command;

use cluster_tests::prerequisite::require;
use cluster_tests::util::lock_machine;

/// A bridge after a prompt, recordings, moves, streams, a relayed call and the preflight check.
const COMPACT: &[&str] = &[
    "site::sound_phones",
    "site::sound_srtp",
    "site::sound_moves",
    "site::sound_consultation",
    "site::stream_commands",
    "relay_keeps_payload_types_that_the_answer_renumbers",
    "preflight::test_call_succeeds",
];
const ALL: &[&str] = &[
    "media_relay::",
    "site::phone_relay_",
    "site::sound_",
    "site::stream_",
];

fn run_with_engine(release: &str, filters: &[&str]) {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let dir = require(files, &format!("rtpengine-{release}"));
    let (bin, shown) = (dir.join("bin"), dir.display());
    let advice = format!("run cluster-tests/fetch-rtpengine.sh {release} {shown}");
    assert!(bin.join("rtpengine").exists(), "{advice}");
    let path = format!("{}:{}", bin.display(), env::var("PATH").unwrap());
    let skips = env::var("TEST_SKIP_ARGUMENTS").unwrap_or_default();
    let _lock = lock_machine();
    // A filter that matches nothing would pass, so each runs alone and must report a test.
    for filter in filters {
        let output = Command::new(env::current_exe().unwrap())
            .args([
                filter,
                "--skip",
                "media_relay::versions::",
                "--test-threads=1",
            ])
            .args(skips.split_whitespace())
            .env("PATH", &path)
            .output()
            .unwrap();
        let [report, errors] =
            [&output.stdout, &output.stderr].map(|one| String::from_utf8_lossy(one));
        let has_passed = output.status.success() && report.contains(" ... ok");
        assert!(has_passed, "{filter} with {release}:\n{report}\n{errors}");
    }
}

#[test]
fn calls_work_with_the_engine_of_debian_13() {
    run_with_engine("trixie", COMPACT);
}

#[test]
fn calls_work_with_the_engine_of_debian_unstable() {
    run_with_engine("sid", COMPACT);
}

#[test]
fn late_answer_of_chromium_works_with_the_engine_of_debian_unstable() {
    run_with_engine("sid", &["site::phone_late_answer_"]);
}

#[test]
#[ignore = "long suite: ./test.sh --long"]
fn all_media_tests_pass_with_the_engine_of_debian_13() {
    run_with_engine("trixie", ALL);
}

#[test]
#[ignore = "long suite: ./test.sh --long"]
fn all_media_tests_pass_with_the_engine_of_debian_unstable() {
    run_with_engine("sid", ALL);
}

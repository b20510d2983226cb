//! Runs the site scenarios of the last release against this build. They use that release's client
//! libraries, example applications, configuration files and manual.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use callring::demo::cluster::TempDir;
use cluster_tests::binary;
use cluster_tests::util::lock_machine;

const RELEASE: &str = "2c442610";
/// The scenarios that must fail, each followed by the reason.
const DIFFERENCES: &str = include_str!("../../released-differences.txt");

fn extract_release(to: &Path) {
    let mut git = Command::new("git");
    git.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    let git = git.args(["archive", RELEASE]).stdout(Stdio::piped());
    let mut git = git.spawn().expect("git runs");
    let mut tar = Command::new("tar");
    tar.arg("-xC").arg(to).stdin(git.stdout.take().unwrap());
    assert!(tar.status().expect("tar runs").success());
    assert!(git.wait().unwrap().success());
}

/// Returns the scenarios of the release's regular suite.
fn scenarios(release: &Path) -> Vec<String> {
    let tests = std::fs::read_to_string(release.join("cluster-tests/tests/it/site.rs")).unwrap();
    let (_, listed) = tests.split_once("\nscenarios! {").expect("a list");
    let (regular, _) = listed.split_once("\n}").expect("the end of the list");
    let names = regular.split('"').skip(1).step_by(2);
    names.map(str::to_owned).collect()
}

#[test]
#[ignore = "long suite: the scenarios of the last release"]
fn scenarios_of_the_last_release_pass_with_this_build() {
    let (dir, binary) = (TempDir::new().unwrap(), binary::callring());
    extract_release(dir.path());
    let names = scenarios(dir.path());
    assert!(names.len() > 140, "{names:?}");
    let _lock = lock_machine();
    let fails = |name: &&String| {
        let mut play = Command::new("python3");
        play.arg(dir.path().join("cluster-tests/tests/site/play.py"));
        let played = play.arg(&binary).args(["--exact", name]).status();
        !played.expect("python3 runs").success()
    };
    let failed = BTreeSet::from_iter(names.iter().filter(fails).map(String::as_str));
    let listed = DIFFERENCES
        .lines()
        .filter(|line| !line.starts_with(['#', ' ']));
    let listed = BTreeSet::from_iter(listed.filter_map(|line| line.split_whitespace().next()));
    assert_eq!(failed, listed, "see cluster-tests/released-differences.txt");
}

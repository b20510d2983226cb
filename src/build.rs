//! Passes the version, with the commit as its build metadata, to the compiler as `BUILD_VERSION`.
//!
//! The commit is that of the checkout when the package's sources last changed. `SOURCE_COMMIT`
//! overrides it, and names it for a source tree without Git history.
//!
//! `callring-runtime` uses this script too, for the version of an embedded node.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 8;

/// The crates that both packages depend on.
const CORE: [&str; 5] = [
    "proto",
    "proto/app",
    "proto/base",
    "proto/cluster",
    "proto/sip",
];
/// The crates that only the program depends on. An edit there must not rebuild the runtime.
const APPLICATIONS: [&str; 4] = ["proto/apps", "proto/stream", "proto/test-ua", "proto/twiml"];

fn checked_out_commit(root: &Path) -> Option<String> {
    // A copy of the sources may lie inside the repository of another project.
    if !root.join(".git").exists() {
        return None;
    }

    let output = Command::new("git")
        .args(["rev-parse", "--verify", "HEAD"])
        .output()
        .ok()?;
    String::from_utf8(output.stdout).ok()
}

fn main() {
    let (root, applications) = match env!("CARGO_PKG_NAME") {
        "callring" => (Path::new("."), &APPLICATIONS[..]),
        _ => (Path::new("../.."), &[][..]),
    };

    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let dependencies = CORE.iter().chain(applications);
    let sources = dependencies.map(|dir| root.join(dir).join("src"));
    for source in sources.chain(["src".into(), root.join("Cargo.lock")]) {
        if source.exists() {
            println!("cargo::rerun-if-changed={}", source.display());
        }
    }

    #[expect(clippy::disallowed_methods, reason = "this is not a setting of a node")]
    let given = std::env::var("SOURCE_COMMIT").ok();
    let commit = given
        .or_else(|| checked_out_commit(root))
        .unwrap_or_default();
    let digits = commit.chars().take_while(char::is_ascii_hexdigit);
    let commit = String::from_iter(digits.take(COMMIT_DIGITS));

    let separator = if commit.is_empty() { "" } else { "+" };
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=BUILD_VERSION={version}{separator}{commit}");
}

//! Passes the version, with the commit as its build metadata, to the compiler as `BUILD_VERSION`.
//!
//! The commit is that of the checkout when the sources last changed. `SOURCE_COMMIT` overrides it,
//! and names it for a source tree without Git history.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 8;

fn checked_out_commit() -> Option<String> {
    // A copy of the sources may lie inside the repository of another project.
    let mut git = Path::new(".git").exists().then(|| Command::new("git"))?;
    let output = git.args(["rev-parse", "--verify", "HEAD"]).output().ok()?;
    String::from_utf8(output.stdout).ok()
}

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let crates = std::fs::read_dir("proto").into_iter().flatten().flatten();
    let crates = crates.map(|entry| entry.path().join("src"));
    for source in crates.chain(["src", "proto/src", "Cargo.lock"].map(Into::into)) {
        if source.exists() {
            println!("cargo::rerun-if-changed={}", source.display());
        }
    }
    #[expect(clippy::disallowed_methods, reason = "this is not a setting of a node")]
    let given = std::env::var("SOURCE_COMMIT").ok();
    let commit = given.or_else(checked_out_commit).unwrap_or_default();
    let digits = commit.chars().take_while(char::is_ascii_hexdigit);
    let commit = String::from_iter(digits.take(COMMIT_DIGITS));
    let separator = if commit.is_empty() { "" } else { "+" };
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=BUILD_VERSION={version}{separator}{commit}");
}

//! The `callring` binary that process tests start. `test.sh` names it in `TEST_CALLRING_BINARY`.
//! Without that variable it is built in the tests' profile and target directory, so that it is
//! never out of date. The binaries of releases are built from the Git history.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::prerequisite::require;

/// Returns the path of the binary, building it first if necessary.
#[must_use]
pub fn callring() -> PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    let given = || std::env::var_os("TEST_CALLRING_BINARY").map(PathBuf::from);
    BINARY.get_or_init(|| given().unwrap_or_else(build)).clone()
}

/// Returns the path of the binary of the release `commit`, building it first if necessary. `files`
/// is `CARGO_TARGET_TMPDIR`.
#[must_use]
pub fn released(files: &Path, commit: &str) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/build-release.sh");
    let mut build = build_command(script);
    let status = build.arg(commit).arg(ancestor(files, 1)).status();
    assert!(status.expect(script).success(), "{commit} does not build");
    require(files, &format!("released/{commit}")).join("callring")
}

/// Returns a command without the variables that cargo set for this test's package. Build scripts
/// that watch them would run again and rebuild half of the dependencies.
#[must_use]
pub fn build_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

fn build() -> PathBuf {
    // The test's location below TARGET/PROFILE depends on the cargo version, but `examples` is
    // always directly in it.
    let test = std::env::current_exe().expect("a test knows its own path");
    let profile_dir = test
        .ancestors()
        .skip(1)
        .find(|dir| dir.join("examples").is_dir())
        .expect("the test binary is in the target directory");
    let target_dir = ancestor(profile_dir, 1);

    let mut cargo = build_command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args([
            "build",
            "--quiet",
            "--workspace",
            "--bin",
            "callring",
            // A test runs this example.
            "--example",
            "digest",
        ])
        .arg("--manifest-path")
        .arg(ancestor(Path::new(env!("CARGO_MANIFEST_DIR")), 1).join("Cargo.toml"))
        .arg("--target-dir")
        .arg(target_dir);
    if let Some(profile) = profile_dir.file_name().filter(|name| *name != "debug") {
        cargo.arg("--profile").arg(profile);
    }

    let status = cargo.status().expect("cargo runs");
    assert!(status.success(), "the callring binary does not build");
    profile_dir.join("callring")
}

fn ancestor(path: &Path, steps: usize) -> &Path {
    path.ancestors()
        .nth(steps)
        .expect("cargo builds in TARGET/PROFILE, and this crate is in the workspace")
}

//! The top level of the repository, and the size of files.

use crate::{PATHS, assert_none, sources_ending_with};

const TOP_LEVEL: &[&str] = &[
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "benches",
    "clients",
    "clippy.toml",
    "cluster-tests",
    "deny.toml",
    "deploy",
    "docs",
    "examples",
    "proto",
    "rustfmt.toml",
    "src",
    "test.sh",
    "tests",
];

#[test]
fn top_level_has_only_known_entries() {
    let mut findings: Vec<String> = PATHS
        .iter()
        .filter_map(|path| path.split('/').next())
        .filter(|name| !name.starts_with('.') && !name.ends_with(".log"))
        .filter(|name| !TOP_LEVEL.contains(name))
        .map(|name| format!("{name}: move this into an existing top-level folder"))
        .collect();
    findings.dedup();
    assert_none(&findings);
}

#[test]
fn rust_files_have_at_most_1200_lines() {
    let findings: Vec<String> = sources_ending_with(".rs")
        .filter(|source| source.lines().count() > 1200)
        .map(|source| format!("{}: split this file by responsibility", source.path))
        .collect();
    assert_none(&findings);
}

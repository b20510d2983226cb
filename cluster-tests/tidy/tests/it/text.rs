//! Rules for comments and other text.

use crate::{SOURCES, assert_none, sources_ending_with};

/// The `max_width` of rustfmt.toml. rustfmt does not wrap comments.
const MAX_COLUMNS: usize = 100;

// These patterns are split so that this file does not match them.
const UNFINISHED: [&str; 2] = [concat!("TO", "DO"), concat!("FIX", "ME")];
const OUTSIDE_PATHS: [&str; 3] = [
    concat!("/wo", "rk/"),
    concat!("/tmp", "/w/"),
    concat!("../sha", "red"),
];

#[test]
fn rust_files_begin_with_a_doc_comment() {
    let findings: Vec<String> = sources_ending_with(".rs")
        .filter(|source| !source.text.starts_with("//! "))
        .map(|source| format!("{}: begin the file with a `//!` comment", source.path))
        .collect();
    assert_none(&findings);
}

#[test]
fn comments_fit_in_100_columns() {
    let mut findings = Vec::new();
    for source in sources_ending_with(".rs") {
        for (number, line) in source.lines() {
            let has_comment = line.trim_start().starts_with("//") || line.contains(" // ");
            if has_comment && line.chars().count() > MAX_COLUMNS {
                let path = source.path;
                findings.push(format!("{path}:{number}: wrap at {MAX_COLUMNS} columns"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn no_markers_of_unfinished_work() {
    let advice = "finish the work or file an issue";
    assert_none(&occurrences(&UNFINISHED, advice));
}

#[test]
fn no_paths_outside_the_repository() {
    let advice = "this path exists only on a developer's machine";
    assert_none(&occurrences(&OUTSIDE_PATHS, advice));
}

#[test]
fn built_in_applications_start_legs_only_through_the_check_of_rights() {
    let mut findings = Vec::new();
    let sources = SOURCES
        .iter()
        .filter(|source| source.path.starts_with("proto/apps/src/"));
    for source in sources.filter(|source| !source.path.ends_with("dialler/rights.rs")) {
        let dials = |line: &str| line.contains("call.dial(") || line.contains(".dial_peer(");
        for (number, _) in source.lines().filter(|(_, line)| dials(line)) {
            findings.push(format!("{}:{number}: use `Target::start_leg`", source.path));
        }
    }
    assert_none(&findings);
}

fn occurrences(patterns: &[&str], advice: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for source in SOURCES.iter() {
        for pattern in patterns.iter().filter(|&&p| source.text.contains(p)) {
            for (number, _) in source.lines().filter(|(_, line)| has_token(line, pattern)) {
                findings.push(format!("{}:{number}: {pattern}: {advice}", source.path));
            }
        }
    }
    findings
}

/// Whether `pattern` occurs at the start of a word or path, and not in the middle of a longer one.
fn has_token(line: &str, pattern: &str) -> bool {
    line.match_indices(pattern)
        .any(|(at, _)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || "-_.".contains(c)))
}

#[test]
fn tokens_are_not_found_inside_longer_ones() {
    assert!(has_token("see /opt/x", "/opt/"));
    assert!(has_token("//MARK: later", "MARK"));
    assert!(!has_token("see src/opt/x", "/opt/"));
    assert!(!has_token("BENCHMARK", "MARK"));
}

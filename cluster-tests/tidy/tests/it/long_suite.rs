//! Every test of the long suite is in exactly one part, and every part is scheduled.

use std::collections::BTreeSet;
use std::fs;

use crate::{Source, assert_none, root, sources_ending_with};

const PARTS: &str = "cluster-tests/long-parts.txt";
const WORKFLOW: &str = ".github/workflows/long.yml";
const MARK: &str = "#[ignore = \"long suite";

/// Returns each prefix of a test function's name, after the name of its part.
fn prefixes() -> Vec<(String, String)> {
    let text = fs::read_to_string(root().join(PARTS)).expect(PARTS);
    let mut prefixes = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split_whitespace().map(str::to_owned);
        if let Some(part) = words.next() {
            prefixes.extend(words.map(|prefix| (part.clone(), prefix)));
        }
    }
    prefixes
}

/// Returns the names of a file's long tests. If a macro defines them, they are the `name: "..."`
/// entries that follow the mark.
fn long_tests(source: &Source) -> Vec<&str> {
    let is_name = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || c == '_');
    let mut names = Vec::new();
    let mut lines = source.text.lines().map(str::trim);
    while lines.any(|line| line.starts_with(MARK)) {
        let item = lines.clone().find(|line| !line.starts_with("#["));
        let function = item.and_then(|line| Some(line.split_once("fn ")?.1.split_once('(')?.0));
        if let Some(name) = function.filter(is_name) {
            names.push(name);
            continue;
        }
        let entries = lines.by_ref().filter_map(|line| line.split_once(": \""));
        let before = names.len();
        names.extend(entries.map(|(name, _)| name).filter(is_name));
        assert!(names.len() > before, "{}: no long test found", source.path);
    }
    names
}

#[test]
fn every_long_test_is_in_exactly_one_part() {
    let prefixes = prefixes();
    let tests = Vec::from_iter(sources_ending_with(".rs").flat_map(long_tests));
    let mut findings = Vec::new();
    for test in &tests {
        let matching = prefixes.iter().filter(|(_, one)| test.starts_with(one));
        let parts = BTreeSet::from_iter(matching.map(|(part, _)| part));
        if parts.len() != 1 {
            findings.push(format!("{PARTS}: {test} is in the parts {parts:?}"));
        }
    }
    for (_, prefix) in &prefixes {
        if !tests.iter().any(|test| test.starts_with(prefix)) {
            findings.push(format!("{PARTS}: no long test begins with {prefix}"));
        }
    }
    assert_none(&findings);
}

#[test]
fn workflow_runs_every_part() {
    let workflow = fs::read_to_string(root().join(WORKFLOW)).expect(WORKFLOW);
    let (_, list) = workflow.split_once("part: [").expect("a matrix of parts");
    let (list, _) = list.split_once(']').expect("the end of the list");
    let scheduled = BTreeSet::from_iter(list.split(',').map(|part| part.trim().to_owned()));
    let parts = BTreeSet::from_iter(prefixes().into_iter().map(|(part, _)| part));
    assert_eq!(scheduled, parts);
}

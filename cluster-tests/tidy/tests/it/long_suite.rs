//! Every test is in a tier, every long test is in exactly one part, and every part is scheduled.

use std::collections::BTreeSet;
use std::fs;

use crate::{Source, assert_none, root, sources_ending_with};

const PARTS: &str = "cluster-tests/long-parts.txt";
const WORKFLOW: &str = ".github/workflows/long.yml";
const MARK: &str = "#[ignore = \"long suite";

/// Returns each selector, after the name of its part.
fn selectors() -> Vec<(String, String)> {
    let text = fs::read_to_string(root().join(PARTS)).expect(PARTS);
    let mut selectors = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split_whitespace().map(str::to_owned);
        if let Some(part) = words.next() {
            selectors.extend(words.map(|selector| (part.clone(), selector)));
        }
    }
    selectors
}

/// Whether the test is in the selector's module or below it. `*` stands for any number of modules.
fn selects(selector: &str, test: &str) -> bool {
    let Some((module, below)) = test.split_once("::") else {
        return false;
    };
    match selector.split_once("::") {
        Some(("*", rest)) => selects(rest, test) || selects(selector, below),
        Some((first, rest)) => first == module && selects(rest, below),
        None => selector == module,
    }
}

/// Returns the path of a file's module within its crate.
fn file_modules(path: &str) -> Vec<&str> {
    let below = path.rsplit_once("tests/it/").or(path.rsplit_once("src/"));
    let below = below.map_or(path, |(_, below)| below);
    let names = below.trim_end_matches(".rs").split('/');
    names
        .filter(|name| !["lib", "main", "mod"].contains(name))
        .collect()
}

/// Returns the paths of a file's long tests: the marked functions, and the `"..." => name,` entries
/// of a macro below a module `long`.
fn long_tests(source: &Source) -> Vec<String> {
    let is_name = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || c == '_');
    let mut modules = file_modules(source.path);
    // The line that closes each open inline module.
    let mut ends = Vec::new();
    let (mut tests, mut is_marked) = (Vec::new(), false);
    for line in source.text.lines() {
        let code = line.trim_start();
        let mut name = None;
        if let Some(module) = between(code, "mod ", " {").filter(is_name) {
            modules.push(module);
            ends.push(line.replace(code, "}"));
        } else if ends.pop_if(|end| end == line).is_some() {
            modules.pop();
        } else if code.starts_with("#[") {
            is_marked |= code.starts_with(MARK);
        } else if std::mem::take(&mut is_marked) {
            name = Some(between(code, "fn ", "(").expect(source.path));
        } else if modules.contains(&"long") && code.starts_with(['"', '=']) {
            name = between(code, "=> ", ",");
        }

        if let Some(name) = name.filter(is_name) {
            tests.push(format!("{}::{name}", modules.join("::")));
        }
    }
    tests
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

#[test]
fn selectors_match_whole_modules() {
    let test = "site::media::long::plays";
    for selector in ["site", "site::media", "*::long", "site::*::media::long"] {
        assert!(selects(selector, test), "{selector}");
    }
    for selector in ["sit", "media", "site::long", "*::plays"] {
        assert!(!selects(selector, test), "{selector}");
    }
}

#[test]
fn every_long_test_is_in_exactly_one_part() {
    let selectors = selectors();
    let tests = Vec::from_iter(sources_ending_with(".rs").flat_map(long_tests));
    let mut findings = Vec::new();
    for test in &tests {
        let matching = selectors
            .iter()
            .filter(|(_, selector)| selects(selector, test));
        let parts = BTreeSet::from_iter(matching.map(|(part, _)| part));
        if parts.len() != 1 {
            findings.push(format!("{PARTS}: {test} is in the parts {parts:?}"));
        }
    }
    for (_, selector) in &selectors {
        if !tests.iter().any(|test| selects(selector, test)) {
            findings.push(format!("{PARTS}: no long test is in {selector}"));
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
    let parts = BTreeSet::from_iter(selectors().into_iter().map(|(part, _)| part));
    assert_eq!(scheduled, parts);
}

/// `./test.sh` looks for slow tests in two test crates only.
#[test]
fn every_ignored_test_is_long_slow_or_manual() {
    const MAY_BE_SLOW: [&str; 2] = ["proto/tests/it/", "proto/apps/tests/it/"];

    let mut findings = Vec::new();
    for Source { path, text } in sources_ending_with(".rs") {
        let may_be_slow = MAY_BE_SLOW.iter().any(|folder| path.starts_with(folder));
        let other = if may_be_slow { "slow: " } else { "manual: " };
        for line in text.lines() {
            if let Some(reason) = line.trim().strip_prefix("#[ignore = \"")
                && !reason.starts_with("long suite: ")
                && !reason.starts_with(other)
            {
                findings.push(format!(
                    "{path}: begin the reason with `long suite: ` or `{other}`"
                ));
            }
        }
    }
    assert_none(&findings);
}

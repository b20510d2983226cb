//! The imports between the top-level modules of the crates in `src/`, and within some folders.

use std::collections::{BTreeMap, BTreeSet};

use crate::{assert_none, sources_ending_with};

type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the first name of each path that begins with `root`, outside comments and tests.
fn imports<'a>(text: &'a str, root: &str) -> BTreeSet<&'a str> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();

    let mut paths = Vec::new();
    for (start, _) in code.match_indices(root) {
        let before_on_line = code[..start].rsplit('\n').next().unwrap();
        if before_on_line.trim().starts_with("//") {
            continue;
        }

        // A list may span several lines.
        let path = &code[start + root.len()..];
        match path.strip_prefix('{') {
            Some(list) => paths.extend(list.split(';').next().unwrap().split(',').map(str::trim)),
            None => paths.push(path),
        }
    }

    let is_other = |c: char| !c.is_alphanumeric() && c != '_';
    paths
        .into_iter()
        .flat_map(|path| path.split(is_other).next())
        .collect()
}

/// Returns a chain of imports from the last module of `path` to its first.
fn find_cycle<'a>(graph: &Graph<'a>, path: &[&'a str]) -> Option<Vec<&'a str>> {
    graph.get(path.last()?)?.iter().find_map(|next| {
        let longer = [path, &[next]].concat();
        match path.iter().position(|module| module == next) {
            Some(0) if path.len() > 1 => Some(longer),
            Some(_) => None,
            None => find_cycle(graph, &longer),
        }
    })
}

fn is_in_inner_crate(path: &str) -> bool {
    ["src/media/", "src/runtime/", "src/webhooks/"]
        .iter()
        .any(|folder| path.starts_with(folder))
}

/// Asserts that the modules of `folder`, which name each other after one of `roots`, import in no
/// cycle. `from` is known to import `to`, which shows that the imports are recognised.
fn assert_no_cycle(folder: &str, roots: &[&str], from: &str, to: &str) {
    let mut graph = Graph::new();
    for source in sources_ending_with(".rs").filter(|source| !source.path.contains("/test")) {
        if let Some(path) = source.path.strip_prefix(folder)
            && is_in_inner_crate(source.path) == is_in_inner_crate(folder)
        {
            let module = path.split(['/', '.']).next().unwrap();
            let imports = roots.iter().flat_map(|root| imports(&source.text, root));
            graph.entry(module).or_default().extend(imports);
        }
    }

    // The host of a stream holds the rooms, and a seat in a room is a stream. Only this pair of
    // modules may import each other.
    if folder == "src/media/src/" {
        graph.entry("stream").or_default().remove("conference");
    }

    assert!(graph[from].contains(to), "a known import was not found");
    let cycles = graph
        .keys()
        .filter_map(|module| find_cycle(&graph, &[module]));
    assert_none(&Vec::from_iter(cycles.map(|cycle| cycle.join(" -> "))));
}

#[test]
fn modules_of_the_shell_have_no_import_cycle() {
    assert_no_cycle("src/", &["crate::"], "admin", "trace");
    assert_no_cycle("src/media/src/", &["crate::"], "line", "engine");
    assert_no_cycle("src/runtime/src/", &["crate::"], "node", "shard");
}

#[test]
fn large_folders_have_no_import_cycle() {
    assert_no_cycle("src/config/", &["super::"], "routing", "peer");
    assert_no_cycle("src/runtime/src/http/", &["super::"], "client", "proxy");
    assert_no_cycle("proto/apps/src/remote/", &["super::"], "legs", "party");

    let roots = ["super::", "crate::b2bua::"];
    assert_no_cycle("proto/apps/src/b2bua/", &roots, "attempt", "transfer");
}

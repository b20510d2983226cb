//! Checks `docs/cli.md` against the program. Every example in a `text` block runs on a test
//! cluster and must print what the page shows. Every table of JSON fields, there and in
//! `docs/admin-api.md`, must be complete.
//!
//! `docs/make-cli.sh` writes the current output into the page.

mod fields;
mod shape;
mod stage;
mod trunk;

use shape::shape;
use stage::DocsCluster;

/// If this variable is set, outdated output in the page is replaced.
const WRITE: &str = "CALLRING_WRITE_PAGE";
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cli.md");

/// Splits a block into its command lines, each with the output below it.
fn examples(block: &str) -> Vec<(&str, String)> {
    let mut examples: Vec<(&str, String)> = Vec::new();
    for line in block.lines() {
        match line.strip_prefix("$ ") {
            Some(command) => examples.push((command, String::new())),
            None => {
                let (_, output) = examples.last_mut().expect("a block starts with a command");
                *output += &format!("{line}\n");
            }
        }
    }
    examples
}

/// Whether the output is a table with headings and no rows.
fn is_empty_table(output: &str) -> bool {
    output.lines().count() == 1 && !output.contains(char::is_lowercase)
}

#[test]
fn the_page_is_current() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let stage = DocsCluster::start();
    let (mut outdated, mut errors) = (Vec::new(), Vec::new());
    let mut routes = Some(include_str!("../../../docs/admin-api.md"));
    let mut parts = page.split("```text\n");
    let mut updated = parts.next().unwrap().to_owned();
    for part in parts {
        let (block, prose) = part.split_once("```\n").expect("the block is closed");
        // Its tables need the registration that this example removes.
        if let Some(routes) = routes.take_if(|_| block.contains("callring unregister")) {
            errors.extend(fields::check_tables(routes, &stage));
        }
        updated += "```text\n";
        for (line, documented) in examples(block) {
            let line = stage.localise(line);
            let (succeeded, output) = stage.run(&line);
            updated += &format!("$ {line}\n{output}");
            if shape(&line, &output) != shape(&line, &documented) {
                outdated.push(format!("$ {line}\n{output}instead of\n{documented}"));
            }
            // Only the example of a misspelt setting is meant to fail.
            if succeeded == line.contains("naem") || is_empty_table(&output) {
                errors.push(format!(
                    "wrong exit code or empty table:\n$ {line}\n{output}"
                ));
            }
        }
        updated += &format!("```\n{prose}");
        errors.extend(fields::check_tables(prose, &stage));
    }
    assert!(routes.is_none(), "the admin API page was not checked");
    // The whole page is replaced, so that all its call keys and ports come from one run.
    if std::env::var_os(WRITE).is_some() && !outdated.is_empty() {
        std::fs::write(PAGE, updated).unwrap();
        outdated.clear();
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    let outdated = outdated.join("\n");
    assert!(outdated.is_empty(), "run docs/make-cli.sh\n{outdated}");
}

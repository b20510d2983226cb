//! Checks that `docs/cli.md` has every command. `cluster-tests` runs the page's examples.

use crate::harness::{run, stdout};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/cli.md");

#[test]
fn the_page_has_each_command_in_its_group() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let help = stdout(&run(&["--help"]));
    let groups = help.split("\n\n").filter_map(|part| part.split_once(":\n"));
    let groups: Vec<_> = groups.take_while(|(name, _)| *name != "Options").collect();
    assert!(groups.len() > 1, "{help}");
    for (group, lines) in groups {
        let mut sections = page.split("\n## ");
        let section = sections.find(|text| text.starts_with(&format!("{group}\n")));
        let section = section.unwrap_or_else(|| panic!("the page has no section {group}"));
        let headings = section.lines().filter_map(|line| line.strip_prefix("### "));
        let documented: Vec<&str> = headings.flat_map(|names| names.split(", ")).collect();
        for line in lines.lines() {
            let command = line.trim_start().split([' ', ',']).next().unwrap();
            assert!(documented.contains(&command), "{group}: {command}");
        }
    }
}

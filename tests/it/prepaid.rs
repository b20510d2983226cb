//! The prepaid example: its own tests, and its processes in a cluster of two state versions.

#[path = "../../examples/prepaid/app.rs"]
mod app;
mod mixed_cluster;
#[path = "../../examples/prepaid/tests.rs"]
mod tests;

use std::path::Path;

#[test]
fn example_uses_only_the_public_api_and_the_manual_quotes_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |file: &str| std::fs::read_to_string(root.join(file)).expect("the file exists");
    let files = ["main", "app", "tests"].map(|name| read(&format!("examples/prepaid/{name}.rs")));
    let source = files.concat();
    assert!(!source.contains("callring_"), "it imports an inner crate");

    let manual = read("docs/embedding.md");
    let blocks = manual.split("```rust\n").skip(1);
    let blocks = blocks.filter_map(|block| Some(block.split_once("```")?.0));
    let lines = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let source = lines(&(source + &read("examples/digits.rs")));
    for block in blocks {
        assert!(source.contains(&lines(block)), "no example has:\n{block}");
    }
}

//! Generates the declared settings in the example, and `docs/configuration.md` from the example.
//! Also validates the TOML in the manual.

use std::fs;
use std::path::{Path, PathBuf};

use callring_runtime::config_reader::keys::Key;

use super::super::keys::{REMOTE_APP, TABLES, Table};
use super::super::raw::RawConfig;
use super::super::{Config, EXAMPLE, Env, Flags, Place, Problem};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// If this variable is set, the test rewrites the files instead of comparing them.
const WRITE: &str = "CALLRING_WRITE_PAGE";
/// Separates the page's introduction from the generated part.
const MARKER: &str = "<!-- Generated from deploy/callring.toml. Do not edit below this line. -->\n";
const TABLE_HEAD: &str = "| Setting | Example | Description |\n|---|---|---|\n";
const MAX_COLUMNS: usize = 100;
/// The declared keys that the example enables, each with its table.
const ENABLED: [(&str, &str); 4] = [
    ("node", "name"),
    ("sip.listener", "listen"),
    ("cluster", "seeds"),
    ("cluster", "pki"),
];

/// Renders the example as Markdown: a section for each table and a row for each setting.
///
/// A description is the run of `##` lines directly above a table header or a setting.
fn reference(example: &str) -> String {
    let mut page = String::new();
    let mut prose = Vec::new();
    for line in example.lines() {
        if let Some(text) = line.strip_prefix("##") {
            prose.extend(text.split_whitespace().map(link));
            continue;
        }
        let words = std::mem::take(&mut prose);
        if line.is_empty() {
            continue;
        }
        assert!(!words.is_empty(), "`{line}` has no description");
        let line = line.strip_prefix('#').unwrap_or(line);
        if line.starts_with('[') {
            page += &format!("\n## `{line}`\n\n{}\n\n{TABLE_HEAD}", wrap(&words, ""));
            continue;
        }
        let (name, value) = line.split_once(" = ").expect(line);
        let text = words.join(" ");
        assert!(
            text.contains("Default: ") || text.contains("Required"),
            "the description of `{line}` states no default"
        );
        let [value, text] = [value, &text].map(|cell| cell.replace('|', "\\|"));
        page += &format!("| `{name}` | `{value}` | {text} |\n");
    }
    page
}

/// Turns the path of a page into a link, and leaves any other word unchanged.
fn link(word: &str) -> String {
    let path = word.strip_prefix("docs/");
    match path.and_then(|path| path.split_once(".md")) {
        Some((name, rest)) => format!("[{name}.md]({name}.md){rest}"),
        None => word.to_owned(),
    }
}

/// Joins the words into lines, each of which begins with `prefix`.
fn wrap(words: &[String], prefix: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= MAX_COLUMNS => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(format!("{prefix}{word}")),
        }
    }
    lines.join("\n")
}

/// Rewrites the paragraphs of the declared keys. Each keeps its place, and that of a new key is
/// added after its table's last key.
fn with_declared_keys(example: &str) -> String {
    let mut paragraphs = Vec::new();
    let mut table_name = String::new();
    // The keys of the current table that have no paragraph yet, and where those will be added.
    let mut missing: Vec<&Key> = Vec::new();
    let mut table_end = 0;

    // The final header ends the last table, and is removed again.
    for paragraph in example.trim_end().split("\n\n").chain(["[]"]) {
        let last_line = paragraph.lines().last().unwrap();
        let last_line = last_line.strip_prefix('#').unwrap_or(last_line);
        let key_name = last_line.split(" = ").next();

        if last_line.starts_with('[') {
            let added = missing
                .iter()
                .filter_map(|key| key_paragraph(&table_name, key));
            paragraphs.splice(table_end..table_end, added);

            table_name = last_line
                .trim_matches(['[', ']'])
                .replace("app.menu", REMOTE_APP);
            let table = TABLES.iter().find(|table| table.name == table_name);
            missing = table.into_iter().flat_map(Table::declared_keys).collect();
            paragraphs.push(paragraph.to_owned());
            table_end = paragraphs.len();
        } else if let Some(key) = missing.iter().find(|key| Some(key.name) == key_name) {
            paragraphs.extend(key_paragraph(&table_name, key));
            missing.retain(|key| Some(key.name) != key_name);
            table_end = paragraphs.len();
        } else {
            paragraphs.push(paragraph.to_owned());
        }
    }

    paragraphs.pop();
    paragraphs.join("\n\n") + "\n"
}

/// Renders a key's description and value as they appear in the example.
fn key_paragraph(table: &str, key: &Key) -> Option<String> {
    let words = Vec::from_iter(key.description()?.split_whitespace().map(str::to_owned));
    let mark = if ENABLED.contains(&(table, key.name)) {
        ""
    } else {
        "#"
    };
    let (name, value) = (key.name, key.example_value());
    Some(format!("{}\n{mark}{name} = {value}", wrap(&words, "## ")))
}

/// Requires the file to have the text `current`, or writes it if [`WRITE`] is set. `source`
/// names what the text is generated from.
#[expect(clippy::disallowed_methods, reason = "the test reads its own switch")]
fn assert_current(file: &str, source: &str, current: &str) {
    let path = Path::new(ROOT).join(file);
    if std::env::var_os(WRITE).is_some() {
        fs::write(path, current).unwrap();
    } else {
        assert!(
            fs::read_to_string(path).unwrap() == current,
            "{file} does not match {source}; edit the text there, and run this test with {WRITE}=1"
        );
    }
}

#[test]
fn example_describes_the_declared_keys() {
    let generated = with_declared_keys(EXAMPLE);
    assert_current("deploy/callring.toml", "the declared keys", &generated);
}

#[test]
fn key_without_a_paragraph_is_added_to_its_table() {
    let example = with_declared_keys(EXAMPLE);
    let (without_last_key, _) = example.rsplit_once("\n\n").unwrap();
    assert_eq!(with_declared_keys(without_last_key), example);
}

#[test]
fn configuration_page_is_current() {
    let file = "docs/configuration.md";
    let page = fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    let (introduction, _) = page.split_once(MARKER).expect("the page has the marker");
    let generated = reference(&with_declared_keys(EXAMPLE));
    let current = format!("{introduction}{MARKER}{generated}");
    assert_current(file, "deploy/callring.toml", &current);
}

/// The `toml` code blocks of a page. Each is padded with empty lines, so that errors have the
/// page's line numbers.
fn toml_blocks(page: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut open: Option<String> = None;
    for (number, line) in (1..).zip(page.lines()) {
        match (&mut open, line.trim()) {
            (None, "```toml") => open = Some("\n".repeat(number)),
            (Some(_), "```") => blocks.extend(open.take()),
            (Some(block), _) => {
                block.push_str(line);
                block.push('\n');
            }
            (None, _) => {}
        }
    }
    assert!(open.is_none(), "a toml block is not closed");
    blocks
}

/// The errors in a fragment that no other setting or file could fix: syntax errors, unknown
/// settings, wrong types, numbers out of range and invalid choices.
fn fragment_errors(file: &str, text: &str) -> Vec<String> {
    // That page shows the table of an example program.
    let own_table = file.ends_with("embedding.md").then_some("prepaid");
    let mut problems = match RawConfig::from_file(file, text, own_table) {
        Ok((_, problems)) => problems,
        Err(syntax) => syntax.0,
    };
    problems.retain(|problem| !problem.text.starts_with("`listen` is missing"));
    if let Err(all) = Config::load(Some((file, text)), &Env::default(), &Flags::default()) {
        problems.extend(all.0.into_iter().filter(is_invalid_value));
    }
    problems.iter().map(ToString::to_string).collect()
}

fn is_invalid_value(Problem { place, text }: &Problem) -> bool {
    // A fragment may name an application that another fragment defines.
    let names_app =
        matches!(place, Place::File { key, .. } if key == "app.kind" || key == "route.app");
    !names_app && (text.starts_with("invalid value") || text.contains("is out of range"))
}

#[test]
fn toml_blocks_in_the_manual_are_valid() {
    let root = Path::new(ROOT);
    let docs = fs::read_dir(root.join("docs")).unwrap();
    let mut pages: Vec<PathBuf> = docs.map(|entry| entry.unwrap().path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.extend(["README.md", "deploy/README.md"].map(|name| root.join(name)));
    let (mut count, mut errors) = (0, Vec::new());
    for path in pages {
        let name = path.strip_prefix(root).unwrap().display().to_string();
        let blocks = toml_blocks(&fs::read_to_string(&path).unwrap());
        // Cargo manifests are not callring configurations.
        for block in blocks.iter().filter(|block| !block.contains("callring = ")) {
            count += 1;
            errors.extend(fragment_errors(&name, block));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count >= 20, "only {count} toml blocks were found");
}

#[test]
fn fragments_may_be_incomplete_but_not_wrong() {
    for (text, errors) in [
        ("[cluster]\nseeds = ['10.0.0.2:7060']", 0),
        ("[[sip.listener]]\nscope = 'cluster'", 0),
        ("[[route]]\napp = 'menu'\nmatch = { peer = 'carrier' }", 0),
        ("[node", 1),
        ("[node]\nnaem = 'a'", 1),
        ("[node]\nname = 7", 1),
        ("[replication]\ncopies = 99", 1),
        ("[replication]\nack = 'two'", 1),
    ] {
        let blocks = toml_blocks(&format!("Text.\n\n```toml\n{text}\n```\n"));
        let found = fragment_errors("page", &blocks[0]);
        assert_eq!(found.len(), errors, "{text}: {found:?}");
    }
}

#[test]
fn nftables_rule_covers_every_stream_listener_of_the_shipped_sites() {
    let read = |path: &str| fs::read_to_string(Path::new(ROOT).join("deploy").join(path)).unwrap();
    let rules = read("site/sip.nft");
    let rule = rules.lines().find(|line| line.contains("sport")).unwrap();
    let words = Vec::from_iter(rule.split([' ', ',']));

    let sites = read("site/callring.toml") + &read("pbx/callring.toml");
    let listeners = sites
        .lines()
        .filter_map(|line| line.strip_prefix("listen = \"")?.split_once("://"));
    for (_, address) in listeners.filter(|(transport, _)| *transport != "udp") {
        let mut host_and_port = address.split([':', '/', '"']).take(2);
        assert!(host_and_port.all(|part| words.contains(&part)), "{address}");
    }
}

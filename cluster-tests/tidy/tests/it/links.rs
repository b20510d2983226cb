//! Checks that references to files point to files that exist. URLs are not checked.

use crate::{PATHS, SOURCES, Source, assert_none, sources_ending_with};

#[test]
fn markdown_links_resolve() {
    let mut findings = Vec::new();
    for source in sources_ending_with(".md") {
        for (number, line) in prose(source) {
            for target in link_targets(line) {
                if !resolve(source.path, target).is_some_and(|path| exists(&path)) {
                    findings.push(format!("{}:{number}: broken link {target}", source.path));
                }
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn anchors_name_a_heading() {
    let mut findings = Vec::new();
    for source in sources_ending_with(".md") {
        for (number, line) in prose(source) {
            for (page, anchor) in links(line).filter_map(|link| link.split_once('#')) {
                let path = match page {
                    "" => Some(source.path.to_owned()),
                    page => resolve(source.path, page),
                };
                let target =
                    sources_ending_with(".md").find(|source| Some(source.path) == path.as_deref());
                if !target
                    .is_some_and(|target| anchors(target).any(|candidate| candidate == anchor))
                {
                    let path = source.path;
                    findings.push(format!("{path}:{number}: no heading for {page}#{anchor}"));
                }
            }
        }
    }
    assert_none(&findings);
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &Source) -> impl Iterator<Item = String> {
    let headings = prose(page).filter(|(_, line)| line.starts_with('#'));
    headings.map(|(_, line)| {
        let mut title = line.trim_start_matches('#').trim().to_lowercase();
        title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
        title.replace(' ', "-")
    })
}

/// A path may be relative to the root or to the document. A Rust or Markdown file may also be
/// named by the end of its path.
#[test]
fn backquoted_paths_exist() {
    let mut findings = Vec::new();
    for source in sources_ending_with(".md") {
        for (number, line) in prose(source) {
            for path in code_spans(line).filter_map(repository_path) {
                let found = exists(path)
                    || resolve(source.path, path).is_some_and(|path| exists(&path))
                    || (is_rust_or_markdown(path) && is_suffix_of_a_path(path));
                if !found {
                    findings.push(format!("{}:{number}: no such file: {path}", source.path));
                }
            }
        }
    }
    assert_none(&findings);
}

/// The docs cite a function or a type as `FILE.rs::NAME`, which a rename outdates.
#[test]
fn cited_items_exist() {
    let mut findings = Vec::new();
    for source in sources_ending_with(".md") {
        for (number, line) in prose(source) {
            for (file, item) in code_spans(line).filter_map(|span| span.split_once(".rs::")) {
                let suffix = format!("{file}.rs");
                if !sources_ending_with(&suffix).any(|code| defines(code, item)) {
                    findings.push(format!("{}:{number}: no {item} in {suffix}", source.path));
                }
            }
        }
    }
    assert_none(&findings);
}

/// Whether a Rust file defines a function, type or constant with this name.
fn defines(code: &Source, item: &str) -> bool {
    const KEYWORDS: [&str; 6] = ["fn ", "struct ", "enum ", "trait ", "type ", "const "];

    code.text.match_indices(item).any(|(at, _)| {
        let (before, after) = (&code.text[..at], &code.text[at + item.len()..]);
        let is_whole_name = !after.starts_with(|c: char| c.is_alphanumeric() || c == '_');
        is_whole_name && KEYWORDS.iter().any(|keyword| before.ends_with(keyword))
    })
}

/// Code and scripts cite the specifications by bare names, such as PROTOCOL.md.
#[test]
fn cited_documents_exist() {
    let mut findings = Vec::new();
    for source in SOURCES.iter() {
        for (number, line) in source.lines() {
            for name in document_names(line).filter(|name| !is_suffix_of_a_path(name)) {
                findings.push(format!("{}:{number}: no such file: {name}", source.path));
            }
        }
    }
    assert_none(&findings);
}

/// The lines outside fenced code blocks.
fn prose(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    source.lines().filter(move |(_, line)| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fenced && !fence
    })
}

fn code_spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// The targets of `[text](target)` and `[label]: target`, with their anchors, except for URLs.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let outside_code = line.split('`').step_by(2);
    let inline = outside_code.flat_map(|text| text.split("](").skip(1));
    let definition = line
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']')?.1.strip_prefix(": "));
    inline
        .chain(definition)
        .filter_map(|rest| rest.split([')', ' ']).next())
        .filter(|link| !file_of(link).contains(':'))
}

/// A link without its anchor.
fn file_of(link: &str) -> &str {
    link.split_once('#').map_or(link, |(file, _)| file)
}

/// The files that a line links to.
fn link_targets(line: &str) -> Vec<&str> {
    let files = links(line).map(file_of);
    files.filter(|file| !file.is_empty()).collect()
}

/// The path in a code span, without a trailing `::item`. A span counts as a path if it names a Rust
/// or Markdown file or begins with a top-level folder, which leaves out MIME types and the like.
fn repository_path(span: &str) -> Option<&str> {
    let path = span.split("::").next()?;
    let path = path.strip_prefix("./").unwrap_or(path);
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let in_top_level_folder = path.split_once('/').is_some_and(|(top, _)| exists(top));
    let is_path = path.chars().all(plain) && (is_rust_or_markdown(path) || in_top_level_folder);
    is_path.then_some(path)
}

fn is_rust_or_markdown(path: &str) -> bool {
    let parts = path.rsplit_once('.');
    parts.is_some_and(|(stem, extension)| !stem.is_empty() && matches!(extension, "rs" | "md"))
}

/// The names of Markdown files that are written in capitals.
fn document_names(line: &str) -> impl Iterator<Item = &str> {
    line.match_indices(".md").filter_map(|(at, extension)| {
        let before = line[..at].trim_end_matches(|c: char| c.is_ascii_uppercase() || c == '_');
        (before.len() < at).then(|| &line[before.len()..at + extension.len()])
    })
}

/// Resolves `target` against the folder of `document`. Returns `None` if it leaves the repository.
fn resolve(document: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = document.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

/// Whether the repository has this file or folder.
fn exists(path: &str) -> bool {
    let folder = format!("{}/", path.trim_end_matches('/'));
    PATHS
        .iter()
        .any(|known| known == path || known.starts_with(&folder))
}

fn is_suffix_of_a_path(path: &str) -> bool {
    let suffix = format!("/{path}");
    PATHS
        .iter()
        .any(|known| known == path || known.ends_with(&suffix))
}

#[test]
fn link_targets_exclude_urls_anchors_and_code() {
    let line = "[`a`](a.md#x), [b](https://example.com), [c](#c), `f[0](x)`, ![d](d.svg \"D\")";
    assert_eq!(link_targets(line), ["a.md", "d.svg"]);
    assert_eq!(link_targets("[label]: ../e.md"), ["../e.md"]);
}

#[test]
fn only_repository_paths_are_checked() {
    assert_eq!(repository_path("gate.rs::release"), Some("gate.rs"));
    assert_eq!(repository_path("./docs/missing"), Some("docs/missing"));
    for span in ["application/sdp", "/etc/hosts", "src/*.rs", ".rs", "a::b"] {
        assert_eq!(repository_path(span), None, "{span}");
    }
}

#[test]
fn links_cannot_leave_the_repository() {
    assert_eq!(resolve("docs/a.md", "../src/").as_deref(), Some("src"));
    assert_eq!(resolve("docs/a.md", "../../b.md"), None);
}

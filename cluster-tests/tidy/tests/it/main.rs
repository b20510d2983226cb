//! Checks of the repository's conventions. CONTRIBUTING.md lists them.

mod imports;
mod layout;
mod links;
mod long_suite;
mod manifests;
mod text;

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Folders of generated or frozen files. No rule applies to them, but links may point into them.
const EXEMPT: [&str; 1] = ["tests/golden/"];

/// Folders that tools create.
const SKIPPED: [&str; 4] = [".git", "target", "node_modules", "__pycache__"];

/// Every file of the repository, relative to its root and sorted.
static PATHS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut paths = Vec::new();
    collect_paths("", &mut paths);
    paths.sort();
    assert!(paths.iter().any(|path| path == "ARCHITECTURE.md"));
    paths
});

/// The text files that the rules apply to.
static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
    let paths = PATHS.iter().map(String::as_str);
    paths
        .filter(|path| !EXEMPT.iter().any(|folder| path.starts_with(folder)))
        .filter(|path| !path.ends_with(".log"))
        .filter_map(|path| {
            let bytes = fs::read(root().join(path)).expect(path);
            let text = String::from_utf8(bytes).ok()?;
            (!text.contains('\0')).then_some(Source { path, text })
        })
        .collect()
});

/// A text file of the repository.
struct Source {
    path: &'static str,
    text: String,
}

impl Source {
    /// The lines with their numbers, starting at 1.
    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }
}

fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).expect("the workspace root")
}

/// Walks the file system instead of calling Git, so that the checks also run in a source archive.
fn collect_paths(folder: &str, paths: &mut Vec<String>) {
    for entry in fs::read_dir(root().join(folder)).expect(folder) {
        let entry = entry.expect(folder);
        let name = entry.file_name().to_string_lossy().into_owned();
        // CACHEDIR.TAG marks a cache, such as a Cargo target directory with another name.
        if SKIPPED.contains(&name.as_str()) || entry.path().join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.path().is_dir() {
            collect_paths(&format!("{folder}{name}/"), paths);
        } else {
            paths.push(format!("{folder}{name}"));
        }
    }
}

fn sources_ending_with(suffix: &str) -> impl Iterator<Item = &'static Source> {
    SOURCES
        .iter()
        .filter(move |source| source.path.ends_with(suffix))
}

/// Fails with all findings at once.
#[track_caller]
fn assert_none(findings: &[String]) {
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

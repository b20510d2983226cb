//! The dependencies of the sans-IO crates under `proto/`.
//!
//! Cargo stops a crate from using what its manifest does not list. These tests restrict what the
//! manifests may list. Dev-dependencies are unrestricted.

use crate::{Source, assert_none, sources_ending_with};

/// Each crate and the workspace crates that it may depend on, without the prefix `callring-`.
const LAYERS: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("sip", &["base"]),
    ("cluster", &["base"]),
    ("queues", &["base"]),
    ("app", &["base", "sip", "queues"]),
    ("apps", &["base", "sip", "app"]),
    ("proto", &["base", "sip", "cluster", "queues", "app"]),
    ("stream", &[]),
    ("twiml", &["apps"]),
    ("test-ua", &["base", "sip"]),
    (
        "testkit",
        &[
            "base", "sip", "cluster", "app", "apps", "proto", "test-ua", "observer",
        ],
    ),
];

/// Third-party crates that, as used here, do no IO, never block, read no clock and take no
/// randomness from the operating system.
const SANS_IO_CRATES: &[&str] = &[
    "aes-siv",
    "bytes",
    "bytestring",
    "cookie",
    "data-encoding",
    "earshot",
    "foca",
    "hashbrown",
    "httpdate",
    "ipnet",
    "lz4_flex",
    "md-5",
    "memchr",
    "percent-encoding",
    "postcard",
    "quick-xml",
    "rand",
    "rand_chacha",
    "regex-automata",
    "regex-lite",
    "regex-syntax",
    "rsip",
    "serde",
    "serde_bytes",
    "serde_json",
    "serde_path_to_error",
    "sha2",
    "siphasher",
    "smallvec",
    "thiserror",
    "tracing",
    "url",
    "wide",
    "zeroize",
];

/// Crates with features that take randomness from the operating system.
const RANDOM_CRATES: [&str; 2] = ["rand", "rand_chacha"];

/// An entry of a dependency table.
struct Dependency<'a> {
    key: &'a str,
    /// The rest of the entry, without whitespace and comments.
    spec: String,
}

impl Dependency<'_> {
    /// The name of the package, which differs from the key if the dependency is renamed.
    fn package(&self) -> &str {
        let renamed = self.spec.split_once("package=\"");
        renamed
            .and_then(|(_, rest)| rest.split('"').next())
            .unwrap_or(self.key)
    }
}

/// Reads `[dependencies]`, `[dependencies.NAME]`, and both forms below `target` or `workspace`.
fn dependencies(manifest: &str) -> Vec<Dependency<'_>> {
    let mut found: Vec<Dependency<'_>> = Vec::new();
    let (mut in_table, mut in_entry) = (false, false);
    for line in manifest.lines() {
        let mut line = line.split('#').next().unwrap_or(line).trim();
        let mut key = None;
        if line.starts_with('[') {
            let mut parts = line.trim_matches(['[', ']']).split('.');
            in_table = parts.any(|part| part == "dependencies");
            key = parts.next();
            in_entry = key.is_some();
            line = "";
        } else if in_table
            && !in_entry
            && let Some(end) = line.find(['.', '='])
        {
            key = Some(line[..end].trim());
            line = &line[end..];
        }
        found.extend(key.map(|key| Dependency {
            key,
            spec: String::new(),
        }));
        if in_table && let Some(last) = found.last_mut() {
            last.spec.extend(line.split_whitespace());
        }
    }
    found
}

/// The manifests under `proto/`, except that of the fuzzer, which is a separate workspace.
fn core_manifests() -> Vec<&'static Source> {
    let manifests: Vec<_> = sources_ending_with("/Cargo.toml")
        .filter(|source| source.path.starts_with("proto/"))
        .filter(|source| !source.path.starts_with("proto/fuzz/"))
        .collect();
    assert!(!manifests.is_empty());
    manifests
}

/// The `[workspace.dependencies]` table of the root manifest.
fn workspace_dependencies() -> Vec<Dependency<'static>> {
    let root = sources_ending_with("Cargo.toml").find(|source| source.path == "Cargo.toml");
    let text = &root.expect("the root manifest").text;
    let table = &text[text.find("[workspace.dependencies]").expect("the table")..];
    dependencies(table.split("\n[").next().unwrap_or(table))
}

#[test]
fn core_crates_depend_only_on_lower_layers() {
    let mut findings = Vec::new();
    for Source { path, text } in core_manifests() {
        let name = text
            .lines()
            .find_map(|line| line.strip_prefix("name = \"callring-")?.strip_suffix('"'));
        let Some((_, allowed)) = LAYERS.iter().find(|(layer, _)| Some(*layer) == name) else {
            findings.push(format!("{path}: add the crate to LAYERS"));
            continue;
        };
        for dependency in dependencies(text) {
            let package = dependency.package();
            if let Some(layer) = package.strip_prefix("callring-")
                && !allowed.contains(&layer)
            {
                findings.push(format!(
                    "{path}: must not depend on {package}; see ARCHITECTURE.md"
                ));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn core_crates_depend_only_on_sans_io_crates() {
    let workspace = workspace_dependencies();
    let mut findings = Vec::new();
    for Source { path, text } in core_manifests() {
        for dependency in dependencies(text) {
            let inherited = workspace.iter().find(|entry| {
                entry.key == dependency.key && dependency.spec.contains("workspace=true")
            });
            let package = inherited.unwrap_or(&dependency).package();
            if !package.starts_with("callring-") && !SANS_IO_CRATES.contains(&package) {
                findings.push(format!(
                    "{path}: add {package} to SANS_IO_CRATES if it does no IO, never blocks, reads \
                     no clock and takes no randomness from the operating system"
                ));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn rand_has_no_features() {
    let is_random = |dependency: &&Dependency<'_>| RANDOM_CRATES.contains(&dependency.package());
    let mut findings = Vec::new();
    for Dependency { key, spec } in workspace_dependencies().iter().filter(is_random) {
        if !spec.contains("default-features=false") || spec.contains("features=[") {
            findings.push(format!("Cargo.toml: turn off all features of {key}"));
        }
    }
    for Source { path, text } in core_manifests() {
        for Dependency { key, spec } in dependencies(text).iter().filter(is_random) {
            let forwarded = ["/", "?/"].map(|slash| format!("\"{key}{slash}"));
            if !spec.contains("workspace=true")
                || spec.contains("features")
                || forwarded.iter().any(|feature| text.contains(feature))
            {
                findings.push(format!(
                    "{path}: use `{key}.workspace = true` and enable none of its features"
                ));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn all_forms_of_normal_dependencies_are_read() {
    let manifest = r#"
        [dependencies]
        # comment = "1"
        a.workspace = true
        alias = { package = "b", features = [
            "x",
        ] }
        [dev-dependencies]
        dev = "1"
        [target.'cfg(unix)'.dependencies]
        c = "1"
        [dependencies.d]
        version = "1"
        [lints]
        workspace = true
    "#;
    let found = dependencies(manifest);
    let packages: Vec<&str> = found.iter().map(Dependency::package).collect();
    assert_eq!(packages, ["a", "b", "c", "d"]);
}

//! Compares the page's tables of JSON fields with the JSON that the commands print.
//!
//! The first heading of such a table is the command. The first cell of each row names one or more
//! fields: `a.b` is a nested field, `*.b` stands for that field in any object, and `a.NAME` for the
//! entries of a map. If a row says that a field is "As in" another command, its nested fields are
//! not checked here.

use std::collections::BTreeSet;

use serde_json::Value;

use super::stage::DocsCluster;

/// Runs the command of every field table in `prose`, and returns the differences.
pub(super) fn check_tables(prose: &str, stage: &DocsCluster) -> Vec<String> {
    let tables = prose.split("\n\n").map(str::trim);
    let tables = tables.filter(|table| table.starts_with("| `callring "));
    tables.filter_map(|table| check(table, stage)).collect()
}

fn check(table: &str, stage: &DocsCluster) -> Option<String> {
    let command = table.split('`').nth(1).unwrap();
    let (_, output) = stage.run(&stage.localise(command));
    let json = output.find(['{', '[']).map_or("", |start| &output[start..]);
    let mut found = BTreeSet::new();
    // An error message on stderr may follow the JSON.
    let values = serde_json::Deserializer::from_str(json).into_iter();
    for value in values.map_while(Result::ok) {
        collect(&value, "", &mut found);
    }
    let (mut documented, mut elsewhere) = (Vec::new(), Vec::new());
    for row in table.lines().skip(2) {
        let cell = row.split('|').nth(1).unwrap();
        for name in cell.split('`').skip(1).step_by(2) {
            documented.push(name);
            if row.contains("| As in `callring ") {
                elsewhere.push(format!("{name}."));
            }
        }
    }
    let is_documented = |field: &str| {
        documented.iter().any(|name| matches(name, field))
            || elsewhere.iter().any(|outer| field.starts_with(outer))
    };
    let may_exist = |name: &str| {
        let in_empty_list = name.rsplit_once('.').map(|(outer, _)| format!("{outer}.*"));
        found.iter().any(|field| matches(name, field))
            || in_empty_list.is_some_and(|marker| found.contains(&marker))
    };
    let printed = found.iter().filter(|field| !field.ends_with(".*"));
    let missing: Vec<_> = printed.filter(|field| !is_documented(field)).collect();
    let extra: Vec<_> = documented.iter().filter(|name| !may_exist(name)).collect();
    (!missing.is_empty() || !extra.is_empty())
        .then(|| format!("{command}: not documented: {missing:?}; not printed: {extra:?}"))
}

fn matches(name: &str, field: &str) -> bool {
    match (name.strip_prefix('*'), name.strip_suffix("NAME")) {
        (Some(suffix), _) => field.ends_with(suffix),
        (None, Some(map)) => field.starts_with(map),
        (None, None) => field == name,
    }
}

/// Collects the dotted paths of all fields. An empty list yields `path.*`, because the fields of
/// its items are unknown.
fn collect(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) if items.is_empty() => {
            found.insert(format!("{path}.*"));
        }
        Value::Array(items) => items.iter().for_each(|item| collect(item, path, found)),
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = match path {
                    "" => name.clone(),
                    outer => format!("{outer}.{name}"),
                };
                collect(value, &path, found);
                found.insert(path);
            }
        }
        _ => {}
    }
}

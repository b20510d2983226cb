//! Deserialises the table of a program that embeds its own application, and locates its errors.
//!
//! Any value in the table may be a secret, so the errors that are produced here quote none.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

use callring_runtime::config_reader::toml_reader::Document;
use callring_runtime::config_reader::{Place, Problem, Problems, nearest};
use serde::de::DeserializeOwned;
use serde::de::value::UnitDeserializer;
use serde_ignored::Path;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

/// The table `name` of a configuration file, which need not have one.
#[derive(Clone)]
pub(crate) struct EmbeddedTable {
    name: &'static str,
    /// The file's name, or `None` if the node has no configuration file.
    file: Option<Arc<str>>,
    /// The content of the whole file.
    text: Arc<str>,
}

/// A key or an array item at any depth of the table.
struct Entry {
    /// The keys and indexes that lead to it, beginning with the table's name.
    path: Vec<String>,
    /// The position of its key, or of the item itself.
    key: Range<usize>,
    value: Range<usize>,
}

impl EmbeddedTable {
    pub(super) fn new(name: &'static str, file: Option<(&str, &str)>) -> Self {
        Self {
            name,
            file: file.map(|(name, _)| name.into()),
            text: file.map_or("", |(_, text)| text).into(),
        }
    }

    fn document(&self) -> Document<'_> {
        Document::new(self.file.as_deref().unwrap_or_default(), &self.text)
    }

    /// Deserialises the table. A key that `S` ignores is an error.
    pub(super) fn deserialize<S: DeserializeOwned>(&self) -> Result<S, Problems> {
        let document = self.document();
        let Some(table) = document.parse()?.into_inner().remove(self.name) else {
            return self.deserialize_absent();
        };

        let mut entries = Vec::new();
        collect(
            vec![self.name.to_owned()],
            table.span(),
            &table,
            &mut entries,
        );

        let mut unknown = Vec::new();
        let outcome = serde_ignored::deserialize(ValueDeserializer::from(table), |path| {
            unknown.push(segments(self.name, &path));
        });

        match outcome {
            Ok(settings) if unknown.is_empty() => Ok(settings),
            outcome => {
                report(&document, &entries, &unknown, outcome.err());
                Err(Problems(document.into_problems()))
            }
        }
    }

    /// Returns the settings of a file without the table: `()`, `None`, or the defaults of a struct.
    fn deserialize_absent<S: DeserializeOwned>(&self) -> Result<S, Problems> {
        let empty = Spanned::new(0..0, DeValue::Table(DeTable::new()));
        S::deserialize(UnitDeserializer::<toml::de::Error>::new())
            .or_else(|_| S::deserialize(ValueDeserializer::from(empty)))
            .map_err(|error| self.absent(&explain(error.message())))
    }

    /// Returns the error of the program's function with its causes, on one line and located at the
    /// table's header.
    pub(super) fn function_error(&self, error: &(dyn Error + 'static)) -> Problems {
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            // Many errors already include their cause.
            let cause = cause.to_string();
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        let text = one_line(&text);

        let document = self.document();
        let tree = document.parse().expect("the file has been validated");
        match tree.get_ref().get(self.name) {
            Some(table) => {
                let place = document.place(&table.span(), self.name);
                Problems(vec![Problem { place, text }])
            }
            None => self.absent(&text),
        }
    }

    /// Returns an error that has no line, because the table is absent.
    fn absent(&self, reason: &str) -> Problems {
        let name = self.name;
        let text = match &self.file {
            Some(file) => format!("{reason}; {file} has no table [{name}]"),
            None => format!("{reason}; pass --config with a file that has the table [{name}]"),
        };
        let place = Place::Missing(name);
        Problems(vec![Problem { place, text }])
    }
}

/// Adds the entry of `value`, and those of all its keys and items.
fn collect(
    path: Vec<String>,
    key: Range<usize>,
    value: &Spanned<DeValue<'_>>,
    entries: &mut Vec<Entry>,
) {
    entries.push(Entry {
        path: path.clone(),
        key,
        value: value.span(),
    });

    let path_to = |segment: String| [&path[..], &[segment]].concat();
    match value.get_ref() {
        DeValue::Table(table) => {
            for (key, value) in table {
                let path = path_to(key.get_ref().to_string());
                collect(path, key.span(), value, entries);
            }
        }
        DeValue::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                collect(path_to(index.to_string()), item.span(), item, entries);
            }
        }
        _ => {}
    }
}

/// Converts the path of an ignored key to the form of [`Entry::path`].
fn segments(table: &str, path: &Path<'_>) -> Vec<String> {
    match path {
        Path::Root => vec![table.to_owned()],
        Path::Seq { parent, index } => [segments(table, parent), vec![index.to_string()]].concat(),
        Path::Map { parent, key } => [segments(table, parent), vec![key.clone()]].concat(),
        Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => segments(table, parent),
    }
}

/// Reports the `unknown` keys, and the `error` with which the deserialisation has ended.
fn report(
    document: &Document<'_>,
    entries: &[Entry],
    unknown: &[Vec<String>],
    error: Option<toml::de::Error>,
) {
    let table = &entries[0];
    let dotted = |path: &[String]| path.join(".").escape_debug().to_string();
    let missing = error
        .as_ref()
        .and_then(|error| missing_key(error.message()));

    let mut is_missing_key_misspelt = false;
    for path in unknown {
        let (key, parent) = path.split_last().expect("a path begins with the table");
        let mut text = format!(
            "unknown setting `{}` in [{}]",
            key.escape_debug(),
            dotted(parent)
        );
        if let Some(near) = nearest(key, missing.as_slice()) {
            text += &format!("; did you mean `{near}`?");
            is_missing_key_misspelt = true;
        }

        // The path of an ignored key lacks the names of enum variants.
        let is_similar =
            |entry: &&Entry| entry.path.starts_with(parent) && entry.path.last() == Some(key);
        let exact = entries.iter().find(|entry| entry.path == *path);
        let entry = exact.or_else(|| entries.iter().find(is_similar));
        let place = document.place(&entry.unwrap_or(table).key, "");
        document.report(Problem { place, text });
    }

    if let Some(error) = error.as_ref().filter(|_| !is_missing_key_misspelt) {
        let span = error.span().unwrap_or_else(|| table.value.clone());
        let is_at_error = |entry: &&Entry| entry.value == span || entry.key == span;
        let entry = entries.iter().find(is_at_error).unwrap_or(table);
        document.report(Problem {
            place: document.place(&span, &dotted(&entry.path)),
            text: explain(error.message()),
        });
    }
}

/// Returns the key that serde's `message` reports as missing.
fn missing_key(message: &str) -> Option<&str> {
    message.strip_prefix("missing field `")?.strip_suffix('`')
}

/// Rewords serde's `message` like the other configuration errors, and without the value.
fn explain(message: &str) -> String {
    if let Some(key) = missing_key(message) {
        return format!("`{key}` is missing");
    }

    let Some((found, expected)) = message.rsplit_once(", expected ") else {
        return one_line(message);
    };
    if let Some(found) = found.strip_prefix("invalid type: ") {
        // The name of the type precedes the quoted value.
        let kind = found.split(['`', '"']).next().unwrap_or_default().trim();
        format!("expected {expected}, found {kind}")
    } else if found.starts_with("invalid value: ") || found.starts_with("unknown variant ") {
        format!("invalid value; expected {expected}")
    } else {
        one_line(message)
    }
}

fn one_line(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

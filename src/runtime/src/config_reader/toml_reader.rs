//! A TOML reader that tracks the line of each value, and reports every key that was not read as
//! unknown.
//!
//! A [`Document`] holds the text and collects all errors, so that one run reports every mistake.
//! Each feature reads its table through a [`Section`]. A getter returns nothing if the key is
//! absent, and also if it has the wrong type, in which case it records an error. The section
//! remembers each key that was requested, and [`Section::finish`] reports the others.

use std::cell::RefCell;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;

use callring_proto::base::sort::DynSort as _;
use serde_json::Value;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::duration::TimeUnit;
use super::origin::{Place, Problem, Problems, Sourced, nearest};
use super::syntax_hint::hint;

/// A TOML text and the errors found in it so far.
pub struct Document<'a> {
    file: Arc<str>,
    text: &'a str,
    /// The offset of each newline in `text`.
    newlines: Vec<usize>,
    problems: RefCell<Vec<Problem>>,
}

impl<'a> Document<'a> {
    /// Wraps the text of the file named `file`.
    pub fn new(file: &str, text: &'a str) -> Self {
        Self {
            file: file.into(),
            text,
            newlines: text.match_indices('\n').map(|(at, _)| at).collect(),
            problems: RefCell::default(),
        }
    }

    /// Parses the text as a whole.
    pub fn parse(&self) -> Result<Spanned<DeTable<'a>>, Problems> {
        DeTable::parse(self.text).map_err(|error| {
            let span = error.span().unwrap_or_default();
            let place = self.place(&span, "");
            let mut text = error.message().replace('\n', "; ");

            let (before, rest) = self.text.split_at_checked(span.start).unwrap_or_default();
            let before = before.rsplit('\n').next().unwrap_or_default();
            if let Some(fix) = hint(&text, before, rest.lines().next().unwrap_or_default()) {
                text = format!("{text}; {fix}");
            }

            Problems(vec![Problem { place, text }])
        })
    }

    /// Returns the top-level table of the parsed text.
    pub fn top<'t>(&'t self, table: &'t DeTable<'a>) -> Section<'t, 'a> {
        Section {
            document: self,
            path: String::new(),
            span: 0..0,
            table,
            known_keys: Vec::new(),
        }
    }

    /// Records an error.
    pub fn report(&self, problem: Problem) {
        self.problems.borrow_mut().push(problem);
    }

    /// Returns the errors in file order.
    pub fn into_problems(self) -> Vec<Problem> {
        let mut problems = self.problems.into_inner();
        problems.dyn_sort_by_key(|problem| match problem.place {
            Place::File { line, .. } => line,
            _ => usize::MAX,
        });
        problems
    }

    /// Returns the location of the bytes `span`, which belong to `key`.
    pub fn place(&self, span: &Range<usize>, key: &str) -> Place {
        Place::File {
            file: self.file.clone(),
            line: self.line(span),
            key: key.into(),
        }
    }

    fn line(&self, span: &Range<usize>) -> usize {
        1 + self.newlines.partition_point(|at| *at < span.start)
    }
}

/// A key and its value, as written in the file.
pub struct WrittenKey {
    /// Its table, such as `node` or `sip.listener`.
    pub table: String,
    /// The index within an array of tables, from 0.
    pub item: Option<usize>,
    pub key: String,
    pub value: Value,
    pub line: usize,
}

/// Returns all keys of a file, in file order.
pub fn written(file: &str, text: &str) -> Result<Vec<WrittenKey>, Problems> {
    let document = Document::new(file, text);
    let tree = document.parse()?;

    let mut found = Vec::new();
    for (key, value) in tree.get_ref() {
        document.collect(key.get_ref(), None, value, &mut found);
    }

    found.dyn_sort_by_key(|written| written.line);
    Ok(found)
}

impl Document<'_> {
    /// Collects the keys of `value`, which is a table or an array of tables at `path`.
    fn collect(
        &self,
        path: &str,
        item: Option<usize>,
        value: &Spanned<DeValue<'_>>,
        found: &mut Vec<WrittenKey>,
    ) {
        if let DeValue::Array(items) = value.get_ref() {
            for (item, value) in items.iter().enumerate() {
                self.collect(path, Some(item), value, found);
            }
        }

        let DeValue::Table(table) = value.get_ref() else {
            return;
        };

        for (key, value) in table {
            let key = key.get_ref();
            if has_keys_of_its_own(path, key, value.get_ref()) {
                self.collect(&format!("{path}.{key}"), None, value, found);
                continue;
            }

            found.push(WrittenKey {
                table: path.to_owned(),
                item,
                key: key.to_string(),
                value: durations_as_numbers(to_json(value.get_ref()), TimeUnit::of(key)),
                line: self.line(&value.span()),
            });
        }
    }
}

/// Whether the value of `key`, in the table at `path`, is listed key by key instead of as one
/// setting.
fn has_keys_of_its_own(path: &str, key: &str, value: &DeValue<'_>) -> bool {
    match value {
        // Only `[app]` has subtables with user-defined names.
        DeValue::Table(_) => path == "app",
        // `certificates` is one setting, whether it lists paths or tables.
        DeValue::Array(_) if key == "certificates" => false,
        DeValue::Array(items) => {
            let is_in_top_level_table = !path.contains('.');
            let are_tables =
                !items.is_empty() && items.iter().all(|item| item.get_ref().is_table());
            is_in_top_level_table && are_tables
        }
        _ => false,
    }
}

/// Replaces a duration, or each duration in a table, with its number of `unit`.
fn durations_as_numbers(value: Value, unit: Option<TimeUnit>) -> Value {
    match (value, unit) {
        (Value::String(text), Some(unit)) => unit.count(&text).map_or(text.into(), Value::from),
        (Value::Object(fields), Some(_)) => {
            let convert = |(key, value)| (key, durations_as_numbers(value, unit));
            Value::Object(fields.into_iter().map(convert).collect())
        }
        (value, _) => value,
    }
}

fn to_json(value: &DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => Value::from(text.as_ref()),
        DeValue::Integer(digits) => i64::from_str_radix(digits.as_str(), digits.radix())
            .map_or_else(|_| Value::from(digits.as_str()), Value::from),
        DeValue::Float(digits) => digits.as_str().parse::<f64>().ok().into(),
        DeValue::Boolean(value) => Value::from(*value),
        DeValue::Datetime(time) => Value::from(time.to_string()),
        DeValue::Array(items) => items.iter().map(|item| to_json(item.get_ref())).collect(),
        DeValue::Table(table) => {
            let fields = table
                .iter()
                .map(|(key, value)| (key.get_ref().to_string(), to_json(value.get_ref())));
            Value::Object(fields.collect())
        }
    }
}

/// An item of a list that may have both strings and tables.
pub enum StringOrTable<'t, 'a> {
    String(Sourced<String>),
    Table(Section<'t, 'a>),
}

/// A table of the document, read key by key.
pub struct Section<'t, 'a> {
    document: &'t Document<'a>,
    /// The table's dotted name, such as `sip.listener`. It is empty for the top level.
    path: String,
    /// The table's position in the text, in bytes.
    span: Range<usize>,
    table: &'t DeTable<'a>,
    /// The keys that have been requested, whether or not the table has them.
    known_keys: Vec<&'t str>,
}

impl<'t, 'a> Section<'t, 'a> {
    /// Returns the location of the table's start.
    pub fn place(&self) -> Place {
        self.document.place(&self.span, &self.path)
    }

    /// Reads a string.
    pub fn string(&mut self, key: &'static str) -> Option<Sourced<String>> {
        self.scalar(key, "a string", string)
    }

    /// Reads an array of strings. A single string counts as an array of one.
    pub fn strings(&mut self, key: &'static str) -> Vec<Sourced<String>> {
        let expected = Expected {
            array: "an array of strings",
            item: "a string",
        };
        self.array(key, expected, string).unwrap_or_default()
    }

    /// Reads an array whose items are strings or tables. A single item counts as an array of one.
    pub fn strings_or_tables(&mut self, key: &'static str) -> Vec<StringOrTable<'t, 'a>> {
        let Some((value, _)) = self.take(key) else {
            return Vec::new();
        };

        let items = match value.get_ref().as_array() {
            Some(items) => &items[..],
            None => std::slice::from_ref(value),
        };

        let read = |item: &'t Spanned<DeValue<'a>>| {
            let place = self.document.place(&item.span(), &self.path_of(key));
            match item.get_ref() {
                DeValue::String(text) => {
                    Some(StringOrTable::String(Sourced::new(text.to_string(), place)))
                }
                DeValue::Table(table) => {
                    Some(StringOrTable::Table(self.child(key, item.span(), table)))
                }
                _ => self.mistyped(item, place, "a string or a table"),
            }
        };
        items.iter().filter_map(read).collect()
    }

    /// Reads a value of any type as JSON.
    pub fn json(&mut self, key: &'static str) -> Option<Sourced<Value>> {
        let (value, place) = self.take(key)?;
        let value = to_json(value.get_ref());
        Some(Sourced { value, place })
    }

    /// Returns the subtables that have not been read, with their names.
    pub fn other_tables(&mut self) -> Vec<(String, Self)> {
        let mut found = Vec::new();
        for (key, value) in self.table {
            let name: &str = key.get_ref();
            if let Some(table) = value.get_ref().as_table()
                && !self.known_keys.contains(&name)
            {
                self.known_keys.push(name);
                let shown = name.escape_debug().to_string();
                found.push((name.to_owned(), self.child(&shown, value.span(), table)));
            }
        }
        found
    }

    /// Reads a non-negative integer. If the name of the key or of its table ends in `_s` or `_ms`,
    /// it may also be a duration such as `"30s"`, which is converted to that unit.
    pub fn number(&mut self, key: &'static str) -> Option<Sourced<u64>> {
        // The tables in `[app]` have user-defined names.
        let table = Some(&*self.path).filter(|path| !path.starts_with("app."));
        let Some(unit) = TimeUnit::of(key).or_else(|| TimeUnit::of(table?)) else {
            return self.scalar(key, "a non-negative integer", non_negative);
        };

        let (given, place) = self.take(key)?;
        let text = given.get_ref().as_str();
        let value = match text {
            Some(text) => unit.count(text),
            None => non_negative(given.get_ref()),
        };

        match (value, text) {
            (Some(value), _) => Some(Sourced { value, place }),
            (None, None) => self.mistyped(given, place, &unit.expected()),
            (None, Some(text)) => {
                let shown = text.escape_debug();
                let expected = unit.expected();
                let text = format!("invalid value \"{shown}\"; expected {expected}");
                self.document.report(Problem { place, text });
                None
            }
        }
    }

    /// Reads a string or an integer, and parses it. The parser's error is reported as it is.
    pub fn parsed<T: FromStr<Err = String>>(&mut self, key: &'static str) -> Option<Sourced<T>> {
        let given = self.scalar(key, "a string or a non-negative integer", string_or_number)?;
        match given.value.parse() {
            Ok(value) => Some(Sourced::new(value, given.place)),
            Err(text) => {
                self.document.report(given.problem(text));
                None
            }
        }
    }

    /// Reads an array of non-negative integers. A single integer counts as an array of one.
    pub fn numbers(&mut self, key: &'static str) -> Vec<Sourced<u64>> {
        let text = "an array of non-negative integers";
        let expected = Expected {
            array: text,
            item: text,
        };
        self.array(key, expected, non_negative).unwrap_or_default()
    }

    /// Reads an array of non-negative integers and strings, each as text.
    pub fn numbers_or_strings(&mut self, key: &'static str) -> Option<Vec<Sourced<String>>> {
        let expected = Expected {
            array: "an array of numbers or strings",
            item: "a number or a string",
        };
        self.array(key, expected, string_or_number)
    }

    /// Reads a boolean.
    pub fn boolean(&mut self, key: &'static str) -> Option<Sourced<bool>> {
        self.scalar(key, "true or false", boolean)
    }

    /// Reads a subtable.
    pub fn table(&mut self, key: &'static str) -> Option<Section<'t, 'a>> {
        let (value, place) = self.take(key)?;
        match value.get_ref().as_table() {
            Some(table) => Some(self.child(key, value.span(), table)),
            None => self.mistyped(value, place, &format!("a table ([{}])", self.path_of(key))),
        }
    }

    /// Reads an array of tables.
    pub fn tables(&mut self, key: &'static str) -> Vec<Section<'t, 'a>> {
        let Some((value, place)) = self.take(key) else {
            return Vec::new();
        };

        let expected = format!("an array of tables ([[{}]])", self.path_of(key));
        let Some(items) = value.get_ref().as_array() else {
            return self.mistyped(value, place, &expected).unwrap_or_default();
        };

        let mut sections = Vec::new();
        for item in items {
            match item.get_ref().as_table() {
                Some(table) => sections.push(self.child(key, item.span(), table)),
                None => {
                    let place = self.document.place(&item.span(), &self.path_of(key));
                    let _: Option<()> = self.mistyped(item, place, &expected);
                }
            }
        }
        sections
    }

    /// Marks `key` as known without reading it.
    pub fn allow(&mut self, key: &'static str) {
        if !self.known_keys.contains(&key) {
            self.known_keys.push(key);
        }
    }

    /// Reports an error for each of `keys` that is present. Used for planned keys that this version
    /// does not implement.
    pub fn reject(&mut self, keys: &[&'static str], reason: &str) {
        for key in keys {
            if let Some((_, place)) = self.take(key) {
                self.document.report(Problem {
                    place,
                    text: reason.to_owned(),
                });
            }
        }
    }

    /// Reports every key that was not read as unknown.
    pub fn finish(self) {
        for (key, _) in self.table {
            let name = key.get_ref().as_ref();
            if self.known_keys.contains(&name) {
                continue;
            }

            let hint = nearest(name, &self.known_keys).map_or_else(
                || format!("valid settings: {}", self.known_keys.join(", ")),
                |near| format!("did you mean `{near}`?"),
            );
            let place = self.document.place(&key.span(), "");
            let here = if self.path.is_empty() {
                "at the top level".to_owned()
            } else {
                format!("in [{}]", self.path)
            };
            // Escape the name, because a TOML key may contain any character.
            let text = format!("unknown setting `{}` {here}; {hint}", name.escape_debug());
            self.document.report(Problem { place, text });
        }
    }

    fn scalar<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        read: Read<T>,
    ) -> Option<Sourced<T>> {
        let (value, place) = self.take(key)?;
        match read(value.get_ref()) {
            Some(value) => Some(Sourced { value, place }),
            None => self.mistyped(value, place, expected),
        }
    }

    /// Reads an array. A single item counts as an array of one.
    fn array<T>(
        &mut self,
        key: &'static str,
        expected: Expected,
        read: Read<T>,
    ) -> Option<Vec<Sourced<T>>> {
        let (value, place) = self.take(key)?;
        let Some(items) = value.get_ref().as_array() else {
            return match read(value.get_ref()) {
                Some(value) => Some(vec![Sourced { value, place }]),
                None => self.mistyped(value, place, expected.array),
            };
        };

        items
            .iter()
            .map(|item| {
                let place = self.document.place(&item.span(), &self.path_of(key));
                match read(item.get_ref()) {
                    Some(value) => Some(Sourced { value, place }),
                    None => self.mistyped(item, place, expected.item),
                }
            })
            .collect()
    }

    /// Marks `key` as known, and returns its value and location if it is present.
    fn take(&mut self, key: &'static str) -> Option<(&'t Spanned<DeValue<'a>>, Place)> {
        self.allow(key);
        let (_, value) = self.table.iter().find(|(name, _)| name.get_ref() == key)?;
        let place = self.document.place(&value.span(), &self.path_of(key));
        Some((value, place))
    }

    fn child(&self, key: &str, span: Range<usize>, table: &'t DeTable<'a>) -> Self {
        Self {
            document: self.document,
            path: self.path_of(key),
            span,
            table,
            known_keys: Vec::new(),
        }
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.path)
        }
    }

    /// Reports that `value` has the wrong type. Always returns `None`.
    fn mistyped<T>(&self, value: &Spanned<DeValue<'a>>, place: Place, expected: &str) -> Option<T> {
        let found = match value.get_ref().as_integer() {
            Some(digits) if digits.as_str().starts_with('-') => "negative integer",
            _ => value.get_ref().type_str(),
        };
        self.document.report(Problem {
            place,
            text: format!("expected {expected}, found {found}"),
        });
        None
    }
}

/// How errors describe the expected type of an array.
#[derive(Clone, Copy)]
struct Expected {
    array: &'static str,
    item: &'static str,
}

/// Converts a value, if it has the expected type.
type Read<T> = fn(&DeValue<'_>) -> Option<T>;

fn string(value: &DeValue<'_>) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn string_or_number(value: &DeValue<'_>) -> Option<String> {
    string(value).or_else(|| Some(non_negative(value)?.to_string()))
}

fn boolean(value: &DeValue<'_>) -> Option<bool> {
    value.as_bool()
}

fn non_negative(value: &DeValue<'_>) -> Option<u64> {
    let digits = value.as_integer()?;
    u64::from_str_radix(digits.as_str(), digits.radix()).ok()
}

//! The values that the file, the environment and the flags give for the declared keys.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::Key;
use crate::config_reader::{Place, Problem, Section, Sourced};
use crate::util::Dscp;

/// The unvalidated value of one key.
#[derive(Clone, Debug)]
pub enum GivenValue {
    Number(Sourced<u64>),
    Numbers(Vec<Sourced<u64>>),
    Text(Sourced<String>),
    Texts(Vec<Sourced<String>>),
    Boolean(Sourced<bool>),
    CodePoint(Sourced<Dscp>),
    Json(Sourced<Value>),
}

impl GivenValue {
    /// Returns the origin. A list has that of its first item.
    fn place(&self) -> Option<&Place> {
        match self {
            Self::Number(given) => Some(&given.place),
            Self::Numbers(given) => given.first().map(|first| &first.place),
            Self::Text(given) => Some(&given.place),
            Self::Texts(given) => given.first().map(|first| &first.place),
            Self::Boolean(given) => Some(&given.place),
            Self::CodePoint(given) => Some(&given.place),
            Self::Json(given) => Some(&given.place),
        }
    }

    fn to_json(&self) -> Value {
        match self {
            Self::Number(given) => json!(given.value),
            Self::Numbers(given) => json!(Sourced::values(given)),
            Self::Text(given) => json!(given.value),
            Self::Texts(given) => json!(Sourced::values(given)),
            Self::Boolean(given) => json!(given.value),
            Self::CodePoint(given) => json!(given.value.tos() >> 2),
            Self::Json(given) => given.value.clone(),
        }
    }
}

/// The given values, by table and key.
#[derive(Clone, Debug, Default)]
pub struct GivenValues(BTreeMap<(&'static str, &'static str), GivenValue>);

impl GivenValues {
    pub(super) fn get(&self, key: &Key) -> Option<&GivenValue> {
        self.0.get(&(key.table, key.name))
    }

    pub(super) fn set(&mut self, key: &Key, value: GivenValue) {
        self.0.insert((key.table, key.name), value);
    }

    /// Reads `keys` from their table in the file.
    pub fn read(&mut self, keys: &[&Key], table: &mut Section<'_, '_>) {
        for key in keys {
            if let Some(value) = key.kind.read(table, key.name) {
                self.set(key, value);
            }
        }
    }

    /// Reads a table that has no other keys than `keys`, if the file has it.
    pub fn read_table(&mut self, keys: &[&Key], table: Option<Section<'_, '_>>) {
        if let Some(mut table) = table {
            self.read(keys, &mut table);
            table.finish();
        }
    }

    /// Reads an array of tables that have no other keys than `keys`.
    pub fn of_each(keys: &[&Key], tables: Vec<Section<'_, '_>>) -> Vec<Sourced<Self>> {
        let read = |table: Section<'_, '_>| {
            let mut values = Sourced::new(Self::default(), table.place());
            values.value.read_table(keys, Some(table));
            values
        };
        tables.into_iter().map(read).collect()
    }

    /// Overrides the value of `key` with that of its variable, and then with those of its flag.
    /// Returns an error for each that cannot be parsed.
    pub fn overlay(
        &mut self,
        key: &Key,
        variable: Option<Sourced<String>>,
        flag: Vec<Sourced<String>>,
    ) -> Vec<Problem> {
        let from_variable = variable.map(|text| key.kind.parse(text));
        let from_flag = key.kind.parse_flag(flag);

        let mut problems = Vec::new();
        for parsed in from_variable.into_iter().chain(from_flag) {
            match parsed {
                Ok(value) => self.set(key, value),
                Err(problem) => problems.push(problem),
            }
        }
        problems
    }

    /// Returns the given value of `key` with its origin, or else its default.
    pub fn or_default(&self, key: &Key) -> (Value, Option<&Place>) {
        match self.get(key) {
            Some(given) => (given.to_json(), given.place()),
            None => (key.kind.default(), None),
        }
    }
}

impl AsRef<Self> for GivenValues {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl AsRef<GivenValues> for Sourced<GivenValues> {
    fn as_ref(&self) -> &GivenValues {
        &self.value
    }
}

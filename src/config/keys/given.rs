//! The values that the file, the environment and the flags give for the declared keys.

use std::collections::BTreeMap;

use callring_runtime::config_reader::{Place, Problem, Section, Sourced};
use serde_json::{Value, json};

use super::Key;
use crate::config::{Config, Env, Flags};

/// The unvalidated value of one key.
#[derive(Clone, Debug)]
pub(in crate::config) enum GivenValue {
    Number(Sourced<u64>),
    Text(Sourced<String>),
    Texts(Vec<Sourced<String>>),
    Boolean(Sourced<bool>),
}

impl GivenValue {
    /// Returns the origin. A list has that of its first item.
    fn place(&self) -> Option<&Place> {
        match self {
            Self::Number(given) => Some(&given.place),
            Self::Text(given) => Some(&given.place),
            Self::Texts(given) => given.first().map(|first| &first.place),
            Self::Boolean(given) => Some(&given.place),
        }
    }

    fn to_json(&self) -> Value {
        match self {
            Self::Number(given) => json!(given.value),
            Self::Text(given) => json!(given.value),
            Self::Texts(given) => json!(Sourced::values(given)),
            Self::Boolean(given) => json!(given.value),
        }
    }
}

/// The given values, by table and key.
#[derive(Clone, Debug, Default)]
pub(in crate::config) struct GivenValues(BTreeMap<(&'static str, &'static str), GivenValue>);

impl GivenValues {
    pub(super) fn get(&self, key: &Key) -> Option<&GivenValue> {
        self.0.get(&(key.table, key.name))
    }

    pub(super) fn set(&mut self, key: &Key, value: GivenValue) {
        self.0.insert((key.table, key.name), value);
    }

    /// Reads `keys` from their table in the file.
    pub(in crate::config) fn read(&mut self, keys: &[&Key], table: &mut Section<'_, '_>) {
        for key in keys {
            if let Some(value) = key.kind.read(table, key.name) {
                self.set(key, value);
            }
        }
    }

    /// Overrides values with the variables, and then with the flags. Returns an error for each that
    /// cannot be parsed.
    pub(in crate::config) fn overlay(&mut self, env: &Env, flags: &Flags) -> Vec<Problem> {
        let mut problems = Vec::new();
        for key in super::all() {
            let from_variable = key.variable.and_then(|name| {
                let text = Sourced::new(env.get(name)?.to_owned(), Place::Env(name));
                Some(key.kind.parse(text))
            });
            let from_flag = key.flag.and_then(|flag| {
                let sourced = |text| Sourced::new(text, Place::Flag(flag.name));
                let texts = (flag.values)(flags).into_iter().map(sourced);
                key.kind.parse_flag(texts.collect())
            });

            for parsed in from_variable.into_iter().chain(from_flag) {
                match parsed {
                    Ok(value) => self.set(key, value),
                    Err(problem) => problems.push(problem),
                }
            }
        }
        problems
    }

    /// Returns the value that `config show` lists for `key`, and its origin unless it is a default.
    pub(in crate::config) fn listed(
        &self,
        key: &Key,
        config: &Config,
    ) -> Option<(Value, Option<&Place>)> {
        if !(key.is_listed)(config) {
            return None;
        }

        let given = self.get(key);
        let value = match (key.effective, given) {
            (Some(effective), _) => effective(config),
            (None, Some(given)) => given.to_json(),
            (None, None) => key.kind.default(),
        };
        Some((value, given.and_then(GivenValue::place)))
    }
}

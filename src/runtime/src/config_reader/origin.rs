//! Configuration errors, and the origin of a setting: a file, line and key, a flag, or a variable.

use std::fmt;
use std::sync::Arc;

/// Where a setting came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A key of the configuration file.
    File {
        /// The file name, as the user gave it.
        file: Arc<str>,
        /// The line number, starting at 1.
        line: usize,
        /// The key with its table, such as `cluster.listen`; empty for the file as a whole.
        key: String,
    },
    /// An environment variable.
    Env(&'static str),
    /// A command-line flag.
    Flag(&'static str),
    /// A required setting that was not given.
    Missing(&'static str),
    /// A setting that was not given, and that the node has derived from this source.
    Derived(&'static str),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { file, line, key } if key.is_empty() => write!(f, "{file}:{line}"),
            Self::File { file, line, key } => write!(f, "{file}:{line}: {key}"),
            Self::Env(name) | Self::Flag(name) | Self::Missing(name) => f.write_str(name),
            Self::Derived(source) => write!(f, "derived from {source}"),
        }
    }
}

/// A value and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sourced<T> {
    /// The value as written.
    pub value: T,
    /// Where it was written.
    pub place: Place,
}

impl<T> Sourced<T> {
    pub const fn new(value: T, place: Place) -> Self {
        Self { value, place }
    }

    /// Returns the values of a list, without their origins.
    pub fn values(list: &[Self]) -> Vec<T>
    where
        T: Clone,
    {
        list.iter().map(|item| item.value.clone()).collect()
    }

    /// Returns an error located at this value.
    pub fn problem(&self, text: impl Into<String>) -> Problem {
        Problem {
            place: self.place.clone(),
            text: text.into(),
        }
    }
}

impl Sourced<String> {
    /// Splits a comma-separated list into its non-empty items.
    #[must_use]
    pub fn split_at_commas(&self) -> Vec<Self> {
        let items = self.value.split(',').map(str::trim);
        items
            .filter(|item| !item.is_empty())
            .map(|item| Self::new(item.to_owned(), self.place.clone()))
            .collect()
    }
}

/// One configuration error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The origin of the offending setting.
    pub place: Place,
    /// What is wrong, and what was expected.
    pub text: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.text)
    }
}

/// The maximum number of errors that `Problems` displays.
const DISPLAYED_MAX: usize = 4;

/// All errors of a configuration; never empty.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Problems(pub Vec<Problem>);

impl fmt::Display for Problems {
    /// Prints the first few errors on one line, followed by the number of the others.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [] => f.write_str("the configuration is invalid"),
            problems => {
                let shown = problems.len().min(DISPLAYED_MAX);
                let texts: Vec<String> =
                    problems[..shown].iter().map(ToString::to_string).collect();
                f.write_str(&texts.join("; and "))?;
                match problems.len() - shown {
                    0 => Ok(()),
                    more => write!(f, "; and {more} more"),
                }
            }
        }
    }
}

/// Returns the first 20 lines. If there are more, the last one says how many.
#[doc(hidden)]
#[must_use]
pub fn first_of(mut lines: Vec<String>) -> Vec<String> {
    const SHOWN_MAX: usize = 20;
    if let Some(more @ 1..) = lines.len().checked_sub(SHOWN_MAX) {
        lines.truncate(SHOWN_MAX);
        lines[SHOWN_MAX - 1] += &format!("; and {more} more");
    }
    lines
}

/// Returns the entry of `known` that `word` is probably a misspelling of.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    known
        .iter()
        // The comparison needs memory for the product of both lengths.
        .filter(|candidate| word.len() <= 4 * candidate.len())
        .map(|candidate| (strsim::damerau_levenshtein(word, candidate), *candidate))
        .filter(|(distance, candidate)| *distance <= 1 + candidate.len() / 3)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Formats the allowed values for an error message: `"a", "b" or "c"`.
pub(crate) fn one_of(known: &[&str]) -> String {
    let quoted: Vec<String> = known.iter().map(|word| format!("\"{word}\"")).collect();
    match quoted.split_last() {
        None => "nothing".into(),
        Some((only, [])) => only.clone(),
        Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
    }
}

//! Validates single values (ranges, keywords, URLs and patterns), and collects the errors.

use std::net::SocketAddr;

use regex_lite::Regex;

use super::address::socket_addr;
use super::origin::{Problem, Sourced, nearest, one_of};
use crate::http::Url;

/// Collects errors and warnings. After an error, each method returns a placeholder so that
/// validation can continue.
pub struct Validator {
    /// The errors, any of which makes the configuration unusable.
    pub problems: Vec<Problem>,
    pub warnings: Vec<String>,
}

impl Validator {
    pub fn error<T>(&mut self, given: &Sourced<T>, text: impl Into<String>) {
        self.problems.push(given.problem(text));
    }

    pub fn warn<T>(&mut self, given: &Sourced<T>, text: impl Into<String>) {
        self.warnings.push(given.problem(text).to_string());
    }

    /// Parses `IP:PORT`, or `IP` with the default port.
    pub fn socket_addr(
        &mut self,
        given: &Sourced<String>,
        default_port: u16,
    ) -> Option<SocketAddr> {
        match socket_addr(given, Some(default_port)) {
            Ok(address) => Some(address),
            Err(problem) => {
                self.problems.push(problem);
                None
            }
        }
    }

    /// Returns the given number if it is between `min` and `max`, and otherwise `default`. `T`
    /// must be able to hold `max` and `default`.
    pub fn number<T: TryFrom<u64>>(
        &mut self,
        given: Option<&Sourced<u64>>,
        min: u64,
        max: u64,
        default: u64,
    ) -> T {
        debug_assert!(T::try_from(max).is_ok(), "{max} does not fit the type");

        let value = match given {
            None => default,
            Some(given) if (min..=max).contains(&given.value) => given.value,
            Some(given) => {
                let text = format!("{} is out of range: {min} to {max}", given.value);
                self.problems.push(given.problem(text));
                default
            }
        };
        T::try_from(value).unwrap_or_else(|_| unreachable!("{value} is in the range of the type"))
    }

    /// Returns the value of the given keyword, or `default` if there is none or it is invalid.
    pub fn choice<T: Copy>(
        &mut self,
        given: Option<&Sourced<String>>,
        choices: &[(&str, T)],
        default: T,
    ) -> T {
        let Some(given) = given else {
            return default;
        };
        choice(given, choices).unwrap_or_else(|problem| {
            self.problems.push(problem);
            default
        })
    }
}

/// Returns the value for a keyword, or an error that lists the valid keywords.
pub fn choice<T: Copy>(given: &Sourced<String>, choices: &[(&str, T)]) -> Result<T, Problem> {
    if let Some((_, value)) = choices.iter().find(|(word, _)| *word == given.value) {
        return Ok(*value);
    }

    let known: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    let hint = nearest(&given.value, &known)
        .map(|near| format!("; did you mean \"{near}\"?"))
        .unwrap_or_default();
    Err(given.problem(format!(
        "invalid value \"{}\"; expected {}{hint}",
        given.value.escape_debug(),
        one_of(&known)
    )))
}

/// Checks that a number is between 1 and `max`. It is returned even if it is not.
pub fn in_range(
    given: Option<&Sourced<u64>>,
    max: u64,
    problems: &mut Vec<Problem>,
) -> Option<u32> {
    let given = given?;
    if !(1..=max).contains(&given.value) {
        let text = format!("{} is out of range: 1 to {max}", given.value);
        problems.push(given.problem(text));
    }
    u32::try_from(given.value).ok()
}

/// Compiles a regular expression, if one is given.
pub fn pattern(given: Option<&Sourced<String>>, problems: &mut Vec<Problem>) -> Option<Regex> {
    let given = given?;
    match Regex::new(&given.value) {
        Ok(pattern) => Some(pattern),
        Err(error) => {
            problems.push(given.problem(format!("invalid regular expression: {error}")));
            None
        }
    }
}

/// Validates a webhook URL, allowing plain HTTP.
pub fn url(given: Option<&Sourced<String>>, problems: &mut Vec<Problem>) -> Option<String> {
    let url = given?;
    allowed_url(url, true, problems);
    Some(url.value.clone())
}

/// Parses a URL and checks it against the destination policy. An error hides its credentials.
pub fn allowed_url(
    given: &Sourced<String>,
    allow_plain: bool,
    problems: &mut Vec<Problem>,
) -> Option<Url> {
    let reason = match given.value.parse::<Url>() {
        Ok(url) => match url.allowed(allow_plain) {
            Ok(()) => return Some(url),
            Err(reason) => reason.to_owned(),
        },
        Err(reason) => format!("{reason}, e.g. http://127.0.0.1:9000/route"),
    };

    let shown = match (given.value.split_once("://"), given.value.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://(secret)@{rest}"),
        _ => given.value.clone(),
    };
    let shown = shown.escape_debug();
    problems.push(given.problem(format!("\"{shown}\" is not a usable URL: {reason}")));
    None
}

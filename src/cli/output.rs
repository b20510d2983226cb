//! All printing of the command line. Results go to stdout, notes and errors to stderr.
//!
//! Hints name a command as `` `callring status` ``, also those that a node sends. A program that
//! embeds its own application prints them with its own name.
#![allow(clippy::print_stderr, reason = "all printing is here")]

use std::io::{ErrorKind, Write as _};
use std::sync::OnceLock;

use serde::Serialize;

use super::{Failure, Outcome};

static PROGRAM_NAME: OnceLock<&'static str> = OnceLock::new();

pub(super) fn set_program_name(name: &'static str) {
    PROGRAM_NAME.get_or_init(|| name);
}

/// Returns the name with which the user runs a command.
pub(super) fn program_name() -> &'static str {
    PROGRAM_NAME.get().copied().unwrap_or("callring")
}

/// Makes the hints in `text` name the commands of the program `name`. A wrapped paragraph may have
/// a line break inside a hint.
pub(super) fn rename_hints(text: &str, name: &str) -> String {
    text.replace("`callring ", &format!("`{name} "))
        .replace("`callring\n", &format!("`{name}\n"))
}

/// Prints a result, adding a final newline if needed. A closed pipe (`| head`) is not an error.
pub(super) fn result(text: &str) -> Outcome {
    print_line(text).map(|_| ())
}

/// Prints `text` to stdout, adding a final newline if needed. Returns false if the pipe is closed.
pub(super) fn print_line(text: &str) -> Result<bool, Failure> {
    let ended = text.ends_with('\n') || text.is_empty();
    print_raw(&format!("{text}{}", if ended { "" } else { "\n" }))
}

/// Writes `text` to stdout, without adding a newline. Returns false if the pipe is closed.
pub(super) fn print_raw(text: &str) -> Result<bool, Failure> {
    let text = rename_hints(text, program_name());
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure(format!("cannot write to stdout: {error}"))),
    }
}

/// Prints a result as indented JSON.
pub(super) fn json(value: &impl Serialize) -> Outcome {
    result(&to_json(value)?)
}

/// Serialises a result as indented JSON.
pub(super) fn to_json(value: &(impl Serialize + ?Sized)) -> Result<String, Failure> {
    serde_json::to_string_pretty(value).map_err(|error| Failure(error.to_string()))
}

/// Prints a note to stderr.
pub(super) fn note(text: &str) {
    eprintln!("{}", rename_hints(text, program_name()));
}

/// Prints a prompt to stderr, without a newline.
pub(super) fn prompt(text: &str) {
    eprint!("{text}");
}

/// Prints a command's error message to stderr.
pub(crate) fn error(text: &str) {
    note(&format!("{}: {text}", program_name()));
}

/// Prints a note that names the members that did not respond, if there are any.
pub(super) fn unreachable(names: &[String]) {
    for text in unreachable_notes(names) {
        note(&text);
    }
}

/// Returns the note that `unreachable` prints, or nothing if `names` is empty.
pub(super) fn unreachable_notes(names: &[String]) -> Vec<String> {
    match names {
        [] => Vec::new(),
        names => vec![format!("no response from: {}", names.join(", "))],
    }
}

//! Reads a password from a file, from a pipe, or from the terminal without echo.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use callring_runtime::util::text_file::{self, SECRET_MAX};

use crate::cli::prompt;

/// The longest password, in bytes.
const PASSWORD_MAX: usize = 1_024;

/// Reads the password for `user`. White space around it is ignored, as in all password files.
pub(super) fn read(file: Option<&Path>, user: &str) -> Result<String, String> {
    let text = match file {
        Some(file) => text_file::read(file, SECRET_MAX)?,
        None if io::stdin().is_terminal() => prompt_twice(user)?,
        None => text_file::read_from("stdin", io::stdin(), SECRET_MAX)?,
    };

    match text.trim() {
        "" => Err("the password is empty".to_owned()),
        text if text.contains(char::is_control) => {
            Err("the password must be one line, without control characters".to_owned())
        }
        text if text.len() > PASSWORD_MAX => {
            Err(format!("the password is longer than {PASSWORD_MAX} bytes"))
        }
        text => Ok(text.to_owned()),
    }
}

fn prompt_twice(user: &str) -> Result<String, String> {
    let both = prompt::hidden([&format!("Password for {user}: "), "Repeat the password: "]);
    match both.map_err(|error| format!("no password was read: {error}"))? {
        [first, second] if first == second => Ok(first),
        _ => Err("the two passwords differ; nothing was changed".to_owned()),
    }
}

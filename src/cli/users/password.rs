//! Reads a password from a file, from a pipe, or from the terminal without echo.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use callring_runtime::util::text_file::{self, SECRET_MAX};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::cli::output;

/// The longest password, in bytes.
const PASSWORD_MAX: usize = 1_024;
/// The longest line that a terminal delivers in Linux.
const LINE_MAX: usize = 4_096;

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
    let failed = |error| format!("no password was read: {error}");
    let normal = tcgetattr(io::stdin()).map_err(|error| failed(error.into()))?;
    let mut hidden = normal.clone();
    hidden.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
    hidden.local_modes |= LocalModes::ICANON;
    // Ctrl-C is made to end the line. If it ended the process, the terminal would be left without
    // echo.
    hidden.special_codes[SpecialCodeIndex::VEOL] = normal.special_codes[SpecialCodeIndex::VINTR];

    let apply = |modes| tcsetattr(io::stdin(), OptionalActions::Flush, modes).map_err(Into::into);
    apply(&hidden).map_err(failed)?;
    let first = prompt(&format!("Password for {user}: "));
    let both = first.and_then(|first| Ok((first, prompt("Repeat the password: ")?)));
    apply(&normal).map_err(failed)?;

    match both.map_err(failed)? {
        (first, second) if first == second => Ok(first),
        _ => Err("the two passwords differ; nothing was changed".to_owned()),
    }
}

fn prompt(text: &str) -> io::Result<String> {
    output::prompt(text);
    let mut line = vec![0; LINE_MAX];
    let length = io::stdin().read(&mut line);
    output::note("");

    line.truncate(length?);
    if line.last() != Some(&b'\n') {
        return Err(io::Error::other("cancelled"));
    }
    String::from_utf8(line).map_err(|_| io::Error::other("the terminal does not send UTF-8"))
}

//! Reads secrets from the terminal without echo.

use std::io::{self, Read as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use super::output;

/// The longest line that a terminal delivers in Linux.
const LINE_MAX: usize = 4_096;

/// Shows each prompt in turn, and returns the lines that were entered.
pub(super) fn hidden<const N: usize>(prompts: [&str; N]) -> io::Result<[String; N]> {
    let normal = tcgetattr(io::stdin())?;
    let mut hidden = normal.clone();
    hidden.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
    hidden.local_modes |= LocalModes::ICANON;
    // Ctrl-C is made to end the line. If it ended the process, the terminal would be left without
    // echo.
    hidden.special_codes[SpecialCodeIndex::VEOL] = normal.special_codes[SpecialCodeIndex::VINTR];

    tcsetattr(io::stdin(), OptionalActions::Flush, &hidden)?;
    let lines: io::Result<Vec<String>> = prompts.into_iter().map(prompt).collect();
    tcsetattr(io::stdin(), OptionalActions::Flush, &normal)?;

    Ok(lines?
        .try_into()
        .expect("there is one line for each prompt"))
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

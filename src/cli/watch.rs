//! `--watch`: repeats a query at an interval. On a terminal the output is redrawn in place;
//! otherwise it is appended.
//!
//! Neither raw mode nor the alternate screen is used. However the program ends, the terminal needs
//! no reset and the last frame stays visible.

use std::io::IsTerminal as _;
use std::time::Duration;

use crate::config::Env;
use serde::Serialize;

use super::{Failure, Outcome, Query, output};

/// The columns and rows to assume if the terminal's size is unknown.
const DEFAULT_SIZE: (usize, usize) = (100, 24);

// ANSI escape sequences.
const CLEAR_SCREEN: &str = "\x1b[2J";
const CURSOR_HOME: &str = "\x1b[H";
const CLEAR_TO_LINE_END: &str = "\x1b[K";
const CLEAR_TO_SCREEN_END: &str = "\x1b[J";

/// The `--limit` flag of list commands.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct LimitArgs {
    /// List at most this many entries
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub(super) limit: u32,
}

/// The flags of a query that `--watch` can repeat.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct WatchArgs {
    #[command(flatten)]
    pub(super) query: Query,
    /// Refresh at this interval (2 seconds if no value is given) until Ctrl-C
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "2",
        value_parser = seconds
    )]
    pub(super) watch: Option<Duration>,
}

/// The output of one query: text for stdout and notes for stderr.
#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) text: String,
    pub(super) notes: Vec<String>,
}

impl Page {
    /// Renders `response` as JSON or text, with a note about unreachable members.
    pub(super) fn of<T: Serialize + ?Sized>(
        query: &Query,
        response: &T,
        render: impl FnOnce(&T) -> String,
        unreachable: &[String],
    ) -> Result<Self, Failure> {
        Ok(Self {
            text: if query.json {
                output::to_json(response)?
            } else {
                render(response)
            },
            notes: output::unreachable_notes(unreachable),
        })
    }

    /// Adds a note if the totals are `incomplete`, unless another note explains that.
    pub(super) fn note_incomplete(mut self, incomplete: bool) -> Self {
        if incomplete && self.notes.is_empty() {
            self.notes
                .push("the totals may be incomplete; repeat the command".into());
        }
        self
    }

    /// Adds a note if `more` shows that the limit truncated the list.
    pub(super) fn note_truncation(mut self, limit: &str, more: bool) -> Self {
        if more {
            let note = format!("only the first {limit} entries are shown; see --limit");
            self.notes.push(note);
        }
        self
    }
}

impl WatchArgs {
    /// Prints the page that `fetch` returns, once or repeatedly with `--watch`.
    pub(super) fn print(
        &self,
        env: &Env,
        fetch: impl Fn(&Query) -> Result<Page, Failure>,
    ) -> Outcome {
        // Report an invalid `--admin` before the first query.
        self.query.client(env)?;
        match self.watch {
            Some(every) => repeat(every, u64::MAX, || fetch(&self.query)),
            None => print_page(&fetch(&self.query)?).map(|_| ()),
        }
    }
}

/// Prints up to `count` frames, or until stdout is closed. Only the first query must succeed. Later
/// errors are shown as frames, because the node may be restarting.
pub(super) fn repeat(
    every: Duration,
    count: u64,
    mut fetch: impl FnMut() -> Result<Page, Failure>,
) -> Outcome {
    let is_terminal = std::io::stdout().is_terminal();
    let mut page = fetch()?;

    for number in 1_u64.. {
        let is_open = if is_terminal {
            let clear = if number == 1 { CLEAR_SCREEN } else { "" };
            let (columns, rows) = size();
            output::print_raw(&format!("{clear}{}", frame(&page, columns, rows)))?
        } else {
            print_page(&page)?
        };
        if !is_open || number == count {
            break;
        }

        std::thread::sleep(every);
        page = fetch().unwrap_or_else(|Failure(text)| Page {
            text: String::new(),
            notes: vec![format!("{text}; retrying")],
        });
    }
    Ok(())
}

/// Prints the notes to stderr and the text to stdout. Returns false if stdout is closed.
fn print_page(page: &Page) -> Result<bool, Failure> {
    for note in &page.notes {
        output::note(note);
    }
    output::print_line(&page.text)
}

/// Renders a frame that overwrites the previous one from the top left. Lines are cut to the
/// terminal's width, and the last row stays free for the cursor.
fn frame(page: &Page, columns: usize, rows: usize) -> String {
    let max_lines = rows.saturating_sub(1).max(1);
    let lines: Vec<&str> = page
        .notes
        .iter()
        .map(String::as_str)
        .chain(page.text.lines())
        .collect();

    let mut text = String::from(CURSOR_HOME);
    let mut draw = |line: &str| {
        // Clear before writing: after a full-width line, the terminal would erase its last
        // character.
        text.push_str(CLEAR_TO_LINE_END);
        text.extend(line.chars().take(columns));
        text.push('\n');
    };

    if lines.len() <= max_lines {
        lines.iter().copied().for_each(&mut draw);
    } else {
        lines[..max_lines - 1].iter().copied().for_each(&mut draw);
        draw(&format!("... {} more lines", lines.len() + 1 - max_lines));
    }
    text + CLEAR_TO_SCREEN_END
}

/// Returns the terminal's columns and rows.
pub(super) fn size() -> (usize, usize) {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
            (usize::from(size.ws_col), usize::from(size.ws_row))
        }
        _ => DEFAULT_SIZE,
    }
}

/// Parses a refresh interval of 0.1 to 3600 seconds.
pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.1..=3_600.0).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("expected a number of seconds from 0.1 to 3600".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long lines are cut, and lines that do not fit are counted instead of scrolled.
    #[test]
    fn frame_fits_the_terminal() {
        let page = Page {
            text: "one and more\ntwo\nthree\n".into(),
            notes: vec!["n3".into()],
        };
        let clear = "\x1b[K";
        assert_eq!(
            frame(&page, 7, 5),
            format!("\x1b[H{clear}n3\n{clear}one and\n{clear}two\n{clear}three\n\x1b[J")
        );
        assert_eq!(
            frame(&page, 40, 4),
            format!("\x1b[H{clear}n3\n{clear}one and more\n{clear}... 2 more lines\n\x1b[J")
        );
    }

    #[test]
    fn only_the_first_query_must_succeed() {
        let mut responses = vec![
            Ok(Page::default()),
            Err(Failure("gone".into())),
            Ok(Page::default()),
        ]
        .into_iter();
        let mut queries = 0;
        let outcome = repeat(Duration::ZERO, 3, || {
            queries += 1;
            responses.next().unwrap()
        });
        assert!(outcome.is_ok());
        assert_eq!(queries, 3);
        let failed = repeat(Duration::ZERO, 3, || Err(Failure("wrong".into())));
        assert!(failed.is_err());
    }

    #[test]
    fn refresh_interval_is_validated() {
        assert_eq!(seconds("0.5"), Ok(Duration::from_millis(500)));
        for bad in ["0", "-1", "soon", "1e9", "NaN"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }
}

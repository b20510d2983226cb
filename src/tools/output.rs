//! The tools' console output: the report on stdout, progress on stderr, and interactive pauses.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::Duration;

/// Prints a command's report. Each paragraph has a short title, which is bold on a terminal.
#[derive(Debug)]
pub(super) struct Printer {
    bold: bool,
    /// True if stderr is a terminal, so that the progress line can be rewritten in place.
    shows_progress: bool,
}

impl Printer {
    pub(super) fn new() -> Self {
        Self {
            bold: io::stdout().is_terminal(),
            shows_progress: io::stderr().is_terminal(),
        }
    }

    /// Prints a line with a title. An empty title continues the paragraph.
    pub(super) fn print(&self, title: &str, text: &str) {
        let title = format!("{title:<10}");
        if self.bold {
            self.print_raw(&format!("\x1b[1m{title}\x1b[0m{text}"));
        } else {
            self.print_raw(&format!("{title}{text}"));
        }
    }

    /// Prints a line without a title. A closed pipe is ignored.
    pub(super) fn print_raw(&self, line: &str) {
        self.clear();
        let mut out = io::stdout().lock();
        let _ = writeln!(out, "{}", line.trim_end()).and_then(|()| out.flush());
    }

    /// Returns whether stdout is a pipe that has lost its reader.
    pub(super) fn is_closed() -> bool {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};

        let stdout = io::stdout();
        let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
        let _ = poll(&mut descriptors, Some(&Timespec::default()));
        descriptors[0].revents().contains(PollFlags::ERR)
    }

    /// Shows the progress of a long step, if stderr is a terminal.
    pub(super) fn progress(&self, text: &str) {
        if self.shows_progress {
            // Progress is cosmetic, so errors are ignored.
            let _ = write!(io::stderr(), "\r\x1b[K{text}");
        }
    }

    /// Waits for `pause`, or for Enter if it is `None`.
    pub(super) fn wait(&self, pause: Option<Duration>) {
        match pause {
            Some(pause) => {
                self.print_raw(&format!("{:10}continuing in {} s", "", pause.as_secs()));
                std::thread::sleep(pause);
            }
            None => {
                self.print_raw(&format!("{:10}press Enter to continue", ""));
                // Continue if stdin is closed.
                let _ = io::stdin().lock().read_line(&mut String::new());
            }
        }
    }

    fn clear(&self) {
        self.progress("");
    }
}

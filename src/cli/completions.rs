//! `callring completions SHELL` and `callring man DIR`: generate shell completions and man pages
//! from the clap definition.

use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;

use super::{Cli, Failure, Outcome, output};

/// The supported shells.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum CompletionShell {
    Bash,
    Zsh,
    Fish,
}

pub(super) fn run(shell: CompletionShell) -> Outcome {
    let shell = match shell {
        CompletionShell::Bash => Shell::Bash,
        CompletionShell::Zsh => Shell::Zsh,
        CompletionShell::Fish => Shell::Fish,
    };

    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "callring", &mut script);
    output::result(&String::from_utf8_lossy(&script))
}

/// Writes a man page for each command into `dir`.
pub(super) fn manual(dir: &Path) -> Outcome {
    clap_mangen::generate_to(Cli::command(), dir)
        .map_err(|error| Failure(format!("{}: cannot be written: {error}", dir.display())))
}

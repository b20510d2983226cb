//! `callring completions SHELL` and `callring man DIR`: generate shell completions and man pages
//! from the clap definition.

use std::path::Path;

use clap_complete::Shell;

use super::{Failure, Outcome, definition, output};
use crate::service::Executable;

/// The supported shells.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum CompletionShell {
    Bash,
    Zsh,
    Fish,
}

pub(super) fn run(shell: CompletionShell, executable: &Executable) -> Outcome {
    let shell = match shell {
        CompletionShell::Bash => Shell::Bash,
        CompletionShell::Zsh => Shell::Zsh,
        CompletionShell::Fish => Shell::Fish,
    };

    let mut script = Vec::new();
    let mut command = definition::command(executable);
    clap_complete::generate(shell, &mut command, executable.name, &mut script);
    output::result(&String::from_utf8_lossy(&script))
}

/// Writes a man page for each command into `dir`.
pub(super) fn manual(dir: &Path, executable: &Executable) -> Outcome {
    clap_mangen::generate_to(definition::command(executable), dir)
        .map_err(|error| Failure(format!("{}: cannot be written: {error}", dir.display())))
}

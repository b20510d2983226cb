//! Commands, flags and their values.

use super::files::read_interface;
use crate::harness::{run, stderr, stdout};

/// With `--help` at the end, everything before it is parsed and nothing is run.
#[test]
fn released_command_lines_are_accepted() {
    for line in read_interface("cli/commands.txt").lines() {
        let args: Vec<&str> = line.split(' ').chain(["--help"]).collect();
        let output = run(&args);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    for flag in ["--version", "-V"] {
        assert!(
            stdout(&run(&[flag])).starts_with(concat!("callring ", env!("BUILD_VERSION"))),
            "{flag}"
        );
    }
}

/// The test above is only valid if `--help` does not hide errors.
#[test]
fn help_does_not_hide_unknown_arguments() {
    for line in ["gone", "calls --gone", "calls --state gone", "token gone"] {
        let args: Vec<&str> = line.split(' ').chain(["--help"]).collect();
        assert_eq!(run(&args).status.code(), Some(2), "{line}");
    }
}

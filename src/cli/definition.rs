//! Adapts the definition of the command line to the executable: its name, its version and the
//! commands that it offers.

use std::ffi::OsString;

use clap::{CommandFactory as _, FromArgMatches as _};

use super::{Cli, examples, help, output};
use crate::service::Executable;

/// The commands that start or operate the built-in applications, or the units of the package.
const BUILTIN_COMMANDS: [&str; 9] = [
    "cluster",
    "dev",
    "demo",
    "rehearse",
    "route",
    "users",
    "conferences",
    "queues",
    "media",
];

/// The flags of the top level. Any other flag there belongs to `node`.
const TOP_LEVEL_FLAGS: [&str; 4] = ["-h", "--help", "-V", "--version"];

/// Parses the process's arguments. Exits with 0 after help, and with 2 after a usage error.
pub(super) fn parse(executable: &Executable) -> Cli {
    let mut args = Vec::from_iter(std::env::args_os());
    let is_node_flag = |arg: &OsString| {
        let arg = arg.to_string_lossy();
        arg.starts_with('-') && !TOP_LEVEL_FLAGS.contains(&&*arg)
    };
    if executable.embedded.is_some() && args.get(1).is_none_or(is_node_flag) {
        args.insert(args.len().min(1), "node".into());
    }

    let matches = command(executable).get_matches_from(args);
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Returns the executable's command line.
pub(super) fn command(executable: &Executable) -> clap::Command {
    let all = Cli::command();
    let root = match executable.embedded {
        None => all,
        Some(_) => of_embedding_program(&all, executable),
    };

    let template = help::template(&root);
    root.help_template(template)
}

fn of_embedding_program(all: &clap::Command, executable: &Executable) -> clap::Command {
    let name = executable.name;
    let version: &'static str = executable.full_version().leak();
    let offered = all
        .get_subcommands()
        .filter(|command| !BUILTIN_COMMANDS.contains(&command.get_name()));

    let root = clap::Command::new(name)
        .bin_name(name)
        .version(version)
        .about("A SIP application whose calls survive the failure of a node")
        .override_usage(format!("{name} <COMMAND>\n       {name} [FLAGS OF node]"))
        .after_help(examples::ROOT)
        .subcommands(offered.cloned())
        .subcommand_required(true)
        .disable_help_subcommand(true);
    adapt(root, name)
}

/// Puts `name` into the help of `command` and of its subcommands, and hides the flags that select
/// a built-in application.
fn adapt(mut command: clap::Command, name: &str) -> clap::Command {
    if let Some(examples) = command.get_after_help().map(ToString::to_string) {
        let examples = match command.get_name() {
            // A shell finds a completion script by the name of its file.
            "completions" => examples.replace("callring", name),
            _ => examples.replace(" callring ", &format!(" {name} ")),
        };
        command = command.after_help(output::rename_hints(&examples, name));
    }

    command
        .mut_args(|arg| match arg.get_help().map(ToString::to_string) {
            _ if matches!(arg.get_long(), Some("app" | "open")) => arg.hide(true),
            Some(help) => arg.help(output::rename_hints(&help, name)),
            None => arg,
        })
        .mut_subcommands(|subcommand| adapt(subcommand, name))
}

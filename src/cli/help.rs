//! The top-level `--help`. It lists the commands in groups, which clap cannot do by itself.

/// The heading and the commands of each group. `docs/cli.md` has the same groups.
const GROUPS: [(&str, &str); 6] = [
    ("Run", "node vip dev config preflight cluster init"),
    (
        "Inspect",
        "status members top peers duties registrations flows media ring",
    ),
    (
        "Calls",
        "calls call conferences queues why trace capture signal hangup",
    ),
    (
        "Maintenance",
        "safe-to-stop drain undrain leave reload unregister store",
    ),
    ("Security", "sources users token pki"),
    (
        "Tools",
        "route resolve test-call demo rehearse completions man",
    ),
];

/// Returns clap's help template with the grouped commands in place of its flat list.
pub(super) fn template(root: &clap::Command) -> String {
    let width = root
        .get_subcommands()
        .map(|command| names(command).len())
        .max()
        .unwrap_or_default();

    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, commands) in GROUPS {
        text += &format!("\n{heading}:\n");
        for command in commands
            .split(' ')
            .filter_map(|name| root.find_subcommand(name))
        {
            let names = names(command);
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            text += &format!("  {names:<width$}  {about}\n");
        }
    }
    text + "\nOptions:\n{options}{after-help}"
}

/// The name of a command, followed by its aliases.
fn names(command: &clap::Command) -> String {
    std::iter::once(command.get_name())
        .chain(command.get_visible_aliases())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::super::{Cli, Executable, definition};
    use super::GROUPS;

    fn help() -> String {
        definition::command(&Executable::CALLRING)
            .render_help()
            .to_string()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let mut all: Vec<&str> = root
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect();
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
        let mut grouped: Vec<&str> = grouped.collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn help_shows_the_groups_within_100_columns() {
        let help = help();
        for (heading, _) in GROUPS {
            assert!(help.contains(&format!("\n{heading}:\n  ")), "{help}");
        }
        assert!(help.contains("--version"), "{help}");
        assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    }

    #[test]
    fn aliases_are_listed_and_run_their_command() {
        let parsed = |name| format!("{:?}", Cli::try_parse_from(["callring", name]).unwrap());
        let help = help();
        for (command, alias) in [
            ("members", "nodes"),
            ("peers", "trunks"),
            ("duties", "tasks"),
            ("registrations", "bindings"),
            ("flows", "connections"),
            ("calls", "channels"),
            ("conferences", "rooms"),
        ] {
            assert_eq!(parsed(alias), parsed(command));
            assert!(help.contains(&format!("  {command}, {alias} ")), "{help}");
        }
    }

    #[test]
    fn help_names_the_command_for_trunk_registrations() {
        let help = help();
        let line = help.lines().find(|line| line.starts_with("  duties"));
        assert!(line.unwrap().contains("trunk registrations"), "{help}");
    }
}

//! Tests the command line's contract: its commands, flags and examples.

use clap::{CommandFactory as _, Parser as _};

use super::Cli;

/// The flags of the commands with long flag lists.
const REHEARSE: &str =
    "calls key kill-app kill-engine kill-node live max-gap patience settle via wav yes";
const TEST_CALL: &str = "allow-silence codecs digits duration expect-hangup from max-gap \
                         password-file play proxy record timeout user";
const TRACE: &str = "admin ca call-id follow from full json limit pcap to token-file";
const WHY: &str = "admin at before ca call-id from json limit mos-below number peer reason since \
                   to token-file until";
const PREFLIGHT: &str = "admin-listen app cluster-advertise cluster-listen config json membership \
                         name open pki role seed shards sip zone";

/// The flags of `preflight`, plus those that select a running node.
const CONFIG_SHOW: &str = "admin admin-listen app ca cluster-advertise cluster-listen config json \
                           membership name open pki role seed shards sip token-file zone";

const ROUTE_TEST: &str = "admin ca config from header json peer source to token-file user";

/// Each command and its flags.
const COMMANDS: &[(&str, &str)] = &[
    (
        "node",
        "admin-listen app cluster-advertise cluster-listen config log-format log-level \
             membership name open pki role seed shards sip token zone",
    ),
    ("cluster create", "cluster name overwrite virtual-ip"),
    ("cluster join", "name overwrite"),
    ("cluster token", "at minutes uses"),
    ("init", "cluster dir name"),
    ("token", "at dir minutes uses"),
    ("pki rotate", "dir"),
    ("why", WHY),
    ("trace", TRACE),
    ("pki init", "cluster dir"),
    ("pki issue", "dir name san"),
    ("pki revoke", "admin ca dir json token-file"),
    ("status", "admin ca json token-file watch"),
    ("members", "admin ca json token-file watch"),
    ("peers", "admin ca json move token-file watch"),
    ("ring", "admin ca json key token-file"),
    ("resolve", "dns json transports"),
    (
        "calls",
        "admin app-version ca call-id from json limit owner peer state to token-file watch",
    ),
    ("call", "admin ca json token-file"),
    (
        "hangup",
        "admin all ca from json owner peer to token-file yes",
    ),
    ("queues", "admin app ca json limit token-file watch"),
    ("signal", "admin ca json token-file"),
    ("drain", "admin ca json timeout token-file"),
    ("undrain", "admin ca json token-file"),
    ("leave", "admin ca hang-up json token-file"),
    ("store inspect", "json records"),
    ("safe-to-stop", "admin ca json token-file"),
    ("top", "admin ca count every json token-file"),
    ("completions", ""),
    ("man", ""),
    (
        "demo",
        "agent app balancer calls echo-bot menu nodes pause phones server wav",
    ),
    ("rehearse", REHEARSE),
    ("test-call", TEST_CALL),
    ("preflight", PREFLIGHT),
    ("config check", "syntax-only"),
    ("config show", CONFIG_SHOW),
    ("config example", ""),
    ("route test", ROUTE_TEST),
    ("users add", "algorithm config file password-file"),
    ("users passwd", "algorithm config file password-file"),
    ("users remove", "config file"),
    ("users list", "config file json"),
];

/// Also checks that every command and flag has help text.
#[test]
fn commands_and_flags_match_the_contract() {
    let mut root = Cli::command();
    root.build();
    root.clone().debug_assert();
    for &(path, flags) in COMMANDS {
        let mut command = &root;
        for word in path.split(' ') {
            command = command
                .find_subcommand(word)
                .unwrap_or_else(|| panic!("{path}"));
        }
        let arguments = || command.get_arguments().filter(|arg| arg.get_id() != "help");
        let mut found: Vec<&str> = arguments().filter_map(clap::Arg::get_long).collect();
        found.sort_unstable();
        assert_eq!(found.join(" "), flags, "{path}");
        for argument in arguments() {
            assert!(
                argument.get_help().is_some(),
                "{path} {}",
                argument.get_id()
            );
        }
        assert!(command.get_about().is_some(), "{path}");
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    let mut open = vec![(String::from("callring"), Cli::command())];
    let mut seen = 0;
    while let Some((path, command)) = open.pop() {
        let children: Vec<_> = command.get_subcommands().cloned().collect();
        if !children.is_empty() {
            let named = |child: clap::Command| (format!("{path} {}", child.get_name()), child);
            open.extend(children.into_iter().map(named));
            continue;
        }
        let text = command.get_after_help().map(ToString::to_string);
        let text = text.unwrap_or_else(|| panic!("{path} has no examples"));
        let examples = text.lines().filter(|line| line.starts_with("  callring "));
        let own_examples: Vec<&str> = examples.filter(|line| line.contains(&path)).collect();
        assert!(!own_examples.is_empty(), "{path}: {text}");
        for line in own_examples {
            for part in line
                .split(['|', '&'])
                .filter(|part| part.contains("callring "))
            {
                let words = words(part);
                Cli::try_parse_from(&words).unwrap_or_else(|error| panic!("{line}: {error}"));
                seen += 1;
            }
        }
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
    }
    assert!(seen > 20);
}

/// Splits a line into words as a shell would, up to a comment or a redirection.
fn words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quoted = false;
    for letter in line.trim().chars() {
        match letter {
            '\'' => quoted = !quoted,
            ' ' if !quoted => words.push(String::new()),
            letter => words.last_mut().unwrap().push(letter),
        }
    }
    let is_argument = |word: &String| word != "#" && word != ">";
    let words = words.into_iter().take_while(is_argument);
    words.filter(|word| !word.is_empty()).collect()
}

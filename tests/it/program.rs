//! Runs programs that embed their own application: their commands, version and table.

use std::fs;
use std::process::{Output, Stdio};

use callring::tools::phone::AckRule;
use callring::tools::process::ReadyLine;

use crate::harness::examples::example;
use crate::harness::{
    Dir, LOOPBACK, Process, clean_command, invite, new_phone, stderr, stdout, wait_for,
};

const VERSION: &str = concat!("redirect 1.4.0 (callring ", env!("BUILD_VERSION"), ")");
const DESK: &str = "[redirect]\nto = 'sip:desk@127.0.0.1'\n";

/// Runs a command line that begins with the name of an example.
fn run(dir: &Dir, line: &str) -> Output {
    let mut words = line.split(' ');
    let mut command = clean_command(example(words.next().unwrap()));
    command.args(words).current_dir(dir.path(""));
    command.stdin(Stdio::null()).output().unwrap()
}

/// Returns the output of a command line that must succeed.
fn succeed(dir: &Dir, line: &str) -> String {
    let output = run(dir, line);
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    stdout(&output)
}

/// A node of the example `redirect`, with the files `NAME.toml` and `NAME.log`.
struct Node<'a> {
    dir: &'a Dir,
    ready: ReadyLine,
    _process: Process,
}

impl<'a> Node<'a> {
    fn start(dir: &'a Dir, name: &str, config: &str, flags: &str) -> Self {
        fs::write(dir.path(&format!("{name}.toml")), config).unwrap();
        let log = fs::File::create(dir.path(&format!("{name}.log"))).unwrap();
        let line = format!("{flags} --name {name} --config {name}.toml --shards 1 {LOOPBACK}");

        let mut command = clean_command(example("redirect"));
        command.args(line.split_whitespace()).stdin(Stdio::null());
        let process = Process::start(command.current_dir(dir.path("")).stderr(log));
        Self {
            dir,
            ready: process.ready(),
            _process: process,
        }
    }

    fn command(&self, command: &str) -> Output {
        let admin = &self.ready.admin;
        run(self.dir, &format!("redirect {command} --admin {admin}"))
    }

    /// Waits until the output of `command` contains `text`, and returns it.
    fn wait_for_output(&self, command: &str, text: &str) -> String {
        wait_for(|| match stdout(&self.command(command)) {
            output if output.contains(text) => Ok(output),
            output => Err(format!("no {text} in {output}")),
        })
    }

    /// Returns the Contact to which a call is redirected.
    fn contact(&self) -> String {
        let (_, response) = invite(&new_phone(), self.ready.sip[0], "anybody", AckRule::Same);
        response.message.header_named("Contact").unwrap().to_owned()
    }
}

#[test]
fn program_has_its_own_name_and_version() {
    let dir = Dir::new();
    assert_eq!(succeed(&dir, "redirect --version").trim(), VERSION);
    assert_eq!(
        succeed(&dir, "digits -V").trim(),
        concat!("digits (callring ", env!("BUILD_VERSION"), ")")
    );

    for (line, expected) in [
        ("redirect --help", "`redirect COMMAND --help`"),
        ("redirect node --help", "`redirect config example`"),
        ("redirect pki issue --help", "\n  redirect pki issue --dir"),
        ("redirect completions bash", "_redirect()"),
        ("digits status --help", "Usage: digits status"),
        ("digits init --cluster c --name a --dir pki", "digits token"),
    ] {
        let output = succeed(&dir, line);
        assert!(output.contains(expected), "{line}: {output}");
        assert!(!output.contains("callring "), "{line}: {output}");
    }

    let error = stderr(&run(&dir, "redirect token --dir pki"));
    assert!(error.starts_with("redirect: "), "{error}");
    assert!(error.contains("`redirect node --pki"), "{error}");
}

#[test]
fn commands_of_the_built_in_applications_are_not_offered() {
    let dir = Dir::new();
    let help = succeed(&dir, "redirect --help");
    assert!(help.contains("\n  safe-to-stop "), "{help}");

    for command in ["demo", "dev", "rehearse", "route"] {
        assert!(!help.contains(&format!("\n  {command} ")), "{help}");
        let output = run(&dir, &format!("redirect {command} --help"));
        assert_eq!(output.status.code(), Some(2), "{command}");
    }
}

#[test]
fn mistakes_in_the_table_are_one_line_at_the_start_and_in_config_check() {
    let dir = Dir::new();
    for (text, expected) in [
        ("\n[redirect]", "c.toml:2: redirect: `to` is missing"),
        (
            "[redirect]\nto = 'sip:a'\npermanant = true",
            "c.toml:3: unknown setting `permanant` in [redirect]",
        ),
        (
            "[redirect]\ntoo = 'sip:a'",
            "c.toml:2: unknown setting `too` in [redirect]; did you mean `to`?",
        ),
        (
            "[redirect]\nto = 'sip:a'\npermanent = 'hunter2'",
            "c.toml:3: redirect.permanent: expected a boolean, found string",
        ),
        (
            "\n\n[redirect]\nto = 'tel:1'",
            "c.toml:3: redirect: `to` must be a sip: URI",
        ),
        (
            "\u{feff}[redirect]\r\nto = 'sip:a'\r\npermanent = 1\r\n",
            "c.toml:3: redirect.permanent: expected a boolean, found integer",
        ),
        (
            "",
            "redirect: `to` is missing; c.toml has no table [redirect]",
        ),
    ] {
        fs::write(dir.path("c.toml"), text).unwrap();
        for command in ["config check", "preflight --config", "--config"] {
            let output = run(&dir, &format!("redirect {command} c.toml"));
            assert_eq!(output.status.code(), Some(1), "{command}: {text}");
            let printed = stderr(&output);
            let errors = printed.lines().filter(|line| !line.contains(": warning: "));
            assert_eq!(Vec::from_iter(errors), [format!("redirect: {expected}")]);
        }
    }

    // Without any argument, the program runs a node.
    let error = stderr(&run(&dir, "redirect"));
    assert!(error.contains("`to` is missing; pass --config"), "{error}");

    fs::write(dir.path("c.toml"), DESK).unwrap();
    assert_eq!(
        succeed(&dir, "redirect config check c.toml"),
        "c.toml: ok\n"
    );
}

#[test]
fn tables_of_the_built_in_applications_are_refused() {
    let dir = Dir::new();
    for table in [
        "[app]\nring_ms = 1",
        "[app.menu]\nurl = 'http://127.0.0.1:1/'",
        "[[peer]]\nname = 'pbx'",
        "[[route]]\nto = 'sip:127.0.0.1'",
        "[registrar]\nusers = 'users'",
        "[api]\nlisten = '127.0.0.1:0'",
        "[[media]]\ncontrol = '127.0.0.1:1'",
    ] {
        fs::write(dir.path("c.toml"), table).unwrap();
        let error = stderr(&run(&dir, "digits config check c.toml"));
        let first = error.lines().find(|line| line.contains("does not apply"));
        let is_located = first.is_some_and(|line| line.starts_with("digits: c.toml:2: "));
        assert!(is_located, "{table}: {error}");
    }

    fs::write(dir.path("c.toml"), succeed(&dir, "digits config example")).unwrap();
    succeed(&dir, "digits config check --syntax-only c.toml");
}

#[test]
fn reload_applies_a_valid_table_and_keeps_the_old_one_otherwise() {
    let dir = Dir::new();
    let node = Node::start(&dir, "a", DESK, "node");
    let reload = |text: &str| {
        fs::write(dir.path("a.toml"), text).unwrap();
        node.command("reload")
    };
    assert_eq!(node.contact(), "<sip:desk@127.0.0.1>");

    let sales = DESK.replace("desk", "sales");
    let output = stdout(&reload(&format!("{sales}[limits]\ncalls = 9")));
    assert!(output.contains("[redirect] to"), "{output}");
    assert!(output.contains("[limits] calls"), "{output}");
    assert!(!output.contains("restart"), "{output}");
    assert_eq!(node.contact(), "<sip:sales@127.0.0.1>");

    for (text, expected) in [
        (DESK.replace("sip:", "tel:"), "a.toml:1: redirect: `to`"),
        (format!("{DESK}[[peer]]\nname = 'p'"), "does not apply"),
    ] {
        let error = stderr(&reload(&text));
        assert!(error.contains(expected), "{error}");
        assert_eq!(node.contact(), "<sip:sales@127.0.0.1>");
    }
}

#[test]
fn program_operates_its_cluster_and_shows_no_value_of_its_table() {
    let dir = Dir::new();
    succeed(&dir, "redirect init --cluster lab --name a --dir pki");
    succeed(&dir, "redirect pki issue --name b --dir pki");
    let flags = "--pki pki --cluster-listen 127.0.0.1:0";
    let config = format!("{DESK}[replication]\ncopies = 2");
    let first = Node::start(&dir, "a", &config.replace("desk", "hunter2"), flags);
    let seed = first.ready.cluster.unwrap();
    let second = Node::start(&dir, "b", &config, &format!("{flags} --seed {seed}"));

    let members = first.wait_for_output("members", "\n  redirect.to: \"(hidden ");
    assert_eq!(members.matches("  1.4.0 (callring").count(), 2, "{members}");
    first.wait_for_output("members --json", VERSION);
    first.wait_for_output("status", VERSION);
    first.wait_for_output("status", "configuration differs");
    first.wait_for_output("status", "`redirect");

    let shown = [
        members,
        first.wait_for_output("config show", "[redirect]\nto = "),
        succeed(&dir, "redirect config show --config a.toml"),
        fs::read_to_string(dir.path("a.log")).unwrap(),
    ];
    assert!(!shown.concat().contains("hunter2"), "{shown:?}");

    fs::write(dir.path("a.toml"), config).unwrap();
    assert!(first.command("reload").status.success());
    second.wait_for_output("status", "\nok\n");
    for command in ["calls", "safe-to-stop", "leave"] {
        let output = second.command(command);
        assert!(output.status.success(), "{command}: {}", stderr(&output));
    }
}

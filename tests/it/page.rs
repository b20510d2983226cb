//! `docs/cli.md` against the program: every command in it is run in a cluster of three, and has to
//! say what stands there, but for numbers; every field of its tables has to be in the JSON, and no
//! other.
//!
//! `docs/make-cli.sh` writes what the commands say now into the page.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use callring::admin::api::{Status, Verdict};
use callring::demo::cluster::{Cluster, Plan};
use callring::demo::phone::{AckRule, Phone};
use serde_json::Value;

use crate::dns::{Server, ZONE};

/// The answers that the page shows came from this node: the first one is killed on the way.
const ASKED: usize = 1;
/// Set: the page is written anew.
const WRITE: &str = "CALLRING_WRITE_PAGE";
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/cli.md");

struct Stage {
    cluster: Cluster,
    _phone: Phone,
    key: String,
    dns: String,
}

impl Stage {
    /// Three nodes and a call, and a configuration like that of the asked node.
    fn new() -> Self {
        let mut plan = Plan::new(env!("CARGO_BIN_EXE_callring").into());
        plan.copies = 3;
        plan.hangup_after_s = Some(3_600);
        let cluster = Cluster::start(plan, 3).unwrap();
        let phone = Phone::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (_, invite) = phone.invite(cluster.node(0).sip(), AckRule::Same);
        let answer = phone.wait_final(invite, Duration::from_secs(10)).unwrap();
        assert_eq!(answer.status, 200);
        let ready = cluster.node(ASKED).ready();
        let text = format!(
            "[node]\nname = \"{}\"\n[[sip.listener]]\nlisten = \"udp://{}\"\n\
             [cluster]\nlisten = \"{}\"\nseeds = [\"{}\"]\npki = \"pki\"\n\
             [admin]\nlisten = \"{}\"\n[app]\nhangup_after_s = 3600\n",
            ready.name,
            ready.sip[0],
            ready.cluster.unwrap(),
            cluster.node(2).ready().cluster.unwrap(),
            ready.admin.trim_start_matches("http://"),
        );
        std::fs::write(cluster.dir().join("callring.toml"), text).unwrap();
        let stage = Self {
            cluster,
            _phone: phone,
            key: String::new(),
            dns: Server::start(ZONE).address.to_string(),
        };
        stage.wait(|status| status.verdict == Verdict::Ok && status.calls_replica == 2);
        let key = stage.cluster.calls(ASKED, 1).unwrap()[0].key.clone();
        Self { key, ..stage }
    }

    /// Waits until the cluster is as the page tells it.
    fn wait(&self, is_so: impl Fn(&Status) -> bool) {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            let status = self.cluster.status(ASKED).unwrap().status;
            if is_so(&status) {
                return;
            }
            assert!(Instant::now() < until, "{status:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// What a line of the page says when it is typed here.
    fn run(&mut self, line: &str) -> String {
        if line.starts_with("kill -9 ") {
            self.cluster.node_mut(0).kill().unwrap();
            // Until the others know, and one of them has its call and the other a copy.
            self.wait(|status| status.members_alive == 2 && status.calls_owned == 1);
            self.wait(|status| status.calls_replica == 1 && status.uncovered == 0);
            return String::new();
        }
        let line = self.here(line);
        let binary = Path::new(env!("CARGO_BIN_EXE_callring")).parent().unwrap();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        // What is set for whoever runs the tests is not the page's.
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.to_string_lossy().starts_with("CALLRING_")) {
            command.env_remove(name);
        }
        let output = command
            .args(["-c", &format!("exec 2>&1; {line}")])
            .current_dir(self.cluster.dir())
            .env("PATH", format!("{}:{path}", binary.display()))
            .env("CALLRING_ADMIN", &self.cluster.node(ASKED).ready().admin)
            .output()
            .unwrap();
        if line.starts_with("callring hangup") {
            self.wait(|status| status.calls_owned == 0);
        }
        String::from_utf8(output.stdout).unwrap()
    }

    /// The page's keys are those of a cluster that is gone, as is its DNS server; KEY stands for
    /// any.
    fn here(&self, line: &str) -> String {
        let is_key = |word: &str| word.len() == 32 && word.bytes().all(|b| b.is_ascii_hexdigit());
        let mut before = "";
        let words = line.split(' ').map(|word| {
            let here = match word {
                _ if before == "--dns" => self.dns.as_str(),
                word if is_key(word) || word == "KEY" => self.key.as_str(),
                word => word,
            };
            before = word;
            here
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

/// The words of a text, with what varies taken out: numbers with their units, keys, tags. Where a
/// line ends depends on them too.
fn shape(text: &str) -> Vec<String> {
    // What the machine allows is each reader's own.
    let own = ["open files", "receive buffer", "send buffer"];
    let lines = text.lines().map(|line| {
        let own = own.iter().find(|what| line.contains(*what));
        own.map_or(line, |what| *what)
    });
    let text: Vec<&str> = lines.collect();
    let varies = [
        (r"\b[0-9a-f]{8}\b|[0-9a-z]{16,}", "KEY"),
        (r"[0-9]+(\.[0-9]+)?(us|ms|s\b)?", "N"),
    ];
    let shape = varies.iter().fold(text.join(" "), |text, (pattern, by)| {
        let pattern = regex_lite::Regex::new(pattern).unwrap();
        pattern.replace_all(&text, *by).into_owned()
    });
    shape.split_whitespace().map(str::to_owned).collect()
}

/// All fields of a JSON value, those inside others with a point. Of an empty list nobody knows what
/// would be in it: `path.*`.
fn fields(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) if items.is_empty() => {
            found.insert(format!("{path}.*"));
        }
        Value::Object(inner) => {
            for (name, value) in inner {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                fields(value, &path, found);
                found.insert(path);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| fields(item, path, found)),
        _ => {}
    }
}

/// Goal: the page is what a reader will see. Method: type it.
#[test]
fn the_page_is_current() {
    let write = std::env::var_os(WRITE).is_some();
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut stage = Stage::new();
    let (mut new, mut wrong) = (String::new(), Vec::new());
    let mut parts = page.split("```text\n");
    new.push_str(parts.next().unwrap());
    for part in parts {
        let (block, prose) = part.split_once("```\n").expect("a block ends");
        new.push_str("```text\n");
        for command in block.split("$ ").skip(1) {
            let (line, written) = command.split_once('\n').unwrap();
            let said = stage.run(line);
            new.push_str(&format!("$ {}\n{said}", stage.here(line)));
            if shape(&said) != shape(written) {
                wrong.push(format!("$ {line}\n{said}instead of\n{written}"));
            }
        }
        new.push_str("```\n");
        wrong.extend(undocumented(prose, &mut stage));
        new.push_str(prose);
    }
    // All of it or nothing: what stands there is of one piece.
    if write && wrong.iter().any(|text| text.starts_with('$')) {
        std::fs::write(PAGE, new).unwrap();
        wrong.retain(|text| !text.starts_with('$'));
    }
    assert!(
        wrong.is_empty(),
        "run docs/make-cli.sh\n{}",
        wrong.join("\n")
    );
}

/// A table of fields begins with the command that has them. What differs.
fn undocumented(prose: &str, stage: &mut Stage) -> Option<String> {
    let (_, table) = prose.split_once("| `callring ")?;
    let (command, rows) = table.split_once('`')?;
    let rows = rows
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let rows: Vec<(&str, bool)> = rows
        .filter_map(|row| Some((row.split('`').nth(1)?, row.contains("| as in `callring "))))
        .collect();
    let said = stage.run(&format!("callring {command}"));
    let json = said.find(['{', '[']).map_or("", |start| &said[start..]);
    let mut found = BTreeSet::new();
    // What a failure says on stderr comes last.
    let values = serde_json::Deserializer::from_str(json).into_iter();
    for value in values.map_while(Result::ok) {
        fields(&value, "", &mut found);
    }
    let elsewhere = |field: &str| {
        let mut outer = rows.iter().filter(|(_, elsewhere)| *elsewhere);
        outer.any(|(name, _)| field.starts_with(&format!("{name}.")))
    };
    let is_written = |field: &str| rows.iter().any(|(name, _)| *name == field);
    let may_be = |name: &str| {
        let outer = name.rsplit_once('.').map(|(outer, _)| format!("{outer}.*"));
        found.contains(name) || outer.is_some_and(|outer| found.contains(&outer))
    };
    let missing = found.iter().filter(|field| !field.ends_with(".*"));
    let missing: Vec<_> = missing
        .filter(|field| !is_written(field) && !elsewhere(field))
        .collect();
    let gone: Vec<_> = rows.iter().filter(|(name, _)| !may_be(name)).collect();
    (!missing.is_empty() || !gone.is_empty()).then(|| {
        format!(
            "callring {command}: fields without a word {missing:?}, words without a field {gone:?}"
        )
    })
}

/// Goal: no command is missing there. Method: those of `--help`.
#[test]
fn the_page_has_each_command() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let help = Command::new(env!("CARGO_BIN_EXE_callring"))
        .arg("--help")
        .output();
    let help = String::from_utf8(help.unwrap().stdout).unwrap();
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let commands: Vec<&str> = listed
        .map_while(|line| line.split_whitespace().next())
        .collect();
    assert!(commands.contains(&"status"), "{help}");
    for command in commands {
        assert!(page.contains(&format!("callring {command}")), "{command}");
    }
}

//! Tests what a node keeps in its state and log directories without any setting.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::process::Stdio;

use callring::Method;
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring::tools::process::ReadyLine;
use callring_proto::app::Login;
use serde_json::Value;

use crate::harness::site::Site;
use crate::harness::{Process, Signal, TIMEOUT, invite, kill, new_phone, stderr, stdout, wait_for};

/// A registrar whose only user is `alice`, with the password `secret`.
const REGISTRAR: &str = "[app]\nkind = 'answer'\n[registrar]\ndomains = ['example.com']\n\
                         users = 'users'\n[[peer]]\nname = 'local'\nsources = ['127.0.0.1']\n";
const USERS: &str = "alice:example.com:b1726872c344b6dc8365b774f8fd6412\n";

/// A node whose files are in the site's directory, and begin with its name.
struct Node<'a> {
    site: &'a Site,
    name: &'a str,
    process: Process,
    ready: ReadyLine,
}

impl<'a> Node<'a> {
    /// Starts a node with a state directory. `flags` must name its SIP address.
    fn start(site: &'a Site, name: &'a str, flags: &str) -> Self {
        let line = format!("node --shards 2 --admin-listen 127.0.0.1:0 {flags}");
        let mut command = site.command(&line);
        command.env("CALLRING_STATE", format!("{name}.state"));

        let logs = site.dir().join(format!("{name}.logs"));
        match logs.exists() {
            true => command.env("LOGS_DIRECTORY", logs),
            false => command.env_remove("LOGS_DIRECTORY"),
        };
        let log = fs::File::create(site.dir().join(format!("{name}.log"))).unwrap();

        let process = Process::start(command.stderr(Stdio::from(log)));
        Self {
            site,
            name,
            ready: process.ready(),
            process,
        }
    }

    fn sip(&self) -> SocketAddr {
        self.ready.sip[0]
    }

    fn stop(mut self, signal: Signal) {
        kill(signal, self.process.child.id());
        self.process.child.wait().unwrap();
    }

    fn run(&self, line: &str) -> String {
        let output = self
            .site
            .run(&format!("{line} --admin {}", self.ready.admin));
        stdout(&output) + &stderr(&output)
    }

    /// Waits until the output of a command contains `text`.
    fn wait_for_output(&self, line: &str, text: &str) {
        wait_for(|| match self.run(line) {
            output if output.contains(text) => Ok(()),
            output => Err(format!("no {text} in {output}")),
        });
    }

    /// Waits until the node's file with this suffix contains `text`, and returns the file.
    fn wait_for_file(&self, suffix: &str, text: &str) -> String {
        let path = self.site.dir().join(format!("{}.{suffix}", self.name));
        wait_for(|| {
            let bytes = fs::read(&path).unwrap_or_default();
            match String::from_utf8_lossy(&bytes) {
                content if content.contains(text) => Ok(content.into_owned()),
                content => Err(format!("no {text} in {suffix}: {content}")),
            }
        })
    }

    fn call(&self, phone: &Phone) -> CallNo {
        let (call, response) = invite(phone, self.sip(), "bob", AckRule::Wait);
        assert_eq!(response.status, 200);
        phone.ack(call, self.sip());
        call
    }

    fn hang_up(&self, phone: &Phone, call: CallNo) {
        let bye = phone.request(call, Method::Bye, self.sip());
        assert_eq!(phone.wait_final(bye, TIMEOUT).unwrap().status, 200);
    }
}

fn run_ok(site: &Site, line: &str) {
    let output = site.run(line);
    assert!(output.status.success(), "{line}: {}", stderr(&output));
}

/// Returns the flags of a member, whose certificate is in `pki`.
fn member_flags(name: &str, cluster: &str, seed: Option<SocketAddr>) -> String {
    let seed = seed
        .map(|seed| format!(" --seed {seed}"))
        .unwrap_or_default();
    format!("--name {name} --pki pki --sip udp://127.0.0.1:0 --cluster-listen {cluster}{seed}")
}

/// Starts a cluster of these nodes. Each reads the file `NAME.toml`, which may be missing.
fn start_cluster<'a, const N: usize>(site: &'a Site, names: [&'a str; N]) -> [Node<'a>; N] {
    run_ok(site, "pki init --dir pki --cluster lab");
    let mut seed = None;
    let nodes = names.map(|name| {
        run_ok(site, &format!("pki issue --dir pki --name {name}"));
        let config = format!("{name}.toml");
        if !site.dir().join(&config).exists() {
            site.write(&config, "");
        }

        let flags = member_flags(name, "127.0.0.1:0", seed);
        let node = Node::start(site, name, &format!("{flags} --config {config}"));
        seed = seed.or(node.ready.cluster);
        node
    });

    for node in &nodes {
        for other in names.iter().filter(|other| **other != node.name) {
            let file = format!("state/{}.members", node.name);
            node.wait_for_file(&file, &format!("\"{other}\""));
        }
    }
    nodes
}

#[test]
fn standalone_node_keeps_its_calls_and_phones() {
    for signal in [Signal::TERM, Signal::KILL] {
        let site = Site::new();
        site.write("c.toml", REGISTRAR);
        site.write("users", USERS);
        let node = Node::start(&site, "n", "--config c.toml --sip udp://127.0.0.1:0");
        let (sip, phone) = (node.sip(), new_phone());

        let call = node.call(&phone);
        let login = Login::new("alice", "secret").unwrap();
        let register = phone.register(login, "example.com", sip);
        assert_eq!(phone.wait_final(register, TIMEOUT).unwrap().status, 200);
        wait_for(|| {
            let stored = stdout(&site.run("store inspect n.state/standalone --records --json"));
            let stored: Value = serde_json::from_str(&stored).map_err(|error| error.to_string())?;
            let count = stored["records"].as_array().map(Vec::len);
            (count == Some(2)).then_some(()).ok_or(stored.to_string())
        });

        node.stop(signal);
        let node = Node::start(&site, "n", &format!("--config c.toml --sip udp://{sip}"));
        node.wait_for_output("registrations", "alice");
        node.wait_for_output("status", "the store keeps them");
        node.hang_up(&phone, call);
    }
}

#[test]
fn standalone_state_is_not_in_the_way_of_a_cluster() {
    let site = Site::new();
    let node = Node::start(&site, "n1", "--sip udp://127.0.0.1:0");
    node.call(&new_phone());
    node.stop(Signal::TERM);

    run_ok(&site, "init --cluster lab --name n1 --dir n1.state/pki");
    let flags = member_flags("n1", "127.0.0.1:0", None).replace("pki pki", "pki n1.state/pki");
    let node = Node::start(&site, "n1", &flags);
    let (sip, phone) = (node.sip(), new_phone());
    let call = node.call(&phone);
    assert!(!node.wait_for_file("log", "node started").contains("store"));

    // The member has a store of its own.
    node.stop(Signal::TERM);
    let flags = flags.replace("udp://127.0.0.1:0", &format!("udp://{sip}"));
    Node::start(&site, "n1", &flags).hang_up(&phone, call);
}

#[test]
fn unusable_state_does_not_keep_a_standalone_node_from_starting() {
    let site = Site::new();
    Node::start(&site, "n", "--sip udp://127.0.0.1:0").stop(Signal::TERM);
    site.write("n.state/standalone/standalone.secrets", "damaged");
    let first = Node::start(&site, "n", "--sip udp://127.0.0.1:0");
    first.wait_for_file("log", "keys are damaged");

    let second = Node::start(&site, "n", "--sip udp://127.0.0.1:0");
    second.wait_for_file("log", "the node runs without a store");
    second.call(&new_phone());
}

#[test]
fn member_that_restarts_without_the_majority_waits_until_the_others_are_forgotten() {
    let site = Site::new();
    site.write("n3.toml", "[replication]\nstore_wait_s = 0");
    let [first, second, last] = start_cluster(&site, ["n1", "n2", "n3"]);
    let address = last.ready.cluster.unwrap().to_string();
    last.stop(Signal::KILL);

    // A socket that does not respond stands in for a host that is off.
    let _silent = [first, second].map(|node| {
        let address = node.ready.cluster.unwrap();
        node.stop(Signal::KILL);
        UdpSocket::bind(address).unwrap()
    });
    let flags = member_flags("n3", &address, None) + " --config n3.toml";
    let node = Node::start(&site, "n3", &flags);
    node.wait_for_output("status", "since its restart and lacks the majority");
    node.wait_for_file("log", "callring members forget NAME");

    for name in ["n1", "n2"] {
        node.run(&format!("members forget {name}"));
    }
    node.wait_for_file("log", "this node is ready and serves SIP again");
    node.call(&new_phone());
}

#[test]
fn member_that_restarts_serves_if_the_others_have_stopped() {
    let site = Site::new();
    site.write("n1.toml", "[replication]\nstore_wait_s = 0");
    for node in start_cluster(&site, ["n1", "n2", "n3"]) {
        node.stop(Signal::KILL);
    }

    let flags = member_flags("n1", "127.0.0.1:0", None) + " --config n1.toml";
    Node::start(&site, "n1", &flags).call(&new_phone());
}

#[test]
fn cdr_goes_to_the_log_directory_or_else_to_the_log() {
    let site = Site::new();
    fs::create_dir(site.dir().join("n1.logs")).unwrap();
    let [with_directory, without] = start_cluster(&site, ["n1", "n2"]);
    let phone = new_phone();
    without.wait_for_output("status", "n2: has no [cdr] `file`");

    with_directory.hang_up(&phone, with_directory.call(&phone));
    with_directory.wait_for_file("logs/cdr.jsonl", r#""node":"n1""#);

    let logged = |takeovers| format!(r#""takeovers":{takeovers}"#);
    without.hang_up(&phone, without.call(&phone));
    without.wait_for_file("log", &logged(0));

    let call = with_directory.call(&phone);
    with_directory.stop(Signal::KILL);
    without.hang_up(&phone, call);
    without.wait_for_file("log", &logged(1));
}

#[test]
fn member_without_the_webhook_of_the_others_is_reported() {
    let site = Site::new();
    let webhook = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", webhook.local_addr().unwrap());
    site.write("n1.toml", format!("[cdr]\nurl = '{url}'"));
    fs::create_dir(site.dir().join("n2.logs")).unwrap();
    let [first, second] = start_cluster(&site, ["n1", "n2"]);
    for node in [&first, &second] {
        node.wait_for_output("status", "n2: has no [cdr] `url`");
    }

    let phone = new_phone();
    second.hang_up(&phone, second.call(&phone));
    second.wait_for_file("logs/cdr.jsonl", r#""node":"n2""#);
    second.wait_for_file("log", "this node has no [cdr] `url`");

    site.write("n2.toml", format!("[cdr]\nurl = '{url}'"));
    second.run("reload");
    wait_for(|| match first.run("status") {
        status if status.contains("[cdr]") => Err(status),
        _ => Ok(()),
    });
}

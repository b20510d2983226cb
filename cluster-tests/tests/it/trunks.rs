//! Peers that are reached over connections only, as real programs: the node connects to them.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::baresip::Baresip;
use cluster_tests::certificate;
use cluster_tests::ports;
use cluster_tests::sipp::{Scene, between_by};
use cluster_tests::troupe::alone;

/// SIPp takes calls over TCP: by one connection, and it fails a call in which anything is said that
/// its scenario does not expect, a repetition for one.
#[test]
fn a_peer_over_tcp_is_called_and_hung_up_on() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("trunk-tcp");
    std::fs::create_dir_all(&dir).expect("a directory");
    let callee = ports::free();
    let further = format!(
        "[[sip.listener]]\nlisten = \"tcp://127.0.0.1:0\"\n[app]\nkind = \"b2bua\"\n\
         [[route]]\nto = [\"sip:bob@{callee};transport=tcp\"]\n"
    );
    let node = alone(&dir, &further, None);
    let ends = [node.ready().sip[0], callee];
    between_by(Scene::Plain, ends, 50, &dir, "t1").unwrap();
}

/// A phone that is found by a name and shows a certificate for it is called; if the certificate is
/// another's, or nobody's that is believed, it is not.
#[test]
fn over_tls_a_name_has_to_be_proven() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("trunk-tls");
    for (host, believed, rings) in [
        ("localhost", true, true),
        ("localhost", false, false),
        ("sip.example.com", true, false),
    ] {
        let own = certificate::make(&dir, host);
        let mut bob = Baresip::with_certificate(&dir, "bob", true, &dir.join("both.pem"));
        let mut alice = Baresip::start(&dir, "alice", false);
        let own = own.display().to_string();
        let further = format!(
            "[[sip.listener]]\nlisten = \"tls://127.0.0.1:0\"\n[sip]\n\
             certificates = [{own:?}]\n[app]\nkind = \"b2bua\"\n[[route]]\n\
             to = [\"sip:bob@localhost:{};transport=tls\"]\n",
            bob.sip.port() + 1
        );
        let authorities = dir.join("sip.pem");
        let node = alone(&dir, &further, believed.then_some(&*authorities));
        alice.order("dial", &format!("sip:bob@{}", node.ready().sip[0]));
        if !rings {
            alice.wait("CALL_CLOSED");
            assert!(!bob.has_said("CALL_INCOMING"), "{host} {believed}");
            continue;
        }
        bob.wait("CALL_ESTABLISHED");
        alice.wait("CALL_ESTABLISHED");
        // The one that was called hangs up, by the connection that it has.
        bob.order("hangup", "");
        alice.wait("CALL_CLOSED");
    }
}

/// The configuration of a section of `docs/trunks.md`, with other names.
fn recipe(title: &str, names: &[(&str, &str)]) -> String {
    let page = include_str!("../../../docs/trunks.md");
    let section = page.split("\n## ").find(|part| part.starts_with(title));
    let section = section.expect("there is such a section");
    let mut text = section.split("```").nth(1).expect("it has one").to_owned();
    text = text.trim_start_matches("toml\n").to_owned();
    for (name, other) in names {
        assert!(text.contains(name), "{name}");
        text = text.replace(name, other);
    }
    text
}

/// Goal: the recipe for Microsoft Teams does what Teams insists on: TLS with certificates both
/// ways, the host in Contact, OPTIONS from there. Method: a program that refuses all else is asked
/// whether it is there, is called, and calls.
#[test]
fn a_trunk_that_knows_its_customers_by_name_is_served() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("trunk-teams");
    let own = certificate::make(&dir.join("own"), "sbc.example.com");
    let theirs = certificate::make(&dir.join("theirs"), "localhost");
    let mut teams = Command::new("python3")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/teams.py"))
        .args([dir.join("theirs/both.pem"), own.with_extension("pem")])
        .arg("sbc.example.com")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("python3 runs");
    let mut says = BufReader::new(teams.stdout.take().expect("it is piped")).lines();
    let mut says = || says.next().expect("it says more").expect("text");
    let said = says();
    let port = said.strip_prefix("port ").expect("that first").to_owned();
    let (own, authority) = (own.display().to_string(), theirs.with_extension("pem"));
    let target = |user: &str| format!("\"sip:{user}localhost:{port};transport=tls\"");
    let line = |user: &str, number: &str| {
        format!("    \"sip:{user}sip{number}.pstnhub.microsoft.com;transport=tls\",\n")
    };
    let first = |user: &str| {
        line(user, "")
            .trim_end_matches(",\n")
            .trim_start()
            .to_owned()
    };
    let text = recipe(
        "Microsoft Teams",
        &[
            (
                "[[sip.listener]]\nlisten = \"udp://203.0.113.5:5060\"\n",
                "",
            ),
            ("tls://203.0.113.5:5061", "tls://127.0.0.1:0"),
            (
                "/etc/callring/microsoft-ca.pem",
                &authority.display().to_string(),
            ),
            ("/etc/callring/tls/sbc.example.com", &own),
            (&line("", "2"), ""),
            (&line("", "3"), ""),
            (&line("$1@", "2"), ""),
            (&line("$1@", "3"), ""),
            (&first(""), &target("")),
            (&first("$1@"), &target("$1@")),
            ("*.pstnhub.microsoft.com", "localhost"),
            ("options_interval_s = 60", "options_interval_s = 1"),
            ("sources = [\"52.112.0.0/14\", \"52.122.0.0/15\"]\n", ""),
            ("10.0.0.10", "127.0.0.1"),
        ],
    );
    let node = alone(&dir, &text, Some(&authority));
    assert_eq!(says(), "OPTIONS from sbc.example.com");
    let mut alice = Baresip::start(&dir, "alice", false);
    alice.order("dial", &format!("sip:+4930123@{}", node.ready().sip[0]));
    let mut until = |wanted: &str| while says() != wanted {};
    until("INVITE from sbc.example.com");
    alice.wait("CALL_ESTABLISHED");
    alice.order("hangup", "");
    until("BYE from sbc.example.com");
    teams.kill().and_then(|()| teams.wait()).expect("a child");
}

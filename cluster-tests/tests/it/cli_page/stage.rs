//! The cluster on which the page's examples run: three nodes, an rtpengine, a trunk, a phone that
//! is registered over TCP, and two calls from the trunk.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use callring::admin::api::{
    CallsResponse, DutiesResponse, MediaEnginesResponse, PeerState, PeersResponse, SafeToStop,
    Status, StatusResponse, TraceResponse, Verdict,
};
use callring::tools::cluster::{Cluster, Plan};
use callring::tools::phone::{AckRule, Phone};
use callring::tools::rtpengine::Engine;
use callring::trace::EntryKind;
use callring_proto::sip::digest::{Hash, Login};
use serde::de::DeserializeOwned;

use super::trunk;
use crate::harness::dns_server::{Server, ZONE};
use crate::harness::{Signal, clean_command, kill};

/// The node that owns both calls, and that the last example kills.
const OWNER: usize = 0;
/// The node that the examples query.
const QUERIED: usize = 1;
/// The node that the phone registers with.
const REGISTRAR: usize = 2;
/// The trunk's address, which differs from the phone's so that only the trunk is a peer.
const CARRIER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const DOMAIN: &str = "example.com";
const PASSWORD: &str = "secret";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The file that the example of `callring route test` reads.
const DIAL_PLAN: &str = r#"
app = { kind = "b2bua" }
peer = [{ name = "pbx", sources = ["10.0.0.10"] }]
[[route]]
name = "emergency"
match = { uri = '^sip:(110|112)@' }
to = ["sip:$1@192.0.2.10"]
[[route]]
name = "national"
match = { uri = '^sip:0(\d+)@' }
to = ["sip:+49$1@192.0.2.10"]
from = '"Example Ltd" <sip:+4930555${from.user}@carrier.example>'
to_header = "sip:+49$1@carrier.example"
"#;

pub(super) struct DocsCluster {
    _engine: Engine,
    _alice: Phone,
    caller: Phone,
    cluster: Cluster,
    dns: String,
    /// The keys of the call to the application `answer` and of the traced call to alice.
    keys: [String; 2],
}

impl DocsCluster {
    pub(super) fn start() -> Self {
        let mut plan = Plan::new(crate::program());
        plan.copies = 3;
        // A busy machine must not cause a takeover.
        plan.silence = Some(Duration::from_secs(2));
        plan.sip = vec!["udp://127.0.0.1:0".into(), "tcp://127.0.0.1:0".into()];
        let mut cluster = Cluster::new(plan).unwrap();
        let engine = Engine::start(&cluster).unwrap();
        cluster.serve(site_config(cluster.dir(), trunk::start(CARRIER)) + &engine.table());
        for _ in 0..3 {
            cluster.add().unwrap();
        }
        cluster.await_membership().unwrap();
        write_example_config(&cluster);

        let tcp = cluster.node(REGISTRAR).ready().sip[1];
        let alice = Phone::connect(tcp).unwrap();
        let register = alice.register(Login::new("alice", PASSWORD).unwrap(), DOMAIN, tcp);
        assert_eq!(alice.wait_final(register, TIMEOUT).unwrap().status, 200);

        let mut stage = Self {
            _engine: engine,
            _alice: alice,
            caller: Phone::bind((CARRIER, 0).into()).unwrap(),
            cluster,
            dns: Server::start(ZONE).address.to_string(),
            keys: Default::default(),
        };
        stage.wait_for_status(|status| status.verdict == Verdict::Ok);
        stage.keys = ["answer", "alice"].map(|user| stage.establish(user));
        stage.wait_for_status(|status| status.verdict == Verdict::Ok && status.calls_replica == 4);
        stage
    }

    /// Replaces the call keys and the DNS server in a line of the page by those of this run.
    pub(super) fn localise(&self, line: &str) -> String {
        let key = &self.keys[usize::from(line.starts_with("callring trace"))];
        let is_key = |word: &str| word.len() == 32 && word.bytes().all(|b| b.is_ascii_hexdigit());
        let mut previous = "";
        let words = line.split(' ').map(|word| {
            let local = match word {
                _ if previous == "--dns" => self.dns.as_str(),
                word if is_key(word) || word == "KEY" => key.as_str(),
                word => word,
            };
            previous = word;
            local
        });
        words.collect::<Vec<_>>().join(" ")
    }

    /// Runs a line in a shell. Returns whether it succeeded, and its stdout and stderr together.
    pub(super) fn run(&self, line: &str) -> (bool, String) {
        let command = line.strip_prefix("callring ").unwrap_or(line);
        let command = command.split(' ').next().unwrap();
        if command == "capture" {
            return self.capture(line);
        }
        self.prepare(command);
        let output = self.shell(line).output().unwrap();
        self.settle(command);
        let text = String::from_utf8(output.stdout).unwrap();
        (output.status.success(), text)
    }

    /// Waits until the cluster has what `command` is meant to show.
    fn prepare(&self, command: &str) {
        match command {
            "peers" => self.wait("/v1/peers", |answer: &PeersResponse| {
                let carrier = &answer.peers[0];
                carrier.state == PeerState::Up && carrier.answered_ms.is_some()
            }),
            "duties" => self.wait("/v1/duties", |answer: &DutiesResponse| {
                answer.duties.len() == 2 && answer.duties.iter().all(|duty| duty.state == "done")
            }),
            "media" => self.wait("/v1/media", |answer: &MediaEnginesResponse| {
                answer.engines[0].unreachable_from.is_empty()
            }),
            // This call is made late, because `callring calls` lists an ended call for a while.
            "why" => {
                assert_eq!(self.dial("bob", QUERIED), 404);
                self.wait("/v1/why?to=bob", |answer: &TraceResponse| {
                    let mut entries = answer.calls.iter().flat_map(|call| &call.entries);
                    entries.any(|entry| matches!(entry.what, EntryKind::End(_)))
                });
            }
            "trace" => {
                let path = format!("/v1/trace?key={}", self.keys[1]);
                self.wait(&path, |answer: &TraceResponse| {
                    has_ack(answer, true) && has_ack(answer, false)
                });
            }
            "safe-to-stop" => self.wait("/v1/safe-to-stop", |answer: &SafeToStop| answer.safe),
            "kill" => self.wait_for_status(|status| {
                status.verdict == Verdict::Ok && status.calls_replica == 2
            }),
            _ => {}
        }
    }

    /// Waits until `command` has had its full effect.
    fn settle(&self, command: &str) {
        match command {
            "hangup" => self.wait_for_status(|status| status.calls_owned == 1),
            "kill" => self.wait_for_status(|status| {
                let calls = [status.calls_owned, status.calls_replica];
                let at_risk = [status.under_replicated, status.uncovered];
                status.members_alive == 2 && calls == [1, 1] && at_risk == [1, 0]
            }),
            _ => {}
        }
    }

    /// Runs `callring capture` as a user would: starts it, reproduces a fault, and presses Ctrl-C.
    fn capture(&self, line: &str) -> (bool, String) {
        let mut shell = self.shell(&format!("exec {line}"));
        let mut child = shell.stdout(Stdio::piped()).spawn().unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut output = String::new();
        // The first line is printed once all members capture.
        stdout.read_line(&mut output).unwrap();
        self.dial("bob", QUERIED);
        kill(Signal::INT, child.id());
        stdout.read_to_string(&mut output).unwrap();
        (child.wait().unwrap().success(), output)
    }

    fn shell(&self, line: &str) -> Command {
        let binaries = self.cluster.program().parent().unwrap().display();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = clean_command("sh");
        command
            .args(["-c", &format!("exec 2>&1; {line}")])
            .current_dir(self.cluster.dir())
            .env("PATH", format!("{binaries}:{path}"))
            .env("CALLRING_ADMIN", &self.cluster.node(QUERIED).ready().admin)
            .env("N1_PID", self.cluster.node(OWNER).pid().to_string());
        command
    }

    /// Calls `user` from the trunk through `node`, and returns the final status code.
    fn dial(&self, user: &str, node: usize) -> u16 {
        let (uri, to) = (
            format!("sip:{user}@{DOMAIN}"),
            self.cluster.node(node).sip(),
        );
        let (_, invite) = self.caller.invite_uri(&uri, to, AckRule::Same);
        self.caller.wait_final(invite, TIMEOUT).unwrap().status
    }

    /// Calls `user`, waits until the call is confirmed, and returns its key.
    fn establish(&self, user: &str) -> String {
        assert_eq!(self.dial(user, OWNER), 200);
        let path = format!("/v1/calls?state=confirmed&to={user}");
        self.wait(&path, |answer: &CallsResponse| !answer.calls.is_empty());
        let client = self.cluster.client(OWNER).unwrap();
        client
            .get::<CallsResponse>(&path)
            .unwrap()
            .calls
            .remove(0)
            .key
    }

    fn wait_for_status(&self, is_reached: impl Fn(&Status) -> bool) {
        self.wait("/v1/status", |answer: &StatusResponse| {
            is_reached(&answer.status)
        });
    }

    /// Polls a path of the admin API until its response satisfies `is_reached`.
    fn wait<T: DeserializeOwned + std::fmt::Debug>(
        &self,
        path: &str,
        is_reached: impl Fn(&T) -> bool,
    ) {
        let client = self.cluster.client(QUERIED).unwrap();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response: T = client.get(path).unwrap();
            if is_reached(&response) {
                return;
            }
            assert!(Instant::now() < deadline, "{path}: {response:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Whether the trace has an ACK that a node sent, or one that it received.
fn has_ack(trace: &TraceResponse, sent: bool) -> bool {
    let mut entries = trace.calls.iter().flat_map(|call| &call.entries);
    entries.any(|entry| match &entry.what {
        EntryKind::Message(packet) => packet.title == "ACK" && packet.sent == sent,
        _ => false,
    })
}

/// Writes the users file, and returns the part of the configuration that all nodes share.
fn site_config(dir: &Path, carrier: SocketAddr) -> String {
    let users = dir.join("users");
    let mut options = std::fs::OpenOptions::new();
    let file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&users);
    let hash = Hash::Md5.secret("alice", DOMAIN, PASSWORD);
    writeln!(file.unwrap(), "alice:{DOMAIN}:{hash}").unwrap();
    // The OPTIONS interval is longer than the test, so no ping is pending when `duties` runs.
    format!(
        r#"[app]
kind = "answer"
hangup_after_s = 3600
[registrar]
domains = ["{DOMAIN}"]
users = {users:?}
[trace]
numbers = ["alice"]
[[peer]]
name = "carrier"
sources = ["{CARRIER}"]
address = ["{carrier}"]
max_calls = 30
max_cps = 10
options_interval_s = 300
register = "sip:account@{carrier}"
[[route]]
match = {{ uri = "^sip:(alice|bob)@" }}
app = "b2bua"
to = ["registered"]
"#
    )
}

/// Writes the `callring.toml` of the examples: a minimal configuration of the queried node.
fn write_example_config(cluster: &Cluster) {
    let ready = cluster.node(QUERIED).ready();
    let text = format!(
        "[node]\nname = \"{}\"\n[[sip.listener]]\nlisten = \"udp://{}\"\n\
         [cluster]\nlisten = \"{}\"\nseeds = [\"{}\"]\npki = \"pki\"\n\
         [admin]\nlisten = \"{}\"\n",
        ready.name,
        ready.sip[0],
        ready.cluster.unwrap(),
        cluster.node(REGISTRAR).ready().cluster.unwrap(),
        ready.admin.trim_start_matches("http://"),
    );
    std::fs::write(cluster.dir().join("callring.toml"), text).unwrap();
    std::fs::write(cluster.dir().join("dial-plan.toml"), DIAL_PLAN).unwrap();
}

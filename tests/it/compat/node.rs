//! Starts a node from the configuration, cluster key and store that a release left behind.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use super::files::{TempCopy, read};
use super::ports::Ports;
use super::store_file;
use crate::harness::{Process, TIMEOUT, command_line, stderr, wait_for};

// The addresses in the golden files. `Ports::map` returns those of a running node.
pub(super) const SIP: &str = "127.47.0.1:5060";
pub(super) const ADMIN: &str = "127.47.0.1:8060";
pub(super) const API: &str = "127.47.0.1:8443";
const CALLER: &str = "127.47.0.2:5060";
const CALLEE: &str = "127.47.0.3:5060";

const TOKEN: &str = "test-token-of-the-operator";
const POLL: Duration = Duration::from_millis(50);

/// The node, and the user agents at the other end of its stored calls.
pub(super) struct RestoredNode {
    _process: Process,
    pub(super) release: String,
    pub(super) caller: UserAgent,
    pub(super) callee: UserAgent,
    pub(super) dir: TempCopy,
    pub(super) ports: Ports,
}

impl RestoredNode {
    /// Starts the node, and waits until the store is restored.
    pub(super) fn start(release: &str) -> Self {
        let ports = Ports::reserve();
        let dir = TempCopy::of(&format!("{release}/node"));
        let file = |name: &str| dir.0.join(name);
        let config = fs::read_to_string(file("node.toml")).unwrap();
        fs::write(file("node.toml"), ports.map(&config)).unwrap();

        // Certificates expire, so they are new. Records and tags depend only on the cluster key.
        for line in [
            "pki init --dir pki --cluster golden",
            "pki issue --dir pki --name sip-1",
        ] {
            let output = command(&dir.0, line).output().unwrap();
            assert!(output.status.success(), "{}", stderr(&output));
        }
        fs::copy(file("cluster.key"), file("pki/cluster.key")).unwrap();
        fs::create_dir(file("state")).unwrap();
        fs::create_dir(file("spool")).unwrap();
        store_file::adapt(&file("store/records"), &ports);

        let caller = UserAgent::bind(CALLER, &ports);
        let callee = UserAgent::bind(CALLEE, &ports);
        let mut node = command(&dir.0, "node --config node.toml --log-level warn");
        let process = Process::start(node.env("CALLRING_STATE", "state"));
        assert!(process.line().starts_with("ready "));
        let node = Self {
            _process: process,
            release: release.to_owned(),
            caller,
            callee,
            dir,
            ports,
        };

        for command in ["calls", "registrations"] {
            let golden = read(&format!("{release}/node/{command}.jsonl"));
            node.wait_for_count(command, golden.lines().count());
        }
        node
    }

    /// Runs a command line against the node.
    pub(super) fn run(&self, line: &str) -> Output {
        let mut command = command(&self.dir.0, &self.ports.map(line));
        command.env(
            "CALLRING_ADMIN",
            format!("http://{}", self.ports.map(ADMIN)),
        );
        command.env("CALLRING_ADMIN_TOKEN", TOKEN).output().unwrap()
    }

    /// Sends `METHOD TARGET [BODY]`. Returns the status, and a reader positioned at the body.
    pub(super) fn request(&self, listener: &str, line: &str) -> (u64, BufReader<TcpStream>) {
        let address = self.ports.map(listener);
        let line = self.ports.map(line);
        let words: Vec<&str> = line.split(' ').collect();
        let (method, target, body) = (words[0], words[1], words[2..].concat());
        let length = body.len();
        let text = format!(
            "{method} {target} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {TOKEN}\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        );

        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(text.as_bytes()).unwrap();

        let mut reader = BufReader::new(stream);
        let lines = (&mut reader).lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        (head[0].split(' ').nth(1).unwrap().parse().unwrap(), reader)
    }

    /// Waits until a command lists `count` records that the node has taken over, and returns them.
    /// Calls that have ended do not count.
    pub(super) fn wait_for_count(&self, command: &str, count: usize) -> Vec<Value> {
        wait_for(|| {
            let output = self.run(&format!("{command} --json"));
            let mut items: Vec<Value> = serde_json::from_slice(&output.stdout)
                .map_err(|error| format!("{command}: {error}; {}", stderr(&output)))?;
            items.retain(|item| item["state"] != "ending");
            if items.len() == count && items.iter().all(|item| item["owner"] == "sip-1") {
                return Ok(items);
            }
            Err(format!("expected {count} {command} of sip-1: {items:?}"))
        })
    }
}

fn command(dir: &Path, line: &str) -> Command {
    let mut command = command_line(line);
    command.current_dir(dir);
    command
}

/// Answers every request with 200. A restored call ends if its peer does not respond.
pub(super) struct UserAgent {
    socket: UdpSocket,
    node: String,
    received: mpsc::Receiver<String>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl UserAgent {
    fn bind(golden_address: &str, ports: &Ports) -> Self {
        let address: SocketAddr = ports.map(golden_address).parse().unwrap();
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_read_timeout(Some(POLL)).unwrap();
        let (sender, received) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let (reader, stopped) = (socket.try_clone().unwrap(), stop.clone());
        let thread = Some(thread::spawn(move || {
            let mut buffer = [0; 8192];
            while !stopped.load(Ordering::Relaxed) {
                let Ok((length, from)) = reader.recv_from(&mut buffer) else {
                    continue;
                };
                let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
                if !message.starts_with("SIP/") && !message.starts_with("ACK ") {
                    reader
                        .send_to(ok(&message, address).as_bytes(), from)
                        .unwrap();
                }
                sender.send(message).unwrap();
            }
        }));
        Self {
            socket,
            node: ports.map(SIP),
            received,
            stop,
            thread,
        }
    }

    pub(super) fn send(&self, message: &str) {
        self.socket.send_to(message.as_bytes(), &self.node).unwrap();
    }

    /// Discards received messages up to the first that contains all of `parts`.
    pub(super) fn expect(&self, parts: &[&str]) {
        wait_for(|| {
            let mut messages = self.received.try_iter();
            let found = messages.any(|message| parts.iter().all(|part| message.contains(part)));
            found
                .then_some(())
                .ok_or(format!("no message has {parts:?}"))
        });
    }
}

impl Drop for UserAgent {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn ok(request: &str, address: SocketAddr) -> String {
    let ip = address.ip();
    let copied = ["Via:", "From:", "To:", "Call-ID:", "CSeq:"];
    let lines = request.split_inclusive('\n');
    let mut headers: String = lines
        .filter(|line| copied.iter().any(|name| line.starts_with(name)))
        .collect();
    let mut body = String::new();
    if request.starts_with("INVITE ") {
        headers += "Content-Type: application/sdp\r\n";
        body = format!(
            "v=0\r\no=- 1 1 IN IP4 {ip}\r\ns=-\r\nc=IN IP4 {ip}\r\nt=0 0\r\n\
             m=audio 4000 RTP/AVP 0\r\n"
        );
    }
    let length = body.len();
    format!(
        "SIP/2.0 200 OK\r\n{headers}Contact: <sip:{address}>\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}

//! How a node sends HTTP requests: retries, encodings, signatures, credentials, CAs and proxies.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use callring::tools::cluster::TempDir;
use cluster_tests::namespace::{add_address, isolated};
use cluster_tests::util::eventually;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::node::{BUSY, Standalone, application, header, json_of, wait_for_text, write_secret};
use super::{LONG, WebhookServer, read_request, respond, respond_with};

/// Returns the next `incoming` event, and accepts the others.
fn next_incoming(server: &WebhookServer) -> (String, TcpStream) {
    loop {
        let (request, stream) = server.next();
        if json_of(&request)["event"] == "incoming" {
            return (request, stream);
        }
        respond(stream, "200 OK", "{}");
    }
}

/// Runs a command that must succeed, and returns its output for this input.
fn filter(command: &mut Command, input: &[u8]) -> Vec<u8> {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("the program is installed");
    let written = child.stdin.take().expect("a pipe").write_all(input);
    let output = child.wait_with_output().expect("an exit status");
    assert!(output.status.success(), "{command:?}; did setup.sh run?");
    written.expect("the program reads its input");
    output.stdout
}

#[test]
fn event_is_sent_again_after_408_and_after_a_closed_connection() {
    let server = WebhookServer::new();
    let node = Standalone::start(&application(&format!("http://{}/", server.local)));
    let mut caller = node.invite("one");
    let (first, mut kept) = server.next();
    let timeout = b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n";
    kept.write_all(timeout).expect("an open connection");
    let second = read_request(&mut kept).expect("a request on the same connection");
    drop(kept);
    let (third, stream) = server.next();
    respond(stream, "200 OK", BUSY);
    caller.expect("486 INVITE", LONG);
    let tries = [first, second, third].map(|request| json_of(&request)["try"].clone());
    assert_eq!(tries, [0, 1, 2]);
}

#[test]
fn try_rises_when_the_fallback_replaces_a_request() {
    let server = WebhookServer::new();
    let settings = application(&format!("http://{}/", server.local));
    let node = Standalone::start(&settings.replace("patience_s = 600", "patience_s = 2"));
    let _caller = node.invite("one");
    let (first, _unanswered) = server.next();
    let (first, second) = (json_of(&first), json_of(&server.next().0));
    assert_eq!(first["id"], second["id"]);
    assert!(second["try"].as_u64() > first["try"].as_u64(), "{second}");
}

#[test]
fn response_may_have_a_bom_and_gzip_within_the_size_limit() {
    let server = WebhookServer::new();
    let node = Standalone::start(&application(&format!("http://{}/", server.local)));
    let gzip = |text: &str| filter(&mut Command::new("gzip"), text.as_bytes());
    let (bom, encoded) = (
        format!("\u{feff}{BUSY}"),
        "200 OK\r\nContent-Encoding: gzip",
    );
    for (call_id, head, body, expected) in [
        ("bom", "200 OK", bom.clone().into_bytes(), "486 INVITE"),
        ("gzip", encoded, gzip(&bom), "486 INVITE"),
        (
            "large",
            encoded,
            gzip(&(" ".repeat(5 << 20) + BUSY)),
            "480 INVITE",
        ),
    ] {
        let mut caller = node.invite(call_id);
        respond_with(next_incoming(&server).1, head, &body);
        caller.expect(expected, LONG);
    }
    wait_for_text("the response is larger than 49152 bytes", || node.log());
}

#[test]
fn every_kind_of_url_gets_its_own_authorization() {
    let (server, dir) = (WebhookServer::new(), TempDir::new().expect("a directory"));
    let url = format!("http://{}", server.local);
    let mut settings = application(&format!("{url}/app"));
    settings += &format!(
        "[cdr]\nurl = '{url}/cdr'\n[trace]\none_in = 1\notlp = '{url}/otlp'\n\
         [[task]]\nname = 'a'\nevery_s = 1\nurl = '{url}/task'\n\
         [[task]]\nname = 'b'\nevery_s = 1\nurl = '{url}/tasks'\n"
    );
    for name in ["app", "cdr", "otlp", "task"] {
        write_secret(dir.path(), name, &format!("Bearer {name}-token\n"));
        settings += &format!("[[http]]\nurl = '{url}/{name}'\nauthorization_file = '{name}'\n");
    }
    let node = Standalone::start_in(dir, &settings, &[]);
    let mut caller = node.invite("one");
    let mut missing = vec!["app", "cdr", "otlp", "task", "tasks"];
    let is_complete = eventually(LONG, || {
        let (request, stream) = server.next();
        let name = request.split(['/', ' ']).nth(2).expect("a path");
        let expected = (name != "tasks").then(|| format!("Bearer {name}-token"));
        assert_eq!(header(&request, "authorization"), expected.as_deref());
        missing.retain(|other| *other != name);
        let is_incoming = json_of(&request)["event"] == "incoming";
        respond(stream, "200 OK", if is_incoming { BUSY } else { "{}" });
        if is_incoming {
            caller.expect("486 INVITE", LONG);
            let tag = caller.tags().remove(0);
            caller.send_request(node.sip(), "ACK", "one", 1, "one", &tag);
        }
        missing.is_empty()
    });
    assert!(is_complete, "{missing:?}");

    write_secret(node.dir(), "task", "Bearer hunter2");
    assert!(node.command(&["reload"]).contains("task: reloaded"));
    assert!(eventually(LONG, || {
        let (request, stream) = server.next();
        let is_new = header(&request, "authorization") == Some("Bearer hunter2");
        let status = if is_new { "401 No" } else { "200 OK" };
        respond(stream, status, "expired: hunter2");
        is_new
    }));
    wait_for_text("401 Unauthorized: expired: [redacted]", || node.log());
    assert!(!node.log().contains("hunter2"));
}

/// A tinyproxy on 127.0.0.1:3128 that requires a password. Dropping it kills the process.
struct Tinyproxy(Child, TempDir);

impl Tinyproxy {
    fn start() -> Self {
        let dir = TempDir::new().expect("a directory");
        let settings = "Listen 127.0.0.1\nPort 3128\nTimeout 60\nBasicAuth user hunter2\n\
                        LogLevel Connect\nLogFile \"log\"\n";
        fs::write(dir.path().join("conf"), settings).expect("a file");
        let mut command = Command::new("tinyproxy");
        let child = command.args(["-d", "-c", "conf"]).current_dir(dir.path());
        let proxy = Self(child.spawn().expect("setup.sh installs tinyproxy"), dir);
        let listens = || TcpStream::connect("127.0.0.1:3128").is_ok();
        assert!(eventually(LONG, listens), "{}", proxy.log());
        proxy
    }

    fn log(&self) -> String {
        fs::read_to_string(self.1.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Tinyproxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes a self-signed certificate for 192.0.2.50 as `ca.pem`, and returns its server settings.
fn certificate(dir: &Path) -> Arc<ServerConfig> {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
                     -subj /CN=webhook -addext subjectAltName=IP:192.0.2.50 \
                     -addext basicConstraints=critical,CA:FALSE -keyout key.pem -out ca.pem";
    let mut openssl = Command::new("openssl");
    filter(openssl.args(arguments.split(' ')).current_dir(dir), b"");
    let chain = CertificateDer::from_pem_file(dir.join("ca.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(dir.join("key.pem")).expect("a key");
    #[expect(
        deprecated,
        reason = "it selects ring, which is the provider of the product"
    )]
    let config = ServerConfig::builder().with_no_client_auth();
    Arc::new(config.with_single_cert(vec![chain], key).expect("a pair"))
}

/// Responds to each request at `address`, and returns a receiver of the requests.
fn serve(address: &str, tls: Option<Arc<ServerConfig>>) -> std::sync::mpsc::Receiver<String> {
    fn exchange(mut stream: impl Read + Write) -> Option<String> {
        let request = read_request(&mut stream)?;
        respond_with(stream, "200 OK", b"");
        Some(request)
    }
    let listener = TcpListener::bind(address).expect("a port");
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let request = match tls.clone().map(ServerConnection::new) {
                Some(tls) => exchange(StreamOwned::new(tls.expect("a connection"), stream)),
                None => exchange(stream),
            };
            let _ = request.map(|request| sender.send(request));
        }
    });
    requests
}

fn task(name: &str, url: &str) -> String {
    format!("[[task]]\nname = '{name}'\nevery_s = 1\nurl = '{url}'\n")
}

mod standard_webhooks {
    use super::*;

    #[test]
    fn library_verifies_each_secret() {
        const VERIFY: &str = r#"
import json, sys
from standardwebhooks import Webhook, WebhookVerificationError
head, body = sys.stdin.buffer.read().split(b"\r\n\r\n", 1)
headers = dict(line.split(": ", 1) for line in head.decode().split("\r\n")[1:])
for secret in sys.argv[1], sys.argv[2].encode():
    print(Webhook(secret).verify(body, headers)["id"] == headers["webhook-id"])
try:
    Webhook(sys.argv[1]).verify(body + b" ", headers)
except WebhookVerificationError:
    print("rejected")
"#;
        let secrets = [
            "whsec_Y2FsbHJpbmcncyB0ZXN0IGtleSwgMzIgYnl0ZXMgLi4=",
            "plain text",
        ];
        let (server, dir) = (WebhookServer::new(), TempDir::new().expect("a directory"));
        write_secret(dir.path(), "secret", &secrets.join("\n"));
        let settings =
            application(&format!("http://{}/", server.local)) + "secret_file = 'secret'\n";
        let node = Standalone::start_in(dir, &settings, &[]);
        let _caller = node.invite("one");
        let (request, _unanswered) = server.next();
        assert!(header(&request, "callring-signature").is_some());
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("standardwebhooks");
        let mut python = Command::new("python3");
        python
            .args(["-c", VERIFY])
            .args(secrets)
            .env("PYTHONPATH", library);
        assert_eq!(
            filter(&mut python, request.as_bytes()),
            b"True\nTrue\nrejected\n"
        );
    }
}

mod tinyproxy {
    use super::*;

    #[test]
    fn requests_use_the_proxy_except_for_loopback_and_exempt_hosts() {
        isolated(|| {
            add_address("192.0.2.51/32");
            let (proxy, dir) = (Tinyproxy::start(), TempDir::new().expect("a directory"));
            let tls = certificate(dir.path());
            let secure = serve("192.0.2.50:8443", Some(tls.clone()));
            let untrusted = serve("192.0.2.50:8444", Some(tls));
            let plain =
                ["192.0.2.50:80", "192.0.2.51:80", "127.0.0.1:80"].map(|at| serve(at, None));
            write_secret(dir.path(), "token", "Bearer token");
            let settings = [
                task("secure", "https://192.0.2.50:8443/secure"),
                task("untrusted", "https://192.0.2.50:8444/"),
                task("plain", "http://192.0.2.50/plain?a=1"),
                task("exempt", "http://192.0.2.51/exempt"),
                task("loopback", "http://127.0.0.1/loopback"),
                "[[http]]\nurl = 'https://192.0.2.50:8443'\n".to_owned(),
                "ca = 'ca.pem'\nauthorization_file = 'token'\n".to_owned(),
            ];
            let url = "http://user:hunter2@127.0.0.1:3128";
            let variables = [
                ("HTTPS_PROXY", url),
                ("http_proxy", url),
                ("NO_PROXY", "example.com, 192.0.2.51"),
            ];
            let node = Standalone::start_in(dir, &settings.concat(), &variables);
            let request = secure.recv_timeout(LONG).expect("a request");
            assert_eq!(header(&request, "authorization"), Some("Bearer token"));
            assert_eq!(header(&request, "proxy-authorization"), None);
            wait_for_text("CONNECT 192.0.2.50:8443 HTTP/1.1", || proxy.log());
            let requests = plain.map(|server| server.recv_timeout(LONG).expect("a request"));
            let has_via = requests
                .each_ref()
                .map(|request| header(request, "via").is_some());
            assert_eq!(has_via, [true, false, false], "{requests:?}");
            assert!(requests[0].starts_with("POST /plain?a=1 "));
            assert!(
                requests
                    .iter()
                    .all(|request| !request.contains("uthorization"))
            );
            wait_for_text("https://192.0.2.50:8444/: invalid peer certificate", || {
                node.log()
            });
            assert!(untrusted.try_recv().is_err());
            drop(proxy);
            wait_for_text("proxy 127.0.0.1:3128: connection refused", || node.log());
            assert!(!node.log().contains("hunter2"));
        });
    }

    #[test]
    fn wrong_proxy_password_is_reported() {
        isolated(|| {
            let (_proxy, dir) = (Tinyproxy::start(), TempDir::new().expect("a directory"));
            let variables = [("https_proxy", "user:wrong@127.0.0.1:3128")];
            let node = Standalone::start_in(dir, &task("a", "https://192.0.2.50/"), &variables);
            // Versions of tinyproxy differ in whether they return 401 or 407.
            let text = "https://192.0.2.50/: proxy 127.0.0.1:3128: CONNECT returned 40";
            node.expect_error("periodic_task", None, text);
        });
    }
}

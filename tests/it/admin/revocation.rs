//! A token that is deleted from its file stops working at the next reload.

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use super::{READER, TOKEN};
use crate::harness::{Dir, Process, Signal, command_line, kill, read_until, wait_for};

fn write_secret(path: &str, content: &str) {
    fs::write(path, content).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

/// Starts a node whose state directory is `dir`. Returns it with its ready line.
pub(super) fn start(dir: &Dir, config: &str) -> (Process, String) {
    let path = dir.path("node.toml");
    fs::write(&path, config).unwrap();
    let mut command = command_line("node --shards 1 --admin-listen 127.0.0.1:0 --config");
    let node = Process::start(command.arg(path).env("CALLRING_STATE", dir.path("")));
    let ready = node.line();
    (node, ready)
}

/// Returns the address that follows `prefix` in a ready line.
pub(super) fn address<'a>(ready: &'a str, prefix: &str) -> &'a str {
    let (_, rest) = ready.split_once(prefix).expect(ready);
    rest.split([' ', ',']).next().unwrap()
}

/// Sends a GET, and returns the status and the connection, which ends with the response.
fn get(address: &str, path: &str, token: &str) -> (u16, TcpStream) {
    let mut stream = TcpStream::connect(address).unwrap();
    let timeout = Some(Duration::from_secs(20));
    stream.set_read_timeout(timeout).unwrap();
    let fields = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}");
    write!(stream, "GET {path} HTTP/1.1\r\n{fields}\r\n\r\n").unwrap();

    let head = read_until(&mut stream, "\r\n\r\n");
    (head.split(' ').nth(1).unwrap().parse().unwrap(), stream)
}

const SIP: &str = "[[sip.listener]]\nlisten = 'udp://127.0.0.1:0'\n";

#[test]
fn deleted_tokens_end_their_streams_and_an_empty_file_admits_nobody() {
    let dir = Dir::new();
    let (admin_tokens, api_tokens) = (dir.path("admin.tokens"), dir.path("api.tokens"));
    write_secret(&admin_tokens, &format!("ann {TOKEN}\nbob {READER}\n"));
    write_secret(&api_tokens, &format!("crm {TOKEN} menu read\n"));
    let config = format!(
        "{SIP}[admin]\ntoken_file = '{admin_tokens}'\n[app.menu]\n\
         [api]\nlisten = '127.0.0.1:0'\ntoken_file = '{api_tokens}'\n"
    );
    let (node, ready) = start(&dir, &config);
    let admin = address(&ready, "admin=http://");
    let api = address(&ready, "api=http://");
    let streams = [
        get(admin, "/v1/watch", TOKEN),
        get(api, "/v1/events", TOKEN),
    ];

    write_secret(&admin_tokens, &format!("bob {READER}\n"));
    write_secret(&api_tokens, "");
    kill(Signal::HUP, node.child.id());

    for (status, stream) in streams {
        assert_eq!(status, 200);
        // An open stream would go on sending snapshots or keep-alives.
        let ended = stream.take(1 << 16).read_to_end(&mut Vec::new()).unwrap();
        assert!(ended < 1 << 16);
    }
    assert_eq!(get(admin, "/v1/status", TOKEN).0, 401);
    assert_eq!(get(admin, "/v1/status", READER).0, 200);
    assert_eq!(get(api, "/v1/calls", TOKEN).0, 401);
    assert_eq!(get(api, "/v1/calls", "").0, 401);
}

#[test]
fn read_only_token_is_private_and_a_reload_replaces_a_deleted_one() {
    let dir = Dir::new();
    let (node, _) = start(&dir, SIP);
    let path = dir.path("admin-read.token");
    let first = fs::read_to_string(&path).unwrap();
    let mode = fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    fs::remove_file(&path).unwrap();
    kill(Signal::HUP, node.child.id());
    wait_for(|| match fs::read_to_string(&path) {
        Ok(second) if second.len() == first.len() && second != first => Ok(()),
        _ => Err("there is no new token".to_owned()),
    });
}

//! Reloads that add, change and remove applications and the registrar of a running node.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::Receiver;

use callring::tools::phone::{AckRule, CallNo, Phone};
use callring::tools::process::ReadyLine;
use callring_proto::app::Method;
use callring_proto::sip::digest::Login;
use serde_json::{Value, json};
use tungstenite::client::{ClientRequestBuilder, client};

use crate::harness::http_server::{Request, server};
use crate::harness::site::Site;
use crate::harness::{Process, TIMEOUT, invite, new_phone, stderr, stdout};

const LISTENER: &str = "[[sip.listener]]\nlisten = 'udp://127.0.0.1:0'\n";
const ANSWER: &str = r#"{"do": [{"answer": {}}]}"#;

/// A running node with its files.
struct Node {
    site: Site,
    sip: SocketAddr,
    ready_line: String,
    _process: Process,
}

impl Node {
    fn start(tables: &str) -> Self {
        let site = Site::new();
        let process = site.start(&format!("{LISTENER}{tables}"));
        let ready_line = process.line();
        Self {
            site,
            sip: ReadyLine::parse(&ready_line).unwrap().sip[0],
            ready_line,
            _process: process,
        }
    }

    /// Reloads a file with these tables, and returns the command's JSON or its error.
    fn reload(&self, tables: &str) -> Result<Value, String> {
        self.site.write("c.toml", format!("{LISTENER}{tables}"));
        self.query("reload")
    }

    fn query(&self, command: &str) -> Result<Value, String> {
        let admin = ReadyLine::parse(&self.ready_line).unwrap().admin;
        let output = self.site.run(&format!("{command} --json --admin {admin}"));
        serde_json::from_str(&stdout(&output)).map_err(|_| stderr(&output))
    }

    /// Places a call, which the application with these `requests` must get and answers.
    fn call(&self, phone: &Phone, requests: &Receiver<Request>) -> CallNo {
        let (call, invite) = phone.invite(self.sip, AckRule::Same);
        next_event(requests, "incoming").respond("200 OK", ANSWER);
        assert_eq!(phone.wait_final(invite, TIMEOUT).unwrap().status, 200);
        call
    }

    fn hang_up(&self, phone: &Phone, call: CallNo) {
        let bye = phone.request(call, Method::Bye, self.sip);
        assert_eq!(phone.wait_final(bye, TIMEOUT).unwrap().status, 200);
    }

    fn register(&self, phone: &Phone, user: &str, domain: &str) -> u16 {
        let register = phone.register(Login::new(user, "secret").unwrap(), domain, self.sip);
        phone.wait_final(register, TIMEOUT).unwrap().status
    }
}

/// Returns the next request with an event of this kind. The events before it get no commands.
fn next_event(requests: &Receiver<Request>, kind: &str) -> Request {
    loop {
        let request = requests.recv_timeout(TIMEOUT).expect(kind);
        if serde_json::from_str::<Value>(&request.body).unwrap()["event"] == kind {
            return request;
        }
        request.respond("200 OK", "{}");
    }
}

fn app(name: &str, url: &str) -> String {
    format!("[app]\nkind = '{name}'\n[app.{name}]\nurl = '{url}'\ntimeout_ms = 30000\n")
}

#[test]
fn application_is_added_changed_and_removed_during_its_call() {
    let (node, phone) = (Node::start(""), new_phone());
    let [(first_url, first), (second_url, second)] = [server(), server()];

    // A second listener waits for a restart, and holds nothing else back.
    let listener = LISTENER.replace("udp", "tcp");
    let added = node.reload(&(listener + &app("menu", &first_url))).unwrap();
    assert_eq!(added["restart"], json!(["[[sip.listener]]"]));
    assert!(added["changed"].to_string().contains("[app.menu] url"));
    let call = node.call(&phone, &first);
    let other_call = node.call(&phone, &first);

    node.site
        .write("secret", "0123456789abcdef0123456789abcdef");
    let signed = app("menu", &second_url) + "secret_file = 'secret'\n";
    let changed = node.reload(&signed).unwrap();
    let expected = json!(["[app.menu] secret_file", "[app.menu] url"]);
    assert_eq!(
        (&changed["changed"], &changed["restart"]),
        (&expected, &json!([]))
    );
    // Its first events may still be on their way to the previous URL.
    std::thread::spawn(move || first.iter().for_each(|event| event.respond("200 OK", "{}")));
    node.hang_up(&phone, other_call);
    let over = next_event(&second, "over");
    assert_eq!(over.values("callring-signature").len(), 1);
    over.respond("200 OK", "{}");

    // The files of a removed application are not needed any more.
    std::fs::remove_file(node.site.dir().join("secret")).unwrap();
    node.reload("[app]\nopen = false").unwrap();
    assert_eq!(invite(&phone, node.sip, "a", AckRule::Same).1.status, 403);
    node.hang_up(&phone, call);
    next_event(&second, "over");
}

#[test]
fn unusable_file_of_an_application_changes_nothing() {
    let [(url, requests), (other_url, _)] = [server(), server()];
    let node = Node::start(&app("menu", &url));

    let engine = "[[media]]\nng = '127.0.0.1:9'\n";
    let broken = app("menu", &other_url) + "[app.new]\nca = 'absent.pem'\n" + engine;
    assert!(node.reload(&broken).unwrap_err().contains("absent.pem"));
    assert_eq!(node.query("media").unwrap(), json!([]));
    node.call(&new_phone(), &requests);
}

#[test]
fn worker_stays_connected_while_its_application_changes() {
    let api = "[api]\nlisten = '127.0.0.1:0'\n";
    let menu = format!("{api}[app]\nkind = 'menu'\n[app.menu]\ntimeout_ms = 30000\n");
    let (node, phone) = (Node::start(api), new_phone());
    node.reload(&menu).unwrap();

    let (_, address) = node.ready_line.split_once(" api=http://").unwrap();
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let url = format!("ws://{address}/v1/workers/menu").parse().unwrap();
    let request = ClientRequestBuilder::new(url).with_sub_protocol("callring.1");
    let (mut worker, _) = client(request, stream).unwrap();
    worker.send(r#"{"slots": 4}"#.into()).unwrap();
    let mut respond_until = |kind: &str, commands: Value| loop {
        let message = worker.read().unwrap().into_data();
        let Ok(event) = serde_json::from_slice::<Value>(&message) else {
            continue; // a ping
        };
        let is_awaited = event["event"] == kind;
        let commands = if is_awaited { &commands } else { &json!([]) };
        let response = json!({"call": event["call"], "id": event["id"], "do": commands});
        worker.send(response.to_string().into()).unwrap();
        if is_awaited {
            break;
        }
    };

    node.reload(&format!("{menu}max_asked = 7")).unwrap();
    let (call, invite) = phone.invite(node.sip, AckRule::Same);
    respond_until("incoming", json!([{"answer": {}}]));
    assert_eq!(phone.wait_final(invite, TIMEOUT).unwrap().status, 200);

    node.reload(api).unwrap();
    node.hang_up(&phone, call);
    respond_until("over", json!([]));
}

#[test]
fn registrar_is_added_changed_and_removed() {
    let (node, phone) = (Node::start(""), new_phone());
    let disabled = node.register(&phone, "alice", "example.com");
    assert_ne!(disabled, 200);

    // The lines are those of `htdigest` for the password "secret".
    let alice = "alice:example.com:b1726872c344b6dc8365b774f8fd6412\n";
    let bob = "bob:example.org:3d43f24c71b71cdd4be54e0721962a79\n";
    let registrar = "[registrar]\nusers = 'users'\ndomains = ['example.com'";
    node.site.write("users", "");
    assert_eq!(node.reload(&format!("{registrar}]")).unwrap()["users"], 0);
    node.site.write("users", alice);
    node.query("reload").unwrap();
    assert_eq!(node.register(&phone, "alice", "example.com"), 200);

    // A file that has had users is taken to be half written if it is empty.
    node.site.write("users", "");
    assert!(node.query("reload").unwrap_err().contains("no users"));

    node.site.write("users", format!("{alice}{bob}"));
    let two_domains = format!("{registrar}, 'example.org']\ncontacts = 1\nover = 'refuse'");
    assert_eq!(node.reload(&two_domains).unwrap()["restart"], json!([]));
    assert_eq!(node.register(&new_phone(), "bob", "example.org"), 200);
    // The first binding has outlived the reload, and fills the new limit.
    assert_eq!(node.register(&new_phone(), "alice", "example.com"), 403);

    node.reload("").unwrap();
    assert_eq!(node.register(&phone, "alice", "example.com"), disabled);
    assert_eq!(invite(&phone, node.sip, "a", AckRule::Same).1.status, 200);
}

#[test]
fn user_directory_and_its_domain_are_replaced() {
    let node = Node::start("");
    for (domain, user, ha1) in [
        ("example.com", "alice", "b1726872c344b6dc8365b774f8fd6412"),
        ("example.org", "bob", "3d43f24c71b71cdd4be54e0721962a79"),
    ] {
        let (url, lookups) = server();
        let account = json!({"ha1": ha1}).to_string();
        std::thread::spawn(move || lookups.iter().for_each(|it| it.respond("200 OK", &account)));

        let registrar = format!("[registrar]\ndomains = ['{domain}']\nurl = '{url}'");
        node.reload(&registrar).unwrap();
        assert_eq!(node.register(&new_phone(), user, domain), 200);
    }
}

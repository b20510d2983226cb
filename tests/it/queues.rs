//! Tests queues and paced calls through the applications' API, the admin API and the command line.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use callring::tools::phone::{AckRule, Phone};
use callring::tools::process::ReadyLine;
use callring_testkit::text::assert_contains;
use serde_json::{Value, json};

use crate::harness::site::Site;
use crate::harness::{Process, TIMEOUT, invite, new_phone, stderr, stdout, wait_for};

const CRM: &str = "crm-0123456789abcdef";
const WALLBOARD: &str = "wallboard-0123456789abcdef";
const SALES: &str = "sales-0123456789abcdef";
const OPERATOR: &str = "operator-0123456789abcdef";
const MONITOR: &str = "monitor-0123456789abcdef";

/// Serves a webhook that puts each incoming call into the queue `support`.
fn start_webhook() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            // The node may be killed during a request.
            let _ = respond_to_event(&stream);
        }
    });
    address
}

fn respond_to_event(mut stream: &TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    for line in (&mut reader).lines() {
        let line = line?.to_lowercase();
        match line.strip_prefix("content-length: ") {
            Some(value) => length = value.parse().unwrap(),
            None if line.is_empty() => break,
            None => {}
        }
    }

    let event: Value = serde_json::from_reader(reader.take(length))?;
    let response = match event["event"].as_str() {
        Some("incoming") => r#"{"do":[{"enqueue":{"name":"support"}}]}"#,
        _ => "{}",
    };
    let length = response.len();
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{response}"
    )
}

/// Sends `METHOD TARGET [BODY]`, and returns the status and the body.
fn request(url: &str, token: &str, line: &str) -> (u16, String) {
    let address = url.trim_start_matches("http://");
    let words: Vec<&str> = line.splitn(3, ' ').collect();
    let (method, target, body) = (words[0], words[1], words[2..].concat());
    let length = body.len();
    let text = format!(
        "{method} {target} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );

    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();

    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// Returns a line of the users file.
fn user(name: &str) -> String {
    format!("{name}:example.com:b1726872c344b6dc8365b774f8fd6412\n")
}

/// A node with the applications `helpdesk` and `sales`, and a trunk of one channel.
struct CallCentre {
    _node: Process,
    site: Site,
    ready: ReadyLine,
    api: String,
    /// Answers the calls to the agents and to the trunk.
    phone: Phone,
}

impl CallCentre {
    fn start() -> Self {
        // The callers are at 127.0.0.1, and must not count as calls of the trunk.
        let phone = Phone::bind(([127, 0, 0, 2], 0).into()).unwrap();
        phone.accept_calls();
        let webhook = start_webhook();

        let site = Site::new();
        site.write("admin", format!("ann {OPERATOR}\nmon {MONITOR} read\n"));
        site.write(
            "api",
            format!(
                "crm {CRM} helpdesk call,read\nwall {WALLBOARD} helpdesk read,signal\n\
                 sales {SALES} sales call,read\n"
            ),
        );
        site.write("users", ["201", "202", "900"].map(user).concat());
        let node = site.start(&format!(
            r#"
            sip.listener = [{{ listen = "udp://127.0.0.1:0" }}]
            admin.token_file = "admin"
            api = {{ listen = "127.0.0.1:0", token_file = "api" }}
            registrar = {{ users = "users", domains = ["example.com"] }}

            [app]
            kind = "helpdesk"
            [app.helpdesk]
            url = "http://{webhook}/"
            dial_to = ['^registered:2\d+@example\.com$', '^sip:\w+@127\.0\.0\.2:\d+$']
            queue = {{ name = "support", agents = ["registered:201@example.com"] }}
            [app.sales]
            url = "http://{webhook}/"

            [[peer]]
            name = "callers"
            sources = ["127.0.0.1"]
            [[peer]]
            name = "carrier"
            sources = ["127.0.0.2"]
            max_calls = 1
            "#
        ));

        let line = node.line();
        let centre = Self {
            ready: ReadyLine::parse(&line).expect(&line),
            api: line.split_once(" api=").unwrap().1.to_owned(),
            _node: node,
            site,
            phone,
        };
        centre.wait_until("/v1/queues", |list| list["queues"][0]["name"] == "support");
        centre
    }

    /// Sends an API request, checks its status, and returns the body.
    #[track_caller]
    fn api(&self, token: &str, line: &str, expected: u16) -> Value {
        let (status, body) = request(&self.api, token, line);
        assert_eq!(status, expected, "{line}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    fn wait_until(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for(|| {
            let (_, body) = request(&self.api, CRM, &format!("GET {path}"));
            let found = serde_json::from_str(&body).unwrap();
            condition(&found).then_some(found).ok_or(body)
        })
    }

    /// Runs a command, and returns its output with single spaces, or its error.
    fn run_as(&self, token: &str, line: &str) -> Result<String, String> {
        let mut command = self.site.command(line);
        command.args(["--admin", &self.ready.admin]);
        let output = command.env("CALLRING_ADMIN_TOKEN", token).output().unwrap();
        if !output.status.success() {
            return Err(stderr(&output));
        }
        Ok(Vec::from_iter(stdout(&output).split_whitespace()).join(" "))
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.run_as(OPERATOR, line).unwrap()
    }

    fn metrics(&self) -> String {
        request(&self.ready.admin, MONITOR, "GET /metrics").1
    }
}

fn login(queue: &str, agent: &str, state: &str) -> String {
    let body = json!({"agent": agent, "state": state});
    format!("POST /v1/queues/{queue}/agents {body}")
}

#[test]
fn api_changes_logins_within_the_rights_of_its_token() {
    let centre = CallCentre::start();
    let agent = "registered:202@example.com";
    let pause = login("night%20shift", agent, "paused");
    let show = "GET /v1/queues/night%20shift";
    let remove = "DELETE /v1/queues/night%20shift";

    centre.api(WALLBOARD, &pause, 403);
    centre.api(CRM, show, 404);
    assert_eq!(centre.api(CRM, &pause, 200)["name"], "night shift");
    let queue = centre.api(WALLBOARD, show, 200);
    assert_eq!(queue["agents"][0]["agent"], agent);
    assert_eq!(queue["agent_counts"]["paused"], 1);
    assert_eq!(queue["agent_counts"]["talking"], 0);

    assert_eq!(
        centre.api(SALES, "GET /v1/queues", 200)["queues"],
        json!([])
    );
    centre.api(SALES, "GET /v1/queues?app=helpdesk", 403);
    centre.api(SALES, show, 404);
    centre.api("unknown-0123456789abcdef", show, 401);

    centre.api(WALLBOARD, remove, 403);
    centre.api(CRM, remove, 200);
    centre.api(CRM, show, 404);

    let forbidden = "registered:900@example.com";
    for (line, error) in [
        (login("support", forbidden, "available"), "dial_to"),
        (login("support", "route:+4930", "available"), "route:+4930"),
        (login("support", "202", "available"), "agent: "),
        (login("support", agent, "talking"), "logged_out"),
        (login(&"q".repeat(257), agent, "paused"), "256 bytes"),
        ("POST /v1/queues/support/agents {}".into(), "`agent`"),
        ("GET /v1/queues/support?skip=-1".into(), "skip must"),
    ] {
        assert_contains(&centre.api(CRM, &line, 400).to_string(), error);
    }
    centre.api(CRM, &login("support", forbidden, "logged_out"), 200);
}

#[test]
fn application_without_code_has_no_other_queue() {
    let site = Site::new();
    site.write("api", format!("crm {CRM} support call,read\n"));
    // No call is made, so nothing has to listen as the engine.
    let engine = TcpListener::bind("127.0.0.1:0").unwrap();
    let engine = engine.local_addr().unwrap();
    let node = site.start(&format!(
        r#"
        sip.listener = [{{ listen = "udp://127.0.0.1:0" }}]
        api = {{ listen = "127.0.0.1:0", token_file = "api" }}
        media = [{{ ng = "{engine}", ng_tcp = "{engine}" }}]
        [app.support.queue]
        "#
    ));
    let line = node.line();
    let api = line.split_once(" api=").unwrap().1;

    let agent = "sip:ann@127.0.0.2";
    let (status, body) = request(api, CRM, &login("suport", agent, "paused"));
    assert_eq!(status, 404, "{body}");
    assert_contains(&body, r#"has only the queue \"support\""#);
    wait_for(
        || match request(api, CRM, &login("support", agent, "paused")) {
            (200, _) => Ok(()),
            (_, body) => Err(body),
        },
    );
}

#[test]
fn check_warns_of_an_agent_that_the_users_file_lacks() {
    let site = Site::new();
    site.write("users", user("201"));
    let check = |directory: &str| {
        site.check(&format!(
            r#"
            sip.listener = [{{ listen = "udp://127.0.0.1:0" }}]
            registrar = {{ users = "users", domains = ["example.com"]{directory} }}
            [app.helpdesk]
            url = "http://127.0.0.1:9/"
            queue.agents = ["registered:201@Example.com", "registered:220@example.com"]
            "#
        ))
    };

    let (code, warnings) = check("");
    assert_eq!(code, Some(0), "{warnings}");
    assert_contains(&warnings, "agents: the users file has no user 220@example");
    assert!(!warnings.contains("no user 201"), "{warnings}");

    let (_, warnings) = check(r#", url = "http://127.0.0.1:9/user""#);
    assert!(!warnings.contains("has no user"), "{warnings}");
}

#[test]
fn command_line_finds_the_queue_and_changes_logins() {
    let centre = CallCentre::start();
    assert_eq!(
        centre.run("queues pause support 201@example.com"),
        "registered:201@example.com is paused in queue support of application helpdesk"
    );
    assert_contains(&centre.run("queues"), "support helpdesk 0 - - 0 0 1 0 0");
    let shown = centre.run_as(MONITOR, "queues show support").unwrap();
    assert_contains(&shown, "registered:201@example.com paused");

    let refused = centre.run_as(MONITOR, "queues login support 201@example.com");
    assert_contains(&refused.unwrap_err(), "read-only");
    centre.run("queues logout support 201@example.com");
    let shown: Value = centre.run("queues show support --json").parse().unwrap();
    assert_eq!(shown["agents"][0]["state"], "logged_out");
    assert_contains(&centre.run("queues"), "support helpdesk 0 - - 0 0 0 0 0");

    // Only a listed agent is shown after its logout.
    centre.run("queues login support 202@example.com");
    centre.run("queues logout support 202@example.com");
    assert!(!centre.run("queues show support").contains("202@"));

    centre.run("queues login support 900@example.com --app sales");
    for (line, error) in [
        ("show support", "helpdesk, sales each have"),
        ("login suport 201@example.com", "no queue \"suport\""),
        ("login q 201@example.com --app x", "no application \"x\""),
        ("login q 900@example.com --app helpdesk", "dial_to"),
        ("login support", "needs an agent"),
        ("pause q 220@example.com --app sales", "no such user"),
        ("remove support 201@example.com", "takes no agent"),
    ] {
        let refused = centre.run_as(OPERATOR, &format!("queues {line}"));
        assert_contains(&refused.unwrap_err(), error);
    }
    centre.run("queues remove support --app sales");
    assert_contains(&centre.run("queues show support"), "support helpdesk");
}

#[test]
fn waiting_caller_is_shown_until_an_agent_logs_in() {
    let centre = CallCentre::start();
    centre.run("queues pause support 201@example.com");
    let caller = new_phone();
    invite(&caller, centre.ready.sip[0], "500", AckRule::Same);

    let queue = centre.wait_until("/v1/queues/support", |queue| queue["size"] == 1);
    let key = queue["callers"][0]["call"].as_str().unwrap();
    centre.api(CRM, &format!("GET /v1/calls/{key}"), 200);
    assert_contains(&centre.run("queues show support"), &format!(" 1 {key} 0 "));
    let later = centre.api(CRM, "GET /v1/queues/support?skip=1", 200);
    assert_eq!(later["callers"], json!([]));
    centre.api(CRM, "DELETE /v1/queues/support", 409);

    assert_contains(&centre.run("status"), "no agent that could take");
    let sample = r#"callring_queue_callers{app="helpdesk",queue="support"} 1"#;
    assert_contains(&centre.metrics(), sample);

    let agent = format!("sip:bob@{}", centre.phone.local());
    centre.api(CRM, &login("support", &agent, "available"), 200);
    centre.wait_until("/v1/queues/support", |queue| {
        queue["totals"]["connected"] == 1 && queue["agent_counts"]["talking"] == 1
    });
}

#[test]
fn paced_call_is_queued_and_can_be_cancelled() {
    let centre = CallCentre::start();
    let callee = format!("sip:ann@{}", centre.phone.local());
    let originate = || {
        let body = json!({"from": "sip:100@example.com", "to": callee});
        let accepted = centre.api(CRM, &format!("POST /v1/calls {body}"), 202);
        format!("/v1/calls/{}", accepted["call"].as_str().unwrap())
    };
    let first = originate();
    centre.wait_until(&first, |call| call["status"] == "confirmed");
    let (second, third) = (originate(), originate());

    centre.wait_until(&second, |call| call["status"] == "queued");
    centre.wait_until("/v1/calls", |list| {
        let calls = list["calls"].as_array().unwrap().iter();
        calls.filter(|call| call["status"] == "queued").count() == 2
    });
    wait_for(|| {
        let listed = centre.run("queues");
        listed.contains("carrier 2 ").then_some(()).ok_or(listed)
    });
    assert_contains(&centre.metrics(), r#"peer_waiting_calls{peer="carrier"} 2"#);

    let listed = centre.run("calls --state queued");
    assert_eq!(listed.matches(" queued ").count(), 2, "{listed}");
    assert_eq!(centre.run("calls --state legless --json"), "[]");

    let parties = format!("sip:100@example.com -> {callee} ");
    let why = |path: &str| centre.run(&path.replace("/v1/calls/", "why "));
    assert_contains(&why(&first), &parties);
    assert_contains(&why(&second), &parties);
    assert_contains(&why(&second), "it is queued");

    centre.api(WALLBOARD, &format!("DELETE {second}"), 403);
    centre.api(SALES, &format!("DELETE {second}"), 404);
    centre.api(CRM, "DELETE /v1/calls/2", 400);
    centre.api(CRM, &format!("DELETE {second}"), 202);
    centre.api(CRM, &format!("DELETE {first}"), 202);
    // The trunk has one channel, so this shows that both earlier calls have ended.
    centre.wait_until(&third, |call| call["status"] == "confirmed");

    let ended = wait_for(|| {
        let text = why(&second);
        text.contains("ended the call")
            .then(|| text.clone())
            .ok_or(text)
    });
    assert_contains(&ended, &parties);
    assert_contains(&centre.run("why --to ann"), &second["/v1/calls/".len()..]);
}

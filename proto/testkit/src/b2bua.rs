//! A test fixture: one shard that runs `b2bua` without sockets, with a scripted caller and callee.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_apps::b2bua::B2bua;
use callring_apps::routing::{HeaderPolicy, Plan, Router, route_webhook};
use callring_proto::app::{Apps, Message, Method, Reply, Source, TaskOutcome, TaskRun};
use callring_proto::base::cdr::{AgedCdr, Cdr, CdrSink};
use callring_proto::base::peer::PeerReportMap;
use callring_proto::io::Input;

use crate::{
    ANSWER, CALLEE, CALLER, MS, OFFER, OTHER, Request, SECOND, Sent, URL, World, Zone, request,
    response, shard_config, udp_flow,
};

/// The test router. `ivr` has two targets, and `one` and `asked` have one; `asked` also calls the
/// routing webhook. `me` first loops back to this node, and `name` first tries an unknown host.
/// Other users get 404.
pub fn route(invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
    let uri = |host| format!("sip:ivr@{host}");
    let targets = match invite.request_uri() {
        "sip:ivr@192.0.2.1" => vec![uri(CALLEE), uri(OTHER)],
        "sip:one@192.0.2.1" | "sip:asked@192.0.2.1" => vec![uri(CALLEE)],
        "sip:me@192.0.2.1" => vec!["sip:me@192.0.2.1".to_owned(), uri(CALLEE)],
        "sip:name@192.0.2.1" => vec![
            "sip:somewhere.example".to_owned(),
            format!("{}?Subject=a", uri(OTHER)),
            uri(CALLEE),
        ],
        _ => return Err(Reply::new(404)),
    };

    Ok(Plan {
        targets,
        ring_timeout: SECOND * 20,
        webhook: (invite.request_uri() == "sip:asked@192.0.2.1")
            .then(|| route_webhook::task(URL, SECOND, invite, source.address, Some("carrier"))),
        header_policy: rules(),
        ..Plan::default()
    })
}

fn rules() -> HeaderPolicy {
    HeaderPolicy {
        pass: Vec::new(),
        drop: vec!["X-Secret*".to_owned(), "subject".to_owned()],
        add: vec![("X-Trunk".to_owned(), "seven".to_owned())],
    }
}

const ZONE: &str = "\
carrier.example A 192.0.2.20
carrier.example A 192.0.2.30
office.example A 192.0.2.9";

pub struct B2buaFixture {
    pub world: World,
    /// The tasks that the shard has started.
    pub tasks: Vec<TaskRun>,
    /// The latest peer reports that the shard sent to other members.
    pub peer_reports: PeerReportMap,
    /// The number of sent messages that earlier summaries have covered.
    summarised: usize,
}

impl Default for B2buaFixture {
    fn default() -> Self {
        Self::new()
    }
}

impl B2buaFixture {
    pub fn new() -> Self {
        Self::with(route)
    }

    pub fn with(router: impl Router) -> Self {
        Self::running(B2bua::new(router).into())
    }

    pub fn running(apps: Apps) -> Self {
        let mut world = World::standalone(vec![shard_config(apps)]).with_view();
        world.zone = Zone::new(ZONE);
        Self {
            world,
            tasks: Vec::new(),
            peer_reports: PeerReportMap::default(),
            summarised: 0,
        }
    }

    pub fn drain(&mut self) {
        self.world.drain(0);
        self.collect();
    }

    /// Moves the world's tasks and peer reports into the public fields.
    fn collect(&mut self) {
        let tasks = self.world.tasks.drain(..);
        self.tasks.extend(tasks.map(|(_, run)| run));
        if let Some(reports) = self.world.peer_reports.remove(&0) {
            self.peer_reports = reports;
        }
    }

    /// Advances time. Returns a summary of the messages sent since the last summary.
    pub fn advance(&mut self, span: Duration) -> String {
        self.world.advance(span);
        self.collect();

        let lines = self.world.sent[self.summarised..].iter().map(|sent| {
            let party = match sent.to.to_string().as_str() {
                CALLER => "caller",
                CALLEE => "callee",
                _ => "other",
            };
            format!("{} to {party}", sent.label())
        });
        self.summarised = self.world.sent.len();
        lines.collect::<Vec<_>>().join(", ")
    }

    /// Delivers peer reports from other members.
    pub fn receive_peer_reports(&mut self, reports: PeerReportMap) {
        self.world.input(0, Input::Peers(Arc::new(reports)));
        self.collect();
    }

    pub fn receive(&mut self, from: &str, bytes: Bytes) -> String {
        let flow = udp_flow(from);
        self.input(Input::Sip { flow, bytes })
    }

    /// Passes an input to the shard, and returns a summary of what it sent.
    pub fn input(&mut self, input: Input) -> String {
        self.world.input(0, input);
        self.advance(MS)
    }

    /// Sends a signal to the caller's call.
    pub fn signal(&mut self, json: &str) -> String {
        self.world.signal_call(0, self.world.key_of("c"), json);
        self.advance(MS)
    }

    /// Completes the latest task with `outcome`.
    pub fn complete_task(&mut self, outcome: TaskOutcome) -> String {
        let run = self.tasks.last().expect("a task was started").clone();
        self.world.task_done(&(0, run), outcome);
        self.advance(MS)
    }

    /// The caller's request to `ivr`, in its dialog if there is one.
    pub fn request(&self, method: &str, cseq: u32, extra: &str) -> Request {
        let branch = format!("{cseq}{}", if method == "ACK" { "ack" } else { "" });
        let is_initial = method == "CANCEL" && cseq <= 1;
        let tag = if is_initial {
            ""
        } else {
            self.world.tag_of("c")
        };

        let request = request(method, "c", cseq, &branch, extra);
        request.from("\"A\" <sip:a@192.0.2.9>").tag("a").to_tag(tag)
    }

    /// Sends a request from the caller to `ivr`. `extra` holds additional header lines.
    pub fn caller(&mut self, method: &str, cseq: u32, extra: &str, body: &str) -> String {
        self.caller_to("ivr", method, cseq, extra, body)
    }

    pub fn caller_to(
        &mut self,
        to: &str,
        method: &str,
        cseq: u32,
        extra: &str,
        body: &str,
    ) -> String {
        let uri = format!("sip:{to}@192.0.2.1");
        let request = self.request(method, cseq, extra).sdp(body);
        self.receive(CALLER, request.uri(&uri).to(&format!("<{uri}>")).bytes())
    }

    /// Sends the caller's initial INVITE and returns the one that the callee receives.
    pub fn dial(&mut self, extra: &str, body: &str) -> Message {
        self.caller("INVITE", 1, extra, body);
        self.last_request(CALLEE, &Method::Invite)
    }

    /// The local tag of the caller's dialog, or an empty string if there is none yet.
    pub fn tag_of_caller(&self) -> String {
        self.world.tag_of("c").to_owned()
    }

    /// All messages sent to `address`.
    pub fn sent_to(&self, address: &str) -> Vec<Message> {
        self.world
            .sent
            .iter()
            .filter(|sent| is_to(sent, address))
            .map(|sent| sent.message.clone())
            .collect()
    }

    /// The latest request with this method that was sent to `address`.
    pub fn last_request(&self, address: &str, method: &Method) -> Message {
        let fits = |sent: &&Sent| is_to(sent, address) && sent.label() == method.as_str();
        let found = self.world.sent.iter().rfind(fits);
        found.expect("the message was sent").message.clone()
    }

    /// Delivers a response to `request` from `address`.
    pub fn respond(&mut self, address: &str, request: &Message, status: u16, body: &str) -> String {
        let extra = format!("To-tag: b\nContact: <sip:b@{address}>\nX-Said: by the callee\n");
        self.receive(address, response(request, status, &extra, body))
    }

    /// Responds to the latest request with this method that was sent to `address`.
    pub fn reply(&mut self, address: &str, method: &Method, status: u16, body: &str) -> String {
        self.respond(address, &self.last_request(address, method), status, body)
    }

    /// Sends an in-dialog request from the callee.
    pub fn callee(&mut self, method: &str, cseq: u32, body: &str) -> String {
        self.receive(CALLEE, self.callee_request(method, cseq).sdp(body).bytes())
    }

    /// Like `callee`, with the remaining header lines and the body in `rest`.
    pub fn callee_raw(&mut self, method: &str, cseq: u32, rest: &str) -> String {
        let text = self.callee_request(method, cseq).head() + rest;
        self.receive(CALLEE, text.into())
    }

    /// Like `callee`, with additional header lines, which give the type of the body.
    pub fn callee_with(&mut self, method: &str, cseq: u32, extra: &str, body: &str) -> String {
        let rest = format!("{extra}Content-Length: {}\r\n\r\n{body}", body.len());
        self.callee_raw(method, cseq, &rest)
    }

    fn callee_request(&self, method: &str, cseq: u32) -> Request {
        let ack = self.last_request(CALLEE, &Method::Ack);
        Request::from_callee(CALLEE, &ack, method, cseq)
    }

    /// A fixture with an established call.
    pub fn answered() -> Self {
        Self::new().established()
    }

    /// Establishes a call in this fixture.
    pub fn established(mut self) -> Self {
        let invite = self.dial("", OFFER);
        let sent = self.respond(CALLEE, &invite, 200, ANSWER);
        assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
        assert_eq!(self.caller("ACK", 1, "", ""), "");
        self
    }

    /// Runs until the call has ended, and returns its CDR. The file sink must be enabled.
    pub fn cdr(&mut self) -> Cdr {
        self.advance(SECOND * 200);
        let run = self
            .tasks
            .iter()
            .rfind(|run| run.task.name == CdrSink::File.function());
        let payload = &run.expect("the call has ended").task.payload;
        let [aged]: [AgedCdr; 1] = serde_json::from_slice(payload).expect("one CDR");
        aged.cdr
    }

    /// Returns the CDR's status, reason and ending party, and asserts that the metrics agree.
    pub fn outcome(&mut self) -> String {
        let Cdr {
            status, outcome, ..
        } = self.cdr();
        let labels = format!("{} {}", outcome.reason.code(), outcome.ended_by.code());
        assert_eq!(
            self.world.summary(0).outcomes.calls_ended,
            [(labels.clone(), 1)]
        );
        format!("{status} {labels}")
    }

    pub fn last_sent(&self) -> &Message {
        self.world.last()
    }

    /// Runs all timers and asserts that no call state remains.
    pub fn is_empty(&mut self) {
        self.advance(SECOND * 80);
        let residue = self.world.shards(0)[0].table_sizes();
        assert_eq!((residue.calls, residue.setups), (0, 0));
    }
}

fn is_to(sent: &Sent, address: &str) -> bool {
    address.parse() == Ok(sent.to)
}

/// Sends an INVITE for `user`, with `name` as its Call-ID, tag and branch.
pub fn invite_to(fixture: &mut B2buaFixture, user: &str, name: &str) -> String {
    let invite = request("INVITE", name, 1, name, "").tag(name).sdp(OFFER);
    fixture.receive(CALLER, invite.uri(&format!("sip:{user}@192.0.2.1")).bytes())
}

//! A call centre in memory: three nodes with a webhook application, its callers and its agents.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::remote::Remote;
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EventDelivery,
};
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::{Apps, Message, Method, PeerRules};
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::queues::{
    AgentState, CallerSelection, QueueDetail, QueueName, Request, Response, Status,
};
use callring_testkit::{ANSWER, CALLER, OFFER, Sent, World, request, response};
use serde_json::{Value, json};

use crate::remote::fixture::settings;
use crate::remote::validator::validation_errors;

const STEP: Duration = Duration::from_millis(10);
/// The address of the peer `trunk`.
pub(super) const TRUNK: &str = "192.0.2.50";

pub(super) fn agent(number: u16) -> String {
    format!("sip:agent{number}@192.0.2.20:{}", 6000 + number)
}

pub(super) fn queue(name: &str) -> QueueName {
    QueueName {
        app: "menu".to_owned(),
        name: name.to_owned(),
    }
}

pub(super) struct Centre {
    pub(super) world: World,
    /// The events that the application has responded to, each once.
    pub(super) events: Vec<Value>,
    pub(super) is_app_down: bool,
    /// The Call-ID of a dialog whose endpoint responds with 481.
    pub(super) forgets: Option<String>,
    /// The initial INVITEs that have not been taken by [`Self::ringing`], each once.
    invites: Vec<Sent>,
    seen: usize,
}

impl Centre {
    pub(super) fn new() -> Self {
        Self::with_trunk(PeerRules::default())
    }

    pub(super) fn with_trunk(rules: PeerRules) -> Self {
        let trunk = Peer {
            rules: PeerRules {
                name: "trunk".to_owned(),
                ..rules
            },
            sources: vec![format!("{TRUNK}/32").parse().unwrap()],
            ..Peer::default()
        };
        let plan = Arc::new(DialPlan::new(RoutingConfig {
            peers: vec![trunk],
            ..RoutingConfig::default()
        }));
        let apps = |_| Apps::from(Remote::new(settings(false), plan.clone()));
        Self {
            world: World::with_apps(3, apps),
            events: Vec::new(),
            is_app_down: false,
            forgets: None,
            invites: Vec::new(),
            seen: 0,
        }
    }

    fn any_node(&self) -> usize {
        self.world.live()[0]
    }

    /// Lets time pass. The application runs the commands in a caller's header field or in a signal,
    /// and the endpoints accept every request within a dialog.
    pub(super) fn pass_ms(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(10) {
            self.world.advance(STEP);
            if !self.is_app_down {
                self.run_application();
            }
            self.run_endpoints();
        }
    }

    fn run_application(&mut self) {
        for task in std::mem::take(&mut self.world.tasks) {
            if task.1.task.name != DELIVER_EVENT {
                self.world.task_done(&task, Ok(Vec::new().into()));
                continue;
            }

            let delivery: EventDelivery = postcard::from_bytes(&task.1.task.payload).unwrap();
            let mut event: Value = serde_json::from_str(&delivery.body).unwrap();
            event["try"] = 0.into();
            assert!(event["refused"].is_null(), "{event}");
            let commands = match event["event"].as_str() {
                Some("incoming") => {
                    serde_json::from_str(event["headers"]["x-do"].as_str().unwrap()).unwrap()
                }
                Some("signal") => event["body"].clone(),
                _ => json!([]),
            };

            let result = DeliveryResult {
                tries: 1,
                clock_ms: 1_000_000,
                outcome: DeliveryOutcome::Answered(json!({"do": commands}).to_string()),
            };
            let result = postcard::to_vec(&result).unwrap();
            self.world.task_done(&task, Ok(result.into()));
            if !self
                .events
                .iter()
                .rev()
                .take(50)
                .any(|known| known["id"] == event["id"])
            {
                self.events.push(event);
            }
        }
    }

    fn run_endpoints(&mut self) {
        let new = self.world.sent[self.seen..].to_vec();
        self.seen = self.world.sent.len();
        for sent in new {
            let message = &sent.message;
            let is_initial = *message.method() == Method::Invite && message.to_tag().is_none();
            match (message.status(), message.method()) {
                (None, _) if is_initial => {
                    let is_known = |other: &&Sent| other.message.call_id() == message.call_id();
                    if self.world.sent.iter().filter(is_known).count() == 1 {
                        self.invites.push(sent);
                    }
                }
                (None, Method::Ack) => {}
                (None, Method::Cancel) => {
                    self.respond(&sent, 200);
                    let is_invite = |other: &&Sent| other.message.call_id() == message.call_id();
                    let invite = self.world.sent.iter().find(is_invite).unwrap().clone();
                    self.respond(&invite, 487);
                }
                (None, _) if self.forgets.as_deref() == Some(message.call_id()) => {
                    self.respond(&sent, 481);
                }
                (None, _) => self.respond(&sent, 200),
                (Some(200), Method::Invite) => self.in_dialog(message, "ACK", 1),
                (Some(_), _) => {}
            }
        }
    }

    /// Responds to a request as the endpoint that has received it.
    pub(super) fn respond(&mut self, sent: &Sent, status: u16) {
        let request = &sent.message;
        let has_answer = status == 200 && !request.sdp().is_empty();
        let mut extra = format!("Contact: <{}>\n", request.request_uri());
        if request.to_tag().is_none() {
            extra += "To-tag: b\n";
        }
        let bytes = response(
            request,
            status,
            &extra,
            if has_answer { ANSWER } else { "" },
        );
        let node = Some(sent.node).filter(|node| self.world.live().contains(node));
        let node = node.unwrap_or(self.any_node());
        self.world.packet_from(&sent.to.to_string(), node, bytes);
    }

    fn in_dialog(&mut self, answer: &Message, method: &str, cseq: u32) {
        let name = answer.call_id();
        let request = request(method, name, cseq, &format!("{name}{method}"), "")
            .from(&format!("<sip:{name}@192.0.2.9>"))
            .to_tag(answer.to_tag().unwrap());
        self.world
            .packet_from(CALLER, self.any_node(), request.bytes());
    }

    /// Starts the call `name` at a node. The application responds to it with `commands`.
    pub(super) fn invite(&mut self, name: &str, node: usize, commands: &Value) {
        let invite = request("INVITE", name, 1, name, &format!("X-Do: {commands}\n"))
            .from(&format!("<sip:{name}@192.0.2.9>"))
            .sdp(OFFER);
        self.world.packet_from(CALLER, node, invite.bytes());
    }

    /// Puts a caller into the queue `support`, with these further arguments of `enqueue`.
    pub(super) fn enqueue(&mut self, name: &str, node: usize, mut arguments: Value) {
        if arguments["name"].is_null() {
            arguments["name"] = "support".into();
        }
        self.invite(name, node, &json!([{"enqueue": arguments}]));
        self.pass_ms(150);
    }

    pub(super) fn command(&mut self, name: &str, commands: &Value) {
        let key = self.world.key_of(name);
        self.world
            .signal_call(self.any_node(), key, &commands.to_string());
        self.pass_ms(150);
    }

    pub(super) fn hang_up(&mut self, name: &str) {
        let is_answer =
            |sent: &&Sent| sent.message.call_id() == name && sent.label() == "200 INVITE";
        let answer = self
            .world
            .sent
            .iter()
            .find(is_answer)
            .unwrap()
            .message
            .clone();
        self.in_dialog(&answer, "BYE", 2);
        self.pass_ms(150);
    }

    /// Ends a dialog that began with `invite`, as the endpoint that has received that.
    pub(super) fn callee_hangs_up(&mut self, invite: &Sent) {
        let address = invite.to.to_string();
        let bye = callring_testkit::Request::from_callee(&address, &invite.message, "BYE", 1);
        self.world
            .packet_from(&address, self.any_node(), bye.bytes());
        self.pass_ms(150);
    }

    /// Returns the INVITEs that have arrived since the last call, without responding to them.
    pub(super) fn take_invites(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.invites)
    }

    /// Like [`Self::take_invites`], and responds to each with 180.
    pub(super) fn ringing(&mut self) -> Vec<Sent> {
        let invites = self.take_invites();
        for invite in &invites {
            self.respond(invite, 180);
        }
        invites
    }

    /// Asserts that exactly this agent has begun to ring, for this caller.
    #[track_caller]
    pub(super) fn expect_ring(&mut self, number: u16, caller: &str) -> Sent {
        let mut invites = self.ringing();
        let describe = |invite: &Sent| {
            let from = invite.message.header_named("From").unwrap();
            let user = from.split([':', '@']).nth(1).unwrap();
            (invite.message.request_uri().to_owned(), user.to_owned())
        };
        let found = Vec::from_iter(invites.iter().map(describe));
        assert_eq!(found, [(agent(number), caller.to_owned())]);
        invites.remove(0)
    }

    pub(super) fn finish(&mut self, invite: &Sent, status: u16) {
        self.respond(invite, status);
        self.pass_ms(150);
    }

    /// Returns whether the dialog with this Call-ID has been sent this request.
    pub(super) fn has_sent(&self, call_id: &str, method: &str) -> bool {
        let mut sent = self.world.sent.iter();
        sent.any(|sent| sent.message.call_id() == call_id && sent.label() == method)
    }

    pub(super) fn control(&mut self, request: ControlRequest) -> ControlResponse {
        self.world.answers.clear();
        self.world.ask(self.any_node(), request);
        while self.world.answers.is_empty() {
            self.pass_ms(10);
        }
        self.world.answers.pop_back().unwrap()
    }

    pub(super) fn request(&mut self, request: Request) -> Response {
        match self.control(ControlRequest::Queues(request)) {
            ControlResponse::Queues(response) => response,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn show(&mut self, name: &str) -> QueueDetail {
        let all = CallerSelection::Range {
            skip: 0,
            limit: usize::MAX,
        };
        match self.request(Request::Show(queue(name), all)) {
            Ok(Status::Queue(detail)) => detail,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn agent_states(&mut self) -> Vec<AgentState> {
        let agents = self.show("support").agents;
        agents.into_iter().map(|agent| agent.state).collect()
    }

    /// Returns a caller's events after `incoming`, each with its most telling field. Checks them
    /// against the schema.
    pub(super) fn story(&self, name: &str) -> Vec<String> {
        let key = self.world.key_of(name).to_string();
        let events = self.events.iter().filter(|event| event["call"] == key);
        let events = Vec::from_iter(events.cloned());
        let faults = validation_errors("event", &events);
        assert!(faults.iter().all(Option::is_none), "{faults:?}");

        let describe = |event: &Value| {
            let kind = event["event"].as_str().unwrap();
            let detail = ["position", "why", "status", "leg"].map(|field| &event[field]);
            match detail.into_iter().find(|value| !value.is_null()) {
                Some(detail) => format!("{kind} {}", detail.to_string().trim_matches('"')),
                None => kind.to_owned(),
            }
        };
        let events = events
            .iter()
            .skip(1)
            .filter(|event| event["event"] != "signal");
        events.map(describe).collect()
    }

    pub(super) fn last_event(&self, kind: &str) -> &Value {
        let mut events = self.events.iter();
        events.rfind(|event| event["event"] == kind).unwrap()
    }
}

//! A call to a trunk, under every combination of transport, source address, fault and state.
//!
//! A host fails without closing its connections. The trunk writes into such a connection in vain,
//! and learns of its end only if the source address has moved to another host, which resets it.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::time::Instant;
use callring_proto::sip::Method;
use callring_testkit::{ANSWER, CALLER, MS, Request, SECOND, Sent, VIRTUAL_IP, request, response};

use super::{Site, TRANSPORTS, TRUNK, own_ip, source, trunk_uri, via_ip};

const STEP: Duration = Duration::from_millis(20);
const RETRANSMISSION_INTERVAL: Duration = Duration::from_millis(500);
/// The member that owns the call until it fails.
const OWNER: usize = 0;

/// The source address of the first INVITE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceAddress {
    /// The virtual IP gets its first holder only after the INVITE.
    Own,
    Virtual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Owner,
    Holder,
    OwnerThatIsHolder,
    /// The owner, which may have the connection, hands the call over before it fails.
    FormerOwner,
    /// The address moves although its holder keeps running.
    Move,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallState {
    InviteSent,
    Ringing,
    AnswerInFlight,
    Established,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    CallerHangsUp,
    CalleeHangsUp,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    transport: Transport,
    source: SourceAddress,
    fault: Fault,
    state: CallState,
    ending: Ending,
}

/// The trunk's side of one INVITE.
struct TrunkCall {
    invite: Sent,
    /// The latest request of the dialog, whose path the trunk uses for its own.
    latest: Sent,
    /// The status of the latest response to the INVITE, or 0.
    status: u16,
    is_acknowledged: bool,
    has_ended: bool,
    /// When the 200 is retransmitted.
    retransmit_at: Instant,
}

/// The caller and the trunk around a site.
struct Endpoints {
    site: Site,
    case: Case,
    /// The number of sent messages that the endpoints have handled.
    handled: usize,
    /// How far the trunk lets its INVITEs progress: 0, 180 or 200.
    target_status: u16,
    calls: Vec<TrunkCall>,
    /// The requests whose connections the trunk knows to be closed.
    reset: Vec<Sent>,
    caller_has_answer: bool,
    caller_has_bye: bool,
}

impl Endpoints {
    fn run(&mut self, span: Duration) {
        let until = self.site.world.now + span;
        while self.site.world.now < until {
            self.site.world.advance(STEP);
            while let Some(sent) = self.site.world.sent.get(self.handled).cloned() {
                self.handled += 1;
                if sent.to.to_string() == CALLER {
                    self.on_caller_message(&sent);
                } else if sent.message.is_request() && self.site.can_leave(&sent) {
                    self.on_trunk_request(&sent);
                }
            }
            (0..self.calls.len()).for_each(|index| self.progress(index));
        }
    }

    fn on_caller_message(&mut self, sent: &Sent) {
        let message = &sent.message;
        if message.is_request() {
            self.caller_has_bye |= *message.method() == Method::Bye;
            if *message.method() != Method::Ack {
                let body = if message.body().is_empty() {
                    ""
                } else {
                    ANSWER
                };
                let ok = response(message, 200, "", body);
                self.site.send(CALLER, Transport::Udp, via_ip(message), ok);
            }
        } else if sent.label() == "200 INVITE" {
            self.caller_has_answer = true;
            self.caller_sends("ACK", 1);
        }
    }

    /// Sends a request in the caller's dialog. The caller has an outbound proxy, which finds a
    /// running member.
    fn caller_sends(&mut self, method: &str, cseq: u32) {
        let tag = self.site.world.tag_of("c");
        let request = request(method, "c", cseq, method, "").to_tag(tag);
        let to = own_ip(self.site.world.live()[0]);
        self.site.send(CALLER, Transport::Udp, to, request.bytes());
    }

    fn on_trunk_request(&mut self, sent: &Sent) {
        let message = &sent.message;
        let is_same = |call: &TrunkCall| call.invite.message.call_id() == message.call_id();
        let Some(index) = self.calls.iter().position(is_same) else {
            if *message.method() == Method::Invite {
                self.calls.push(TrunkCall {
                    invite: sent.clone(),
                    latest: sent.clone(),
                    status: 0,
                    is_acknowledged: false,
                    has_ended: false,
                    retransmit_at: Instant::START,
                });
            }
            return;
        };

        let call = &mut self.calls[index];
        match message.method() {
            Method::Invite if message.to_tag().is_none() => self.repeat_response(index),
            Method::Ack => call.is_acknowledged = true,
            Method::Cancel => {
                let is_in_time = call.status < 200;
                self.respond(sent, 200);
                if is_in_time {
                    self.calls[index].status = 487;
                    self.calls[index].has_ended = true;
                    self.repeat_response(index);
                }
            }
            _ if call.has_ended => self.respond(sent, 481),
            method => {
                call.has_ended = *method == Method::Bye;
                call.latest = sent.clone();
                self.respond(sent, 200);
            }
        }
    }

    /// Lets an INVITE progress, and retransmits its 200 until that is acknowledged.
    fn progress(&mut self, index: usize) {
        let now = self.site.world.now;
        let call = &mut self.calls[index];
        let is_due = call.status == 200 && !call.is_acknowledged && call.retransmit_at <= now;
        if !call.has_ended && (call.status < self.target_status || is_due) {
            call.status = self.target_status;
            call.retransmit_at = now + RETRANSMISSION_INTERVAL;
            self.repeat_response(index);
        }
    }

    fn repeat_response(&mut self, index: usize) {
        let TrunkCall { invite, status, .. } = &self.calls[index];
        if *status != 0 {
            self.respond(&invite.clone(), *status);
        }
    }

    fn respond(&mut self, to: &Sent, status: u16) {
        let transport = self.case.transport.uri_name();
        let extra = format!(
            "To-tag: b\nContact: <sip:b@{TRUNK};transport={transport}>\n\
             Allow: INVITE, ACK, BYE, CANCEL, UPDATE\n"
        );
        let has_answer = status == 200 && !to.message.body().is_empty();
        let body = if has_answer { ANSWER } else { "" };
        let bytes = response(&to.message, status, &extra, body);
        self.trunk_sends(to, via_ip(&to.message), bytes);
    }

    /// Sends a message on the path of `path`, or to `fallback` if that connection has been reset.
    fn trunk_sends(&mut self, path: &Sent, fallback: IpAddr, bytes: Bytes) {
        if self.reset.iter().any(|reset| reset.conn == path.conn) {
            return self.site.send(TRUNK, self.case.transport, fallback, bytes);
        }

        let receiver = self.site.member_at(source(path));
        if path.conn.is_some() && receiver.is_some_and(|node| node != path.node) {
            self.reset.push(path.clone());
        }
        self.site.send_back(path, bytes);
    }

    /// Returns the trunk's call that is established.
    fn established(&self) -> Result<usize, String> {
        let is_up =
            |call: &TrunkCall| call.status == 200 && call.is_acknowledged && !call.has_ended;
        let up = Vec::from_iter((0..self.calls.len()).filter(|index| is_up(&self.calls[*index])));
        match up[..] {
            [index] if self.caller_has_answer && !self.caller_has_bye => Ok(index),
            _ => Err(format!("{} dialogs are up at the trunk", up.len())),
        }
    }

    /// Injects the fault, and moves the address 300 ms later if it must move.
    fn fail(&mut self) {
        let fault = self.case.fault;
        if fault == Fault::FormerOwner {
            self.site.world.set_draining(OWNER, true);
            self.site.world.advance(SECOND / 4);
        }

        let holder = self.site.holder.expect("a holder");
        let failed = match fault {
            Fault::Move => None,
            Fault::Holder => Some(holder),
            Fault::Owner | Fault::OwnerThatIsHolder | Fault::FormerOwner => Some(OWNER),
        };
        if let Some(node) = failed {
            self.site.world.kill(node);
            self.site.world.lose(node);
        }
        if self.case.state == CallState::AnswerInFlight {
            self.target_status = 200;
        }

        if fault != Fault::Move {
            self.run(300 * MS);
        }
        if failed.is_none_or(|node| node == holder) {
            self.site.move_to(Some(1));
        }

        self.target_status = self.target_status.max(180);
        self.run(5 * SECOND);
        if let Some(node) = failed {
            self.site.world.declare_down(node);
        }
    }

    fn hang_up(&mut self, index: usize) -> Result<(), String> {
        if self.case.ending == Ending::CallerHangsUp {
            self.caller_sends("BYE", 2);
            self.run(SECOND);
            let has_bye = self.calls[index].has_ended;
            return has_bye.then_some(()).ok_or("the trunk gets no BYE".into());
        }

        // The trunk sends its BYE only once.
        let call = &mut self.calls[index];
        call.has_ended = true;
        let latest = call.latest.clone();
        let contact = latest.message.contact().and_then(|it| it.uri.host.ip());
        let dialog = call.invite.message.clone();
        let bye = Request::from_callee(TRUNK, &dialog, "BYE", 1).tag("b");
        self.trunk_sends(&latest, contact.expect("a Contact"), bye.bytes());
        self.run(SECOND);
        let has_bye = self.caller_has_bye;
        has_bye.then_some(()).ok_or("the caller gets no BYE".into())
    }
}

fn play(case: Case) -> Result<(), String> {
    let holder = Some(if case.fault == Fault::OwnerThatIsHolder {
        OWNER
    } else {
        2
    });
    let is_virtual = case.source == SourceAddress::Virtual;
    let mut endpoints = Endpoints {
        site: Site::new(holder.filter(|_| is_virtual)),
        case,
        handled: 0,
        target_status: match case.state {
            CallState::InviteSent => 0,
            CallState::Ringing | CallState::AnswerInFlight => 180,
            CallState::Established => 200,
        },
        calls: Vec::new(),
        reset: Vec::new(),
        caller_has_answer: false,
        caller_has_bye: false,
    };

    endpoints
        .site
        .call(own_ip(OWNER), &trunk_uri(case.transport));
    endpoints.run(300 * MS);
    let expected = if is_virtual {
        VIRTUAL_IP
    } else {
        own_ip(OWNER)
    };
    assert_eq!(source(&endpoints.calls[0].invite), expected, "{case:?}");
    endpoints.site.move_to(holder);

    endpoints.fail();
    endpoints.target_status = 200;
    endpoints.run(5 * SECOND);

    let index = endpoints.established()?;
    let keeps_leg = is_virtual || case.state == CallState::Established;
    if keeps_leg && endpoints.calls.len() > 1 {
        return Err("the callee is called twice".into());
    }
    let is_ringing = |call: &TrunkCall| call.status < 200;
    if endpoints.calls.iter().any(is_ringing) {
        return Err("an abandoned INVITE still rings".into());
    }
    endpoints.hang_up(index)
}

fn check(transport: Transport) {
    use CallState::{AnswerInFlight, Established, InviteSent, Ringing};
    use Fault::{FormerOwner, Holder, Move, Owner, OwnerThatIsHolder};

    let mut failures = Vec::new();
    for source in [SourceAddress::Own, SourceAddress::Virtual] {
        for fault in [Owner, Holder, OwnerThatIsHolder, FormerOwner, Move] {
            for state in [InviteSent, Ringing, AnswerInFlight, Established] {
                for ending in [Ending::CallerHangsUp, Ending::CalleeHangsUp] {
                    let case = Case {
                        transport,
                        source,
                        fault,
                        state,
                        ending,
                    };
                    failures.extend(play(case).err().map(|error| format!("{case:?}: {error}")));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn call_to_a_trunk_survives_every_fault() {
    TRANSPORTS.into_iter().for_each(check);
}

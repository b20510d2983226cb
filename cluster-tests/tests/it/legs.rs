//! Tests that both legs of a B2BUA call continue when the owner is killed or leaves at any stage.
//! Five nodes keep two copies, and scripted user agents send successive requests to different
//! nodes.

use std::time::Duration;

use callring_proto::sip::{HeaderName, Message, ResponseBuilder};
use cluster_tests::manual_ua::{ManualUa, sdp, summary, with_sdp};
use cluster_tests::test_cluster::{B2BUA, NodeSpec, StopMode, TestCluster};

use super::subscriptions::{expect_notify, subscribe};

const T1: Duration = Duration::from_millis(500);
const SOON: Duration = Duration::from_secs(5);
/// Long enough for failure detection and adoption of the calls.
const DOWN: Duration = Duration::from_secs(20);

/// One side of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Party {
    Caller,
    Callee,
}

/// A cluster with one B2BUA call between two scripted user agents.
struct BridgedCall {
    cluster: TestCluster,
    caller: ManualUa,
    callee: ManualUa,
    /// The cluster's tag on the caller's leg.
    tag: String,
    /// The initial INVITE as the callee received it.
    invite: Message,
    /// The last CSeq that the caller and the callee have sent, and below, have received.
    sent_cseq: [u32; 2],
    received_cseq: [u32; 2],
    /// The node that the next request goes to.
    next: usize,
}

impl BridgedCall {
    /// Sets up a call that is ringing at the callee.
    fn ringing() -> Self {
        Self::offering(&sdp(4000))
    }

    /// Sets up a ringing call whose INVITE carries `offer`, or no SDP if that is empty.
    fn offering(offer: &str) -> Self {
        let (mut caller, mut callee) = (ManualUa::new(), ManualUa::new());
        let target = callee.local();
        let app = format!(
            "{B2BUA}[[route]]\nto = [\"sip:b@{target}\"]\n\
             [[route]]\nmatch = {{ method = \"SUBSCRIBE\" }}\napp = \"answer\"\n"
        );
        let cluster = TestCluster::start(NodeSpec::local(2).cluster_scope().app(app).times(5));
        let mut invite = caller.request("INVITE", "talk", 1, "i", "");
        if !offer.is_empty() {
            invite = with_sdp(&invite, offer);
        }
        caller.send(cluster.sip(0), &invite);
        callee.expect("INVITE", SOON);
        let invite = callee.respond("INVITE", 180, "");
        caller.expect("180 INVITE", SOON);
        let tag = caller.tags().remove(0);
        let received_cseq = [0, invite.cseq_number()];
        Self {
            cluster,
            caller,
            callee,
            tag,
            invite,
            sent_cseq: [1, 0],
            received_cseq,
            next: 1,
        }
    }

    /// Sends the callee's 200 via `node` and completes the handshake on both legs.
    fn answer_via(&mut self, node: usize) {
        let contact = format!("<sip:manual@{}>", self.callee.local());
        let ok = ResponseBuilder::new(&self.invite, 200)
            .to_tag("manual")
            .contact(contact.as_str())
            .body("application/sdp", sdp(6000).as_bytes().to_vec());
        let ok = ok.build().expect("a response");
        let ok = String::from_utf8_lossy(&ok).into_owned();
        let offered = self.invite.body().is_empty();
        let received = (0..20).any(|_| {
            self.callee.send(self.cluster.sip(node), &ok);
            let acked = |message: &Message| summary(message) == "ACK";
            let received = |message: &Message| summary(message) == "200 INVITE";
            if offered {
                self.caller.listen(T1, received)
            } else {
                self.callee.listen(T1, acked)
            }
        });
        assert!(received, "the 200 is not relayed");
        self.caller.expect("200 INVITE", SOON);
        assert_eq!(self.caller.tags(), [self.tag.as_str()], "one dialog");
        let mut ack = self.caller.request("ACK", "talk", 1, "a", &self.tag);
        if offered {
            // The caller's ACK carries the SDP answer, so the callee's ACK must wait for it.
            assert_eq!(self.callee.count("ACK"), 0);
            ack = with_sdp(&ack, &sdp(4000));
        }
        self.caller.send(self.cluster.sip(node), &ack);
        self.callee.expect("ACK", SOON);
        if offered {
            let (_, ack) = self.callee.latest("ACK");
            assert_eq!(ack.body(), sdp(4000).as_bytes());
        }
    }

    fn answered() -> Self {
        let mut call = Self::ringing();
        call.answer_via(0);
        call
    }

    /// Returns the next live node, round-robin.
    fn node(&mut self) -> usize {
        let live = self.cluster.running();
        self.next += 1;
        live[self.next % live.len()]
    }

    fn text(&self, party: Party, method: &str, number: u32, branch: &str) -> String {
        if party == Party::Caller {
            let ua = &self.caller;
            return ua.request(method, "talk", number, branch, &self.tag);
        }
        let field = |name| self.invite.header(name).expect("the header");
        let (from, to) = (field(HeaderName::To), field(HeaderName::From));
        let (me, call_id) = (self.callee.local(), self.invite.call_id());
        format!(
            "{method} sip:b2bua@127.0.0.1 SIP/2.0\r\n\
             Via: SIP/2.0/UDP {me};branch=z9hG4bK{branch};rport\r\n\
             From: {from};tag=manual\r\nTo: {to}\r\nCall-ID: {call_id}\r\n\
             CSeq: {number} {method}\r\nMax-Forwards: 70\r\nContact: <sip:manual@{me}>\r\n\
             Content-Length: 0\r\n\r\n"
        )
    }

    /// Sends an in-dialog request from one party via any node, and responds 200 from the other.
    fn request(&mut self, party: Party, method: &str) {
        let me = usize::from(party == Party::Callee);
        self.sent_cseq[me] += 1;
        let number = self.sent_cseq[me];
        let mut text = self.text(party, method, number, &format!("{method}{number}"));
        let body = if method == "INVITE" {
            sdp(7000 + u16::try_from(number).expect("a few requests"))
        } else {
            String::new()
        };
        if !body.is_empty() {
            text = with_sdp(&text, &body);
        }
        self.caller.received.clear();
        self.callee.received.clear();
        let mut arrived = false;
        for _ in 0..20 {
            let node = self.node();
            let node = self.cluster.sip(node);
            let (sender, other) = self.sender_and_receiver(party);
            sender.send(node, &text);
            arrived = other.listen(T1, |one| summary(one) == method);
            if arrived {
                break;
            }
        }
        assert!(arrived, "{party:?}'s {method} {number} does not arrive");
        let (sender, other) = self.sender_and_receiver(party);
        let request = other.respond(method, 200, &body);
        sender.expect(&format!("200 {method}"), SOON);
        // The request must be in the receiver's dialog and have a higher CSeq.
        self.assert_in_dialog(&request, party);
        if method == "INVITE" {
            let ack = self.text(party, "ACK", number, &format!("ack{number}"));
            let node = self.node();
            let node = self.cluster.sip(node);
            let (sender, other) = self.sender_and_receiver(party);
            sender.send(node, &ack);
            other.expect("ACK", SOON);
        }
    }

    fn sender_and_receiver(&mut self, sender: Party) -> (&mut ManualUa, &mut ManualUa) {
        match sender {
            Party::Caller => (&mut self.caller, &mut self.callee),
            Party::Callee => (&mut self.callee, &mut self.caller),
        }
    }

    fn assert_in_dialog(&mut self, request: &Message, by: Party) {
        let other = usize::from(by == Party::Caller);
        let number = request.cseq_number();
        assert!(number > self.received_cseq[other], "{request:?}");
        self.received_cseq[other] = number;
        let tags = (request.from_tag(), request.to_tag());
        let expected = match by {
            Party::Caller => (self.invite.from_tag(), Some("manual")),
            Party::Callee => (Some(self.tag.as_str()), Some("ftalk")),
        };
        assert_eq!(tags, expected);
    }

    /// Checks that no node keeps state for the call and that the captured traffic is valid.
    fn finish(self) {
        self.cluster.wait_idle(SOON);
        for ua in [&self.caller, &self.callee] {
            self.cluster.check_wire(&ua.capture());
        }
        self.cluster.finish();
    }
}

#[test]
fn any_node_accepts_requests_on_either_leg() {
    let mut call = BridgedCall::answered();
    for party in [Party::Caller, Party::Callee, Party::Caller, Party::Callee] {
        call.request(party, "INVITE");
        call.request(party, "INFO");
    }
    call.request(Party::Callee, "BYE");
    call.finish();
}

#[test]
fn subscription_and_cluster_reinvite_coexist_with_endpoint_reinvites() {
    let mut call = BridgedCall::answered();
    let key = call.cluster.calls().remove(0).key;
    call.callee.received.clear();
    call.caller.received.clear();
    let node = call.node();
    // The signal arrives immediately after the ACK.
    call.cluster.admin(node).signal(&key, r#"{"reinvite":{}}"#);
    for (ua, side) in [&mut call.callee, &mut call.caller].into_iter().zip([1, 0]) {
        ua.expect("INVITE", SOON);
        let invite = ua.respond("INVITE", 200, &sdp(9000));
        call.received_cseq[side] = invite.cseq_number();
    }
    call.callee.expect("ACK", SOON);
    call.caller.expect("ACK", SOON);
    let mut watcher = ManualUa::new();
    let node = call.node();
    watcher.send(call.cluster.sip(node), &subscribe(&watcher, 1, "", 600));
    let notify = expect_notify(&mut watcher, "Messages-Waiting: no");
    for party in [Party::Callee, Party::Callee, Party::Caller] {
        call.request(party, "INVITE");
    }
    let tag = notify.from_tag().expect("a From tag");
    watcher.received.clear();
    let node = call.node();
    watcher.send(call.cluster.sip(node), &subscribe(&watcher, 2, tag, 0));
    expect_notify(&mut watcher, "Messages-Waiting: no");
    call.request(Party::Caller, "BYE");
    call.cluster.check_wire(&watcher.capture());
    call.finish();
}

#[test]
fn delayed_offer_completes_after_owner_loss_while_ringing() {
    for how in [StopMode::Killed, StopMode::Leaves] {
        let mut call = BridgedCall::offering("");
        call.cluster.stop_owner(how);
        let node = call.node();
        call.answer_via(node);
        call.request(Party::Callee, "INVITE");
        call.request(Party::Caller, "BYE");
        call.finish();
    }
}

#[test]
fn both_dialogs_continue_after_owner_loss() {
    for how in [StopMode::Killed, StopMode::Leaves] {
        let mut call = BridgedCall::answered();
        call.request(Party::Caller, "INFO");
        call.cluster.stop_owner(how);
        for party in [Party::Callee, Party::Caller] {
            call.request(party, "INFO");
            call.request(party, "INVITE");
        }
        call.request(Party::Caller, "BYE");
        call.finish();
    }
}

#[test]
fn a_survivor_ends_both_legs() {
    for how in [StopMode::Killed, StopMode::Leaves] {
        let mut call = BridgedCall::answered();
        call.cluster.stop_owner(how);
        call.request(Party::Callee, "INFO");
        call.caller.received.clear();
        let key = call.cluster.calls().remove(0).key;
        let node = call.node();
        call.cluster.admin(node).hang_up(&key);
        for ua in [&mut call.caller, &mut call.callee] {
            ua.expect("BYE", SOON);
            ua.respond("BYE", 200, "");
        }
        call.finish();
    }
}

#[test]
fn call_survives_loss_of_owner_and_then_successor() {
    for how in [StopMode::Killed, StopMode::Leaves] {
        let mut call = BridgedCall::ringing();
        call.cluster.stop_owner(how);
        let node = call.node();
        call.answer_via(node);
        call.request(Party::Caller, "INVITE");
        // The successor fails after the 180 to a re-INVITE.
        call.sent_cseq[0] += 1;
        let number = call.sent_cseq[0];
        let text = call.text(Party::Caller, "INVITE", number, "twice");
        let text = with_sdp(&text, &sdp(8000));
        let node = call.node();
        call.callee.received.clear();
        call.caller.send(call.cluster.sip(node), &text);
        call.callee.expect("INVITE", SOON);
        call.callee.respond("INVITE", 180, "");
        call.cluster.stop_owner(how);
        call.callee.received.clear();
        call.caller.received.clear();
        let node = call.node();
        call.caller.send(call.cluster.sip(node), &text);
        // SIP.md S4: the caller gets 491 and retries by itself, while the new owner resynchronises
        // with the callee.
        call.caller.expect("491 INVITE", DOWN);
        let ack = call.text(Party::Caller, "ACK", number, "twice");
        call.caller.send(call.cluster.sip(node), &ack);
        call.callee.expect("INVITE", DOWN);
        let settled = call.callee.respond("INVITE", 200, &sdp(8000));
        call.received_cseq[1] = settled.cseq_number();
        call.callee.expect("ACK", SOON);
        // The callee's SDP has changed, so the caller receives a re-INVITE.
        call.caller.expect("INVITE", SOON);
        let reinvite = call.caller.respond("INVITE", 200, &sdp(8000));
        call.received_cseq[0] = reinvite.cseq_number();
        call.caller.expect("ACK", SOON);
        call.request(Party::Caller, "INVITE");
        call.request(Party::Callee, "BYE");
        call.finish();
    }
}

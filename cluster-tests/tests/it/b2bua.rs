//! Tests B2BUA calls across node failures. The assertions use the call state of the calling and the
//! called user agent.

use std::net::SocketAddr;
use std::time::Duration;

use callring::tools::cluster::TempDir;
use callring::tools::phone::{AckRule, AdoptedDialog, CallNo, CallState, End, Phone};
use callring_observer::Check;
use callring_proto::sip::Method;
use cluster_tests::manual_ua::{ManualUa, sdp, with_sdp};
use cluster_tests::ports;
use cluster_tests::sipp::{ScenarioPair, Sipp, between};
use cluster_tests::test_cluster::{B2BUA, NodeSpec, StopMode, TestCluster};
use cluster_tests::util::{eventually, new_phone, print_note, wait_until};

const CALLS: usize = 200;
const SOON: Duration = Duration::from_secs(3);
/// Pause between two calls.
const PAUSE: Duration = Duration::from_millis(10);
/// Long enough for failure detection, adoption of the calls and a transaction timeout (64*T1).
const LONG: Duration = Duration::from_secs(45);

fn start_cluster(target: &str, nodes: usize) -> TestCluster {
    TestCluster::start(NodeSpec::local(2).b2bua(target).times(nodes))
}

/// Returns the phone's calls whose state satisfies `is`.
fn calls_in_state(phone: &Phone, is: impl Fn(CallState) -> bool) -> Vec<CallNo> {
    phone.look(|agent| {
        let calls = agent.calls().iter().enumerate();
        let those = calls.filter(|(_, call)| is(call.state));
        those.map(|(at, _)| CallNo(at)).collect()
    })
}

fn is_answered(state: CallState) -> bool {
    state == CallState::Answered
}

/// Sends a BYE for each call, round-robin over the live nodes, and expects 200 for each.
fn end(phone: &Phone, calls: &[CallNo], cluster: &TestCluster, live: &[usize]) {
    // Hundreds of BYEs at once can keep a node off the CPU for longer than `silence_ms`. The owner
    // then responds from its own address, which is correct, but the traffic check rejects it.
    const OUTSTANDING_MAX: usize = 40;
    for batch in calls.chunks(OUTSTANDING_MAX) {
        end_at_once(phone, batch, cluster, live);
    }
}

fn end_at_once(phone: &Phone, calls: &[CallNo], cluster: &TestCluster, live: &[usize]) {
    let byes = calls.iter().enumerate().map(|(at, call)| {
        let node = live[at % live.len()];
        (*call, phone.request(*call, Method::Bye, cluster.sip(node)))
    });
    for (call, bye) in byes.collect::<Vec<_>>() {
        let answer = phone.wait_final(bye, LONG).map(|answer| answer.status);
        let call = phone.call(call);
        let (id, remote) = (call.call_id, call.remote);
        assert_eq!(answer, Some(200), "BYE of {id}, {remote:?}");
    }
}

/// Ends half of the calls from the callee and the rest from the caller, and checks that each BYE
/// reaches the other side.
fn end_by_halves([caller, callee]: [&Phone; 2], cluster: &TestCluster, live: &[usize]) {
    let ours = calls_in_state(caller, is_answered).len();
    let theirs = calls_in_state(callee, is_answered);
    let half = theirs.len() / 2;
    end(callee, &theirs[..half], cluster, live);
    let rest = wait_until(LONG, || {
        let rest = calls_in_state(caller, is_answered);
        (rest.len() <= ours - half).then_some(rest)
    });
    let rest = rest.expect("the BYEs reach the caller");
    end(caller, &rest, cluster, live);
    let left = || [caller, callee].map(|phone| calls_in_state(phone, is_answered));
    let over = eventually(LONG, || left().concat().is_empty());
    assert!(over, "calls not ended: {:?}", left());
}

#[test]
fn both_legs_end_after_owner_failure() {
    let callee = new_phone();
    callee.accept_calls();
    let mut cluster = start_cluster(&format!("sip:bob@{}", callee.local()), 5);
    let caller = new_phone();
    let wait_for_final_responses = || {
        let open = |state| matches!(state, CallState::Calling | CallState::Ringing);
        let set_up = eventually(LONG, || calls_in_state(&caller, open).is_empty());
        assert!(set_up, "a call has no final response");
    };
    let dead = 0;
    for at in 0..CALLS {
        if at == CALLS / 2 {
            // A callee's 200 that is lost with the node makes the successor dial again. The callee
            // would keep a dialog that no member knows, and its BYE would rightly get 481.
            wait_for_final_responses();
            cluster.kill(dead);
        }
        let to = at % 5;
        let to = if at >= CALLS / 2 && to == dead { 1 } else { to };
        caller.invite(cluster.sip(to), AckRule::Source);
        std::thread::sleep(PAUSE);
    }
    wait_for_final_responses();
    let up = calls_in_state(&caller, is_answered).len();
    print_note(&format!("{up} of {CALLS} calls answered"));
    assert!(up >= CALLS - 10, "{up}");
    let live = [1, 2, 3, 4];
    end_by_halves([&caller, &callee], &cluster, &live);
    // No call was lost: each one ended with a BYE.
    let lost = |state| matches!(state, CallState::Ended(End::Lost(_)));
    assert!(calls_in_state(&caller, lost).is_empty() && calls_in_state(&callee, lost).is_empty());
    cluster.wait_idle(LONG);
    cluster.finish();
}

/// Returns a test phone on `address` that continues the given dialogs.
fn adopted(address: SocketAddr, dialogs: Vec<AdoptedDialog>) -> Phone {
    let phone = Phone::bind(address).expect("SIPp has released its port");
    for dialog in dialogs {
        phone.adopt(dialog);
    }
    phone
}

// Delayed offer: the owner is killed between the callee's offer in the 200 and the caller's answer
// in the ACK. ACK and BYE go to the other nodes.
#[test]
fn delayed_offer_is_answered_after_owner_failure() {
    let (offer, answer) = (sdp(4000), sdp(6000));
    let mut callee = ManualUa::new();
    let mut cluster = start_cluster(&format!("sip:bob@{}", callee.local()), 3);
    let mut caller = ManualUa::new();
    caller.send_request(cluster.sip(0), "INVITE", "delayed", 1, "i", "");
    callee.expect("INVITE", SOON);
    assert_eq!(callee.respond("INVITE", 200, &offer).body(), b"");
    caller.expect("200 INVITE", SOON);
    assert_eq!(caller.latest("200 INVITE").1.body(), offer.as_bytes());
    assert_eq!(callee.count("ACK"), 0, "the offer has no answer yet");
    let owner = cluster.stop_owner(StopMode::Killed);
    let [next, last] = [(owner + 1) % 3, (owner + 2) % 3];
    let tag = caller.tags().remove(0);
    let ack = caller.request("ACK", "delayed", 1, "a", &tag);
    caller.send(cluster.sip(next), &with_sdp(&ack, &answer));
    callee.expect("ACK", LONG);
    assert_eq!(callee.latest("ACK").1.body(), answer.as_bytes());
    caller.send_request(cluster.sip(last), "BYE", "delayed", 2, "b", &tag);
    caller.expect("200 BYE", SOON);
    callee.expect("BYE", SOON);
    callee.respond("BYE", 200, "");
    cluster.finish();
}

// The routes send calls back to the cluster's first node. `ping` and `pong` are rewritten to each
// other (a spiral), and all other calls keep one URI (a loop).
#[test]
fn looped_and_spiralling_calls_are_rejected() {
    let sip = ports::free();
    let rewrite = |from: &str, to: &str| {
        format!("[[route]]\nmatch = {{ uri = \"^sip:{from}@\" }}\nto = [\"sip:{to}@{sip}\"]\n")
    };
    let app = format!(
        "{B2BUA}{}{}[[route]]\nto = [\"sip:round@{sip}\"]\n",
        rewrite("ping", "pong"),
        rewrite("pong", "ping")
    );
    let spec = NodeSpec::lan(3).app(app);
    let cluster = TestCluster::start([spec.clone().at(sip), spec]);
    for (user, rejection) in [("answer", "482 INVITE"), ("ping", "483 INVITE")] {
        let mut ua = ManualUa::new();
        let invite = ua.request("INVITE", user, 1, user, "");
        let invite = invite.replace("sip:answer@", &format!("sip:{user}@"));
        ua.send(cluster.sip(1), &invite);
        ua.expect(rejection, Duration::from_secs(10));
    }
    cluster.wait_idle(Duration::from_secs(10));
    cluster.finish();
}

// The first target is ringing when the owner is killed, so its response would go to a dead address.
// The successor cancels that INVITE and calls the same target again, not the second, with the
// route's From and To.
#[test]
fn ringing_callee_is_redialled_after_owner_failure() {
    let (mut first, mut second) = (ManualUa::new(), ManualUa::new());
    let (a, b) = (first.local(), second.local());
    let app = format!("{B2BUA}[[route]]\nto = [\"sip:a@{a}\", \"sip:b@{b}\"]\n");
    let app = app + "from = 'Desk <tel:+4930555>'\nto_header = 'sip:7@carrier.example'\n";
    let mut cluster = TestCluster::start(NodeSpec::local(2).app(app).times(3));
    let mut caller = ManualUa::new();
    let invite = caller.request("INVITE", "rings", 1, "i", "");
    caller.send(cluster.sip(0), &with_sdp(&invite, &sdp(4000)));
    first.expect("INVITE", SOON);
    first.respond("INVITE", 180, "");
    caller.expect("180 INVITE", SOON);
    let owner = cluster.stop_owner(StopMode::Killed);
    first.expect("CANCEL", LONG);
    // The 487 would go to the dead node's address (RFC 3261 18.2.2).
    first.respond("CANCEL", 200, "");
    let redialled = first.expect_more("INVITE", 1, SOON);
    assert!(redialled, "{:?}", first.summaries());
    let (_, again) = first.latest("INVITE");
    let [from, to] = ["From", "To"].map(|name| again.header_named(name).unwrap_or_default());
    assert!(from.starts_with("\"Desk\" <tel:+4930555>;tag="), "{from}");
    assert_eq!(to, "<sip:7@carrier.example>");
    first.respond("INVITE", 200, &sdp(6000));
    caller.expect("200 INVITE", SOON);
    first.expect("ACK", SOON);
    let tag = caller.tags().pop().expect("a tag");
    let [next, last] = [(owner + 1) % 3, (owner + 2) % 3];
    caller.send_request(cluster.sip(next), "ACK", "rings", 1, "a", &tag);
    caller.send_request(cluster.sip(last), "BYE", "rings", 2, "b", &tag);
    caller.expect("200 BYE", SOON);
    first.expect("BYE", SOON);
    first.respond("BYE", 200, "");
    assert_eq!(caller.count("408 INVITE"), 0);
    let called = second.listen(Duration::from_millis(200), |_| true);
    assert!(!called, "{:?}", second.summaries());
    cluster.finish();
}

mod sipp {
    use super::*;

    // SIPp fails a call if either end receives a message that its scenario does not expect.
    #[test]
    fn every_bridged_scenario_completes() {
        let callee = ports::free();
        let cluster = start_cluster(&format!("sip:bob@{callee}"), 3);
        for (scene, calls) in [(ScenarioPair::BuiltIn, 50), (ScenarioPair::CallFlows, 20)] {
            let played = between(scene, [cluster.sip(1), callee], calls, cluster.dir());
            assert_eq!(played, Ok(()), "{scene:?}");
        }
        cluster.finish();
    }

    mod alone {
        use super::*;

        // SIPp calls SIPp through an edge node and five members, one of which is killed halfway.
        // Both SIPp instances then stop, and test phones on their addresses each end half of the
        // calls via the surviving members.
        #[test]
        fn a_thousand_calls_survive_owner_failure() {
            const CALLS: u32 = 1_000;
            let dir = TempDir::new().expect("a directory");
            let called = Sipp::answering(CALLS, dir.path());
            let mut spec = NodeSpec::local(2).b2bua(&format!("sip:bob@{}", called.local()));
            spec.when = Some("early");
            let mut cluster = TestCluster::start([spec.times(5), vec![spec.edge()]].concat());
            let calling = Sipp::start(cluster.sip(5), CALLS, 100, dir.path());
            let half = wait_until(LONG, || {
                let owned = |at| Some(cluster.admin(at).status()?.calls_owned);
                let begun = owned(1)? + owned(2)?;
                (begun >= u64::from(CALLS / 5)).then_some(())
            });
            assert!(half.is_some(), "call setup stalls");
            cluster.kill(0);
            let (address, dialogs) = calling.finish();
            let caller = adopted(address, dialogs);
            let (address, dialogs) = called.stop();
            let callee = adopted(address, dialogs);
            let [ours, theirs] =
                [&caller, &callee].map(|phone| calls_in_state(phone, is_answered).len());
            print_note(&format!(
                "answered: {ours} at the caller, {theirs} at the callee"
            ));
            assert!(ours >= CALLS as usize - 2, "{ours}");
            let live = [1, 2, 3, 4];
            end_by_halves([&caller, &callee], &cluster, &live);
            cluster.wait_idle(LONG);
            for phone in [&caller, &callee] {
                let mut report = cluster.observe(&phone.capture());
                // The capture starts after call setup, so it may hold a retransmitted 2xx and its
                // ACK without the INVITE. No INVITE is sent after that.
                let broken = &mut report.violations;
                broken.retain(|violation| {
                    !matches!(violation.check, Check::Stray | Check::AckCSeqWrong)
                });
                report.assert_clean();
            }
            let gone = wait_until(LONG * 2, || {
                let left = |at: &usize| Some(cluster.admin(*at).status()?.calls_owned);
                let left: u64 = live.iter().map(left).sum::<Option<u64>>()?;
                (left == 0 && cluster.calls().is_empty()).then_some(())
            });
            assert!(gone.is_some(), "{:?}", cluster.calls());
            cluster.finish();
        }
    }
}

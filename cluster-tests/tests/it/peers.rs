//! Tests call limits and OPTIONS monitoring of peers on three `b2bua` nodes. Peer state spreads
//! between members asynchronously, so each step is retried until it succeeds.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring::admin::api::{PeerState, SafeToStop, Verdict};
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring_proto::io::CallState;
use callring_proto::sip::{Method, ResponseBuilder};
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, final_status, wait_until};

/// Binds a phone to 127.0.0.`last`. Callers use 127.0.0.1, and each callee has its own address.
fn phone_at(last: u8) -> Phone {
    Phone::bind(([127, 0, 0, last], 0).into()).expect("a phone")
}

fn start_cluster(peers: &str, targets: &[SocketAddr]) -> TestCluster {
    let targets: Vec<String> = targets
        .iter()
        .map(|to| format!("\"sip:bob@{to}\""))
        .collect();
    let app = format!(
        "kind = \"b2bua\"\n{peers}\n[[route]]\nring_timeout_s = 2\nto = [{}]\n",
        targets.join(", ")
    );
    TestCluster::start(NodeSpec::local(2).app(app).times(3))
}

/// Places a call via `to` and returns it with the final status of its INVITE.
fn call(phone: &Phone, to: SocketAddr) -> (CallNo, Option<u16>) {
    let (call, invite) = phone.invite(to, AckRule::Source);
    (call, final_status(phone, invite))
}

fn end(phone: &Phone, call: CallNo, to: SocketAddr) {
    let bye = phone.request(call, Method::Bye, to);
    assert_eq!(final_status(phone, bye), Some(200));
}

fn wait_for_calls(cluster: &TestCluster, expected: u64) {
    let count = |name| Some(cluster.any_admin().peer(name)?.calls);
    let counts = || ["phones", "desk"].map(count);
    let right = eventually(TIMEOUT, || counts() == [Some(expected); 2]);
    assert!(right, "{expected} calls: {:?}", counts());
    let listed = cluster.calls();
    let active = listed.iter().filter(|call| call.state != CallState::Ending);
    assert_eq!(active.count() as u64, expected, "{listed:?}");
}

/// Waits until `node` rejects calls with 503. Ends any call that it admits before it has the other
/// members' counts.
fn wait_until_full(phone: &Phone, node: SocketAddr) {
    let refused = wait_until(TIMEOUT, || match call(phone, node) {
        (_, Some(503)) => Some(()),
        (more, Some(200)) => {
            end(phone, more, node);
            None
        }
        (_, status) => panic!("{status:?}"),
    });
    assert!(refused.is_some(), "{node} exceeds the limit");
}

#[test]
fn call_limit_is_cluster_wide_and_survives_owner_failure() {
    const MAX_CALLS: u64 = 6;
    let (caller, callee) = (phone_at(1), phone_at(9));
    callee.accept_calls();
    let peers = format!(
        "[[peer]]\nname = \"phones\"\nsources = [\"127.0.0.1\"]\nmax_calls = {MAX_CALLS}\n\
         [[peer]]\nname = \"desk\"\nsources = [\"127.0.0.9\"]"
    );
    let mut cluster = start_cluster(&peers, &[callee.local()]);
    let mut calls = Vec::new();
    for at in 0..MAX_CALLS as usize {
        let (call, status) = call(&caller, cluster.sip(at % 3));
        assert_eq!(status, Some(200));
        calls.push(call);
    }
    for node in 0..3 {
        wait_until_full(&caller, cluster.sip(node));
    }
    wait_for_calls(&cluster, MAX_CALLS);
    cluster.kill(0);
    wait_for_calls(&cluster, MAX_CALLS);
    for node in [1, 2] {
        wait_until_full(&caller, cluster.sip(node));
    }
    let over = calls.pop().expect("a call");
    end(&caller, over, cluster.sip(1));
    wait_for_calls(&cluster, MAX_CALLS - 1);
    let admitted = eventually(TIMEOUT, || call(&caller, cluster.sip(2)).1 == Some(200));
    assert!(admitted, "no further call is admitted");
    wait_for_calls(&cluster, MAX_CALLS);
    cluster.finish();
}

/// A fake trunk that responds 486 to INVITE and 200 to OPTIONS while `responsive` is set. Its
/// thread ends when the test drops its reference.
struct Trunk {
    local: SocketAddr,
    responsive: AtomicBool,
    /// The source and method of each request received.
    received: Mutex<Vec<(SocketAddr, Method)>>,
}

impl Trunk {
    fn start() -> Arc<Self> {
        let mut ua = ManualUa::at("127.0.0.8");
        let trunk = Arc::new(Self {
            local: ua.local(),
            responsive: AtomicBool::new(true),
            received: Mutex::default(),
        });
        let weak = Arc::downgrade(&trunk);
        std::thread::spawn(move || {
            while let Some(trunk) = weak.upgrade() {
                if ua.listen(Duration::from_millis(20), |_| true) {
                    trunk.on_request(&ua);
                    ua.received.clear();
                }
                assert_eq!(ua.malformed, 0);
            }
        });
        trunk
    }

    fn on_request(&self, ua: &ManualUa) {
        let (source, request) = &ua.received[0];
        let (method, status) = match request.method() {
            Method::Options => (Method::Options, 200),
            Method::Invite => (Method::Invite, 486),
            _ => return,
        };
        self.received.lock().unwrap().push((*source, method));
        if self.responsive.load(Ordering::Relaxed) {
            let response = ResponseBuilder::new(request, status).to_tag("trunk");
            let response = response.build().expect("a response");
            ua.send(*source, &String::from_utf8_lossy(&response));
        }
    }

    /// Returns the source of each request with this method, oldest first.
    fn sources(&self, wanted: &Method) -> Vec<SocketAddr> {
        let received = self.received.lock().unwrap();
        let requests = received.iter().filter(|(_, method)| method == wanted);
        requests.map(|(source, _)| *source).collect()
    }
}

/// Waits until a call via `node` is routed to the trunk (486) or bypasses it (200), as `by_trunk`
/// requires.
fn wait_for_routing(phone: &Phone, node: SocketAddr, trunk: &Trunk, by_trunk: bool) {
    let right = wait_until(TIMEOUT, || {
        let before = trunk.sources(&Method::Invite).len();
        let (made, status) = call(phone, node);
        if status == Some(200) {
            end(phone, made, node);
        }
        let expected = if by_trunk { 486 } else { 200 };
        let went = trunk.sources(&Method::Invite).len() > before;
        (status == Some(expected) && went == by_trunk).then_some(())
    });
    assert!(right.is_some(), "{node}: by the trunk {by_trunk}");
}

#[test]
fn unresponsive_target_is_skipped_until_it_recovers() {
    let (caller, callee, trunk) = (phone_at(1), phone_at(9), Trunk::start());
    callee.accept_calls();
    let peers = "[[peer]]\nname = \"phones\"\nsources = [\"127.0.0.1\"]\n\
                 [[peer]]\nname = \"trunk\"\nsources = [\"127.0.0.8\"]\noptions_interval_s = 1";
    let mut cluster = start_cluster(peers, &[trunk.local, callee.local()]);
    let wait_for = |cluster: &TestCluster, state: PeerState| {
        let peer = || cluster.any_admin().peer("trunk");
        let reached = eventually(TIMEOUT, || peer().is_some_and(|it| it.state == state));
        assert!(reached, "{:?}", peer());
    };
    wait_for(&cluster, PeerState::Up);
    for node in 0..3 {
        wait_for_routing(&caller, cluster.sip(node), &trunk, true);
    }
    trunk.responsive.store(false, Ordering::Relaxed);
    wait_for(&cluster, PeerState::Down);
    for node in 0..3 {
        wait_for_routing(&caller, cluster.sip(node), &trunk, false);
    }
    // Kill the member that sends OPTIONS. Another one must take over the monitoring.
    let pinger = trunk.sources(&Method::Options).pop().expect("an OPTIONS");
    let dead = (0..3)
        .find(|at| cluster.sip(*at) == pinger)
        .expect("a node");
    cluster.kill(dead);
    trunk.responsive.store(true, Ordering::Relaxed);
    wait_for(&cluster, PeerState::Up);
    for node in (0..3).filter(|at| *at != dead) {
        wait_for_routing(&caller, cluster.sip(node), &trunk, true);
    }
    assert_ne!(trunk.sources(&Method::Options).pop(), Some(pinger));
    cluster.finish();
}

/// The trunk ignores REGISTER, so it is never registered.
#[test]
fn status_names_a_failed_trunk_but_the_nodes_stay_ready() {
    let (caller, trunk) = (phone_at(1), Trunk::start());
    let peers = format!(
        "[[peer]]\nname = \"phones\"\nsources = [\"127.0.0.1\"]\n\
         [[peer]]\nname = \"carrier\"\nsources = [\"127.0.0.8\"]\noptions_interval_s = 1\n\
         register = \"sip:account@{}\"",
        trunk.local
    );
    let cluster = start_cluster(&peers, &[trunk.local]);
    let wait_for_advice = |expected: &[&str]| {
        for node in 0..3 {
            let status = || cluster.admin(node).status().expect("a status");
            let is_reached = eventually(TIMEOUT, || {
                let (status, mut expected) = (status(), expected.iter());
                let mut advice = status
                    .advice
                    .iter()
                    .filter(|line| line.starts_with("trunk"));
                status.verdict == Verdict::Degraded
                    && expected.all(|text| advice.next().is_some_and(|line| line.starts_with(text)))
                    && advice.next().is_none()
            });
            assert!(is_reached, "{:?}", status().advice);
        }
    };
    let unregistered = "trunk carrier is not registered";
    wait_for_advice(&[unregistered]);
    trunk.responsive.store(false, Ordering::Relaxed);
    wait_for_advice(&["trunk carrier is down", unregistered]);
    for node in 0..3 {
        // A call that starts before the node has the report rings out after two seconds.
        let is_rejected = eventually(TIMEOUT, || call(&caller, cluster.sip(node)).1 == Some(503));
        assert!(is_rejected, "node {node}");
        let admin = cluster.admin(node);
        assert!(admin.is_ready(), "node {node}");
        let stop: SafeToStop = admin.get("/v1/safe-to-stop").expect("a response");
        assert!(stop.safe, "{}", stop.reason);
    }
    trunk.responsive.store(true, Ordering::Relaxed);
    wait_for_advice(&[unregistered]);
    cluster.finish();
}

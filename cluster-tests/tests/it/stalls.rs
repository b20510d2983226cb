//! Tests stalled and isolated members (PROTOCOL.md rules 26 and 27). Responses sent in the meantime
//! stay valid, and the member sends nothing stale when it recovers.

use std::time::Duration;

use callring::admin::api::{CallResponse, Member, State};
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring_proto::sip::{Message, Method};
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{Impairment, Network, NodeSpec, TestCluster, Traffic};
use cluster_tests::util::{TIMEOUT, eventually, final_status, new_phone, print_note};

const CALLS: usize = 12;

/// Waits until the first member has been declared down. It then rejoins as a new incarnation.
fn wait_until_down(cluster: &TestCluster) {
    let is_down = |member: &Member| member.name == cluster.name(0) && member.state == State::Down;
    let members = || cluster.admin(1).members();
    let is_declared = eventually(TIMEOUT, || {
        members().is_some_and(|list| list.members.iter().any(is_down))
    });
    assert!(is_declared, "{:?}", members());
}

/// Returns the number of INFOs that the application has counted.
fn info_count(answer: &CallResponse) -> u32 {
    let state = &answer.app_state;
    let number = state.split("infos: ").nth(1).unwrap_or_default();
    let digits: String = number.chars().take_while(char::is_ascii_digit).collect();
    digits
        .parse()
        .unwrap_or_else(|_| panic!("no count in {state}"))
}

/// Waits until the application has counted exactly `count` INFOs in this call.
fn wait_for_infos(cluster: &TestCluster, phone: &Phone, call: CallNo, count: u32) {
    let key = cluster.wait_for_call(1, phone, call, |_| true).key;
    let state = || cluster.admin(1).call(&key);
    let counted = eventually(TIMEOUT, || {
        state().is_some_and(|it| info_count(&it) == count)
    });
    assert!(counted, "{count} INFOs were answered: {:?}", state());
}

/// Starts three members and sets up calls that the first one owns.
fn owned_by_the_first() -> (TestCluster, Phone, Vec<CallNo>) {
    let cluster = TestCluster::start_together(NodeSpec::default().times(3));
    let phone = new_phone();
    let calls = (0..CALLS).map(|_| cluster.call(&phone, 0, AckRule::Same));
    let calls = calls.collect();
    (cluster, phone, calls)
}

/// Sends an INFO in each call, all at once, and expects 200 for each.
fn send_infos(phone: &Phone, calls: &[CallNo], to: std::net::SocketAddr) {
    let infos = calls
        .iter()
        .map(|call| phone.request(*call, Method::Info, to));
    for info in infos.collect::<Vec<_>>() {
        assert_eq!(final_status(phone, info), Some(200), "an INFO to {to}");
    }
}

#[test]
fn resumed_member_restores_no_stale_state() {
    // The owner of all calls is paused and declared down, and other members answer three INFOs per
    // call. It gets the first request after it resumes.
    let (mut cluster, phone, calls) = owned_by_the_first();
    send_infos(&phone, &calls, cluster.sip(0));
    cluster.freeze(0);
    for round in 0..3 {
        send_infos(&phone, &calls, cluster.sip(1 + round % 2));
    }
    wait_until_down(&cluster);
    cluster.thaw(0);
    send_infos(&phone, &calls, cluster.sip(0));
    for call in calls {
        wait_for_infos(&cluster, &phone, call, 5);
    }
    cluster.finish_with(&phone);
}

#[test]
fn resumed_member_restores_no_ended_call() {
    // Other members answer the BYEs while the owner is paused. After it resumes, it must
    // respond 481.
    let (mut cluster, phone, calls) = owned_by_the_first();
    cluster.freeze(0);
    for call in &calls {
        let response = cluster.request(&phone, *call, Method::Bye, 1);
        assert_eq!(response.status, 200, "a BYE while the owner is paused");
    }
    wait_until_down(&cluster);
    cluster.thaw(0);
    for call in &calls {
        let response = cluster.request(&phone, *call, Method::Info, 0);
        assert_eq!(response.status, 481, "an INFO after the end");
    }
    cluster.finish_with(&phone);
}

/// Sends an INFO, and retransmits it until it has got 200.
fn send_manual_info(ua: &mut ManualUa, to: std::net::SocketAddr, cseq: u32, tag: &str) {
    let is_accepted =
        |response: &Message| response.cseq_number() == cseq && response.status() == Some(200);
    let is_done = eventually(TIMEOUT, || {
        ua.send_request(to, "INFO", "paused", cseq, &format!("info{cseq}"), tag);
        ua.listen(Duration::from_millis(500), is_accepted)
    });
    assert!(is_done, "INFO {cseq}: {:?}", ua.summaries());
}

#[test]
fn request_that_waited_through_a_long_stall_gets_no_second_response() {
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(2));
    let mut ua = ManualUa::new();
    ua.send_request(cluster.sip(0), "INVITE", "paused", 1, "invite", "");
    ua.expect("200 INVITE", TIMEOUT);
    let tag = ua.latest("200 INVITE").1.to_tag().unwrap().to_owned();
    ua.send_request(cluster.sip(0), "ACK", "paused", 1, "ack", &tag);
    send_manual_info(&mut ua, cluster.sip(0), 2, &tag);

    // One copy of the next INFO waits in the owner's socket, and one on its link. The new owner
    // then has so many requests that it forgets that transaction.
    cluster.freeze(0);
    ua.send_request(cluster.sip(0), "INFO", "paused", 3, "info3", &tag);
    for cseq in 3..100 {
        send_manual_info(&mut ua, cluster.sip(1), cseq, &tag);
    }
    // The stall must outlast the idle timeout of the link.
    std::thread::sleep(Duration::from_secs(9));
    cluster.thaw(0);

    // This INFO follows the stale ones on the same path.
    send_manual_info(&mut ua, cluster.sip(0), 100, &tag);
    let mut statuses = ua.received.iter().filter_map(|(_, sent)| sent.status());
    assert!(statuses.all(|status| status < 300), "{:?}", ua.summaries());
    cluster.finish();
}

/// Sends INVITEs to a paused member and, after `timeout`, the same datagrams to others, as a proxy
/// would. The first member resumes after `wait`. Each INVITE must create only one dialog.
fn retransmit_elsewhere(timeout: Duration, wait: fn(&TestCluster)) {
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    cluster.freeze(0);
    let mut uas: Vec<ManualUa> = (0..CALLS).map(|_| ManualUa::new()).collect();
    let invite = |ua: &ManualUa, nth: usize| {
        let call = format!("slept{nth}");
        ua.request("INVITE", &call, 1, &call, "")
    };
    for (nth, ua) in uas.iter().enumerate() {
        ua.send(cluster.sip(0), &invite(ua, nth));
    }
    std::thread::sleep(timeout);
    for (nth, ua) in uas.iter_mut().enumerate() {
        ua.send(cluster.sip(1 + nth % 4), &invite(ua, nth));
        ua.expect("200 INVITE", TIMEOUT);
    }
    wait(&cluster);
    cluster.thaw(0);
    // A response from the resumed member would arrive once its links are up, and again on Timer G.
    std::thread::sleep(Duration::from_secs(3));
    for ua in &mut uas {
        ua.listen(Duration::from_millis(50), |_| false);
        assert_eq!(ua.tags().len(), 1, "{:?}", ua.summaries());
    }
    cluster.finish();
}

#[test]
fn invite_is_answered_once_after_long_stall() {
    retransmit_elsewhere(Duration::from_millis(500), wait_until_down);
}

#[test]
fn invite_is_answered_once_after_short_stall() {
    retransmit_elsewhere(Duration::from_millis(600), |_| {});
}

#[test]
fn isolated_member_neither_blocks_nor_rejects_calls() {
    // For three seconds, a member can send but receives nothing from the others. Its calls must
    // continue elsewhere at once, and its own requests must be answered once it recovers.
    let network = Network::relayed(Impairment::new(0, 0), 1);
    let cluster = TestCluster::start_on(network, NodeSpec::default().times(5));
    let phone = new_phone();
    let call = |_| cluster.call(&phone, 0, AckRule::Same);
    let calls: Vec<CallNo> = (0..CALLS).map(call).collect();
    let (elsewhere, here) = calls.split_at(CALLS / 2);
    let inbound = [1, 2, 3, 4].map(|from| (from, 0));
    cluster.impair(cluster.split(&[0]), &inbound, Traffic::Fabric, 100);
    let began = std::time::Instant::now();
    let held = here
        .iter()
        .map(|call| phone.request(*call, Method::Info, cluster.sip(0)));
    let held: Vec<_> = held.collect();
    send_infos(&phone, elsewhere, cluster.sip(1));
    print_note(&format!("its calls continued after {:?}", began.elapsed()));
    std::thread::sleep(Duration::from_secs(3).saturating_sub(began.elapsed()));
    cluster.heal();
    for info in held {
        let answer = final_status(&phone, info);
        assert_eq!(answer, Some(200), "an INFO to an isolated member");
    }
    send_infos(&phone, &calls, cluster.sip(0));
    for call in calls {
        wait_for_infos(&cluster, &phone, call, 2);
    }
    cluster.finish();
}

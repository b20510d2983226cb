//! After a takeover, a UA gets a target refresh if its remote target died with the node (SIP.md
//! S1.2, S4). The test plays a strict UA.

mod early_adoption;
mod lost_response;
mod second;

use std::time::Duration;

use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::{HeaderName, Method};
use callring_testkit::{MS, SECOND, Sent, World, address};

const ALLOW_UPDATE: &str = "Allow: INVITE, ACK, BYE, UPDATE\n";

const CONTACT: &str = "Contact: <sip:a@192.0.2.9:5070>\n";

/// A call on a three-node cluster, established at node 0, which is then killed.
fn orphan(scope: Scope, allow: &str) -> World {
    let mut world = established(scope, allow);
    world.crash(0);
    world
}

/// A call on a three-node cluster, established at node 0.
fn established(scope: Scope, allow: &str) -> World {
    let mut world = World::with_scope(scope, ReplicateFrom::Confirmed);
    world.establish(allow);
    world
}

/// Responds to the latest request and returns the node that sent it.
fn respond(world: &mut World, status: u16) -> usize {
    let Sent { node, message, .. } = world.last_sent().clone();
    world.respond(node, &message, status, CONTACT, "");
    node
}

/// Checks that a message names its sender in Contact (SIP.md S1.1), and returns that node.
#[track_caller]
fn own_contact(Sent { node, message, .. }: &Sent) -> usize {
    let contact = message.contact().expect("a Contact").uri.as_str();
    assert_eq!(contact, format!("sip:{};transport=udp", address(*node)));
    *node
}

// A peer that allows UPDATE gets one, without SDP.
#[test]
fn update_carries_successors_contact() {
    let mut world = orphan(Scope::Node, ALLOW_UPDATE);
    assert_eq!(world.advance(400 * MS), "UPDATE");
    let (successor, message) = (own_contact(world.last_sent()), world.last());
    assert_ne!(successor, 0);
    assert_eq!(message.body(), b"");
    assert!(message.lists(HeaderName::Allow, "UPDATE"));
    respond(&mut world, 200);
    assert_eq!(second::after_timer_f(&mut world), "UPDATE");
    respond(&mut world, 200);
    assert_eq!(world.advance(SECOND * 60), "", "two refreshes");
    let tag = world.tag_line();
    world.send(successor, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(SECOND), "200 BYE");
}

// linphone responds 200 to an UPDATE but keeps using the old target.
#[test]
fn belle_sip_is_refreshed_by_reinvite() {
    for product in ["LinphoneAndroid/5.2 (phone)", "Acme/1.0 (belle-sip/5.1.65)"] {
        let headers = format!("{ALLOW_UPDATE}User-Agent: {product}\n");
        let mut world = orphan(Scope::Node, &headers);
        assert_eq!(world.advance(400 * MS), "INVITE", "{product}");
    }
}

// The peer does not allow UPDATE. The last SDP is re-sent unchanged, and each 2xx is acknowledged
// with the INVITE's CSeq.
#[test]
fn reinvite_repeats_last_sdp() {
    let mut world = orphan(Scope::Node, "");
    assert_eq!(world.advance(400 * MS), "INVITE");
    let invite = world.last().clone();
    assert_eq!(invite.body(), b"v=0\r\n", "byte for byte: o= does not move");
    assert_eq!(invite.header(HeaderName::Route), None);
    let ok = respond(&mut world, 200);
    assert_eq!(world.advance(100 * MS), "ACK");
    let ack = world.last().clone();
    assert_eq!(ack.cseq_number(), invite.cseq_number());
    assert_ne!(ack.branch(), invite.branch(), "RFC 3261 13.2.2.4");
    // The ACK was lost.
    world.respond(ok, &invite, 200, "", "");
    assert_eq!(world.advance(100 * MS), "ACK");
    assert_eq!(world.last().bytes(), ack.bytes());
    assert_eq!(second::after_timer_f(&mut world), "INVITE");
    assert_eq!(world.last().body(), invite.body());
    respond(&mut world, 200);
    assert_eq!(world.advance(SECOND * 60), "ACK");
}

#[test]
fn glare_is_answered_491_and_waited_for() {
    let mut world = orphan(Scope::Node, "");
    assert_eq!(world.advance(400 * MS), "INVITE");
    let invite = world.last().clone();
    let successor = world.last_sent().node;
    let tag = world.tag_line();
    world.send(successor, "INVITE", "c", 2, "r", &tag);
    assert_eq!(world.advance(10 * MS), "491 INVITE");
    world.send(successor, "ACK", "c", 2, "r", &tag);
    world.respond(successor, &invite, 491, "", "");
    // The UA owns the Call-ID, so we retry within 2 s.
    assert_eq!(world.advance(100 * MS).replace(", INVITE", ""), "ACK");
    let sent = world.advance(Duration::from_millis(2_500));
    assert!(sent.is_empty() || sent.starts_with("INVITE"), "{sent}");
    let second = world.last().clone();
    assert_eq!(second.method().as_str(), "INVITE");
    assert!(second.cseq_number() > invite.cseq_number());
    assert_eq!(second.body(), invite.body());
}

// The UA retransmits a re-INVITE to the dead node and responds 491 to the successor until it times
// out. The refresh must succeed after that.
#[test]
fn refresh_outlasts_uas_request_to_dead_node() {
    let mut world = orphan(Scope::Node, "");
    let began = world.now;
    while world.now.since(began) < SECOND * 32 {
        let before = world.sent.len();
        world.advance(100 * MS);
        if world.sent.len() > before && *world.last().method() == Method::Invite {
            respond(&mut world, 491);
        }
    }
    let sent = world.advance(SECOND * 12);
    assert!(sent.starts_with("INVITE"), "{sent}");
    respond(&mut world, 200);
    assert_eq!(world.advance(SECOND), "ACK");
}

// The successor dies during its re-INVITE. The next one acknowledges the 200 and sends its own
// refresh.
#[test]
fn next_successor_acks_2xx_to_dead_successors_reinvite() {
    let mut world = orphan(Scope::Node, "");
    assert_eq!(world.advance(400 * MS), "INVITE");
    let invite = world.last().clone();
    let successor = world.last_sent().node;
    let next = 3 - successor;
    world.crash(successor);
    world.advance(300 * MS);
    world.respond(next, &invite, 200, CONTACT, "");
    let sent = world.advance(200 * MS);
    assert!(sent.ends_with("ACK"), "{sent}");
    let ack = world.last().clone();
    assert_eq!(ack.cseq_number(), invite.cseq_number());
    let sent = world.advance(SECOND * 3);
    assert!(sent.starts_with("INVITE"), "{sent}");
    let own = world.last().clone();
    assert!(own.cseq_number() > invite.cseq_number());
    assert_eq!(own_contact(world.last_sent()), next);
    assert_eq!(own.body(), invite.body(), "o= did not move");
}

// The peer lists UPDATE in Allow but rejects it, and then ignores the re-INVITE.
#[test]
fn rejected_update_falls_back_and_timeout_keeps_call() {
    let mut world = orphan(Scope::Node, ALLOW_UPDATE);
    assert_eq!(world.advance(400 * MS), "UPDATE");
    respond(&mut world, 405);
    assert_eq!(world.advance(100 * MS), "INVITE");
    let successor = world.last_sent().node;
    let sent = world.advance(SECOND * 40);
    assert_eq!(sent.matches("INVITE").count(), 6, "T1: {sent}");
    assert!(!sent.contains("BYE"), "{sent}");
    let tag = world.tag_line();
    world.send(successor, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(SECOND), "200 BYE", "the call is still there");
}

/// A call answered at node 0, which died before the ACK arrived.
fn unacked(allow: &str) -> World {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Confirmed);
    world.send(0, "INVITE", "c", 1, "i", allow);
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    world.crash(0);
    world
}

/// The messages sent within `span`, except the 200 to the INVITE, whose Contact must name its
/// sender.
fn sent_except_200(world: &mut World, span: Duration) -> String {
    let from = world.sent.len();
    let sent = world.advance(span);
    for one in &world.sent[from..] {
        if one.message.status() == Some(200) {
            own_contact(one);
        }
    }
    let sent = sent.split(", ").filter(|label| *label != "200 INVITE");
    let mut sent: Vec<&str> = sent.collect();
    sent.dedup(); // retransmissions
    sent.join(", ")
}

// The UA keeps sending its ACK to the dead address, but responds to an UPDATE.
#[test]
fn ack_sent_to_dead_node_does_not_end_call() {
    let mut world = unacked(ALLOW_UPDATE);
    assert_eq!(sent_except_200(&mut world, SECOND * 3), "UPDATE");
    respond(&mut world, 200);
    assert_eq!(sent_except_200(&mut world, SECOND * 33), "");
    assert_eq!(sent_except_200(&mut world, SECOND * 2), "UPDATE");
    respond(&mut world, 200);
    assert_eq!(sent_except_200(&mut world, SECOND * 90), "");
    assert_eq!(world.owners().len(), 1);
}

// Without UPDATE, the probe waits for the ACK timeout, because no re-INVITE may precede the ACK
// (RFC 3261 14.1). If the probe gets no response, the call ends.
#[test]
fn missing_ack_triggers_probe_before_bye() {
    for answers in [true, false] {
        let mut world = unacked("");
        assert_eq!(sent_except_200(&mut world, SECOND * 30), "");
        assert_eq!(sent_except_200(&mut world, SECOND * 3), "INVITE");
        if answers {
            respond(&mut world, 200);
            assert_eq!(world.advance(SECOND), "ACK");
            assert_eq!(second::after_timer_f(&mut world), "INVITE");
            respond(&mut world, 200);
            assert_eq!(world.advance(SECOND * 60), "ACK");
            assert_eq!(world.owners().len(), 1);
        } else {
            let sent = world.advance(SECOND * 33);
            let sent = sent.replace("INVITE, ", "").replace(", BYE", "");
            assert_eq!(sent, "BYE");
        }
    }
}

// The UA responds 481 because no 200 has reached it yet.
#[test]
fn refresh_481_before_ack_does_not_end_call() {
    let mut world = unacked(ALLOW_UPDATE);
    assert_eq!(sent_except_200(&mut world, SECOND * 3), "UPDATE");
    let successor = respond(&mut world, 481);
    let sent = sent_except_200(&mut world, SECOND);
    assert_eq!(sent, "");
    world.ack(successor, "c", "a");
    assert_eq!(sent_except_200(&mut world, SECOND * 10), "UPDATE");
    respond(&mut world, 200);
    assert_eq!(second::after_timer_f(&mut world), "UPDATE");
    respond(&mut world, 200);
    assert_eq!(world.advance(SECOND * 90), "");
    assert_eq!(world.owners().len(), 1);
}

// The owner dies during ringing.
#[test]
fn successor_answers_with_its_own_contact() {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Early);
    world.send(0, "INVITE", "c", 1, "i", "X-Ring: 3000\n");
    assert_eq!(world.advance(SECOND), "180 INVITE");
    world.crash(0);
    let sent = world.advance(SECOND * 2);
    assert!(sent.ends_with("200 INVITE"), "{sent}");
    own_contact(world.last_sent());
}

// The owner dies before its BYE gets a response. The UA must see a retransmission, with the same
// branch, sent-by and method (RFC 3261 17.2.3).
#[test]
fn dead_owners_bye_is_retransmitted_unchanged() {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Confirmed);
    world.send(0, "INVITE", "c", 1, "i", "X-Hang-Up: 2000\n");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    world.ack(0, "c", "a");
    assert_eq!(world.advance(SECOND * 2), "BYE");
    let first = world.last().clone();
    world.crash(0);
    assert_eq!(world.advance(100 * MS), "BYE");
    let Sent { node, message, .. } = world.last_sent();
    assert_ne!(*node, 0);
    assert_eq!(message.bytes(), first.bytes());
    assert_eq!(world.advance(SECOND), "BYE", "T1 runs on");
    respond(&mut world, 200);
    assert_eq!(world.advance(SECOND * 60), "");
    assert_eq!(world.owners(), Vec::<usize>::new());
}

#[test]
fn an_address_that_outlives_its_node_is_not_changed() {
    let mut world = orphan(Scope::Cluster, ALLOW_UPDATE);
    assert_eq!(world.advance(SECOND * 90), "");
    assert_eq!(world.owners().len(), 1);
}

/// The refresh is sent while the draining node still relays. The successor learns of the drain
/// before or after the handover.
#[test]
fn drain_triggers_target_refresh() {
    for advertised in [true, false] {
        let mut world = established(Scope::Node, ALLOW_UPDATE);
        if advertised {
            world.set_draining(0, true);
        } else {
            world.change_unseen(0, |info| info.meta.draining = true);
            assert_eq!(world.advance(SECOND), "", "the address may live on");
            assert_ne!(world.owners(), [0]);
            world.send_view(1);
            world.send_view(2);
        }
        let sent = world.advance(400 * MS);
        assert_eq!(sent, "UPDATE", "advertised first: {advertised}");
        let successor = own_contact(world.last_sent());
        assert_eq!(world.owners(), [successor]);
        assert!(
            world.shards(successor)[0].has_refreshes_for_drain(),
            "a leaving member waits for that"
        );
        respond(&mut world, 200);
        assert_eq!(world.advance(SECOND), "");
        assert!(!world.shards(successor)[0].has_refreshes_for_drain());
        world.crash(0);
        assert_eq!(world.advance(SECOND * 60), "", "one refresh");
    }
}

/// Some UAs, such as SIPp's built-in scenario, end the call on an unexpected request. They get no
/// refresh while the draining node still relays.
#[test]
fn ua_without_allow_is_refreshed_only_after_node_dies() {
    let mut world = established(Scope::Node, "");
    world.set_draining(0, true);
    assert_eq!(world.advance(5 * SECOND), "");
    assert_eq!(world.owners().len(), 1);
    world.crash(0);
    assert_eq!(world.advance(400 * MS), "INVITE");
}

/// The owner hands the call over without advertising a drain, and dies later.
#[test]
fn handed_over_call_is_refreshed_when_old_owner_dies() {
    let mut world = established(Scope::Node, ALLOW_UPDATE);
    world.change_unseen(0, |info| info.meta.draining = true);
    assert_eq!(world.advance(SECOND), "");
    world.change_unseen(0, |info| info.meta.draining = false);
    assert_eq!(world.advance(SECOND), "");
    assert_ne!(world.owners(), [0]);
    world.crash(0);
    assert_eq!(world.advance(400 * MS), "UPDATE");
}

/// An INFO via another node does not change the remote target, so a refresh is still needed when
/// the owner dies.
#[test]
fn info_via_another_node_is_no_target_refresh() {
    for (by, next) in [(0, 1), (1, 1), (1, 2), (2, 1), (2, 2)] {
        let mut world = established(Scope::Node, ALLOW_UPDATE);
        let tag = world.tag_line();
        world.send(by, "INFO", "c", 2, "f", &tag);
        assert_eq!(world.advance(SECOND), "200 INFO");
        world.kill(0);
        world.advance(SECOND);
        world.send(next, "INFO", "c", 3, "g", &tag);
        let sent = world.advance(SECOND * 3);
        assert!(sent.contains("UPDATE"), "by {by}, then {next}: {sent}");
        own_contact(world.last_sent());
    }
}

/// A NAT or a firewall admits only that address, whatever the UA's Contact has (SIP.md S6).
#[test]
fn request_leaves_from_the_address_that_the_ua_last_sent_to() {
    for is_ingress_alive in [true, false] {
        let mut world = World::with_scope(Scope::Node, ReplicateFrom::Confirmed);
        let tag = world.establish(ALLOW_UPDATE);
        world.send(1, "OPTIONS", "c", 2, "o", &tag);
        assert_eq!(world.advance(50 * MS), "200 OPTIONS");
        if !is_ingress_alive {
            world.crash(1);
        }

        world.signal_call(0, world.key_of("c"), r#"{"hangup":{}}"#);
        world.advance(400 * MS);
        assert_eq!(world.latest("BYE").node, usize::from(is_ingress_alive));
    }
}

#[test]
fn request_avoids_a_restarted_member_whose_addresses_are_not_yet_known() {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Confirmed);
    let tag = world.establish(ALLOW_UPDATE);
    world.send(1, "OPTIONS", "c", 2, "o", &tag);
    assert_eq!(world.advance(50 * MS), "200 OPTIONS");
    world.change(1, |info| info.known = false);

    world.signal_call(0, world.key_of("c"), r#"{"hangup":{}}"#);
    world.advance(400 * MS);
    assert_eq!(world.latest("BYE").node, 0);
}

#[test]
fn member_that_returns_with_another_address_causes_a_refresh() {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Confirmed);
    let tag = world.establish(ALLOW_UPDATE);
    world.send(1, "UPDATE", "c", 2, "u", &format!("{tag}{CONTACT}"));
    assert_eq!(world.advance(SECOND), "200 UPDATE");
    assert_eq!(own_contact(world.last_sent()), 1);

    world.change(1, |info| {
        info.meta.sip = vec!["udp://192.0.2.77:5060".into()];
    });
    assert_eq!(world.advance(400 * MS), "UPDATE");
    assert_eq!(own_contact(world.last_sent()), 0);
}

//! A member that was cut off never rolls a call back, and the state that the endpoints have seen
//! survives a heal (PROTOCOL.md rules 20, 22 and 36).

use std::time::Duration;

use callring_proto::app::{CdrSink, EndedBy, Reason};
use callring_proto::base::cdr::{CdrReceipt, RevisedCdr};
use callring_proto::base::ids::Ballot;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::MemberState;
use callring_proto::cluster::wire::{Frame, LocateResult, Located, Relay, RelayPayload, TakeOver};
use callring_proto::io::Input;
use callring_proto::shard::Scope;
use callring_proto::sip::Message;
use callring_testkit::{CALLEE, CALLER, MS, OFFER, Request, SECOND, Sent, World, member, request};

const CONTACT: &str = "To-tag: b\nContact: <sip:b@192.0.2.20>\n";

/// A cluster with one bridged call, which node 0 has set up, and the CDRs that it has delivered.
struct Site {
    world: World,
    /// The INVITE that the callee has received.
    invite: Message,
    cdrs: Vec<RevisedCdr>,
}

fn sdp(version: u32, port: u16) -> String {
    format!(
        "v=0\r\no=- 1 {version} IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
         m=audio {port} RTP/AVP 0\r\n"
    )
}

impl Site {
    fn ringing(nodes: usize) -> Self {
        let mut world = World::with_apps(nodes, |apps| apps.cdrs([CdrSink::File]));
        let dial = format!("X-Dial: sip:b@{CALLEE}\nX-When: early\nX-Ring-Timeout: 30\n");
        world.datagram(0, request("INVITE", "c", 1, "i", &dial).sdp(OFFER));
        world.advance(100 * MS);
        let invite = world.latest("INVITE");
        world.respond_on_flow(&invite, 180, CONTACT, "");
        world.advance(SECOND);
        let (invite, cdrs) = (invite.message, Vec::new());
        Self {
            world,
            invite,
            cdrs,
        }
    }

    fn answered(nodes: usize) -> Self {
        let mut site = Self::ringing(nodes);
        site.answer(0);
        site
    }

    fn answer(&mut self, node: usize) {
        let response = callring_testkit::response(&self.invite, 200, CONTACT, &sdp(1, 5_000));
        self.world.packet_from(CALLEE, node, response);
        let sent = self.run(100 * MS);
        assert!(sent.contains("200 INVITE"), "{sent}");
        self.world.ack(node, "c", "a");
        self.run(SECOND);
    }

    /// Advances time, confirms the CDRs, and returns the summary of the SIP messages.
    fn run(&mut self, span: Duration) -> String {
        let (until, mut sent) = (self.world.now + span, Vec::new());
        while self.world.now < until {
            sent.push(self.world.advance(50 * MS));
            for task in std::mem::take(&mut self.world.tasks) {
                let cdrs: Vec<RevisedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
                self.cdrs.extend(cdrs);
                let receipt = serde_json::to_vec(&CdrReceipt::default()).unwrap();
                self.world.task_done(&task, Ok(receipt.into()));
            }
        }
        sent.retain(|summary| !summary.is_empty());
        sent.join(", ")
    }

    /// Cuts node 0 off from the others, until it has concluded that it is alone. The endpoints
    /// respond to its probes.
    fn cut_off_owner(&mut self) {
        self.world.split(&[0]);
        for _ in 0..24 {
            let before = self.world.sent.len();
            self.run(500 * MS);
            let is_probe = |sent: &&Sent| sent.node == 0 && sent.label() == "OPTIONS";
            if let Some(probe) = self.world.sent[before..].iter().find(is_probe).cloned() {
                self.world.respond_on_flow(&probe, 200, "", "");
            }
        }
    }

    fn heal(&mut self) -> String {
        self.world.heal();
        self.run(5 * SECOND)
    }

    fn caller_sends(&mut self, node: usize, method: &str, cseq: u32, body: &str) -> String {
        let tag = format!("To-tag: {}\n", self.world.tag_of("c"));
        let branch = format!("{method}{cseq}");
        let sent = request(method, "c", cseq, &branch, &tag).sdp(body);
        self.world.datagram(node, sent);
        self.run(300 * MS)
    }

    /// The caller hangs up at `node`, and the callee confirms the BYE there. Returns its CSeq.
    fn hang_up(&mut self, node: usize, cseq: u32) -> u32 {
        let sent = self.caller_sends(node, "BYE", cseq, "");
        assert!(sent.contains("200 BYE"), "{sent}");
        let bye = self.world.latest("BYE");
        assert_eq!(bye.message.call_id(), self.invite.call_id());
        self.world.respond_on_flow(&bye, 200, "", "");
        self.run(SECOND);
        bye.message.cseq_number()
    }

    /// Returns the revision and the billed seconds of each CDR.
    fn bills(&self) -> Vec<(u32, u32)> {
        let bill = |revised: &RevisedCdr| {
            let cdr = &revised.aged.cdr;
            let billed_ms = cdr.ended_ms - cdr.answered_ms.unwrap_or(cdr.ended_ms);
            (revised.revision, billed_ms / 1_000)
        };
        self.cdrs.iter().map(bill).collect()
    }
}

#[test]
fn bye_that_a_cut_off_owner_has_held_causes_no_second_cdr() {
    let mut site = Site::answered(3);
    site.world.cut_off(&[0]);
    site.caller_sends(0, "BYE", 2, "");
    site.run(3 * SECOND);
    site.hang_up(1, 2);

    // It learns that it was declared down before it learns of the new owner.
    site.world.input(0, Input::NewIncarnation(member(0)));
    site.heal();
    assert_eq!(site.bills().len(), 1, "{:?}", site.bills());
}

#[test]
fn idle_one_of_two_adopts_nothing_while_no_endpoint_responds() {
    let mut site = Site::ringing(2);
    site.world.split(&[1]);
    site.answer(0);
    let sent = site.run(60 * SECOND);
    assert!(sent.split(", ").all(|label| label == "OPTIONS"), "{sent}");
    assert_eq!(site.world.last().to_tag(), None, "a probe is in no dialog");
    assert_eq!(site.world.owners(), [0]);
    site.heal();
    assert_eq!(site.world.owners(), [0]);
    assert_eq!(site.hang_up(1, 2), 2);
    assert_eq!(site.cdrs[0].aged.cdr.takeovers, 0);
}

#[test]
fn one_of_two_adopts_once_an_endpoint_responds() {
    let mut site = Site::answered(2);
    site.world.crash(0);
    site.run(100 * MS);
    assert_eq!(site.world.owners(), [0; 0]);
    let probe = site.world.latest("OPTIONS");
    site.world.respond_on_flow(&probe, 405, "", "");
    site.run(100 * MS);
    assert_eq!(site.world.owners(), [1]);
}

/// A request reaches one of two nodes just as both lose the others. They serve it only if its
/// retransmission shows that they still reach the caller.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn minority_takes_no_call_over_for_a_request_from_before_the_cut() {
    let mut served = 0;
    for pair in [[1, 2], [2, 1], [3, 4], [4, 3], [1, 3], [4, 2]] {
        let mut site = Site::answered(5);
        site.world.cut_off(&pair);
        site.caller_sends(pair[0], "BYE", 2, "");
        site.run(7 * SECOND);
        assert_eq!(site.world.owners(), [0], "{pair:?}");
        assert!(!site.world.labels().contains(&"BYE".into()), "{pair:?}");
        let sent = site.caller_sends(pair[0], "BYE", 2, "") + &site.run(SECOND);
        served += usize::from(sent.contains("200 BYE"));
    }
    assert!(served >= 4, "{served}");
}

/// With per-node addresses, the successor cancels the ringing leg, and the 487 goes to the owner.
#[test]
fn owner_does_not_relay_the_487_that_the_other_side_has_caused() {
    let mut world = World::with_scope(Scope::Node, ReplicateFrom::Early);
    let dial = format!("X-Dial: sip:b@{CALLEE}\nX-Again: yes\n");
    world.datagram(0, request("INVITE", "c", 1, "i", &dial).sdp(OFFER));
    world.advance(100 * MS);
    let first = world.latest("INVITE");
    world.respond_on_flow(&first, 180, CONTACT, "");
    world.advance(SECOND);
    world.split(&[0]);
    assert!((0..100).any(|_| world.advance(100 * MS).contains("CANCEL")));
    let second = world.latest("INVITE");
    assert_ne!(second.node, 0);
    world.respond_on_flow(&first, 487, CONTACT, "");
    world.respond_on_flow(&second, 180, CONTACT, "");
    world.advance(15 * SECOND);
    world.heal();
    world.respond_on_flow(&first, 487, CONTACT, "");
    world.advance(5 * SECOND);
    assert!(!world.labels().contains(&"487 INVITE".into()));
    world.respond_on_flow(&second, 200, CONTACT, &sdp(1, 5_000));
    assert!(world.advance(100 * MS).contains("200 INVITE"));
}

#[test]
fn owner_that_detects_the_partition_late_does_not_relay_the_487() {
    let policy = callring_testkit::replication(5, ReplicateFrom::Early);
    let mut world = World::cluster(5, Scope::Node, &policy, |_, _| {});
    let cut = |world: &mut World| {
        world.cut_off(&[0, 1]);
        world.advance(700 * MS);
    };
    let dial = format!("X-Dial: sip:b@{CALLEE}\nX-Again: yes\n");
    world.datagram(0, request("INVITE", "c", 1, "j", &dial).sdp(OFFER));
    world.advance(100 * MS);
    let invite = world.latest("INVITE");
    world.respond_on_flow(&invite, 180, CONTACT, "");
    world.advance(SECOND);
    // False alarms lengthen the time until a member is silent.
    for _ in 0..4 {
        cut(&mut world);
        world.uncut();
        world.advance(SECOND);
    }
    cut(&mut world);
    world.respond_on_flow(&invite, 487, CONTACT, "");
    assert_eq!(world.advance(50 * MS), "");
    world.uncut();
    world.advance(450 * MS);
    world.respond_on_flow(&invite, 487, CONTACT, "");
    assert!(world.advance(100 * MS).contains("487 INVITE"));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn unplugged_owner_neither_ends_nor_bills_a_call_that_was_answered_elsewhere() {
    for nodes in [2, 3, 5] {
        let mut site = Site::ringing(nodes);
        site.world.split(&[0]);
        site.run(SECOND);
        site.answer(1);
        site.run(70 * SECOND);
        let before = site.world.sent.len();
        site.heal();
        for label in site.world.sent[before..].iter().map(Sent::label) {
            assert!(["OPTIONS", "CANCEL"].contains(&&*label), "{nodes}: {label}");
        }
        assert_eq!(site.bills(), [], "{nodes} nodes");
        site.hang_up(0, 2);
        assert_eq!(site.bills(), [(0, 76)], "{nodes} nodes");
    }
}

#[test]
fn answer_at_the_lower_ballot_survives_the_heal() {
    let mut site = Site::ringing(3);
    site.cut_off_owner();
    assert_eq!(site.world.owners().len(), 2, "the majority has adopted it");
    site.answer(0);
    site.heal();
    assert_eq!(site.run(60 * SECOND), "", "the ring timeout has no effect");
    assert_eq!(site.world.owners().len(), 1);
    assert!(site.hang_up(2, 2) > 32, "the CSeq is above both leases");
    assert_eq!(site.bills(), [(0, 66)]);
}

#[test]
fn hang_up_at_the_lower_ballot_is_billed_once() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    site.hang_up(0, 2);
    site.run(100 * SECOND);
    site.heal();
    assert_eq!(site.world.owners(), [0; 0]);
    assert_eq!(site.bills(), [(0, 14)]);
}

#[test]
fn end_outlasts_the_members_that_served_it() {
    let mut site = Site::answered(4);
    site.cut_off_owner();
    let successor = site.world.owners()[1];
    site.hang_up(successor, 2);
    site.run(40 * SECOND);
    site.world.kill(successor);
    site.world.change(successor, |info| {
        info.state = MemberState::Left;
    });
    site.run(100 * SECOND);
    assert_eq!(site.world.owners(), [0]);
    site.heal();
    assert_eq!(site.world.owners(), [0; 0]);
    assert_eq!(site.bills(), [(0, 14)]);
    site.run(100 * SECOND);
    for node in site.world.live() {
        assert_eq!(
            site.world.shards(node)[0].table_sizes().cluster.records,
            0,
            "{node}"
        );
    }
}

#[test]
fn later_hang_up_at_the_other_side_is_corrected() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    site.hang_up(0, 2);
    site.run(20 * SECOND);
    let bye = Request::from_callee(CALLEE, &site.invite, "BYE", 1);
    site.world.packet_from(CALLEE, 1, bye.bytes());
    let sent = site.run(40 * SECOND);
    assert!(sent.starts_with("200 BYE"), "{sent}");
    site.heal();
    assert_eq!(site.bills(), [(0, 14), (0, 35), (1, 14)]);
    let outcome = site.cdrs[2].aged.cdr.outcome;
    assert_eq!(outcome, Reason::Hangup.by(EndedBy::Caller));
}

#[test]
fn both_sides_served_so_each_leg_gets_a_new_offer() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    assert_eq!(site.caller_sends(0, "INFO", 2, ""), "200 INFO");
    assert_eq!(site.caller_sends(1, "INFO", 3, ""), "200 INFO");
    site.world.heal();
    site.run(3 * SECOND);
    let offers = site.world.sent.iter().filter(|sent| {
        sent.label() == "INVITE"
            && sent.message.to_tag().is_some()
            && !sent.message.body().is_empty()
    });
    let mut offers: Vec<_> = offers.map(|sent| sent.message.call_id()).collect();
    offers.sort_unstable();
    offers.dedup();
    assert_eq!(offers.len(), 2, "{:?}", site.world.labels());
}

/// The owner reads the discarded record and a copy of its re-INVITE in one batch. The copy then
/// reaches the call after the states have been compared, but before the repair.
#[test]
fn reinvite_that_overtakes_the_repair_gets_no_491() {
    let mut world = World::new(3);
    world.establish("");
    world.cut_off(&[0]);
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    world.datagram(1, request("INFO", "c", 2, "info", &tag));
    assert!(world.advance(300 * MS).contains("200 INFO"));
    let owner = *world.owners().last().unwrap();

    let invite = request("INVITE", "c", 3, "hold", &tag).sdp(OFFER);
    world.datagram(0, &invite);
    world.freeze(owner);
    world.heal();
    world.advance(10 * MS);
    world.datagram(0, &invite);
    world.advance(10 * MS);
    world.thaw(owner, (usize::MAX, usize::MAX), |_| {});

    let sent = world.advance(3 * SECOND);
    assert!(sent.contains("200 INVITE"), "{sent}");
    assert!(!sent.contains("491 INVITE"), "{sent}");
}

#[test]
fn reinvite_of_the_discarded_state_gets_491() {
    // It is pending, accepted or rejected, and the caller has missed the final response.
    for (extra, response) in [
        ("X-Slow: 1\n", "100 INVITE"),
        ("", "200 INVITE"),
        ("Session-Expires: 1\nSupported: timer\n", "422 INVITE"),
    ] {
        let mut world = World::new(3);
        world.establish("");
        let (invite, cdrs) = (world.last().clone(), Vec::new());
        let mut site = Site {
            world,
            invite,
            cdrs,
        };
        site.cut_off_owner();
        for cseq in 2..9 {
            assert_eq!(site.caller_sends(1, "INFO", cseq, ""), "200 INFO");
        }
        let extra = format!("To-tag: {}\n{extra}", site.world.tag_of("c"));
        let invite = request("INVITE", "c", 9, "hold", &extra).sdp(OFFER);
        site.world.datagram(0, &invite);
        assert_eq!(site.run(400 * MS), response);
        if response == "100 INVITE" {
            assert_eq!(site.caller_sends(0, "INVITE", 10, OFFER), "500 INVITE");
        }
        let sent = site.heal();
        assert_eq!(sent.matches("491 INVITE").count(), 4, "{response}: {sent}");
        assert_eq!(site.world.latest("491 INVITE").message.cseq_number(), 9);

        // A copy of the re-INVITE was queued at a node, and reaches the selected state only now.
        site.world.datagram(1, &invite);
        let sent = site.run(400 * MS);
        assert!(sent.contains("491 INVITE"), "{response}: {sent}");
        let responses = sent.matches(" INVITE").count();
        assert_eq!(responses, 1, "{response}: {sent}");
    }
}

#[test]
fn unknown_leg_is_not_hung_up_until_a_returned_member_has_reported() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    assert_eq!(site.caller_sends(1, "INFO", 2, ""), "200 INFO");
    // The INVITE's transaction has ended by then.
    site.run(33 * SECOND);
    site.world.heal();
    let contact = CONTACT.replace("To-tag: b", "To-tag: other");
    let answer = callring_testkit::response(&site.invite, 200, &contact, &sdp(1, 6_000));
    let is_hung_up = [3 * SECOND, 10 * SECOND].map(|pause| {
        site.run(pause);
        site.world.packet_from(CALLEE, 1, answer.clone());
        site.run(100 * MS).contains("BYE")
    });
    assert_eq!(is_hung_up, [false, true]);
}

#[test]
fn bye_that_was_rejected_for_its_cseq_is_sent_again() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    assert_eq!(site.caller_sends(1, "INFO", 2, ""), "200 INFO");
    site.caller_sends(0, "BYE", 3, "");
    let rejected = site.world.latest("BYE");
    site.world.respond_on_flow(&rejected, 500, "", "");
    site.run(5 * SECOND);
    site.heal();
    let bye = site.world.latest("BYE").message;
    assert_eq!(bye.call_id(), site.invite.call_id());
    assert!(bye.cseq_number() > 32);
    assert_eq!(site.world.owners(), [0; 0]);
}

#[test]
fn outnumbered_member_waits_for_its_links() {
    let mut site = Site::answered(5);
    let replica = (1..5).find(|node| site.world.shards(*node)[0].table_sizes().cluster.records > 0);
    let replica = replica.unwrap();
    let side = [replica, replica % 4 + 1];
    site.world.cut_off(&side);
    assert_eq!(site.caller_sends(replica, "INFO", 2, ""), "");
    assert_eq!(site.world.owners(), [0]);
    assert!(site.heal().contains("200 INFO"));
}

#[test]
fn unplugged_owner_drops_a_call_that_no_replica_has() {
    let mut world = World::new(3);
    world.send(0, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
    world.advance(100 * MS);
    world.split(&[0]);
    world.advance(20 * SECOND);
    world.heal();
    assert_eq!(world.advance(40 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
}

#[test]
fn request_for_a_call_of_a_lone_member_gets_503() {
    let mut world = World::new(3);
    world.split(&[0]);
    world.advance(12 * SECOND);
    let tag = world.establish("");
    world.send(1, "INFO", "c", 2, "info", &tag);
    assert_eq!(world.advance(SECOND), "503 INFO");
}

#[test]
fn owner_that_sends_but_receives_nothing_from_the_majority_is_taken_over() {
    let mut site = Site::answered(5);
    let is_empty = |node: &usize| site.world.shards(*node)[0].table_sizes().cluster.records == 0;
    let other = (1..5).find(is_empty).unwrap();
    let majority = Vec::from_iter((1..5).filter(|node| *node != other));
    for from in &majority {
        site.world.cut(*from, 0);
        site.world.cut(*from, other);
    }
    site.caller_sends(majority[0], "INFO", 2, "");
    site.run(3 * SECOND);
    assert!(
        site.world
            .owners()
            .iter()
            .any(|owner| majority.contains(owner))
    );
}

#[test]
fn minority_that_can_still_send_leaves_the_majority_a_replica() {
    let mut site = Site::answered(5);
    let (replicas, others): (Vec<_>, Vec<_>) =
        (1..5).partition(|node| site.world.shards(*node)[0].table_sizes().cluster.records > 0);
    let minority = [0, others[0]];
    // When the replicas fall silent, only the owner's side has a replacement.
    for (cseq, senders) in [(2, &others[1..]), (3, &replicas)] {
        for from in senders {
            for to in minority {
                site.world.cut(*from, to);
            }
        }
        site.caller_sends(0, "INFO", cseq, "");
        site.run(3 * SECOND);
    }
    // The links time out.
    site.world.split(&minority);
    site.run(5 * SECOND);
    assert_eq!(site.caller_sends(others[1], "INFO", 4, ""), "200 INFO");
}

#[test]
fn member_that_has_restarted_unplugged_waits_before_it_denies_a_call() {
    for (creator, response) in [(0, "481 INFO"), (1, "503 INFO")] {
        let mut before = World::new(2);
        before.send(creator, "INVITE", "c", 1, "i", "");
        assert_eq!(before.advance(100 * MS), "200 INVITE");
        let mut restarted = World::new(1);
        restarted.change(0, |_| {});
        restarted.advance(20 * SECOND);
        restarted.send(0, "INFO", "c", 2, "info", &before.tag_line());
        assert_eq!(restarted.advance(4 * SECOND), "");
        assert_eq!(restarted.advance(2 * SECOND), response);
    }
}

#[test]
fn member_whose_network_returns_waits_for_the_others() {
    let mut site = Site::answered(3);
    site.world.split(&[0]);
    site.run(30 * SECOND); // No probe gets a response.
    assert_eq!(site.caller_sends(1, "INFO", 2, ""), "200 INFO");
    assert_eq!(site.caller_sends(0, "INFO", 3, ""), "");
    assert_eq!(site.run(10 * SECOND), "");
}

#[test]
fn hang_up_that_an_unplugged_owner_could_not_commit_ends_the_call() {
    let mut site = Site::answered(3);
    site.world.cut_off(&[0]);
    assert!(!site.caller_sends(0, "BYE", 2, "").contains("BYE"));
    site.world.split(&[0]);
    site.run(12 * SECOND);
    let info = Request::from_callee(CALLEE, &site.invite, "INFO", 1);
    site.world.packet_from(CALLEE, 1, info.bytes());
    assert!(site.run(28 * SECOND).contains("200 INFO"));
    assert_eq!(site.bills(), []);
    site.heal();
    let bye = site.world.latest("BYE").message;
    assert_eq!(bye.call_id(), site.invite.call_id());
    assert_eq!(site.bills(), [(0, 1)]);
}

#[test]
fn majority_repeats_a_bye_that_the_other_side_has_overtaken() {
    let mut site = Site::answered(3);
    site.cut_off_owner();
    site.caller_sends(1, "BYE", 2, "");
    let first = site.world.latest("BYE");
    site.world.respond_on_flow(&first, 500, "", "");
    assert_eq!(site.run(100 * MS), "BYE");
    let second = site.world.latest("BYE");
    assert!(second.message.cseq_number() > first.message.cseq_number() + 4_096);
    site.world.respond_on_flow(&second, 500, "", "");
    assert!(!site.run(SECOND).contains("BYE"), "it is repeated once");
}

#[test]
fn first_owner_repeats_a_bye_that_an_absent_replica_has_overtaken() {
    let mut site = Site::answered(3);
    let replica = (1..3).find(|node| site.world.shards(*node)[0].table_sizes().cluster.records > 0);
    site.world.split(&[replica.unwrap()]);
    site.run(12 * SECOND);
    site.caller_sends(0, "BYE", 2, "");
    let first = site.world.latest("BYE");
    site.world.respond_on_flow(&first, 500, "", "");
    assert_eq!(site.run(100 * MS), "BYE");
    let second = site.world.latest("BYE");
    assert!(second.message.cseq_number() > first.message.cseq_number() + 4_096);
}

#[test]
fn relayed_request_does_not_overtake_a_report_that_was_lost() {
    let mut site = Site::ringing(3);
    site.cut_off_owner();
    site.answer(0);
    site.world.heal();
    while site.world.owners().contains(&0) {
        site.world.advance(MS / 10);
    }
    for _ in 0..1_000 {
        site.world.lose(0);
        site.world.advance(MS / 10);
    }
    site.hang_up(0, 2);
    assert_eq!(
        site.cdrs[0].aged.cdr.outcome,
        Reason::Hangup.by(EndedBy::Caller)
    );
}

#[test]
fn copy_of_an_invite_gets_no_481_after_its_transaction() {
    let mut world = World::new(3);
    world.establish("");
    world.advance(40 * SECOND);
    world.send(0, "INVITE", "c", 1, "i", "");
    assert!(!world.advance(SECOND).contains("481"));
}

#[test]
fn hang_up_at_a_returning_owner_is_not_billed_until_its_ring_timeout() {
    let mut site = Site::ringing(2);
    site.world.split(&[0]);
    site.answer(1);
    site.run(60 * SECOND);
    let bye = Request::from_callee(CALLEE, &site.invite, "BYE", 1).bytes();
    site.world.packet_from(CALLEE, 0, bye.clone());
    assert!(!site.run(500 * MS).contains("BYE"));
    site.world.heal();
    site.run(SECOND);
    site.world.packet_from(CALLEE, 0, bye);
    assert!(site.run(5 * SECOND).contains("200 BYE"));
    assert_eq!(site.bills(), [(0, 62)]);
}

#[test]
fn retransmitted_invite_is_served_by_the_last_of_two_members() {
    let mut world = World::new(2);
    world.advance(3 * SECOND);
    world.send(0, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
    world.advance(20 * MS);
    world.kill(0);
    world.advance(1_500 * MS);
    world.send(1, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
    assert!(world.advance(1_500 * MS).contains("200 INVITE"));
}

#[test]
fn fenced_owner_that_is_asked_to_take_over_does_not_find_itself_silent() {
    let mut world = World::new(3);
    world.establish("");
    let key = world.key_of("c");
    let ballot = Ballot {
        epoch: 2,
        owner: member(1),
    };
    let result = LocateResult::Owner { ballot };
    world.inject(1, 0, &Frame::Located(Located { key, result }));
    world.inject(1, 0, &Frame::TakeOver(TakeOver { key, ballot }));
    world.advance(5 * SECOND);
    let silent = world.summary(0).silent;
    assert!(silent.is_empty(), "{silent:?}");
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn owner_that_is_fenced_while_it_awaits_a_new_verdict_sends_no_500() {
    // For one of these, the links fail again between the late ack and the verdict.
    for healed_ms in 1..8 {
        let mut world = World::new(3);
        world.send(0, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
        world.advance(990 * MS);
        let key = world.key_of("c");
        (1..3).for_each(|other| world.cut(other, 0));
        world.advance(300 * MS);
        world.heal();
        world.advance(healed_ms * MS);
        for other in 1..3 {
            world.cut(other, 0);
            world.lose(other);
        }
        let ballot = Ballot {
            epoch: 2,
            owner: member(1),
        };
        let result = LocateResult::Owner { ballot };
        world.inject(1, 0, &Frame::Located(Located { key, result }));
        let sent = world.advance(15 * SECOND);
        assert!(!sent.contains("500"), "{healed_ms} ms: {sent}");
    }
}

#[test]
fn earlier_handover_does_not_hide_what_a_member_has_served_since() {
    let mut site = Site::answered(2);
    // Node 0 hands the call over, and gets it back.
    for node in [0, 1] {
        site.world.set_draining(node, true);
        site.run(5 * SECOND);
        assert_eq!(site.world.owners(), [1 - node]);
        site.world.set_draining(node, false);
    }
    site.cut_off_owner();
    for (node, cseq) in [(1, 2), (0, 3)] {
        let sent = site.caller_sends(node, "INFO", cseq, "") + &site.run(5 * SECOND);
        assert!(sent.contains("200 INFO"), "{sent}");
    }
    site.heal();
    assert!(site.hang_up(0, 4) > 64, "the CSeq is above both leases");
}

/// The ingress has taken the call over and served the request, which the link delivers at the heal.
#[test]
fn request_from_the_buffer_of_a_link_is_not_served_again() {
    let mut takeovers = 0;
    for minority in [[1, 2], [3, 4]] {
        let (mut site, ingress) = (Site::answered(5), minority[0]);
        site.run(40 * SECOND);
        site.world.cut_off(&minority);
        let tag = format!("To-tag: {}\n", site.world.tag_of("c"));
        let bytes = request("BYE", "c", 2, "b", &tag).bytes();
        let sent = [500, 1_000, 2_500].map(|wait| {
            site.world.packet_from(CALLER, ingress, bytes.clone());
            site.run(MS * wait)
        });
        if !sent.concat().contains("200 BYE") {
            continue; // This side has no replica.
        }
        takeovers += 1;
        let bye = site.world.latest("BYE");
        site.world.respond_on_flow(&bye, 200, "", "");
        site.run(2 * SECOND);
        let relay = Relay {
            key: site.world.key_of("c"),
            hops: 0,
            message: RelayPayload::Sip {
                flow: site.world.flow(ingress, CALLER),
                bytes,
            },
        };
        site.world.inject(ingress, 0, &Frame::Relay(relay));
        assert_eq!(site.run(500 * MS), "");
        site.world.uncut();
        assert_eq!(site.run(5 * SECOND), "200 BYE");
        assert_eq!(site.cdrs.len(), 1);
    }
    assert!(takeovers > 0);
}

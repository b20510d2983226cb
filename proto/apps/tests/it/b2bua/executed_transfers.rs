//! Transfers and call forwarding that callring executes itself (SIP.md S13).

mod application;
mod defaults;
mod farm;
mod faults;
mod hooks;
mod joined_calls;
mod office;
mod queues;
mod rights;
mod site;
mod table;
mod tones;

use callring_proto::app::{EndedBy, Message, Method};
use callring_proto::base::cdr::TransferKind;
use callring_proto::sip::HeaderName;
use callring_testkit::SECOND;

use self::application::EXTENSIONS;
use self::office::{ADDRESSES, CARRIER, COLLEAGUE, DESK, Office, Setup, THIRD};
use super::relayed::sdp;

/// Runs a test with and without a media relay, for an inbound and an outbound call.
fn in_each_office(test: impl Fn(Office, bool)) {
    for (relays, is_outbound) in [(false, false), (false, true), (true, false), (true, true)] {
        let setup = Setup {
            relays,
            ..Setup::default()
        };
        test(Office::new(setup), is_outbound);
    }
}

#[test]
fn blind_transfer_connects_the_target_and_is_billed_to_its_end() {
    in_each_office(|mut office, is_outbound| {
        let [_, desk] = office.connect(is_outbound);
        office.hold(&desk);
        office.uas[COLLEAGUE].answer_delay = SECOND;
        office.refer(&desk, "201", None);
        office.run(SECOND * 20);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
        assert_eq!(office.notified(DESK), [100, 180, 200]);
        let requests = &office.uas[CARRIER].requests;
        assert!(
            requests
                .iter()
                .all(|request| *request.method() != Method::Refer)
        );
        let invite = &office.uas[COLLEAGUE].invites[0];
        let from = ["ua0", "030123"][usize::from(is_outbound)];
        assert_eq!(invite.from().unwrap().uri.user, Some(from));
        assert_eq!(invite.header_named("To"), Some("<sip:201@192.0.2.1>"));
        assert!(invite.header_named("Referred-By").is_some());

        office.send(&office.incoming(COLLEAGUE), "BYE", "", "");
        office.run(SECOND * 40);
        assert_eq!(office.connected(), None);
        assert!(office.engines.relayed_hosts().is_empty());
        let [cdr] = &office.cdrs[..] else { panic!() };
        let (call, transfer) = (&cdr.aged.cdr, &cdr.transfers[0]);
        assert!(call.ended_ms > 21_000, "{call:?}");
        assert_eq!((call.status, call.outcome.ended_by), (200, EndedBy::Callee));
        let peer = call.outgoing.as_ref().unwrap().peer.as_deref();
        assert_eq!(peer, Some(["phones", "carrier"][usize::from(is_outbound)]));
        assert_eq!((transfer.kind, transfer.status), (TransferKind::Blind, 200));
        assert_eq!(transfer.to, "sip:201@192.0.2.1");
        assert_eq!(
            transfer.leg.as_ref().unwrap().call_id,
            invite_id(&office, COLLEAGUE)
        );
    });
}

fn invite_id(office: &Office, ua: usize) -> &str {
    office.uas[ua].invites[0].call_id()
}

#[test]
fn transferor_gets_the_call_back_and_can_try_again() {
    in_each_office(|mut office, is_outbound| {
        let [_, desk] = office.connect(is_outbound);
        office.uas[COLLEAGUE].rejects = Some(486);
        office.refer(&desk, "201", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, DESK]));
        assert_eq!(office.notified(DESK), [100, 486]);
        office.refer(&desk, "202", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, THIRD]));
        office.refer(&office.incoming(THIRD), "200", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, DESK]));
    });
}

#[test]
fn transferee_that_hangs_up_ends_the_transfer() {
    in_each_office(|mut office, is_outbound| {
        let [carrier, desk] = office.connect(is_outbound);
        office.uas[COLLEAGUE].answer_delay = SECOND * 10;
        office.refer(&desk, "201", None);
        office.run(SECOND);
        office.send(&carrier, "BYE", "", "");
        office.run(SECOND * 40);
        assert_eq!(office.connected(), None);
        assert_eq!(office.notified(DESK), [100, 180, 487]);
        assert_eq!(office.cdrs[0].transfers[0].status, 487);
    });
}

#[test]
fn target_is_routed_with_the_rights_of_the_transferor() {
    let mut office = Office::new(Setup {
        transferring: Some(&["phones", "carrier"]),
        ..Setup::default()
    });
    let [carrier, desk] = office.connect(false);
    office.refer(&carrier, "0900123", None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(404));
    // It cannot take a party out of a call of others either.
    let other = office.dial(THIRD, "201", "");
    office.refer(&carrier, "0900123", Some(&other));
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(404));
    assert_eq!(office.uas[COLLEAGUE].invites.len(), 1);
    assert!(office.uas[CARRIER].invites.is_empty());
    office.refer(&desk, "0900123", None);
    office.run(SECOND);
    assert_eq!(office.uas[CARRIER].invites.len(), 1);
}

#[test]
fn refer_of_another_peer_is_forwarded() {
    let mut office = Office::new(Setup::default());
    let [carrier, _] = office.connect(false);
    office.refer(&carrier, "201", None);
    office.run(SECOND);
    assert_eq!(*office.uas[DESK].requests[0].method(), Method::Refer);
}

#[test]
fn number_of_transfers_is_limited() {
    let mut office = Office::new(Setup::default());
    let [_, desk] = office.connect(false);
    office.uas[COLLEAGUE].rejects = Some(486);
    for _ in 0..20 {
        office.refer(&desk, "201", None);
        office.run(SECOND * 5);
    }
    assert_eq!(office.uas[COLLEAGUE].invites.len(), 16);
    assert_eq!(office.refer_status(), Some(403));
    assert_eq!(office.connected(), Some([CARRIER, DESK]));
}

#[test]
fn withheld_number_stays_withheld_in_a_transfer() {
    let mut office = Office::new(Setup::default());
    office.dial(CARRIER, "200", "Privacy: id\n");
    office.refer(&office.incoming(DESK), "201", None);
    office.run(SECOND);
    let from = office.uas[COLLEAGUE].invites[0].from().unwrap();
    assert_eq!(from.uri.user, Some("anonymous"));
}

#[test]
fn transferor_is_told_that_replaces_is_supported() {
    let lists = |message: &Message| message.lists(HeaderName::Supported, "replaces");
    let mut office = Office::new(Setup::default());
    office.connect(false);
    assert!(lists(&office.uas[DESK].invites[0]));
    assert!(!lists(&office.world.latest("200 INVITE").message));
    office.connect(true);
    assert!(!lists(&office.uas[CARRIER].invites[0]));
    assert!(lists(&office.world.latest("200 INVITE").message));
}

#[test]
fn replaces_without_tags_leads_to_a_blind_transfer() {
    let mut office = Office::new(Setup::default());
    let [_, desk] = office.connect(false);
    office.send(
        &desk,
        "REFER",
        "Refer-To: <sip:201@192.0.2.1?Replaces=abc>\n",
        "",
    );
    office.run(SECOND * 10);
    assert_eq!(
        office.uas[COLLEAGUE].invites[0].header_named("Replaces"),
        None
    );
    assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
}

#[test]
fn attended_transfer_reaches_the_party_to_which_the_consultation_was_forwarded() {
    let mut office = Office::new(Setup::default());
    let [_, desk] = office.connect(false);
    forward(&mut office, COLLEAGUE, "sip:202@192.0.2.1");
    let consultation = office.dial(DESK, "201", "");
    office.refer(&desk, "201", Some(&consultation));
    office.run(SECOND * 10);
    assert_eq!(office.connected(), Some([CARRIER, THIRD]));
}

#[test]
fn refer_may_cross_a_hold_and_suppress_its_subscription() {
    in_each_office(|mut office, is_outbound| {
        let [_, desk] = office.connect(is_outbound);
        let hold = sdp(office.uas[DESK].host(), "a=sendonly\r\n");
        office.send(&desk, "INVITE", "", &hold.replace("- 1 1", "- 1 2"));
        office.send(
            &desk,
            "REFER",
            "Refer-To: <sip:201@192.0.2.1>\nRefer-Sub: false\n",
            "",
        );
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
        assert_eq!(office.notified(DESK), [0; 0]);
    });
}

fn forward(office: &mut Office, ua: usize, to: &'static str) {
    (office.uas[ua].rejects, office.uas[ua].forwards_to) = (Some(302), Some(to));
}

#[test]
fn redirect_is_routed_through_the_dial_plan() {
    in_each_office(|mut office, _| {
        forward(&mut office, DESK, "sip:201@192.0.2.1");
        let carrier = office.dial(CARRIER, "200", "");
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
        let diversion = office.uas[COLLEAGUE].invites[0].header_named("Diversion");
        assert_eq!(
            diversion,
            Some("<sip:200@192.0.2.1>;reason=deflection;counter=1")
        );
        office.send(&carrier, "BYE", "", "");
        office.run(SECOND * 40);
        assert_eq!(office.cdrs[0].transfers[0].kind, TransferKind::Forward);
    });
}

#[test]
fn redirect_that_loops_or_has_no_route_fails_without_a_3xx() {
    for (to, status, invites) in [
        ("sip:200@192.0.2.1", "482", 6),
        ("sip:9@192.0.2.1", "480", 1),
    ] {
        let mut office = Office::new(Setup::default());
        forward(&mut office, DESK, to);
        office.dial(CARRIER, "200", "");
        assert_eq!(office.uas[DESK].invites.len(), invites);
        assert!(
            office
                .world
                .labels()
                .iter()
                .all(|line| !line.starts_with("302"))
        );
        office.world.latest(&format!("{status} INVITE"));
    }
}

#[test]
fn target_gets_all_codecs_after_a_hold_and_the_user_to_user_of_the_refer() {
    for (relays, dial_to) in [(false, None), (true, None), (false, Some(EXTENSIONS))] {
        let mut office = Office::new(Setup {
            relays,
            dial_to,
            ..Setup::default()
        });
        office.formats = "0 9 8";
        let [_, desk] = office.connect(false);
        office.hold(&desk);

        let target = format!(
            "sip:201@{}?user-to-user=56a3%3Bencoding%3Dhex",
            ADDRESSES[COLLEAGUE]
        );
        office.send(&desk, "REFER", &format!("Refer-To: <{target}>\n"), "");
        office.run(SECOND);
        let invite = &office.uas[COLLEAGUE].invites[0];
        let offer = str::from_utf8(invite.body()).unwrap();
        assert!(offer.contains("RTP/AVP 0 9 8\r\n"), "{offer}");
        assert_eq!(
            invite.header_named("User-to-User"),
            Some("56a3;encoding=hex")
        );
    }
}

#[test]
fn callee_that_answered_with_only_g722_is_transferred_with_g711() {
    let mut office = Office::new(Setup::default());
    (office.formats, office.uas[CARRIER].format) = ("9 18 0", 9);
    let [_, desk] = office.connect(true);
    office.refer(&desk, "201", None);
    office.run(SECOND);
    let offer = str::from_utf8(office.uas[COLLEAGUE].invites[0].body()).unwrap();
    assert!(offer.contains("RTP/AVP 9 0\r\n"), "{offer}");
}

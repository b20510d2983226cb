//! Attended transfers and pickups, which join two calls through an internal dialog (SIP.md S7.2).

use callring_proto::app::Method;
use callring_proto::base::cdr::TransferKind;
use callring_proto::io::{CallFilter, CallState, ControlRequest, ControlResponse};
use callring_testkit::SECOND;

use super::application::EXTENSIONS;
use super::in_each_office;
use super::office::{CARRIER, COLLEAGUE, DESK, Dialog, Office, Setup, THIRD};

/// Runs a test with routes and with an application, each with and without a media engine.
fn with_each_application(test: impl Fn(Office)) {
    for dial_to in [None, Some(EXTENSIONS)] {
        for relays in [false, true] {
            test(Office::new(Setup {
                relays,
                dial_to,
                ..Setup::default()
            }));
        }
    }
}

/// Lets `ua` hold its call, consult `user` through the next node, and transfer the call there.
fn consult_and_refer(office: &mut Office, ua: usize, call: &Dialog, user: &str) -> Dialog {
    office.hold(call);
    office.ingress = (office.ingress + 1) % 3;
    let consultation = office.dial(ua, user, "");
    // Many phones name our Contact, which has no route.
    office.refer(call, "contact", Some(&consultation));
    office.run(SECOND);
    consultation
}

#[test]
fn consulted_party_keeps_its_dialog_and_can_transfer_the_call_again() {
    with_each_application(|mut office| {
        let [carrier, mut call] = office.connect(false);
        for (from, user, to) in [(DESK, "201", COLLEAGUE), (COLLEAGUE, "202", THIRD)] {
            consult_and_refer(&mut office, from, &call, user);
            assert_eq!(office.notified(from), [100, 200]);
            office.send(&call, "BYE", "", "");
            office.run(SECOND * 40);
            assert_eq!(office.connected(), Some([CARRIER, to]));
            assert_eq!(office.uas[to].invites.len(), 1);
            call = office.incoming(to);
        }
        assert_eq!(office.world.owners(), [0, 1, 2]);

        office.send(&carrier, "BYE", "", "");
        office.assert_idle();
        assert_eq!(office.engines.calls().count(), 0);
    });
}

#[test]
fn ringing_phone_keeps_ringing_for_the_transferee() {
    with_each_application(|mut office| {
        let [_, desk] = office.connect(false);
        office.uas[COLLEAGUE].answer_delay = SECOND * 40;
        let consultation = consult_and_refer(&mut office, DESK, &desk, "201");
        assert_eq!(office.status_of(&consultation), Some(487));
        office.send(&desk, "BYE", "", "");
        office.run(SECOND * 45);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
        assert_eq!(office.uas[COLLEAGUE].invites.len(), 1);

        office.send(&office.incoming(COLLEAGUE), "BYE", "", "");
        office.assert_idle();
        for cdr in office.cdrs.iter().map(|cdr| &cdr.aged.cdr) {
            assert!(cdr.status == 200 && cdr.ended_ms > 45_000, "{cdr:?}");
            assert_ne!(cdr.outgoing.as_ref().unwrap().call_id, "");
        }
    });
}

#[test]
fn transferor_gets_the_call_back_if_the_ringing_phone_never_answers() {
    with_each_application(|mut office| {
        let [_, desk] = office.connect(false);
        office.uas[COLLEAGUE].answer_delay = SECOND * 600;
        consult_and_refer(&mut office, DESK, &desk, "201");
        office.run(SECOND * 70);
        assert_eq!(office.uas[COLLEAGUE].invites.len(), 1);
        assert!(office.notified(DESK).last() >= Some(&400));
        let calls = office.uas.each_ref().map(|ua| ua.dialogs.len());
        assert_eq!(calls, [1, 1, 0, 0]);
    });
}

#[test]
fn transferee_that_hangs_up_stops_the_ringing_phone() {
    with_each_application(|mut office| {
        let [carrier, desk] = office.connect(false);
        office.uas[COLLEAGUE].answer_delay = SECOND * 20;
        consult_and_refer(&mut office, DESK, &desk, "201");
        office.send(&desk, "BYE", "", "");
        office.send(&carrier, "BYE", "", "");
        office.assert_idle();
    });
}

#[test]
fn consultation_through_the_carrier_is_billed_to_its_end() {
    in_each_office(|mut office, _| {
        let guest = office.dial(THIRD, "200", "");
        let desk = office.incoming(DESK);
        let consultation = consult_and_refer(&mut office, DESK, &desk, "0171");
        office.run(SECOND * 20);
        assert_eq!(office.connected(), Some([CARRIER, THIRD]));
        assert_eq!(office.uas[CARRIER].invites.len(), 1);

        office.send(&guest, "INFO", "", "");
        office.run(SECOND);
        assert_eq!(
            *office.uas[CARRIER].requests.last().unwrap().method(),
            Method::Info
        );
        office.send(&guest, "BYE", "", "");
        office.assert_idle();

        let [first, second] = [guest, consultation].map(|dialog| {
            let id = office.world.key_of(&dialog.call_id).to_string();
            office
                .cdrs
                .iter()
                .find(|cdr| cdr.aged.cdr.id == id)
                .unwrap()
        });
        let (transfer, billed) = (&first.transfers[0], &second.aged.cdr);
        assert_eq!(
            (transfer.kind, transfer.status),
            (TransferKind::Attended, 200)
        );
        assert!(
            transfer
                .leg
                .as_ref()
                .unwrap()
                .uri
                .as_ref()
                .unwrap()
                .contains(&billed.id)
        );
        assert_eq!(
            billed.outgoing.as_ref().unwrap().peer.as_deref(),
            Some("carrier")
        );
        assert!(billed.ended_ms > 22_000, "{billed:?}");
    });
}

#[test]
fn both_calls_continue_if_the_consulted_party_rejects_the_offer() {
    in_each_office(|mut office, is_outbound| {
        let [_, desk] = office.connect(is_outbound);
        let consultation = office.dial(DESK, "201", "");
        office.uas[COLLEAGUE].rejects_offers = Some(if is_outbound { 500 } else { 488 });
        office.refer(&desk, "201", Some(&consultation));
        office.run(SECOND * 2);
        assert_eq!(office.notified(DESK), [100, 488]);

        office.uas[COLLEAGUE].rejects_offers = None;
        office.send(&desk, "BYE", "", "");
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([DESK, COLLEAGUE]));
    });
}

#[test]
fn ringing_call_is_picked_up_once_and_can_be_transferred() {
    in_each_office(|mut office, is_transferred| {
        office.uas[COLLEAGUE].answer_delay = SECOND * 15;
        if is_transferred {
            let [_, desk] = office.connect(false);
            office.refer(&desk, "201", None);
            office.run(SECOND);
        } else {
            office.dial(CARRIER, "201", "");
        }

        let ringing = office.incoming(COLLEAGUE);
        office.ingress = 1;
        let picked = office.pick_up(THIRD, &ringing);
        office.run(SECOND);
        let late = office.pick_up(DESK, &ringing);
        office.run(SECOND * 20);
        assert_eq!(office.status_of(&late), Some(481));
        assert_eq!(office.connected(), Some([CARRIER, THIRD]));
        assert!(office.uas[CARRIER].invites.is_empty());

        office.refer(&picked, "200", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, DESK]));
        let invite = office.uas[DESK].invites.last().unwrap();
        assert_eq!(invite.from().unwrap().uri.user, Some("ua0"));
        office.send(&office.incoming(DESK), "BYE", "", "");
        office.assert_idle();
    });
}

#[test]
fn pickup_without_a_common_codec_leaves_the_call_ringing() {
    let mut office = Office::new(Setup::default());
    office.uas[DESK].answer_delay = SECOND * 5;
    let [_, desk] = office.connect(false);
    office.formats = "8";
    let picked = office.pick_up(COLLEAGUE, &desk);
    office.run(SECOND * 10);
    assert_eq!(office.status_of(&picked), Some(488));
    assert_eq!(office.connected(), Some([CARRIER, DESK]));
}

const KEY: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5";

#[test]
fn pickup_with_other_encryption_leaves_the_call_ringing() {
    for (of_caller, of_picker) in [(None, Some(KEY)), (Some(KEY), None)] {
        let mut office = Office::new(Setup::default());
        office.uas[DESK].answer_delay = SECOND * 5;
        office.srtp_key = of_caller;
        let [_, desk] = office.connect(false);
        office.srtp_key = of_picker;
        let picked = office.pick_up(COLLEAGUE, &desk);
        office.run(SECOND * 10);
        assert_eq!(office.status_of(&picked), Some(488));
        assert_eq!(office.connected(), Some([CARRIER, DESK]));
    }
}

#[test]
fn answer_to_a_pickup_has_a_key_of_its_own() {
    let mut office = Office::new(Setup::default());
    office.uas[DESK].answer_delay = SECOND * 5;
    office.srtp_key = Some(KEY);
    let [_, desk] = office.connect(false);
    let picked = office.pick_up(COLLEAGUE, &desk);
    office.run(SECOND);

    let mut messages = office.world.sent.iter().map(|sent| &sent.message);
    let answer = messages
        .find(|message| message.call_id() == picked.call_id && message.status() == Some(200));
    let answer = str::from_utf8(answer.unwrap().sdp()).unwrap();
    let (_, key) = answer.trim_end().split_once("inline:").unwrap();
    assert!(key.len() == KEY.len() && key != KEY, "{answer}");
}

#[test]
fn joined_consultation_is_listed_as_confirmed() {
    let mut office = Office::new(Setup::default());
    let [_, desk] = office.connect(false);
    consult_and_refer(&mut office, DESK, &desk, "201");
    let filter = CallFilter {
        limit: 10,
        ..CallFilter::default()
    };
    let request = ControlRequest::Calls(filter.into());
    let ControlResponse::Calls(calls) = office.world.control(office.ingress, request) else {
        panic!("a list");
    };
    assert_eq!((calls[0].state, calls[0].legs), (CallState::Confirmed, 2));
}

#[test]
fn answered_call_cannot_be_picked_up() {
    let mut office = Office::new(Setup::default());
    let [_, desk] = office.connect(false);
    let picked = office.pick_up(COLLEAGUE, &desk);
    office.run(SECOND);
    assert_eq!(office.status_of(&picked), Some(486));
    assert_eq!(office.connected(), Some([CARRIER, DESK]));
}

#[test]
fn two_ends_of_joined_calls_are_not_joined_into_a_cycle() {
    let mut office = Office::new(Setup::default());
    let first = office.dial(COLLEAGUE, "200", "");
    let desk = office.incoming(DESK);
    consult_and_refer(&mut office, DESK, &desk, "201");
    office.run(SECOND * 10);

    let second = office.incoming(COLLEAGUE);
    office.uas[COLLEAGUE].rejects = Some(486);
    office.refer(&first, "contact", Some(&second));
    office.run(SECOND * 10);
    assert!(office.notified(COLLEAGUE).last() >= Some(&400));
    office.send(&first, "BYE", "", "");
    office.assert_idle();
}

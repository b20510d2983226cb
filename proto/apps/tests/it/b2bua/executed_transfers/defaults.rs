//! Which REFERs and redirects are executed if no peer and no route sets `transfers`. The extensions
//! are users of the registrar.

use callring_proto::app::Method;
use callring_testkit::{SECOND, response};

use super::forward;
use super::office::{ADDRESSES, CARRIER, COLLEAGUE, DESK, Office, Setup, THIRD};

fn setup() -> Setup {
    Setup {
        has_registrar: true,
        transferring: Some(&[]),
        virtual_ip: true,
        ..Setup::default()
    }
}

fn has_refer(office: &Office, ua: usize) -> bool {
    let mut requests = office.uas[ua].requests.iter();
    requests.any(|request| *request.method() == Method::Refer)
}

#[test]
fn refer_of_a_trunk_has_only_its_own_rights() {
    for is_outbound in [false, true] {
        let mut office = Office::new(setup());
        let [carrier, _] = office.connect(is_outbound);
        office.refer(&carrier, "0900", None);
        office.run(SECOND);
        assert_eq!(office.refer_status(), Some(404));

        office.refer(&carrier, "201", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([DESK, COLLEAGUE]));
        assert!(!has_refer(&office, DESK));
    }
}

#[test]
fn refer_of_a_phone_does_not_reach_the_trunk_after_a_takeover() {
    for is_outbound in [false, true] {
        let mut office = Office::new(setup());
        let [carrier, desk] = office.connect(is_outbound);
        office.kill_owners();
        office.refer(&desk, "201", None);
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));

        office.refer(&carrier, "0900", None);
        office.run(SECOND);
        assert_eq!(office.refer_status(), Some(404));
        assert!(!has_refer(&office, CARRIER) && !has_refer(&office, COLLEAGUE));
    }
}

#[test]
fn no_3xx_of_a_trunk_reaches_a_phone() {
    for is_listed in [true, false] {
        for status in [300, 301, 302, 305, 380, 399] {
            let mut office = Office::new(Setup {
                omits_carrier: !is_listed,
                ..setup()
            });
            forward(&mut office, CARRIER, "sip:0900@example.com");
            office.uas[CARRIER].rejects = Some(status);
            let call = office.dial(DESK, "030", "");
            assert_eq!(office.status_of(&call), Some(480), "{status}");
            assert_eq!(office.uas[CARRIER].invites.len(), 1);
        }
    }
}

#[test]
fn refer_of_a_trunk_that_is_no_peer_is_rejected() {
    let mut office = Office::new(Setup {
        omits_carrier: true,
        ..setup()
    });
    let [carrier, _] = office.connect(true);
    office.refer(&carrier, "0900", None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(403));
}

#[test]
fn redirect_of_an_in_dialog_request_does_not_reach_a_phone() {
    let mut office = Office::new(setup());
    let [_, desk] = office.connect(true);
    office.send(&desk, "INFO", "", "");
    office.world.advance(SECOND / 10);

    let sent = office.world.latest("INFO");
    let redirect = response(&sent.message, 302, "Contact: <sip:0900@example.com>\n", "");
    office
        .world
        .packet_from(ADDRESSES[CARRIER], sent.node, redirect);
    office.world.advance(SECOND / 10);
    assert_eq!(office.world.last().status(), Some(500));
}

#[test]
fn trunk_cannot_refer_the_party_to_which_a_phone_has_forwarded_it() {
    let mut office = Office::new(setup());
    forward(&mut office, DESK, "sip:0171@example.com");
    let carrier = office.dial(CARRIER, "200", "");
    assert_eq!(office.uas[CARRIER].invites.len(), 1);

    office.refer(&carrier, "0900", None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(404));
}

#[test]
fn trunk_cannot_refer_a_phone_of_a_joined_call() {
    let mut office = Office::new(setup());
    let [carrier, desk] = office.connect(false);
    let consultation = office.dial(DESK, "201", "");
    office.refer(&desk, "201", Some(&consultation));
    office.run(SECOND * 10);
    assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));

    office.refer(&carrier, "0900", None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(404));
}

#[test]
fn trunk_cannot_refer_a_phone_that_it_has_reached_with_join() {
    let mut office = Office::new(setup());
    let [carrier, _] = office.connect(false);
    let join = format!("Join: {}\n", office.replaces(&carrier));
    let second = office.dial(CARRIER, "200", &join);
    assert_eq!(office.status_of(&second), Some(200));

    office.refer(&second, "0900", None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(404));
}

#[test]
fn refer_is_passed_only_between_phones_with_the_same_peer() {
    for (ua, is_passed) in [(DESK, true), (THIRD, false)] {
        let mut office = Office::new(setup());
        let call = office.dial(ua, "201", "");
        office.refer(&call, "0900", None);
        office.run(SECOND);
        assert_eq!(has_refer(&office, COLLEAGUE), is_passed);
        assert!(office.uas[CARRIER].invites.is_empty());
    }
}

#[test]
fn attended_transfer_of_a_colleague_to_an_outside_party_is_executed() {
    let mut office = Office::new(setup());
    let internal = office.dial(DESK, "201", "");
    let outside = office.dial(DESK, "030", "");
    office.refer(&internal, "030", Some(&outside));
    office.run(SECOND * 10);
    assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
}

#[test]
fn refer_and_3xx_are_passed_with_a_server_or_with_the_setting() {
    let variants: [fn(&mut Setup); 3] = [
        |setup| setup.redialled = &[CARRIER],
        |setup| setup.passing_peers = &["carrier", "phones"],
        |setup| setup.passing_routes = &[CARRIER],
    ];
    for change in variants {
        let mut setup = setup();
        change(&mut setup);
        let mut office = Office::new(setup);
        for dialog in office.connect(true) {
            office.refer(&dialog, "201", None);
            office.run(SECOND);
        }
        assert!(has_refer(&office, CARRIER) && has_refer(&office, DESK));

        forward(&mut office, CARRIER, "sip:201@example.com");
        let call = office.dial(DESK, "030", "");
        assert_eq!(office.status_of(&call), Some(302));
    }
}

#[test]
fn route_selects_forwarded_calls_and_supplies_the_number_in_diversion() {
    for (contact, from, diversion) in [
        ("sip:0171@192.0.2.1", "ua0", "<sip:200@"),
        ("sip:030@192.0.2.1", "+4930555200", "<sip:+4930555200@"),
    ] {
        let mut office = Office::new(Setup {
            has_registrar: true,
            has_trunk_identity: true,
            ..Setup::default()
        });
        office.uas[DESK].rejects = Some(302);
        office.uas[DESK].forwards_to = Some(contact);
        office.dial(CARRIER, "200", "");

        let invite = &office.uas[CARRIER].invites[0];
        assert_eq!(invite.from().unwrap().uri.user, Some(from));
        let sent = invite.header_named("Diversion").unwrap();
        assert!(sent.starts_with(diversion), "{sent}");
    }
}

//! The transfer key, from every kind of call to every kind of target: blind and attended, and with
//! and without the failure of a node.

use callring_testkit::{MS, SECOND};

use super::office::{CARRIER, COLLEAGUE, DESK, Dialog, Office, Setup, THIRD};
use super::site::{AGENT_ROOM, BRIDGE, OTHER_ROOM, ROOM, SERVICE, TWIML_DIAL};

const OUTSIDE: &str = "030123456";
/// The numbers by which the carrier reaches the desk. Both of them dial [`OTHER_ROOM`].
const ORIGINS: [&str; 5] = ["200", BRIDGE, TWIML_DIAL, AGENT_ROOM, OTHER_ROOM];
/// The numbers of the targets, each with the UA that the carrier is then connected to.
const TARGETS: [(&str, usize); 4] = [
    ("201", COLLEAGUE),
    (OUTSIDE, CARRIER),
    (SERVICE, THIRD),
    (ROOM, THIRD),
];

pub(super) fn site_setup() -> Setup {
    Setup {
        has_applications: true,
        has_registrar: true,
        transferring: Some(&[]),
        virtual_ip: true,
        ..Setup::default()
    }
}

/// Connects the carrier with the desk, and returns their dialogs.
pub(super) fn connect(office: &mut Office, origin: &str) -> [Dialog; 2] {
    let carrier = office.dial(CARRIER, origin, "");
    let desk = match origin {
        OTHER_ROOM => office.dial(DESK, origin, ""),
        _ => office.incoming(DESK),
    };
    assert_eq!(office.connected(), Some([CARRIER, DESK]), "{origin}");
    [carrier, desk]
}

/// Hangs up the dialogs that a UA still has.
fn leave(office: &mut Office, ua: usize, dialogs: impl IntoIterator<Item = Dialog>) {
    for dialog in dialogs {
        if office.uas[ua].dialogs.contains_key(&dialog.call_id) {
            office.send(&dialog, "BYE", "", "");
        }
    }
    office.run(SECOND);
}

#[derive(Clone, Copy, Debug)]
struct Row {
    origin: &'static str,
    target: (&'static str, usize),
    is_attended: bool,
    /// If set, the owner of the first call is killed this many steps after the 202.
    kill_after: Option<u32>,
    relays: bool,
}

#[expect(clippy::print_stderr, reason = "it names the row of a test that fails")]
fn transfer(row: Row) {
    eprintln!("{row:?}");
    let mut office = Office::new(Setup {
        relays: row.relays,
        ..site_setup()
    });
    let (number, target) = row.target;
    let [carrier, desk] = connect(&mut office, row.origin);
    let owner = office.world.owners()[0];
    let guest = (number == ROOM).then(|| office.dial(THIRD, ROOM, ""));

    office.hold(&desk);
    office.uas[target].answer_delay = MS * 200;
    let consultation = row.is_attended.then(|| office.dial(DESK, number, ""));
    office.refer(&desk, number, consultation.as_ref());
    for _ in 0..100 {
        if office.refer_status().is_none() {
            office.step();
        }
    }
    assert_eq!(office.refer_status(), Some(202));

    if let Some(steps) = row.kill_after {
        (0..steps).for_each(|_| office.step());
        office.world.kill(owner);
        office.run(SECOND);
        office.world.declare_down(owner);
        office.run(SECOND * 4);
    }
    office.run(SECOND * 2);
    let outcome = office.notified(DESK).pop();
    assert_eq!(outcome, Some(200), "{:#?}", office.history());

    leave(&mut office, DESK, [desk].into_iter().chain(consultation));
    assert_eq!(office.connected(), Some([CARRIER, target]));

    // A participant that has dialled a room, or has taken the seat of one, stays in it.
    leave(&mut office, CARRIER, [carrier]);
    if guest.is_some() || (row.origin == OTHER_ROOM && !office.uas[target].dialogs.is_empty()) {
        let last = guest.unwrap_or_else(|| office.incoming(target));
        leave(&mut office, target, [last]);
    }
    office.assert_idle();
}

fn transfer_to_each_target(origin: &'static str, kills: &[Option<u32>], relays: bool) {
    for target in TARGETS {
        for is_attended in [false, true] {
            for kill_after in kills.iter().copied() {
                transfer(Row {
                    origin,
                    target,
                    is_attended,
                    kill_after,
                    relays,
                });
            }
        }
    }
}

const KILLS: [Option<u32>; 2] = [None, Some(4)];

#[test]
fn routed_call_is_transferred_to_every_target() {
    transfer_to_each_target("200", &KILLS, false);
}

#[test]
fn relayed_call_is_transferred_to_every_target() {
    transfer_to_each_target("200", &KILLS, true);
}

#[test]
fn bridge_of_an_application_is_transferred_to_every_target() {
    transfer_to_each_target(BRIDGE, &KILLS, false);
}

#[test]
fn twiml_dial_is_transferred_to_every_target() {
    transfer_to_each_target(TWIML_DIAL, &KILLS, false);
}

#[test]
fn seat_of_a_dialled_agent_is_transferred_to_every_target() {
    transfer_to_each_target(AGENT_ROOM, &KILLS, false);
}

#[test]
fn seat_of_a_caller_is_transferred_to_every_target() {
    transfer_to_each_target(OTHER_ROOM, &KILLS, false);
}

#[test]
#[ignore = "slow: it runs 400 clusters"]
fn every_transfer_survives_a_kill_at_any_early_step() {
    let kills = [0, 1, 2, 3, 5, 6, 8, 10, 13, 17].map(Some);
    for origin in ORIGINS {
        transfer_to_each_target(origin, &kills, true);
    }
}

#[test]
fn transferor_may_hang_up_before_the_target_answers() {
    for origin in ORIGINS {
        let mut office = Office::new(site_setup());
        let [_, desk] = connect(&mut office, origin);
        office.uas[COLLEAGUE].answer_delay = SECOND * 3;
        office.refer(&desk, "201", None);
        office.run(SECOND);

        leave(&mut office, DESK, [desk]);
        office.run(SECOND * 3);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]), "{origin}");
    }
}

#[test]
fn failed_transfer_returns_the_call_to_the_transferor() {
    for origin in ORIGINS {
        let mut office = Office::new(site_setup());
        let [_, desk] = connect(&mut office, origin);
        office.uas[COLLEAGUE].rejects = Some(486);
        office.refer(&desk, "201", None);
        office.run(SECOND * 6);
        assert_eq!(office.notified(DESK).pop(), Some(486), "{origin}");
        assert_eq!(office.connected(), Some([CARRIER, DESK]), "{origin}");

        // The desk's leg has its former effect on the call again.
        leave(&mut office, DESK, [desk]);
        let has_call = !office.uas[CARRIER].dialogs.is_empty();
        assert_eq!(has_call, origin == OTHER_ROOM, "{origin}");
    }
}

#[test]
fn failed_transfer_ends_the_call_of_a_transferor_that_has_left() {
    for origin in [TWIML_DIAL, AGENT_ROOM] {
        let mut office = Office::new(site_setup());
        let [_, desk] = connect(&mut office, origin);
        office.uas[COLLEAGUE].answer_delay = SECOND * 600;
        office.refer(&desk, "201", None);
        office.run(SECOND);

        leave(&mut office, DESK, [desk]);
        office.run(SECOND * 30);
        office.assert_idle();
    }
}

#[test]
fn dial_to_limits_the_result_of_the_route() {
    for (number, expected) in [("201", 202), (OUTSIDE, 603), (ROOM, 202), ("555", 603)] {
        let mut office = Office::new(Setup {
            dial_to: Some(&["^registered:"]),
            ..site_setup()
        });
        let [_, desk] = connect(&mut office, BRIDGE);
        office.refer(&desk, number, None);
        office.run(SECOND);
        assert_eq!(office.refer_status(), Some(expected), "{number}");
    }
}

#[test]
fn outside_caller_cannot_transfer_without_dial_to() {
    for origin in [BRIDGE, TWIML_DIAL, AGENT_ROOM] {
        let mut office = Office::new(site_setup());
        let [carrier, _] = connect(&mut office, origin);
        for number in ["201", OUTSIDE, ROOM] {
            office.refer(&carrier, number, None);
            office.run(SECOND);
            assert_eq!(office.refer_status(), Some(603), "{origin} to {number}");
        }
    }
}

#[test]
fn room_cannot_be_transferred_into_itself() {
    let mut office = Office::new(site_setup());
    let [_, desk] = connect(&mut office, OTHER_ROOM);
    office.refer(&desk, OTHER_ROOM, None);
    office.run(SECOND);
    assert_eq!(office.refer_status(), Some(482));
}

#[test]
fn phone_forwards_a_call_to_an_application() {
    for relays in [false, true] {
        let mut office = Office::new(Setup {
            relays,
            ..site_setup()
        });
        office.uas[DESK].rejects = Some(302);
        office.uas[DESK].forwards_to = Some("sip:700@192.0.2.1");
        office.dial(CARRIER, "200", "Callring-Application: twiml\n");
        assert_eq!(office.connected(), Some([CARRIER, THIRD]));

        let incoming = &office.site.events[0];
        assert_eq!(incoming["uri"], "sip:700@192.0.2.1");
        assert!(incoming["from"].as_str().unwrap().starts_with("sip:ua0@"));
        let diversion = incoming["headers"]["diversion"].as_str().unwrap();
        assert!(diversion.starts_with("<sip:200@"), "{diversion}");
    }
}

#[test]
fn forwarded_call_brings_no_identity_from_an_untrusted_peer() {
    let mut office = Office::new(site_setup());
    office.uas[DESK].rejects = Some(302);
    office.uas[DESK].forwards_to = Some("sip:700@192.0.2.1");
    office.dial(CARRIER, "200", "Remote-Party-ID: <sip:boss@example.com>\n");

    let headers = office.site.events[0]["headers"].as_object().unwrap();
    assert!(headers.contains_key("diversion"), "{headers:?}");
    assert!(!headers.contains_key("remote-party-id"), "{headers:?}");
}

#[test]
fn phone_that_an_application_rings_is_picked_up() {
    for origin in [BRIDGE, TWIML_DIAL, AGENT_ROOM] {
        let mut office = Office::new(site_setup());
        office.uas[DESK].answer_delay = SECOND * 600;
        office.dial(CARRIER, origin, "");
        let picker = office.pick_up(COLLEAGUE, &office.incoming(DESK));
        office.run(SECOND * 2);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]), "{origin}");

        office.kill_owners();
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]), "{origin}");
        office.send(&picker, "BYE", "", "");
        office.assert_idle();
    }
}

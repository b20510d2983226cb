//! A spare PBX is invisible until it is needed (NAMES.md N25, N27).

use callring_proto::sip::HeaderName;
use callring_testkit::{CALLER, Sent};

use super::office::Office;
use super::{INVITE, SERVERS, Site};

fn assert_only_200(office: &Office) {
    for phone in &office.phones {
        let outcomes = &phone.outcomes;
        assert!(outcomes.iter().all(|status| *status == 200), "{outcomes:?}");
        assert!(outcomes.len() > 2, "{outcomes:?}");
    }
}

/// Stops the first server for 20 s.
fn interrupt(office: &mut Office) {
    office.servers[0].is_silent = true;
    office.run(20);
    assert_eq!(office.active(), 1);
    office.servers[0].is_silent = false;
    office.run(2);
}

/// Stops the first server's process for 25 s, so that its port is closed.
fn restart(office: &mut Office) {
    office.servers[0].is_silent = true;
    office.run(5);
    for task in std::mem::take(&mut office.world.tasks) {
        office.world.task_done(&task, Ok(SERVERS[0].into()));
    }
    interrupt(office);
}

fn remove_owner(office: &mut Office) {
    let owner = (0..3).find(|node| office.world.summary(*node).registrations > 0);
    office.world.remove(owner.unwrap());
    office.node = office.world.live()[0];
}

#[test]
fn restarted_phone_registers_at_the_active_server() {
    for refreshes in 0..4 {
        for repeats_credentials in [false, true] {
            let mut office = Office::new(1, &[]);
            office.add_phone("201");
            office.phones[0].repeats_credentials = repeats_credentials;
            (0..refreshes).for_each(|_| office.register(0, 3_600));

            office.register(0, 0);
            assert!(!office.knows(0, "201"));
            office.register(0, 3_600);
            assert!(office.knows(0, "201"));

            office.servers[0].contacts.clear();
            office.phones[0].call_id += 1;
            office.register(0, 3_600);
            assert!(office.knows(0, "201"));
        }
    }
}

#[test]
fn replaced_phone_refreshes_at_the_active_server() {
    let mut office = Office::new(1, &[]);
    office.add_phone("201");
    let desk = office.servers[0].contacts["201"].0.clone();
    office.add_phone("201");
    office.register(0, 3_600);
    assert_eq!(office.servers[0].contacts["201"].0, desk);
}

#[test]
fn second_device_leaves_the_calls_on_the_first_server() {
    let mut office = Office::new(1, &["201", "201"]);
    office.add_phone("201");
    assert!((0..30).all(|_| office.active() == 0));
}

#[test]
fn both_servers_keep_a_phone_that_changes_nodes() {
    for repeats_credentials in [false, true] {
        let mut office = Office::new(3, &["201"]);
        office.phones[0].repeats_credentials = repeats_credentials;
        office.register(0, 120);

        for second in 0..400 {
            if second == 200 {
                remove_owner(&mut office);
            }
            let live = office.world.live();
            office.node = live[office.phones[0].outcomes.len() % live.len()];
            office.run(1);
            assert!(office.knows(0, "201") && office.knows(1, "201"), "{second}");
        }
        assert_only_200(&office);
    }
}

#[test]
fn phone_that_never_keeps_its_call_id_reaches_the_spare() {
    let mut office = Office::new(1, &[]);
    office.add_phone("201");
    for _ in 0..3 {
        office.phones[0].call_id += 1;
        office.register(0, 3_600);
    }
    assert!(office.knows(1, "201"));
}

#[test]
fn phone_that_skips_cseq_numbers_reaches_the_spare() {
    let mut office = Office::new(1, &[]);
    office.add_phone("201");
    office.phones[0].skipped = 2;
    office.run(20);
    assert!(office.knows(1, "201"));
    assert_only_200(&office);
}

#[test]
fn refusal_of_the_spare_reaches_only_the_status() {
    for (refusal, listed) in [(401, 401), (403, 403), (423, 423), (500, 500), (100, 408)] {
        let mut office = Office::new(3, &[]);
        office.servers[1].refusal = Some(refusal);
        office.add_phone("210");
        office.phones[0].repeats_credentials = refusal == 403;
        office.run(80);
        assert_only_200(&office);

        remove_owner(&mut office);
        office.run(15);
        let expected = format!("{} 210@a.pbx.example Some({listed})", SERVERS[1]);
        assert_eq!(office.missing(), [expected]);
        office.send_to_contact(0, "NOTIFY", "210");
        assert_eq!(office.phones[0].notified.len(), 1);

        office.servers[1].refusal = None;
        office.register(0, 60);
        office.run(60);
        assert_eq!(office.missing(), [""; 0]);
    }
}

#[test]
fn refusal_of_the_active_server_reaches_the_phone() {
    let mut office = Office::new(1, &[]);
    office.add_phone("201");
    for server in &mut office.servers {
        server.refusal = Some(403);
    }
    office.run(20);
    office.register(0, 3_600);
    assert_eq!(office.phones[0].outcomes, [200, 200, 403, 403]);
}

#[test]
fn binding_outlasts_the_short_grants() {
    let mut office = Office::new(1, &[]);
    office.add_phone("201");
    office.register(0, 3_600);
    office.phones[0].refresh_at = None;
    office.run(60);
    office.send_to_contact(0, "NOTIFY", "201");
    assert_eq!(office.phones[0].notified.len(), 1);
}

#[test]
fn spare_notifies_only_while_it_is_active() {
    let mut office = Office::new(3, &["201"]);
    remove_owner(&mut office);
    office.run(3);
    office.send_to_contact(1, "NOTIFY", "201");
    assert_eq!(office.phones[0].notified.len(), 0);

    office.servers[0].is_silent = true;
    office.run(10);
    office.send_to_contact(1, "NOTIFY", "201");
    assert_eq!(office.phones[0].notified.len(), 1);
}

#[test]
fn stall_moves_nothing_to_the_spare() {
    let mut office = Office::new(3, &["201"]);
    office.request("SUBSCRIBE");
    office.run(1);
    office.servers[1].refusal = Some(403);

    office.servers[0].is_silent = true;
    office.request("INVITE");
    office.run(4);
    office.add_phone("210");
    office.request("INVITE");
    office.send_to_contact(1, "NOTIFY", "201");
    office.servers[0].is_silent = false;

    assert!((0..25).all(|_| office.active() == 0));
    assert_eq!(Vec::from_iter(office.served.values().copied()), [0; 28]);
    assert!(office.knows(0, "210") && office.phones[0].notified.is_empty());
    assert_only_200(&office);
}

#[test]
fn spare_that_responds_first_after_a_common_outage_gets_nothing() {
    let mut office = Office::new(1, &["201"]);
    for server in &mut office.servers {
        server.is_silent = true;
    }
    office.run(15);
    office.servers[1].is_silent = false;
    office.run(1);

    let call = office.request("INVITE");
    office.run(1);
    office.servers[0].is_silent = false;
    office.run(2);
    assert_eq!((office.served[&call], office.active()), (0, 0));
}

#[test]
fn call_leaves_a_dead_server_sooner_if_its_port_is_closed() {
    for is_closed in [false, true] {
        let mut office = Office::new(3, &["201"]);
        office.servers[0].is_silent = true;
        let call = office.request("INVITE");
        office.run(5);
        for task in std::mem::take(&mut office.world.tasks) {
            let closed = if is_closed { SERVERS[0] } else { "" };
            office.world.task_done(&task, Ok(closed.into()));
        }

        office.run(1);
        assert_eq!(office.served.contains_key(&call), is_closed);
        office.run(3);
        assert_eq!(office.served[&call], 1);
    }
}

#[test]
fn empty_server_gets_calls_and_lamps_when_it_knows_the_phones() {
    let mut office = Office::new(3, &["201"]);
    interrupt(&mut office);
    office.servers[0].contacts.clear();
    let lamp = office.request("SUBSCRIBE");
    assert!((0..10).all(|_| office.active() == 1));

    remove_owner(&mut office);
    assert!((0..40).all(|_| office.active() == 1));
    assert_eq!(
        (office.served[&lamp], office.phones[0].notified.len()),
        (1, 0)
    );

    office.register(0, 3_600);
    if !office.knows(0, "201") {
        office.register(0, 3_600);
    }
    // Other members may still send a new SUBSCRIBE to the spare.
    assert!(office.phones[0].notified.is_empty());
    assert!((0..30).all(|_| office.active() == 0));
    assert_eq!(office.phones[0].notified, ["terminated;reason=deactivated"]);
    assert_only_200(&office);
}

#[test]
fn phone_that_is_new_in_an_outage_can_always_be_called() {
    let mut office = Office::new(3, &[]);
    office.servers[0].is_silent = true;
    office.run(10);
    office.add_phone("201");
    office.servers[0].is_silent = false;

    for _ in 0..30 {
        let active = office.active();
        assert!(office.knows(active, "201"));
    }
    assert_eq!(office.active(), 0);
}

#[test]
fn outage_also_concerns_a_phone_whose_refresh_is_late() {
    let mut office = Office::new(1, &["201"]);
    let late = office.add_phone("202");
    office.phones[late].refresh_at = None;
    restart(&mut office);

    office.register(late, 3_600);
    office.send_to_contact(0, "OPTIONS", "201");
    assert_eq!(office.active(), 1);
}

#[test]
fn qualify_shows_that_a_server_has_kept_a_phone() {
    let mut office = Office::new(3, &["201", "202"]);
    restart(&mut office);
    office.send_to_contact(0, "OPTIONS", "201");
    assert_eq!(office.active(), 1);
    office.send_to_contact(0, "OPTIONS", "202");
    assert_eq!(office.active(), 0);
}

/// The OPTIONS may be the retransmission of a qualify that has already failed.
#[test]
fn server_that_was_cut_off_gets_the_calls_after_a_round_of_qualifies() {
    let mut office = Office::new(1, &["201"]);
    interrupt(&mut office);
    office.send_to_contact(0, "OPTIONS", "201");
    office.register(0, 3_600);
    assert!((0..55).all(|_| office.active() == 1));

    office.run(12);
    assert_eq!(office.active(), 0);
}

#[test]
fn phone_that_the_spare_refuses_keeps_registering_through_an_outage() {
    let mut office = Office::new(1, &[]);
    office.servers[1].refusal = Some(401);
    office.add_phone("210");
    office.run(30);

    office.servers[0].is_silent = true;
    office.run(10);
    office.register(0, 3_600);
    office.run(20);
    office.servers[0].is_silent = false;
    office.run(30);

    assert_only_200(&office);
    assert!(office.knows(0, "210"));
    let expected = format!("{} 210@a.pbx.example Some(401)", SERVERS[1]);
    assert_eq!(office.missing(), [expected]);
}

#[test]
fn active_spare_can_revoke_a_phone_that_it_has_accepted() {
    let mut office = Office::new(1, &["201"]);
    office.servers[0].is_silent = true;
    office.run(10);
    office.register(0, 3_600);

    office.servers[1].refusal = Some(403);
    office.register(0, 3_600);
    assert_eq!(office.phones[0].outcomes.last(), Some(&403));
}

#[test]
fn unplugged_or_refused_phone_does_not_prevent_the_return() {
    let mut office = Office::new(1, &["201", "202"]);
    office.phones[1].is_unplugged = true;
    interrupt(&mut office);
    office.run(15);
    assert_eq!(office.active(), 1);

    office.servers[0].refusal = Some(403);
    office.register(0, 3_600);
    assert_eq!(office.active(), 0);
}

#[test]
fn loss_of_the_spare_ends_the_wait_for_the_phones() {
    let mut office = Office::new(1, &["201"]);
    interrupt(&mut office);
    office.servers[1].is_silent = true;
    office.run(9);
    assert_eq!(office.active(), 0);
}

#[test]
fn notify_in_a_deactivated_subscription_gets_481() {
    let mut site = Site::new(1);
    let subscribe = site.send(CALLER, ("SUBSCRIBE", INVITE.1), "Event: dialog\n");
    let accepted = site.respond(&subscribe, 200, "Expires: 600\n").message;
    site.running.remove(0);
    let deactivation = site.run(90).pop().unwrap();
    site.world.respond_on_flow(&deactivation, 200, "", "");
    site.run(1);

    let notify = format!(
        "NOTIFY sip:201@{CALLER} SIP/2.0\r\nVia: SIP/2.0/UDP {};branch=z9hG4bKn\r\n\
         Route: {}\r\nFrom: {}\r\nTo: {}\r\nCall-ID: {}\r\nCSeq: 1 NOTIFY\r\n\
         Event: dialog\r\nSubscription-State: active\r\nContent-Length: 0\r\n\r\n",
        SERVERS[0],
        subscribe.message.header(HeaderName::RecordRoute).unwrap(),
        accepted.header(HeaderName::To).unwrap(),
        accepted.header(HeaderName::From).unwrap(),
        accepted.call_id()
    );
    site.world.packet_from(SERVERS[0], 0, notify.into());
    assert_eq!(
        Vec::from_iter(site.run(1).iter().map(Sent::label)),
        ["481 NOTIFY"]
    );
}

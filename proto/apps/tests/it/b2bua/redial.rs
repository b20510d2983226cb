//! Routes to a farm of servers: loss detection, redials, balancing and draining (SIP.md S11).

mod farm;
mod faults;
mod stalls;

use callring_apps::routing::Balance;
use callring_proto::app::Method;
use callring_proto::base::peer::DrainMode;
use callring_testkit::{CALLEE, CALLER, MS, Request, SECOND, request};

use self::farm::{Farm, Setup};
use super::endpoint::Health;
use super::relayed::sdp;

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn lost_server_is_replaced() {
    for (health, seconds) in [
        (Health::Killed, 2),
        (Health::Up, 2),
        (Health::Unreachable, 5),
    ] {
        for relays in [false, true] {
            let mut farm = Farm::with_call(Setup {
                relays,
                ..Setup::default()
            });
            farm.servers[0].crash(health);
            farm.run(SECOND * seconds);
            assert_eq!(farm.connected(), Some(1), "{health:?}");
            let headers = |name| [0, 1].map(|at| farm.servers[at].invites[0].header_named(name));
            assert_eq!(
                headers("X-Callring-Call"),
                [Some(&*farm.world.key_of("c").to_string()); 2]
            );
            assert_eq!(headers("X-Callring-Resumed"), [None, Some("1")]);
            assert_eq!(headers("X-Account"), [Some("7"); 2]);
            assert!(headers("X-Callring-Elapsed")[1] >= Some("2"));
            farm.run(SECOND * 60);
            assert_eq!(farm.caller.requests.len(), usize::from(!relays));
            farm.send("BYE", 2, "");
            farm.run(SECOND * 80);
            assert_eq!((farm.calls(), farm.world.owners()), ([0; 3], vec![]));
        }
    }
}

#[test]
fn caller_cannot_send_resume_headers_in_an_invite_of_any_size() {
    for notes in [0, 3] {
        let mut farm = Farm::new(Setup::default());
        let note = format!("X-Note: {}\n", "a".repeat(6_000)).repeat(notes);
        let extra = format!("X-Callring-Call: 1\nx-callring-resumed: 1\n{note}");
        let invite = request("INVITE", "c", 1, "c", &extra).sdp(&sdp(farm.caller.host(), ""));
        farm.world.packet_from(CALLER, 0, invite.bytes());
        farm.run(SECOND);
        let fields = farm.servers[0].invites[0].fields();
        let own = fields.filter(|field| field.name_text.to_lowercase().starts_with("x-callring"));
        let key = farm.world.key_of("c").to_string();
        assert_eq!(
            Vec::from_iter(own.map(|field| field.value)),
            [key],
            "{notes}"
        );
    }
}

#[test]
fn redial_offers_the_current_sdp() {
    let mut farm = Farm::with_call(Setup::default());
    farm.send(
        "INVITE",
        2,
        &sdp("192.0.2.9", "a=sendonly\r\n").replace("- 1 1", "- 1 2"),
    );
    farm.run(SECOND);
    farm.servers[0].crash(Health::Killed);
    farm.run(SECOND * 2);
    assert!(
        farm.servers[1].invites[0]
            .body()
            .ends_with(b"a=sendonly\r\n")
    );
}

#[test]
fn request_to_a_restarted_server_does_not_end_the_call() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers[0].crash(Health::Up);
    farm.send("INFO", 2, "");
    farm.run(SECOND * 2);
    assert!(
        farm.world
            .latest("500 INFO")
            .message
            .header_named("Retry-After")
            .is_some()
    );
    assert_eq!(farm.connected(), Some(1));
}

#[test]
fn successor_detects_a_restart_that_precedes_its_own_calls() {
    let mut farm = Farm::with_call(Setup {
        ping_interval: Some(SECOND * 10),
        virtual_ip: true,
        ..Setup::default()
    });
    farm.drain(1, DrainMode::Drain);
    farm.drain(2, DrainMode::Drain);
    let owners = farm.world.owners();
    farm.servers[0].crash(Health::Up);
    for number in 0..8 {
        farm.call(&format!("d{number}"), 1 + number % 2);
    }
    assert_eq!(farm.calls(), [8, 0, 0]);
    farm.world.crash(owners[0]);
    farm.run(SECOND * 30);
    assert_eq!(farm.calls(), [9, 0, 0]);
}

#[test]
fn bye_from_the_server_causes_no_redial() {
    let mut farm = Farm::with_call(Setup::default());
    let bye = Request::from_callee(CALLEE, &farm.servers[0].invites[0], "BYE", 1);
    farm.servers[0].crash(Health::Up);
    farm.world.packet_from(CALLEE, 0, bye.bytes());
    farm.run(SECOND * 10);
    assert_eq!((farm.connected(), farm.servers[1].invites.len()), (None, 0));
}

#[test]
fn default_route_hangs_up_with_a_reason() {
    let mut farm = Farm::with_call(Setup {
        hangs_up: true,
        ..Setup::default()
    });
    assert!(
        farm.servers[0].requests.is_empty(),
        "a healthy server gets no probes"
    );
    farm.servers[0].crash(Health::Killed);
    farm.run(SECOND * 5);
    assert_eq!(farm.connected(), None);
    assert!(
        farm.caller.requests[0]
            .header_named("Reason")
            .unwrap()
            .starts_with("Q.850;cause=41")
    );
}

#[test]
fn short_outage_changes_nothing() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers[0].health = Health::Unreachable;
    farm.run(MS * 1_300);
    farm.servers[0].health = Health::Up;
    farm.run(SECOND * 40);
    assert_eq!((farm.connected(), farm.caller.requests.len()), (Some(0), 0));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn server_that_was_cut_off_gets_its_bye() {
    for seconds in [10, 30, 33, 34, 35, 36, 120] {
        let mut farm = Farm::with_call(Setup::default());
        farm.servers[0].health = Health::Unreachable;
        farm.run(SECOND * seconds);
        farm.servers[0].health = Health::Up;
        farm.run(SECOND * 10);
        assert_eq!(farm.connected(), Some(1));
    }
}

#[test]
fn server_that_was_cut_off_gets_its_bye_from_a_successor() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers[0].health = Health::Unreachable;
    farm.run(SECOND * 15);
    farm.world.crash(0);
    farm.run(SECOND * 120);
    assert_eq!(farm.calls(), [1, 1, 0]);
    farm.servers[0].health = Health::Up;
    farm.run(SECOND * 10);
    assert_eq!(farm.connected(), Some(1));
}

#[test]
fn server_that_was_cut_off_at_the_hang_up_gets_its_bye() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers[0].health = Health::Unreachable;
    farm.send("BYE", 2, "");
    farm.run(SECOND * 120);
    assert_eq!(farm.calls(), [1, 0, 0]);
    farm.servers[0].health = Health::Up;
    farm.run(SECOND * 10);
    assert_eq!(farm.calls(), [0; 3]);
}

#[test]
fn attempts_and_redials_are_bounded() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers
        .iter_mut()
        .for_each(|server| server.rejects = Some(500));
    farm.servers[0].crash(Health::Up);
    farm.run(SECOND * 33);
    let invites = farm.servers.iter().map(|server| server.invites.len());
    assert_eq!((farm.connected(), invites.sum()), (None, 1 + 16));

    let (mut farm, mut crashes) = (Farm::with_call(Setup::default()), 0);
    while let Some(at) = farm.connected().filter(|_| crashes < 10) {
        crashes += 1;
        farm.servers[at].crash(Health::Up);
        farm.run(SECOND * 5);
    }
    assert_eq!(crashes, 1 + 5);
}

#[test]
fn callers_bye_cancels_the_redial() {
    let mut farm = Farm::with_call(Setup::default());
    farm.servers[1].answer_delay = SECOND * 8;
    farm.servers[0].crash(Health::Killed);
    farm.run(SECOND * 3);
    assert_eq!(farm.calls(), [0, 1, 0]);
    farm.send("BYE", 2, "");
    farm.run(SECOND);
    assert_eq!(farm.calls(), [0; 3]);
}

#[test]
fn redials_obey_the_rate_limit_and_precede_new_calls() {
    let mut farm = Farm::new(Setup {
        max_cps: Some(2),
        ..Setup::default()
    });
    for at in 0..12 {
        farm.call(&format!("c{at}"), 0);
        farm.run(SECOND);
    }
    farm.servers[0].crash(Health::Killed);
    farm.run(SECOND * 2);
    (0..8).for_each(|at| farm.call(&format!("new{at}"), at % 3));
    assert!((2..12).contains(&farm.calls()[1]), "{:?}", farm.calls());
    farm.run(SECOND * 20);
    assert_eq!((farm.calls(), farm.caller.dialogs.len()), ([0, 12, 0], 12));
}

#[test]
fn calls_through_all_nodes_are_balanced_by_weight() {
    for (balance, after_drain) in [
        (Balance::RoundRobin, [10, 4, 6]),
        (Balance::LeastCalls, [10, 5, 5]),
    ] {
        let mut farm = Farm::new(Setup {
            balance,
            weights: vec![2, 1, 1],
            ..Setup::default()
        });
        let call = |farm: &mut Farm, at: usize| farm.call(&format!("c{at}"), at % 3);
        (0..12).for_each(|at| call(&mut farm, at));
        assert_eq!(farm.calls(), [6, 3, 3]);
        farm.drain(1, DrainMode::Drain);
        (12..15).for_each(|at| call(&mut farm, at));
        assert_eq!(farm.calls(), [8, 3, 4]);
        farm.drain(1, DrainMode::Off);
        (15..20).for_each(|at| call(&mut farm, at));
        assert_eq!(farm.calls(), after_drain);
    }
}

#[test]
fn calls_move_only_if_another_server_can_take_them() {
    let mut farm = Farm::with_call(Setup::default());
    farm.drain(1, DrainMode::Drain);
    farm.drain(2, DrainMode::Drain);
    farm.drain(0, DrainMode::Move);
    farm.run(SECOND * 5);
    assert_eq!(farm.connected(), Some(0));
    farm.drain(2, DrainMode::Off);
    farm.run(SECOND * 2);
    assert_eq!(farm.connected(), Some(2));
    assert_eq!(
        farm.servers[0].requests.last().unwrap().method(),
        &Method::Bye
    );
}

#[test]
fn reloaded_ping_interval_applies_to_existing_calls() {
    let mut farm = Farm::with_call(Setup {
        ping_interval: Some(SECOND * 300),
        ..Setup::default()
    });
    let now = farm.world.now;
    farm.world.shards_mut(0)[0].set_apps(Setup::default().apps(), now);
    farm.servers[0].crash(Health::Up);
    farm.run(SECOND * 2);
    assert_eq!(farm.connected(), Some(1));
}

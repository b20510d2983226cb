//! Guesses of passwords are limited, and the other phones of the guesser's address keep working.

use callring_proto::sip::HeaderName;
use callring_testkit::CALLER;

use super::{CHALLENGE, INVITE, REGISTER, Site, UNKNOWN_SOURCE};

const NEIGHBOUR: &str = "192.0.2.9:5999";
const SUBSCRIBE: (&str, &str) = ("SUBSCRIBE", INVITE.1);

/// Sends a request with credentials. Returns whether it reaches the server, which responds with
/// `status`.
fn logs_in(site: &mut Site, from: &str, user: u32, request: (&str, &str), status: u16) -> bool {
    let Some(first) = site.try_send(from, request, "") else {
        return false;
    };
    let challenge = site.respond(&first, 401, CHALLENGE).message;
    let challenge = challenge.header(HeaderName::WwwAuthenticate).unwrap();

    let credentials = format!("Authorization: {challenge}, username=\"{user}\"\n");
    let retry = site.send(from, request, &credentials);
    if retry.message.is_request() {
        let extra = if status == 401 {
            CHALLENGE
        } else {
            "Expires: 600\n"
        };
        site.respond(&retry, status, extra);
    }
    retry.message.is_request()
}

#[test]
fn wrong_password_blocks_only_its_phone_and_only_for_a_while() {
    for request in [REGISTER, INVITE, SUBSCRIBE] {
        for status in [401, 403] {
            let mut site = Site::new(1);
            let passed = (0..24).filter(|_| logs_in(&mut site, CALLER, 201, request, status));
            assert_eq!(passed.count(), 20, "{request:?} {status}");
            assert!(logs_in(&mut site, CALLER, 202, request, 486));
            assert!(logs_in(&mut site, NEIGHBOUR, 201, request, 486));

            site.run(600);
            assert!(logs_in(&mut site, CALLER, 201, request, 486));
        }
    }
}

#[test]
fn wrong_passwords_of_many_users_lead_to_a_ban() {
    for request in [REGISTER, INVITE] {
        let mut site = Site::new(1);
        assert!((0..20).all(|user| logs_in(&mut site, CALLER, user, request, 401)));
        assert!(site.try_send(CALLER, REGISTER, "").is_none());
        assert_eq!(site.send(UNKNOWN_SOURCE, REGISTER, "").label(), "REGISTER");
    }
}

#[test]
fn new_ports_neither_allow_more_guesses_nor_cause_a_ban() {
    let mut site = Site::new(1);
    let sources = (6000..6030).map(|port| format!("192.0.2.9:{port}"));
    let passed = sources.filter(|from| logs_in(&mut site, from, 201, REGISTER, 401));
    assert_eq!(passed.count(), 20);
    assert!(logs_in(&mut site, CALLER, 202, REGISTER, 200));
}

#[test]
fn request_that_needs_no_password_cancels_no_failure() {
    for (request, status) in [
        (("OPTIONS", INVITE.1), 200),
        (("SUBSCRIBE", "sip:open@a.pbx.example"), 200),
        (SUBSCRIBE, 489),
    ] {
        let mut site = Site::new(1);
        assert!((0..19).all(|_| logs_in(&mut site, CALLER, 201, SUBSCRIBE, 401)));
        assert!(logs_in(&mut site, CALLER, 201, request, status));
        assert!(logs_in(&mut site, CALLER, 201, SUBSCRIBE, 401));
        assert!(
            !logs_in(&mut site, CALLER, 201, SUBSCRIBE, 401),
            "{request:?}"
        );
    }
}

#[test]
fn accepted_retry_cancels_its_failure() {
    let mut site = Site::new(1);
    for user in 0..22 {
        for status in [401, 200] {
            assert!(logs_in(
                &mut site,
                CALLER,
                user,
                ("PUBLISH", INVITE.1),
                status
            ));
        }
    }
}

#[test]
fn forbidden_lamps_stop_neither_calls_nor_a_registered_console() {
    let mut site = Site::new(1);
    assert!(logs_in(&mut site, CALLER, 201, REGISTER, 200));
    assert!((0..20).all(|user| logs_in(&mut site, NEIGHBOUR, user, SUBSCRIBE, 403)));
    assert!((0..22).all(|_| logs_in(&mut site, CALLER, 201, SUBSCRIBE, 403)));
    assert!(logs_in(&mut site, NEIGHBOUR, 1, INVITE, 486));
}

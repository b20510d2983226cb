//! The default ring timeouts, and the targets that are skipped after ringing, survive a takeover.

use callring_apps::B2bua;
use callring_apps::routing::{EarlyMedia, Plan};
use callring_proto::app::{Message, Method, Source};
use callring_proto::base::flow::Transport;
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, SECOND, World, request, response,
};

use super::registered;
use crate::registrar_fixture::{REALM, with_registrar};

/// A call that rings at the first of two carriers' servers, and whose owner has then crashed.
struct RingingCall {
    world: World,
    invite: Message,
}

impl RingingCall {
    fn taken_over(is_emergency: bool) -> Self {
        let route = move |_: &Message, _: Source<'_>| {
            Ok(Plan {
                targets: vec![
                    format!("sip:+4930123456@{CALLEE}"),
                    format!("sip:030123456@{OTHER}"),
                ],
                is_emergency,
                ..Plan::default()
            })
        };
        let mut world = World::with_apps(3, |_| B2bua::new(route).into());
        world.packet_from(
            CALLER,
            0,
            request("INVITE", "c", 1, "1", "").sdp(OFFER).bytes(),
        );
        world.advance(SECOND / 10);

        let invite = world.latest("INVITE").message;
        let mut call = Self { world, invite };
        call.respond(0, 180, "");
        call.world.crash(0);
        call.world.advance(SECOND * 5);
        call
    }

    fn respond(&mut self, node: usize, status: u16, body: &str) -> String {
        let fields = format!("To-tag: b\nContact: <sip:b@{CALLEE}>\n");
        let bytes = response(&self.invite, status, &fields, body);
        self.world.packet_from(CALLEE, node, bytes);
        self.world.advance(SECOND / 4)
    }

    fn has_dialled_second_server(&self) -> bool {
        let mut sent = self.world.sent.iter();
        sent.any(|sent| OTHER.parse() == Ok(sent.to))
    }
}

#[test]
fn last_callee_can_answer_after_ten_minutes() {
    let mut call = RingingCall::taken_over(false);
    assert!(!call.world.advance(SECOND * 600).contains("CANCEL"));
    assert!(call.respond(1, 200, ANSWER).contains("200 INVITE"));
}

/// A node tracks the transactions on its connections for less time than a call may ring.
#[test]
fn call_between_connections_is_answered_after_ten_minutes() {
    let route = |_: &Message, _: Source<'_>| {
        Ok(Plan {
            ring_timeout: SECOND * 900,
            ..Plan::to(&format!("registered:b@{REALM}"))
        })
    };
    let mut shard = with_registrar(B2bua::new(route).into());
    let phone = registered::connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
    registered::register_with(&mut shard, &phone, 0, |text| text);
    let caller = registered::connect(&mut shard, (2, 5060), Transport::Tcp, CALLER);
    let invite = shard.request("INVITE", 1, "").sdp(OFFER).to_string();
    registered::receive_on(&mut shard, &caller, invite.replace("/UDP ", "/TCP "));
    shard.advance(SECOND / 10);

    let invite = shard.last_request(CALLEE, &Method::Invite);
    registered::respond(&mut shard, &phone, &invite, 180);
    shard.advance(SECOND * 590);
    registered::respond(&mut shard, &phone, &invite, 200);
    shard.advance(SECOND / 10);
    assert_eq!(shard.sent_to(CALLER).last().unwrap().status(), Some(200));
}

#[test]
fn callee_that_declines_does_not_ring_again() {
    let mut call = RingingCall::taken_over(false);
    assert!(call.respond(1, 480, "").contains("480 INVITE"));
    assert!(!call.has_dialled_second_server());
}

#[test]
fn emergency_call_keeps_ringing_and_tries_every_target() {
    let mut call = RingingCall::taken_over(true);
    assert!(!call.world.advance(SECOND * 600).contains("CANCEL"));
    call.respond(1, 480, "");
    assert!(call.has_dialled_second_server());
}

#[test]
fn route_withholds_early_media_until_the_answer() {
    let mut shard = B2buaFixture::with(|_: &Message, _: Source<'_>| {
        Ok(Plan {
            early_media: EarlyMedia::Withhold,
            ..Plan::to(&format!("sip:b@{CALLEE}"))
        })
    });
    let invite = shard.dial("", OFFER);

    assert_eq!(
        shard.respond(CALLEE, &invite, 183, ANSWER),
        "180 INVITE to caller"
    );
    assert!(shard.last_sent().body().is_empty());
    shard.respond(CALLEE, &invite, 200, ANSWER);
    let answer = shard.sent_to(CALLER).pop().unwrap();
    assert_eq!(
        (answer.status(), answer.sdp().is_empty()),
        (Some(200), false)
    );
}

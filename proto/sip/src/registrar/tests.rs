//! Tests REGISTER processing (RFC 3261 10.3) and, with random histories, the convergence of
//! replicas.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::NodeId;
use callring_base::rng::from_seed;
use rand::RngExt as _;

use super::*;
use crate::message::Message;
use crate::testing::udp_flow;

const RULES: RegistrationLimits = RegistrationLimits {
    min_s: 60,
    default_s: 600,
    max_s: 3_600,
    nat_s: 90,
    contacts: 3,
    replaces: true,
};

fn flow(port: u16) -> Flow {
    udp_flow(&format!("192.0.2.9:{port}"), "192.0.2.1")
}

fn request(call_id: &str, cseq: u32, fields: &str) -> Message {
    let text = format!(
        "REGISTER sip:example.com SIP/2.0\r\n\
         Via: SIP/2.0/UDP 192.0.2.9;rport;branch=z9hG4bK{cseq}\r\n\
         From: <sip:alice@example.com>;tag=a\r\nTo: <sip:alice@example.com>\r\n\
         Call-ID: {call_id}\r\nCSeq: {cseq} REGISTER\r\n{fields}Content-Length: 0\r\n\r\n"
    );
    Message::parse(Bytes::from(text)).unwrap()
}

/// A REGISTER with these Contact values, in which `@h` stands for the source address.
fn register(call_id: &str, cseq: u32, contacts: &[&str]) -> Message {
    let field = |contact: &&str| format!("Contact: {}\r\n", contact.replace("@h", "@192.0.2.9"));
    let fields: String = contacts.iter().map(field).collect();
    request(call_id, cseq, &fields)
}

struct User(Bindings);

impl User {
    fn new() -> Self {
        Self(Bindings::new("sip:alice@example.com"))
    }

    fn process(&mut self, message: &Message) -> RegisterResponse {
        self.process_from(5_060, message)
    }

    fn process_from(&mut self, port: u16, message: &Message) -> RegisterResponse {
        self.0.apply(message, &flow(port), &RULES, |_| false)
    }

    /// The bound URIs, most preferred first, with `@h` as in [`register`].
    fn uris(&self) -> Vec<String> {
        let short = |binding: Binding| binding.uri.replace("@192.0.2.9", "@h");
        self.0.current().into_iter().map(short).collect()
    }

    fn sorted_uris(&self) -> Vec<String> {
        let mut uris = self.uris();
        uris.sort_unstable();
        uris
    }

    /// Processes a REGISTER and summarises the response's status and header fields.
    fn response_to(&mut self, message: &Message) -> String {
        let RegisterResponse { status, fields, .. } = self.process(message);
        let field = |(name, value)| format!("{name}: {value}");
        let fields: Vec<_> = fields.into_iter().map(field).collect();
        format!("{status} {}", fields.join(" | ")).replace("@192.0.2.9", "@h")
    }

    /// Advances time.
    fn advance(&mut self, seconds: u32) {
        self.0 = Bindings::read(&self.0.write(), seconds * 1_000).unwrap();
    }
}

/// Otherwise a user could redirect calls to an arbitrary host.
#[test]
fn path_is_accepted_only_if_it_matches_the_source() {
    let of = |path: &str| {
        let mut alice = User::new();
        let fields = format!(
            "Path: {path}\r\nSupported: path\r\nContact: <sip:alice@10.0.0.3>;expires=300\r\n"
        );
        let response = alice.process(&request("a", 1, &fields));
        let echoed = response.fields.iter().any(|(name, _)| *name == "Path");
        let routes = alice.0.current().remove(0).routes;
        assert_eq!((response.status, echoed), (200, !routes.is_empty()));
        routes.len()
    };
    assert_eq!(of("<sip:192.0.2.9;lr>, <sip:10.0.0.2;lr>"), 2);
    assert_eq!(of("<sip:198.51.100.7;lr>"), 0);
    assert_eq!(of("<sip:somebody.example;lr>"), 0);
    assert_eq!(of("nonsense"), 0);
}

#[test]
fn register_changes_only_the_listed_contacts() {
    let mut alice = User::new();
    let mut register_from = |cseq, port, contact: &str| {
        alice.process_from(port, &register("a", cseq, &[contact]));
        let phones = alice.0.current().into_iter();
        let describe = |binding: Binding| format!("{} {}", binding.uri, binding.flow.remote.port());
        let mut contacts: Vec<_> = phones.map(describe).collect();
        contacts.sort_unstable();
        contacts.join(", ").replace("@192.0.2.9", "@h")
    };
    register_from(1, 1, "<sip:a@h>");
    assert_eq!(register_from(2, 2, "<sip:b@h>"), "sip:a@h 1, sip:b@h 2");
    assert_eq!(register_from(3, 3, "<sip:a@h>"), "sip:a@h 3, sip:b@h 2");
    assert_eq!(register_from(4, 4, "<sip:a@h>;expires=0"), "sip:b@h 2");
    // With an instance ID, a new contact replaces the old one.
    let me = "+sip.instance=\"<urn:uuid:1>\"";
    register_from(5, 5, &format!("<sip:c@h>;{me}"));
    let last = register_from(6, 6, &format!("<sip:d@h>;{me}"));
    assert_eq!(last, "sip:d@h 6");
}

/// Each `reg-id` is a separate binding, even with the same URI (RFC 5626 6). A UDP refresh through
/// another member keeps the binding's ID.
#[test]
fn reg_ids_are_distinct_but_udp_ingress_is_ignored() {
    let mut alice = User::new();
    let contact = |id| format!("<sip:a@192.0.2.9>;+sip.instance=\"<urn:uuid:1>\";reg-id={id}");
    alice.process(&register("a", 1, &[&contact(1)]));
    alice.process(&register("b", 1, &[&contact(2)]));
    assert_eq!(alice.0.current().len(), 2);

    let mut alice = User::new();
    let mut id = |cseq, node| {
        let flow = Flow {
            ingress: NodeId::of(node),
            ..flow(5_060)
        };
        let request = register("a", cseq, &["<sip:a@192.0.2.9>"]);
        alice.0.apply(&request, &flow, &RULES, |_| false);
        alice.0.current()[0].id
    };
    assert_eq!(id(1, "n1"), id(2, "n2"));
}

/// RFC 3261 10.3 step 7.
#[test]
fn another_call_id_can_remove_a_contact() {
    let mut alice = User::new();
    alice.process(&register("a", 1, &["<sip:a@h>", "<sip:b@h>"]));
    alice.process(&register("b", 1, &["<sip:c@h>"]));
    let unregister = register("c", 1, &["<sip:d@h>", "<sip:b@h>;expires=0"]);
    assert_eq!(alice.process(&unregister).change, BindingChange::Fresh);
    assert_eq!(alice.sorted_uris(), ["sip:a@h", "sip:c@h", "sip:d@h"]);
    let last = register("d", 1, &["<sip:a@h>;expires=0", "<sip:c@h>;expires=0"]);
    alice.process(&last);
    assert_eq!(alice.sorted_uris(), ["sip:d@h"]);
    // A removed contact can be registered again.
    alice.process(&register("b", 2, &["<sip:c@h>"]));
    assert_eq!(alice.sorted_uris(), ["sip:c@h", "sip:d@h"]);
}

#[test]
fn binding_is_added_refreshed_expired_and_removed() {
    let mut alice = User::new();
    let refresh = |cseq| register("a", cseq, &["<sip:a@h>;expires=300"]);
    let listed = |seconds| format!("200 Contact: <sip:a@h>;expires={seconds}");
    assert_eq!(alice.response_to(&refresh(1)), listed(300));
    alice.advance(100);
    assert_eq!(alice.response_to(&request("q", 1, "")), listed(200));
    // A retransmission changes nothing, and an older CSeq is rejected.
    assert_eq!(alice.process(&refresh(1)).change, BindingChange::None);
    // Replicas retain the binding for longer than this refresh.
    assert_eq!(alice.process(&refresh(3)).change, BindingChange::Quiet);
    assert_eq!(
        alice.response_to(&register("a", 2, &["<sip:a@h>"])),
        "500 Retry-After: 32"
    );
    alice.advance(301);
    assert_eq!(alice.response_to(&request("q", 2, "")), "200 ", "expired");
    assert_eq!(alice.process(&refresh(4)).change, BindingChange::Quiet);
    let unregister = register("a", 5, &["<sip:a@h>;expires=0"]);
    assert_eq!(alice.response_to(&unregister), "200 ");
    assert!(alice.uris().is_empty());
}

#[test]
fn invalid_registers_are_rejected_and_expiry_is_capped() {
    for (contact, expected) in [
        ("<sip:a@h>;expires=30", "423 Min-Expires: 60"),
        ("*", "400 "),
        ("*\r\nExpires: 60", "400 "),
        ("*, <sip:a@h>\r\nExpires: 0", "400 "),
        ("<tel:+49>", "400 "),
        (
            "<sip:a@h>\r\nExpires: 999999",
            "200 Contact: <sip:a@h>;expires=3600",
        ),
        ("sip:a@h;expires=100", "200 Contact: <sip:a@h>;expires=100"),
        // Behind a NAT, only the user agent's own refreshes keep the mapping open.
        (
            "<sip:a@10.0.0.9>",
            "200 Contact: <sip:a@10.0.0.9>;expires=90",
        ),
    ] {
        let response = User::new().response_to(&register("a", 1, &[contact]));
        assert_eq!(response, expected, "{contact}");
    }
}

#[test]
fn register_is_applied_atomically() {
    let mut alice = User::new();
    let two = register("a", 1, &["<sip:a@h>;q=0.5", "<sip:b@h>;expires=5"]);
    assert_eq!(alice.response_to(&two), "423 Min-Expires: 60");
    assert!(alice.0.current().is_empty());
    let two = register("a", 2, &["<sip:a@h>;q=0.5", "<sip:b@h>;q=0.7"]);
    assert_eq!(alice.process(&two).status, 200);
    assert_eq!(alice.uris(), ["sip:b@h", "sip:a@h"]);
    let weights: Vec<_> = alice
        .0
        .current()
        .iter()
        .map(|binding| binding.weight)
        .collect();
    assert_eq!(weights, [700, 500]);
}

#[test]
fn restarted_ua_replaces_its_old_binding() {
    let mut alice = User::new();
    alice.process(&register("a", 1, &["<sip:a@h:5070>"]));
    // A new Call-ID with the same Contact means that the user agent restarted.
    alice.process_from(5_070, &register("b", 1, &["<sip:a@h:5070>"]));
    assert_eq!(alice.0.current().len(), 1);
    // Two user agents may share an instance ID as long as both are reachable.
    let named = |call_id, port: u16| {
        let contact = format!("<sip:a@h:{port}>;+sip.instance=\"<urn:1>\"");
        register(call_id, 1, &[&contact])
    };
    alice.process_from(1, &named("c", 1));
    alice.process_from(2, &named("d", 2));
    assert_eq!(alice.0.current().len(), 3);
    let is_lost = |flow: &Flow| flow.remote.port() < 3;
    alice.0.apply(&named("e", 3), &flow(3), &RULES, is_lost);
    assert_eq!(alice.0.current().len(), 2);
}

#[test]
fn wildcard_removes_all_bindings_permanently() {
    let mut alice = User::new();
    alice.process(&register("a", 1, &["<sip:a@h>"]));
    alice.process(&register("b", 1, &["<sip:b@h>"]));
    let replica = alice.0.clone();
    let star = request("a", 5, "Contact: *\r\nExpires: 0\r\n");
    assert_eq!(alice.response_to(&star), "200 ");
    assert_eq!(
        alice.response_to(&register("a", 4, &["<sip:a@h>"])),
        "500 Retry-After: 32"
    );
    // Merging a stale replica does not restore them either.
    let joined = alice.0.clone().join(replica.clone());
    assert!(joined.current().is_empty());
    assert!(alice.0.has_all(&replica) && !replica.has_all(&alice.0));
}

#[test]
fn contact_limit_evicts_or_rejects() {
    let mut alice = User::new();
    for (nth, call_id) in (1..).zip(["a", "b", "c", "d"]) {
        let contact = format!("<sip:{call_id}@h>;expires={}", 100 * nth);
        let response = alice.process(&register(call_id, 1, &[&contact]));
        assert_eq!(response.status, 200);
    }
    assert_eq!(alice.uris(), ["sip:d@h", "sip:c@h", "sip:b@h"]);
    // The limit also applies within one Call-ID.
    let mut user = User::new();
    for nth in 1..=5 {
        let contact = format!("<sip:{nth}@h>");
        assert_eq!(user.process(&register("a", nth, &[&contact])).status, 200);
    }
    assert_eq!(user.sorted_uris(), ["sip:3@h", "sip:4@h", "sip:5@h"]);
    let rejecting = RegistrationLimits {
        replaces: false,
        ..RULES
    };
    let fifth = register("e", 1, &["<sip:e@h>"]);
    let response = alice.0.apply(&fifth, &flow(5_060), &rejecting, |_| false);
    assert_eq!((response.status, alice.0.current().len()), (403, 3));
}

#[test]
fn aor_is_taken_from_the_to_header() {
    let ours = ["example.com".to_owned()];
    let text = |to: &str, require: &str| {
        let message = request("a", 1, require);
        let text = std::str::from_utf8(message.bytes()).unwrap();
        let text = text.replace("To: <sip:alice@example.com>", &format!("To: <{to}>"));
        let message = Message::parse(Bytes::from(text)).unwrap();
        screen(&message, &ours).map_err(|rejection| rejection.status)
    };
    let alice = Ok("sip:alice@example.com".to_owned());
    assert_eq!(text("sip:%61lice@EXAMPLE.com:5070;x=y", ""), alice);
    assert_eq!(text("sip:alice@example.com", "Require: path\r\n"), alice);
    assert_eq!(text("sip:alice@192.0.2.1:5060", ""), alice); // our address instead of the domain
    assert_eq!(
        text("sip:alice@example.com", "Require: magic, path\r\n"),
        Err(420)
    );
    assert_eq!(text("sip:alice@example.org", ""), Err(404));
    assert_eq!(text("sip:example.com", ""), Err(404));
}

/// Replicas may be read by members that run another release.
#[test]
fn serialised_format_is_stable() {
    let mut alice = User::new();
    alice.process(&register("a", 1, &["<sip:a@h>;q=0.5;expires=60"]));
    let written = data_encoding::HEXLOWER.encode(&alice.0.write());
    let layout = "0120120a00157369703a616c696365406578616d706c652e636f6d01f7ca8384a0dfcbe64f01a0a4\
                  280101173c7369703a61403139322e302e322e393e3b713d302e35f403e0d4030000fa96e9e6fbb7\
                  81bc86010000c0000209c427093139322e302e322e31000000000000";
    let last_request = "01c6f4c08408f3d787b50780fa01";
    assert_eq!(written, format!("{layout}0001010000{last_request}"));
    let earlier = Bindings::read(&alice.0.write()[..layout.len() / 2], 0).unwrap();
    assert_eq!(earlier.current(), alice.0.current());
    assert!(earlier.has_all(&alice.0));
}

#[test]
fn retransmission_that_outlasts_its_grant_binds_again() {
    let rules = RegistrationLimits { min_s: 1, ..RULES };
    let (mut alice, message) = (User::new(), register("a", 1, &["<sip:a@h>;expires=10"]));
    for (pause, left) in [(0, 10), (4, 6), (16, 10)] {
        alice.advance(pause);
        let response = alice.0.apply(&message, &flow(5_060), &rules, |_| false);
        let contact = format!("<sip:a@192.0.2.9>;expires={left}");
        assert_eq!(response.fields, [("Contact", contact)]);
    }
}

#[test]
fn longer_grant_of_one_register_is_merged() {
    let [short, similar, long] = [60, 63, 600].map(|seconds| {
        let mut alice = User::new();
        alice.process(&register(
            "a",
            1,
            &[&format!("<sip:a@h>;expires={seconds}")],
        ));
        alice.0
    });
    assert!(long.has_all(&short) && short.has_all(&similar));
    assert!(!short.has_all(&long));
    assert_eq!(short.join(long.clone()).current(), long.current());
}

#[test]
fn merge_is_commutative_associative_and_idempotent() {
    let mut rng = from_seed([5; 32]);
    for _ in 0..2_000 {
        let mut sides = [User::new(), User::new(), User::new()];
        let mut order = 0;
        for _ in 0..rng.random_range(1..12) {
            order += 1;
            let side = rng.random_range(0..3);
            let phone = ["a", "b", "c"][rng.random_range(0..3)];
            let contact = match rng.random_range(0..4) {
                0 => "*".to_owned(),
                1 => format!("<sip:{phone}@192.0.2.9>;expires=0"),
                _ => format!(
                    "<sip:{phone}@192.0.2.9>;expires={}",
                    rng.random_range(60..900)
                ),
            };
            let fields = format!("Contact: {contact}\r\nExpires: 0\r\n");
            sides[side].process(&request(phone, order, &fields));
        }
        let [one, other, third] = sides.map(|side| side.0);
        let joined = one.clone().join(other.clone());
        assert_eq!(joined, other.clone().join(one.clone()));
        assert_eq!(joined, joined.clone().join(joined.clone()));
        assert!(joined.has_all(&one) && joined.has_all(&other));
        let all = joined.join(third.clone());
        assert_eq!(all, one.clone().join(other.clone().join(third.clone())));
        assert_eq!(Bindings::read(&all.write(), 0), Some(all.clone()));
    }
}

/// One user agent adds and removes contacts at replicas that merge occasionally. Its latest request
/// for each contact must win, even with more removals than an entry can record.
#[test]
fn latest_register_wins_for_each_contact() {
    let mut rng = from_seed([6; 32]);
    let rules = RegistrationLimits {
        contacts: 40,
        ..RULES
    };
    for (contacts, writers) in [(4, 3), (40, 1)].repeat(100) {
        let mut sides = [(); 3].map(|()| User::new().0);
        let mut latest = BTreeMap::new();
        for order in 1..contacts * 3 {
            let uri = format!("sip:{}@192.0.2.9", rng.random_range(0..contacts));
            let expires = rng.random_range(0..2) * 600;
            let request = register("a", order, &[&format!("<{uri}>;expires={expires}")]);
            let (side, other) = (rng.random_range(0..writers), rng.random_range(0..9));
            let before = sides[side].clone();
            sides[side].apply(&request, &flow(5_060), &rules, |_| false);
            let sent = Bindings::read(&sides[side].write(), 0).unwrap();
            assert!(sent.has_all(&before) && !before.has_all(&sent));
            if let Some(other) = sides.get_mut(other).filter(|side| !side.has_all(&sent)) {
                *other = other.clone().join(sent);
            }
            latest.insert(uri, expires);
        }
        let all = sides.into_iter().reduce(Bindings::join).unwrap().current();
        latest.retain(|_, expires| *expires > 0);
        assert_eq!(all.len(), latest.len());
        assert!(all.iter().all(|binding| latest.contains_key(&binding.uri)));
    }
}

/// Each history has one Call-ID. A step is the seconds since the previous one, From tag, CSeq,
/// source port, contact and expiry. The result is the last status and the bindings.
#[test]
fn restart_is_distinguished_from_retransmission_and_delay() {
    for (history, expected) in [
        ("0 a 2 1 x 60, 0 b 2 2 y 60", "200 x:1 y:2"),
        ("0 a 2 1 x 60, 0 a 2 1 y 60", "200 x:1 y:1"),
        ("0 a 2 1 x 60, 0 a 2 1 x 0", "200"),
        ("0 a 2 1 x 60, 0 a 3 1 x 0, 0 b 2 1 x 60", "200 x:1"),
        ("0 a 2 1 x 60, 61 a 2 1 x 60", "200 x:1"),
        ("0 a 9 1 x 60, 61 a 2 1 x 60", "200 x:1"),
        ("0 a 9 1 x 60, 33 a 2 2 x 60", "200 x:2"),
        ("0 a 9 1 x 60, 0 b 2 2 x 60", "200 x:2"),
        (
            "0 a 9 1 x 60, 0 b 2 2 x 60, 0 b 3 3 x 60, 0 c 2 4 x 60",
            "200 x:4",
        ),
        ("0 a 9 1 x 60, 33 b 2 1 x 0", "200"),
        // Delayed requests change nothing, even if each request has its own tag.
        ("0 a 2 1 x 60, 0 a 3 1 x 0, 31 a 2 1 x 60", "500"),
        ("0 a 2 1 x 0, 0 b 3 1 x 60, 0 a 2 1 x 0", "500 x:1"),
        ("0 a 2 1 x 60, 0 b 3 2 x 60, 0 a 2 1 x 60", "500 x:2"),
        ("0 a 2 1 x 60, 0 b 2 2 x 60, 0 a 2 1 x 60", "500 x:2"),
    ] {
        let (mut alice, mut status) = (User::new(), 0);
        for step in history.split(", ") {
            let columns: Vec<&str> = step.split(' ').collect();
            let [pause, tag, cseq, port, user, expires] = columns.try_into().unwrap();
            alice.advance(pause.parse().unwrap());
            let contact = format!("<sip:{user}@h>;expires={expires}");
            let message = register("a", cseq.parse().unwrap(), &[&contact]);
            let text = String::from_utf8_lossy(message.bytes());
            let message =
                Message::parse(text.replace("tag=a", &format!("tag={tag}")).into()).unwrap();
            let (stale, port) = (alice.0.clone(), port.parse().unwrap());
            status = alice.process_from(port, &message).status;
            assert_eq!(
                alice.process_from(port, &message).change,
                BindingChange::None,
                "{history}"
            );
            alice.0 = stale.join(alice.0);
        }
        let describe =
            |binding: &Binding| format!(" {}:{}", &binding.uri[4..5], binding.flow.remote.port());
        let mut bound: Vec<_> = alice.0.current().iter().map(describe).collect();
        bound.sort_unstable();
        assert_eq!(format!("{status}{}", bound.concat()), expected, "{history}");
    }
}

//! Tests how the `[[route]]` table selects the targets for an INVITE.

use std::net::IpAddr;

use callring_apps::routing::Plan;
use callring_proto::app::{Message, Reply};

fn table(text: &str, source: &str, extra: &str) -> String {
    match planned(text, source, extra) {
        Ok(plan) => plan.targets.join(" "),
        Err(reply) => reply.status.to_string(),
    }
}

fn targets_for(text: &str, uri: &str) -> String {
    planned_for(uri, text, "192.0.2.7", "")
        .expect("a plan")
        .targets
        .join(" ")
}

fn planned(text: &str, source: &str, extra: &str) -> Result<Plan, Reply> {
    planned_for("sip:+4930123@192.0.2.1", text, source, extra)
}

fn planned_for(uri: &str, text: &str, source: &str, extra: &str) -> Result<Plan, Reply> {
    use callring::config::{Config, Env, Flags};
    use callring_apps::routing::{DialPlan, Router as _};

    let text = format!("[app]\nkind = \"b2bua\"\n{text}");
    let config = Config::load(Some(("c.toml", &text)), &Env::default(), &Flags::default());
    let dial_plan = DialPlan::new(config.expect("a valid table").app.routing);
    let invite = format!(
        "INVITE {uri} SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
         From: \"A\" <sip:a@h>;tag=a\r\nTo: <sip:+4930123@192.0.2.1>\r\nCall-ID: c\r\n\
         CSeq: 1 INVITE\r\n{extra}\r\n"
    );
    let invite = Message::parse(invite.into()).expect("a valid message");
    let source: IpAddr = source.parse().expect("an address");
    dial_plan.route(&invite, source.into())
}

#[test]
fn route_sets_weights_and_header_policy() {
    let text = "[[route]]\nmatch = { to = '^sip:\\+(\\d\\d)' }\nto = [\"sip:a@10.0.0.1\", \
                \"sip:b@10.0.0.2\"]\nweights = [3, 1]\nheaders = { pass = [\"X-*\"], \
                drop = [\"X-Y\"], add = [\"X-Country: $1\"] }\n";
    let plan = planned(text, "192.0.2.7", "").expect("a plan");
    assert_eq!(plan.weights, [3, 1]);
    assert_eq!(plan.header_policy.pass, ["X-*"]);
    assert_eq!(plan.header_policy.drop, ["X-Y"]);
    let added = ("X-Country".to_owned(), "49".to_owned());
    assert_eq!(plan.header_policy.add, [added]);
}

#[test]
fn routes_match_patterns_and_peers() {
    let number = "[[route]]\nmatch = { to = '^sip:\\+49(\\d+)@' }\nto = [\"sip:$1@10.0.0.1\"]\n";
    let rest = "[[route]]\nto = [\"sip:rest@10.0.0.2\", \"sip:more@10.0.0.3\"]\n";
    let peer = "[[peer]]\nname = \"p\"\nsources = [\"192.0.2.0/24\"]\n";
    let both = format!("{number}{rest}");
    assert_eq!(table(&both, "192.0.2.7", ""), "sip:30123@10.0.0.1");
    assert_eq!(
        table(rest, "192.0.2.7", ""),
        "sip:rest@10.0.0.2 sip:more@10.0.0.3"
    );
    let us = number.replace("49", "1");
    assert_eq!(table(&us, "192.0.2.7", ""), "404");
    assert_eq!(
        table(&format!("{us}{rest}"), "192.0.2.7", "")
            .split(' ')
            .count(),
        2
    );
    // Once a peer is configured, other sources are rejected.
    let guarded = format!("{peer}{rest}");
    assert_eq!(table(&guarded, "192.0.2.7", "").split(' ').count(), 2);
    assert_eq!(
        table(&guarded, "::ffff:192.0.2.7", "").split(' ').count(),
        2
    );
    assert_eq!(table(&guarded, "198.51.100.1", ""), "403");
    let open = "open = true\n";
    assert_ne!(
        table(&format!("{open}{guarded}"), "198.51.100.1", ""),
        "403"
    );
    let of_peer = rest.replace("to =", "match = { peer = \"p\" }\nto =");
    let of_peer = format!("{open}{peer}{of_peer}");
    assert_eq!(table(&of_peer, "198.51.100.1", ""), "404");
    assert_ne!(table(&of_peer, "192.0.2.7", ""), "404");
    let header = rest.replace("to =", "match = { header = 'X-Tenant: ^(\\w+)$' }\nto =");
    let header = header.replace("rest", "$1");
    assert_eq!(table(&header, "192.0.2.7", ""), "404");
    let targets = table(&header, "192.0.2.7", "x-tenant: acme\r\n");
    assert_eq!(targets.split(' ').next(), Some("sip:acme@10.0.0.2"));
}

/// Captured text is escaped, so a caller cannot change the target's host. An invalid Request-URI is
/// rejected instead of sent.
#[test]
fn caller_cannot_choose_the_route_target() {
    let text = "[[route]]\nmatch = { header = 'X-To: ^sip:(.*)@' }\nto = [\"sip:$1@192.0.2.20\"]\n";
    let targets = table(
        text,
        "192.0.2.9",
        "X-To: sip:1234@198.51.100.66:5070;x=@h\r\n",
    );
    assert_eq!(targets, "sip:1234%40198.51.100.66%3A5070;x=@192.0.2.20");
    let text = text.replace("$1@192.0.2.20", "192.0.2.$1");
    assert_eq!(table(&text, "192.0.2.9", "X-To: sip:1:5@h\r\n"), "484");
}

/// A barred number stays barred, however it is percent-encoded.
#[test]
fn patterns_match_the_normalised_uri() {
    let text = "[[route]]\nmatch = { uri = '^sip:\\+49900' }\nto = [\"sip:barred@10.0.0.1\"]\n\
                [[route]]\nmatch = { uri = '^sip:([^@]+)@' }\nto = [\"sip:$1@10.0.0.2\"]\n";
    for (uri, expected) in [
        ("sip:+49900123@h", "sip:barred@10.0.0.1"),
        ("sip:%2B49900123@h", "sip:barred@10.0.0.1"),
        ("SIP:+%349900123@h", "sip:barred@10.0.0.1"),
        ("sip:+4930%40x@h", "sip:+4930%40x@10.0.0.2"),
        ("sip:a%4@H", "sip:a%254@10.0.0.2"),
    ] {
        assert_eq!(targets_for(text, uri), expected, "{uri}");
    }
}

#[test]
fn gruu_applies_only_to_its_own_user() {
    let text = "open = true\n[registrar]\ndomains = [\"Example.com\"]\nusers = \"u\"\n[[route]]\n\
                to = [\"registered\", \"registered:desk\"]\n";
    assert_eq!(
        targets_for(text, "sip:bob@example.com;gr=urn:x:1"),
        "registered:bob@example.com;gr=urn:x:1 registered:desk@example.com"
    );
}

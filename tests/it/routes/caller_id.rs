//! Tests that a route's `from` and `to_header` reach every target, and respect privacy.

use callring::config::{Config, Env, Flags};
use callring_apps::routing::{DryRunTarget, TestCall};
use callring_proto::app::{Message, Method};
use callring_testkit::{CALLEE, CALLER, OFFER, OTHER, request};

use super::apps::start_shard;

const ANONYMOUS: &str = "\"Anonymous\" <sip:anonymous@anonymous.invalid>";

/// A route from the peer "office" to a trusted carrier, and then to an untrusted one.
fn trunks(settings: &str) -> String {
    format!(
        r#"
        [app]
        kind = "b2bua"
        [[peer]]
        name = "office"
        sources = ["192.0.2.9"]
        [[peer]]
        name = "carrier"
        sources = ["192.0.2.20"]
        trusted = true
        [[route]]
        match = {{ uri = '^sip:(\w+)@', from = '^sip:(?<extension>2(\d\d))?' }}
        to = ["sip:$1@{CALLEE}", "sip:$1@{OTHER}"]
        {settings}
        "#
    )
}

fn addresses(message: &Message) -> [String; 2] {
    ["From", "To"].map(|name| {
        let value = message.header_named(name).unwrap();
        value
            .rsplit_once(";tag=")
            .map_or(value, |(address, _)| address)
            .to_owned()
    })
}

/// Returns From and To as the trusted and the untrusted target receive them.
fn dial_both(settings: &str, from: &str, extra: &str) -> [[String; 2]; 2] {
    let mut shard = start_shard(&trunks(settings));
    let invite = request("INVITE", "c", 1, "1", extra).from(from).tag("a");
    shard.receive(CALLER, invite.bytes());
    let first = shard.last_request(CALLEE, &Method::Invite);
    shard.respond(CALLEE, &first, 503, "");
    [first, shard.last_request(OTHER, &Method::Invite)].map(|invite| addresses(&invite))
}

#[test]
fn every_target_gets_the_addresses_of_the_route() {
    let settings = "from = '\"${from.name} ($extension)\" <sip:+49305550${from.2}@10.0.0.1>'\n\
                    to_header = 'sip:+$1@carrier.example;user=phone'";
    let expected = [
        r#""A \"B\" <c> (217)" <sip:+4930555017@10.0.0.1>"#,
        "<sip:+ivr@carrier.example;user=phone>",
    ];
    let sent = dial_both(settings, r#""A \"B\" <c>" <sip:217@pbx.lan>"#, "");
    assert_eq!(sent, [expected; 2]);
}

#[test]
fn requests_in_the_call_keep_the_new_addresses() {
    let text = trunks("from = 'sip:1@carrier.example'\nto_header = 'sip:2@carrier.example'");
    let mut shard = start_shard(&text).established();
    shard.caller("BYE", 2, "", "");
    let bye = shard.last_request(CALLEE, &Method::Bye);
    assert_eq!(
        addresses(&bye),
        ["<sip:1@carrier.example>", "<sip:2@carrier.example>"]
    );
}

#[test]
fn withheld_number_reaches_only_a_trusted_peer() {
    let (settings, number) = ("from = 'tel:+4930555'", "<tel:+4930555>");
    let sent = dial_both(settings, "<sip:217@h>", "Privacy: id\r\n");
    assert_eq!(sent.map(|[from, _]| from), [number, ANONYMOUS]);
    // Without a Privacy header, the carrier would display the number.
    let sent = dial_both(settings, ANONYMOUS, "");
    assert_eq!(sent.map(|[from, _]| from), [ANONYMOUS; 2]);
}

#[test]
fn call_is_rejected_if_a_template_yields_no_user() {
    for settings in ["from = 'sip:$extension@h'", "to_header = 'sip:${user}@h'"] {
        let sent = start_shard(&trunks(settings)).caller("INVITE", 1, "", OFFER);
        assert_eq!(sent, "484 INVITE to caller", "{settings}");
    }
    let text = trunks("").replace("sip:$1@", "sip:$extension@");
    let sent = start_shard(&text).caller("INVITE", 1, "", OFFER);
    assert_eq!(sent, "484 INVITE to caller");
}

#[test]
fn message_keeps_its_addresses() {
    let text = trunks("from = 'sip:${user}@carrier.example'");
    let mut shard = start_shard(&text.replace("match = {", "match = { method = 'MESSAGE',"));
    let message = request("MESSAGE", "c", 1, "1", "")
        .from("<sip:217@h>")
        .tag("a");
    shard.receive(CALLER, message.bytes());
    let [from, _] = addresses(&shard.last_request(CALLEE, &Method::Message));
    assert_eq!(from, "<sip:217@h>");
}

fn dry_run(text: &str, call: &TestCall) -> Vec<DryRunTarget> {
    let config = Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default());
    config.unwrap().test_route(call).unwrap().targets
}

#[test]
fn only_a_verified_identity_is_asserted() {
    let mut call = TestCall::default();
    call.uri = "1".to_owned();
    (call.user, call.from) = (Some("a b".to_owned()), Some("110".to_owned()));
    for (settings, expected) in [
        (
            "from = '\"${from.name}\" <sip:+49${user}@h>'",
            "<sip:+49a%20b@h>",
        ),
        ("from = 'sip:${from.user}@h'", "<sip:a%20b@example.com>"),
        (
            "from = 'tel:1'\nheaders = { add = ['P-Asserted-Identity: <tel:2>'] }",
            "<tel:2>",
        ),
    ] {
        let text = trunks(settings) + "[registrar]\ndomains = ['example.com']\nusers = 'u'";
        let [trusted, untrusted] = dry_run(&text, &call).try_into().unwrap();
        assert_eq!(
            trusted.headers,
            [("P-Asserted-Identity".into(), expected.into())]
        );
        assert_eq!(untrusted.headers.is_empty(), !settings.contains("add"));
    }
}

#[test]
fn dry_run_reports_the_addresses_of_a_real_call() {
    let from = "Ann <sip:217@pbx.example>";
    for settings in ["", "from = '\"${from.name}\" <sip:+49${from.user}@h>'"] {
        for privacy in ["Privacy: none", "Privacy: id"] {
            let settings = format!("{settings}\nto_header = 'tel:$1'");
            let mut call = TestCall::default();
            (call.uri, call.headers) = ("ivr".to_owned(), vec![privacy.to_owned()]);
            (call.peer, call.from) = (Some("office".to_owned()), Some(from.to_owned()));
            let targets = dry_run(&trunks(&settings), &call).into_iter();
            let reported: Vec<_> = targets.map(|target| [target.from, target.to]).collect();
            assert_eq!(
                reported,
                dial_both(&settings, from, &format!("{privacy}\r\n"))
            );
        }
    }
}

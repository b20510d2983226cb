//! Tests that each mistake in a route is reported with its line and a remedy.

use callring_apps::routing::Transfers;
use callring_testkit::text::assert_starts_with;

use super::load_file;
use crate::config::{Config, Env, Flags};

/// Returns the first line of the error message.
fn first_error(text: &str) -> String {
    let given = Some(("c.toml", text));
    let refused = Config::load(given, &Env::default(), &Flags::default());
    let problems = refused.expect_err(text);
    problems.to_string().lines().next().unwrap().to_owned()
}

fn check(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(first_error(text), format!("c.toml:{expected}"));
    }
}

#[test]
fn farm_options_are_validated() {
    for (keys, expected) in [
        ("on_lost = 'retry'", "redial"),
        (
            "balance = 'least_calls'",
            "cannot count this target's calls",
        ),
        ("on_lost = 'redial'\napp = 'answer'", "b2bua"),
    ] {
        let route = format!("[[route]]\nto = 'sip:a@192.0.2.9'\n{keys}");
        let error = first_error(&format!("[app]\nkind = 'b2bua'\n{route}"));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn failover_and_transfer_options_reach_the_dial_plan() {
    let config = |keys: &str| {
        let peer = "[[peer]]\nname = 'p'\nsources = '192.0.2.1'\ntransfers = 'execute'";
        format!("[app]\nkind = 'b2bua'\n{peer}\n[[route]]\nto = 'sip:a@192.0.2.9'\n{keys}")
    };
    for (keys, expected) in [
        ("retry_on = [200]", "300 to 699"),
        ("retry_on = ['7xx']", "300 to 699"),
        ("retry_on = [true]", "a number or a string"),
        ("progress_timeout_s = 0", "1 to 3600"),
        ("transfers = 'yes'", "execute"),
        ("transfers = 'execute'\napp = 'answer'", "only b2bua routes"),
    ] {
        let error = first_error(&config(keys));
        assert!(error.contains(expected), "{error}");
    }
    let text = config("retry_on = [408, '5xx']\nretry_after_ringing = false");
    let loaded = Config::load(Some(("c", &text)), &Env::default(), &Flags::default());
    let app = loaded.unwrap().app;
    let failover = &app.routing.routes[0].failover;
    assert_eq!(failover.retry_on, Some(vec![408..=408, 500..=599]));
    assert!(failover.stops_after_ringing);
    assert_eq!(app.routing.peers[0].transfers, Transfers::Execute);
}

#[test]
fn weights_targets_and_headers_are_validated() {
    let cases = [
        (
            "[[route]]\nto = [\"sip:a@192.0.2.9\"]\nweights = [1, 2]",
            "3: route.weights: expected one weight per target, but `weights` has 2 and `to` has 1",
        ),
        (
            "[[route]]\nto = [\"sip:a@192.0.2.9\"]\nweights = [1001]",
            "3: route.weights: 1001 is out of range: 0 to 1000",
        ),
        (
            "[[route]]\nto = [\"registered\"]",
            "2: route.to: the registrar is not enabled; set users = \"FILE\" or `url` in \
             [registrar]",
        ),
        (
            "[registrar]\ndomains = [\"a.example\"]\nusers = \"u\"\n\
             [[route]]\nto = [\"registered:$1@b.example\"]\nmatch = { uri = \"(.*)\" }",
            "5: route.to: \"b.example\" is not one of the `domains` in [registrar]: a.example",
        ),
        (
            "[registrar]\ndomains = [\"a.example\"]\nusers = \"u\"\nexpires_s = { min = 900 }",
            "4: registrar.expires_s.min: expected `min` <= `default` <= `max`",
        ),
        (
            "[registrar]\ndomains = [\"a.example\"]\nusers = \"u\"\nover = \"replaces\"",
            "4: registrar.over: invalid value \"replaces\"; expected \"replace\" or \"refuse\"; \
             did you mean \"replace\"?",
        ),
        (
            "[[route]]\nheaders = { drop = [\"X Y\"] }",
            "2: route.headers.drop: \"X Y\" is not a valid header name, e.g. X-Account or X-*",
        ),
        (
            "[[route]]\nheaders = { add = [\"X-Trunk\"] }",
            "2: route.headers.add: expected \"Name: value\" on one line",
        ),
        (
            "[[route]]\nheaders = { add = [\"f: <sip:a@b>\"] }",
            "2: route.headers.add: callring manages the f header on each leg, so a route cannot \
             pass, drop or add it; set `from` in the route instead",
        ),
    ];
    check(&cases);
}

#[test]
fn errors_give_line_and_remedy() {
    let open = "[[sip.listener]]\nlisten = \"udp://192.0.2.1:5060\"\n[app]\n\
                kind = \"b2bua\"\n[[route]]\nto = [\"sip:a@192.0.2.9\"]";
    let cases = [
        (
            "[app]\nkind = \"b2bua\"",
            "2: app.kind: b2bua has no route; add a [[route]] with a target, e.g. to = \
             [\"sip:ivr@192.0.2.10\"]",
        ),
        (
            open,
            "4: app.kind: b2bua on 192.0.2.1:5060 would be an open relay; add a [[peer]] with \
             `sources`, or allow all callers with --open",
        ),
        (
            "[app]\nkind = \"b2bua\"\n[[route]]\nring_timeout_s = 9",
            "3: route: `to` is missing, e.g. to = [\"sip:ivr@192.0.2.10\"]",
        ),
        (
            "[[peer]]\nname = \"x\"",
            "1: peer: `sources` is missing, e.g. sources = [\"192.0.2.0/24\"]",
        ),
        (
            "[[peer]]\nname = \"x\"\nsources = [\"here\"]",
            "3: peer.sources: \"here\" is not a valid network, IP address or host name, e.g. \
             192.0.2.0/24, 192.0.2.7, 2001:db8::/32 or sip.example.com",
        ),
        (
            "[[route]]\nto = [\"sip:a@b;transport=ws\"]",
            "2: route.to: \"sip:a@b;transport=ws\" cannot be reached: transport `ws` is not \
             supported",
        ),
        (
            "[[route]]\nto = [\"a@192.0.2.1\"]",
            "2: route.to: \"a@192.0.2.1\" is not a valid SIP URI, e.g. sip:$1@192.0.2.10 or \
             sip:ivr@192.0.2.10:5080",
        ),
        (
            "[[route]]\nmatch = { peer = \"x\" }",
            "2: route.match.peer: no [[peer]] is named \"x\"",
        ),
        (
            "[[route]]\nurl = \"ftp://a/r\"",
            "2: route.url: \"ftp://a/r\" is not a usable URL: the URL must begin with http:// or \
             https://, e.g. http://127.0.0.1:9000/route",
        ),
        (
            "[[route]]\nurl_timeout_ms = 40000",
            "2: route.url_timeout_ms: 40000 is out of range: 1 to 30000",
        ),
        (
            "[[route]]\nring_timeout_s = 0",
            "2: route.ring_timeout_s: 0 is out of range: 1 to 3600",
        ),
    ];
    check(&cases);
    let bad_regex = first_error("[[route]]\nmatch = { to = \"(\" }");
    assert_starts_with(
        &bad_regex,
        "c.toml:2: route.match.to: invalid regular expression",
    );
}

#[test]
fn route_must_suit_its_application() {
    let cases = [
        (
            "[[route]]\napp = \"b2bua\"",
            "1: route: `to` is missing, e.g. to = [\"sip:ivr@192.0.2.10\"]",
        ),
        (
            "[[route]]\napp = \"anser\"\nto = [\"sip:a@192.0.2.9\"]",
            "2: route.app: invalid value \"anser\"; expected \"answer\" or \"b2bua\"; did you \
             mean \"answer\"?",
        ),
        (
            "[[route]]\nwhen = \"always\"",
            "2: route.when: invalid value \"always\"; expected \"confirmed\" or \"early\"",
        ),
        (
            "[[route]]\nmatch = { method = \"BYE\" }",
            "2: route.match.method: \"BYE\" cannot be routed; expected one of INVITE, MESSAGE, \
             NOTIFY, OPTIONS, PUBLISH, REGISTER, SUBSCRIBE, or a list of them",
        ),
        (
            "[[route]]\nmatch = { method = [\"INVITE\", \"REGISTER\"] }",
            "2: route.match.method: answer does not handle REGISTER; set app = \"b2bua\" on \
             this route",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://192.0.2.1:5060\"\n[[route]]\n\
             app = \"b2bua\"\nto = [\"sip:a@192.0.2.9\"]",
            "4: route.app: b2bua on 192.0.2.1:5060 would be an open relay; add a [[peer]] with \
             `sources`, or allow all callers with --open",
        ),
    ];
    check(&cases);
}

#[test]
fn ignored_targets_cause_a_warning() {
    let text = "[[route]]\nto = [\"sip:a@192.0.2.9\"]\napp = \"answer\"";
    let config = Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default());
    let warnings = config.expect("a valid configuration").warnings;
    let expected = "c.toml:2: route.to: `answer` handles this route and ignores `to`; remove \
                    `to`, or set app = \"b2bua\"";
    assert!(warnings.contains(&expected.to_owned()), "{warnings:?}");
}

#[test]
fn relaying_needs_b2bua_and_a_media_server() {
    check(&[
        (
            "[[route]]\nmedia = \"relay\"",
            "2: route.media: only b2bua can relay media; remove `media`, or set app = \"b2bua\"",
        ),
        (
            "[[route]]\nmedia = \"relay\"\napp = \"b2bua\"\nto = [\"sip:a@192.0.2.9\"]",
            "2: route.media: relaying needs a media server; add a [[media]] table",
        ),
    ]);
}

#[test]
fn placeholders_must_be_groups_or_variables() {
    for (setting, expected) in [
        (
            "to = ['sip:$rU@192.0.2.9']",
            "to: ${rU} is not a group or a variable; capture",
        ),
        (
            "to = ['sip:${EXTEN:1}@192.0.2.9']",
            "to: ${EXTEN:1} is not a group",
        ),
        ("to = ['sip:$(rU)@192.0.2.9']", "to: `$(` is not a group"),
        (
            "to = ['sip:${1@192.0.2.9']",
            "to: `${` needs a name and a closing",
        ),
        (
            "to = ['sip:$2@192.0.2.9']",
            "to: $2 needs group 2 of `match.uri`, which has 1;",
        ),
        ("to = ['registered:$2']", "to: $2 needs group 2"),
        ("to = ['sip:$100@192.0.2.9']", "to: $100 needs group 100"),
        (
            "to = ['sip:$1x@192.0.2.9']",
            "to: $1x is not a group; write ${1}x",
        ),
        (
            r"to = ['sip:\1@192.0.2.9']",
            r"to: `\1` is not a group; write $1",
        ),
        (
            "to = ['sip:@192.0.2.9']",
            "to: \"sip:@192.0.2.9\" has an empty user part",
        ),
        (
            "from = 'sip:${from.1}@h'",
            "from: ${from.1} needs a group, but `match` has no pattern",
        ),
        (
            "from = 'sip:${uri.2}@h'",
            "from: ${uri.2}: the pattern `match.uri` has no such group",
        ),
        (
            r#"from = '"\$1" <sip:h>'"#,
            "from: a backslash does not escape `$`",
        ),
        (
            "from = '+4930123'",
            "from: not a valid address: \"+4930123\" is not a valid URI; e.g.",
        ),
        (
            "to_header = '<sip:h>;tag=1'",
            "to_header: not a valid address: it must end with",
        ),
        (
            "headers = { add = ['X-A: $fU'] }",
            "headers.add: ${fU} is not a group",
        ),
        (
            "name = '7'",
            "name: expected 1 to 63 printable characters, and not only digits",
        ),
    ] {
        let error = first_error(&format!(
            "[[route]]\nmatch = {{ uri = '^sip:(.+)@' }}\n{setting}"
        ));
        assert_starts_with(&error, &format!("c.toml:3: route.{expected}"));
    }
    assert_starts_with(
        &first_error("[[route]]\nto = ['sip:$1@192.0.2.9']"),
        "c.toml:2: route.to: $1 needs a group, but `match` has no pattern; capture",
    );
}

#[test]
fn settings_without_effect_cause_a_warning() {
    for (setting, expected) in [
        (
            "from = 'sip:a@h'",
            "from: `answer` handles this route and ignores `from`",
        ),
        (
            "match = { uri = '^0[0-9]+$' }",
            "match.uri: the pattern is applied to the whole URI",
        ),
        (
            "to = 'sip:a@h;transport=TCP'",
            "to: calls to this target need a tcp:// listener",
        ),
        (
            "match = { from = '_0X.' }",
            "match.from: this is an Asterisk pattern",
        ),
        (
            "headers = { add = ['X-Price: $5'] }",
            "headers.add: $5 needs a group",
        ),
    ] {
        let text = format!("[[route]]\n{setting}");
        let config = Config::load(Some(("c.toml", &text)), &Env::default(), &Flags::default());
        let warnings = config.unwrap().warnings.join("\n");
        assert!(
            warnings.contains(&format!("c.toml:2: route.{expected}")),
            "{warnings}"
        );
    }
}

#[test]
fn route_to_a_pbx_is_checked() {
    let file = |keys: &str| {
        format!(
            "[app]\nkind = \"b2bua\"\n\
             [[peer]]\nname = \"a\"\nsources = [\"192.0.2.0/31\", \"192.0.2.2\"]\n\
             address = [\"192.0.2.1\", \"192.0.2.2\"]\n\
             [[peer]]\nname = \"b\"\nsources = [\"192.0.2.3\"]\naddress = [\"192.0.2.3\"]\n\
             [[route]]\nmatch = {{ method = [\"INVITE\", \"REGISTER\"] }}\n{keys}"
        )
    };
    let farm = "to = [\"sip:192.0.2.1\", \"sip:192.0.2.2\"]\n";
    let valid = file(&format!("{farm}auth = \"server\"\nbalance = \"hash\""));
    let route = &load_file(&valid).unwrap().app.routing.routes[0];
    assert!(route.is_proxy && route.server_authenticates);
    assert_eq!(route.hash_on.as_deref(), Some(""));
    let with = |keys: &str| format!("{farm}{keys}");
    for (keys, error) in [
        ("to = [\"sip:192.0.2.9\"]".to_owned(), "add it to `address`"),
        (
            "to = [\"sip:192.0.2.1\", \"sip:192.0.2.3\"]".to_owned(),
            "the same [[peer]]",
        ),
        ("to = [\"registered\"]".to_owned(), "must lead to servers"),
        ("url = \"http://127.0.0.1/\"".to_owned(), "remove `url`"),
        (
            with("auth = \"server\"\ntransfers = \"execute\""),
            "remove `transfers`",
        ),
        (with("hash_on = \"${from.user}\""), "needs balance"),
        (
            with("balance = \"hash\"\nhash_on = \"user\""),
            "the same for every request",
        ),
        (
            with("balance = \"hash\"\nhash_on = \"$1\""),
            "route.hash_on",
        ),
    ] {
        let found = format!("{:?}", load_file(&file(&keys)).err());
        assert!(found.contains(error), "{keys}: {found}");
    }
}

#[test]
fn only_an_explicit_pass_overrides_the_default_for_transfers() {
    let text = "[app]\nkind = 'b2bua'\n\
                [[peer]]\nname = 'unset'\nsources = '192.0.2.1'\n\
                [[peer]]\nname = 'set'\nsources = '192.0.2.2'\ntransfers = 'pass'\n\
                [[route]]\nmatch = { peer = 'unset' }\nto = 'sip:a@192.0.2.9'\n\
                [[route]]\nto = 'sip:b@192.0.2.9'\ntransfers = 'pass'";
    let loaded = Config::load(Some(("c", text)), &Env::default(), &Flags::default());
    let routing = loaded.unwrap().app.routing;
    let expected = [Transfers::Auto, Transfers::Pass];
    assert_eq!(
        Vec::from_iter(routing.peers.iter().map(|peer| peer.transfers)),
        expected
    );
    assert_eq!(
        Vec::from_iter(routing.routes.iter().map(|route| route.transfers)),
        expected
    );
}

//! Tests that two accounts with one carrier have separate calls, routes and credentials, whether
//! the carrier is given by address or by name.

use callring::config::{Config, Env, Flags};
use callring_proto::app::{Login, Method};
use callring_proto::sip::ResponseBuilder;
use callring_testkit::invite_to;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, SECOND};

fn load(host: &str, rest: &str) -> Result<Config, String> {
    let account = |name| {
        format!(
            "[[peer]]\nname = \"{name}\"\nsources = [\"{host}\"]\n\
             register = \"sip:acct-{name}@{host}:5080\"\n"
        )
    };
    let accounts = ["a", "b"].map(account).concat();
    let text = format!("[app]\nkind = \"b2bua\"\nopen = true\n{accounts}[[route]]\n{rest}");
    let config = Config::load(Some(("c.toml", &text)), &Env::default(), &Flags::default());
    config.map_err(|problems| format!("{problems:?}"))
}

/// Starts a shard on which each peer's user name is the peer's name.
fn start_shard(host: &str, route: &str) -> B2buaFixture {
    let apps = load(host, route).unwrap().node(None).unwrap().apps;
    let apps = apps.logins(|at| Some(Login::new(at.peer.unwrap_or("a"), "secret").ok()?.into()));
    let mut shard = B2buaFixture::running(apps);
    shard.advance(40 * SECOND); // nothing responds to the REGISTERs
    shard
}

fn calls(shard: &mut B2buaFixture) -> [u32; 2] {
    shard.advance(SECOND);
    ["a", "b"].map(|name| shard.peer_reports.peers[name].calls)
}

#[test]
fn inbound_call_belongs_to_the_account_it_names() {
    for host in ["192.0.2.9", "office.example"] {
        let route = format!("match = {{ peer = \"b\" }}\nto = [\"sip:x@{CALLEE}\"]");
        let mut shard = start_shard(host, &route);
        assert_eq!(invite_to(&mut shard, "acct-b", "1"), "INVITE to callee");
        assert_eq!(invite_to(&mut shard, "acct-a", "2"), "404 INVITE to caller");
        assert_eq!(calls(&mut shard), [0, 1]);
    }
}

#[test]
fn outbound_call_uses_the_account_of_its_target() {
    let route = |peer| format!("to = [\"sip:x@{CALLEE};peer={peer}\"]");
    let wrong = load("192.0.2.20", &route("c")).unwrap_err();
    assert!(
        wrong.contains("does not belong to a [[peer]] named"),
        "{wrong}"
    );
    let mut shard = start_shard("192.0.2.20", &route("b"));
    let challenge = |shard: &mut B2buaFixture, method| {
        let request = shard.last_request(CALLEE, &method);
        let digest = format!("Digest realm=\"r\", nonce=\"{method}\"");
        let reply = ResponseBuilder::new(&request, 407).to_tag("b");
        let reply = reply.header("Proxy-Authenticate", digest.as_str());
        shard.receive(CALLEE, reply.build().unwrap());
        let retried = shard.last_request(CALLEE, &method);
        let credentials = retried.header_named("Proxy-Authorization").unwrap();
        assert!(
            credentials.contains("username=\"b\""),
            "{method}: {credentials}"
        );
        retried
    };
    shard.caller("INVITE", 1, "", OFFER);
    let invite = challenge(&mut shard, Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:x@{CALLEE}"));
    shard.respond(CALLEE, &invite, 200, ANSWER);
    shard.caller("ACK", 1, "", "");
    assert_eq!(calls(&mut shard), [0, 1]);
    shard.advance(60 * SECOND); // the call hibernates and drops its nonce
    shard.caller("BYE", 2, "", "");
    challenge(&mut shard, Method::Bye);
}

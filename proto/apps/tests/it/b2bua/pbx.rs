//! Phones that register, subscribe and call at a PBX which has their passwords (SIP.md S14).

mod logins;
mod office;
mod spare;

use std::collections::BTreeSet;

use callring_apps::b2bua::B2bua;
use callring_apps::routing::{Balance, DialPlan, Matches, Peer, Route, RoutingConfig};
use callring_proto::app::{Apps, Message, Method, PeerRules};
use callring_proto::base::quota::Quotas;
use callring_proto::sip::HeaderName;
use callring_testkit::{ANSWER, CALLER, MS, SECOND, Sent, UaConnection, World, request};
use regex_lite::Regex;

const SERVERS: [&str; 2] = ["192.0.2.20:5060", "192.0.2.21:5060"];
const OTHER_TENANT: &str = "192.0.2.30:5060";
const UNKNOWN_SOURCE: &str = "198.51.100.7:5060";
const CHALLENGE: &str = "WWW-Authenticate: Digest realm=\"pbx\", nonce=\"n\", opaque=\"own\"\n";

fn dial_plan(balance: Balance, hash_on: Option<&str>) -> DialPlan {
    let route = |matches, to| Route {
        matches: Matches {
            methods: vec![
                Method::Invite,
                Method::Register,
                Method::Subscribe,
                Method::Publish,
                Method::Message,
                Method::Options,
                Method::Notify,
            ],
            ..matches
        },
        targets: to,
        ring_timeout: SECOND * 20,
        is_proxy: true,
        ..Route::default()
    };
    let uri = |pattern| Matches {
        uri: Regex::new(pattern).ok(),
        ..Matches::default()
    };
    let peer = |name: &str, addresses: &[&str]| {
        let rules = PeerRules {
            name: name.to_owned(),
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
            options_interval: Some(SECOND),
            ..PeerRules::default()
        };
        Peer {
            sources: rules
                .addresses
                .iter()
                .map(|address| address.ip().into())
                .collect(),
            trusted: true,
            rules,
            ..Peer::default()
        }
    };
    let servers = SERVERS.map(|address| format!("sip:${{uri.user}}@{address}"));
    let routes = RoutingConfig {
        routes: vec![
            Route {
                server_authenticates: true,
                balance,
                hash_on: hash_on.map(str::to_owned),
                ..route(uri(r"[:@]\w+\.pbx\.example$"), servers.into())
            },
            route(uri("~"), vec!["registered".to_owned()]),
        ],
        peers: vec![peer("pbx", &SERVERS), peer("other", &[OTHER_TENANT])],
        ..RoutingConfig::default()
    };
    DialPlan::new(routes)
}

struct Site {
    world: World,
    /// The node that gets the requests.
    node: usize,
    requests: u32,
    /// The servers that respond to OPTIONS.
    running: Vec<&'static str>,
    omits_opaque: bool,
}

impl Site {
    fn with(nodes: usize, plan: &DialPlan) -> Self {
        let mut quotas = Quotas::default();
        quotas.unverified_per_s = 2;
        let apps = Apps::from(B2bua::new(plan.clone())).chosen_by(plan.clone());
        let apps = apps.quotas(quotas);
        let mut site = Self {
            world: World::with_apps(nodes, |_| apps.clone()),
            node: 0,
            requests: 0,
            running: SERVERS.into(),
            omits_opaque: false,
        };
        // The first view starts the pings.
        site.world.change(0, |_| {});
        site.run(30);
        site
    }

    fn new(nodes: usize) -> Self {
        Self::with(nodes, &dial_plan(Balance::Order, None))
    }

    /// Runs for steps of 100 ms. Returns what was sent, other than the pings and their like.
    fn run(&mut self, steps: u32) -> Vec<Sent> {
        let mut others = Vec::new();
        for _ in 0..steps {
            self.world.advance(100 * MS);
            for sent in std::mem::take(&mut self.world.sent) {
                if sent.label() != "OPTIONS"
                    || sent.message.request_uri() == INVITE.1
                    || sent.to.to_string() == CALLER
                {
                    others.push(sent);
                } else if self.running.contains(&&*sent.to.to_string()) {
                    self.world.respond_on_flow(&sent, 200, "", "");
                }
            }
        }
        others
    }

    /// Sends a request of the user 201, and returns the last message that it causes.
    fn try_send(&mut self, from: &str, (method, uri): (&str, &str), extra: &str) -> Option<Sent> {
        self.requests += 1;
        let (number, domain) = (self.requests, uri.rsplit(['@', ':']).next().unwrap());
        let to = match method {
            "REGISTER" => format!("sip:201@{domain}"),
            _ => uri.to_owned(),
        };
        let tag = if method == "NOTIFY" { ";tag=p" } else { "" };
        let text = format!(
            "{method} {uri} SIP/2.0\nVia: SIP/2.0/UDP {from};branch=z9hG4bK{number}\n\
             From: <sip:201@a.pbx.example>;tag=p\nTo: <{to}>{tag}\nCall-ID: {method}-{from}\n\
             CSeq: {number} {method}\nMax-Forwards: 70\nContact: <sip:201@{from}>\n{extra}\
             Content-Length: 0\n\n"
        );
        self.world
            .packet_from(from, self.node, text.replace('\n', "\r\n").into());
        let mut sent = self.run(2).into_iter();
        let is_own = |message: &Message| message.is_request() || message.cseq_number() == number;
        sent.rfind(|sent| {
            sent.label().ends_with(method)
                && is_own(&sent.message)
                && sent.message.status() != Some(100)
        })
    }

    fn send(&mut self, from: &str, request: (&str, &str), extra: &str) -> Sent {
        self.try_send(from, request, extra).expect("a message")
    }

    /// Responds, and returns the forwarded response.
    fn respond(&mut self, request: &Sent, status: u16, extra: &str) -> Sent {
        self.world.respond_on_flow(request, status, extra, "");
        let mut sent = self.run(1).into_iter();
        sent.rfind(|sent| sent.message.status() == Some(status))
            .expect("a response")
    }

    /// Has a request challenged, and sends it again. Returns both as their servers get them.
    fn log_in(&mut self, request: (&str, &str)) -> [Sent; 2] {
        let first = self.send(CALLER, request, "");
        let challenge = self.respond(&first, 401, CHALLENGE).message;
        let challenge = challenge.header(HeaderName::WwwAuthenticate).unwrap();
        let (without, _) = challenge.split_once(", opaque").unwrap();
        let challenge = [challenge, without][usize::from(self.omits_opaque)];
        let credentials = format!("Authorization: {challenge}, username=\"201\"\n");
        [first, self.send(CALLER, request, &credentials)]
    }

    /// Registers the phone, and returns the Contact that the server has got.
    fn register(&mut self) -> String {
        let [_, register] = self.log_in(REGISTER);
        self.respond(&register, 200, "Expires: 600\n");
        register.message.contact().unwrap().uri.as_str().to_owned()
    }
}

const REGISTER: (&str, &str) = ("REGISTER", "sip:a.pbx.example");
const INVITE: (&str, &str) = ("INVITE", "sip:202@a.pbx.example");

#[test]
fn refreshes_go_to_the_servers_in_turn() {
    let mut site = Site::new(1);
    for (server, seconds) in [(0, 10), (1, 10), (0, 200), (0, 200)] {
        let [first, retry] = site.log_in(REGISTER);
        assert_eq!(
            [first.to, retry.to].map(|to| to.to_string()),
            [SERVERS[server]; 2]
        );
        assert_eq!(retry.message.request_uri(), REGISTER.1);
        let credentials = retry.message.header(HeaderName::Authorization).unwrap();
        assert!(credentials.ends_with("opaque=\"own\""), "{credentials}");
        let response = site.respond(&retry, 200, "Expires: 600\n").message;
        let contact = format!("<sip:201@{CALLER}>;expires={seconds}");
        assert_eq!(response.header(HeaderName::Contact), Some(&*contact));
    }
}

#[test]
fn only_the_phones_own_servers_reach_it_after_a_failover() {
    let mut site = Site::new(3);
    let contact = site.register();
    let owns = |node: &usize| site.world.summary(*node).registrations == 1;
    let owner = (0..3).find(owns).unwrap();
    site.world.remove(owner);
    site.node = site.world.live()[0];
    site.run(30);
    for method in ["OPTIONS", "MESSAGE", "SUBSCRIBE", "INVITE"] {
        for source in [UNKNOWN_SOURCE, OTHER_TENANT] {
            let response = site.send(source, (method, &contact), "Event: dialog\n");
            assert_eq!(response.to.to_string(), source, "{method}");
            // callring responds to an OPTIONS request that no route matches.
            let is_refused = response.message.status() >= Some(400);
            assert!(
                is_refused || (method, source) == ("OPTIONS", UNKNOWN_SOURCE),
                "{method}"
            );
        }
        let request = site.send(SERVERS[1], (method, &contact), "Event: dialog\n");
        assert_eq!(
            (&*request.label(), &*request.to.to_string()),
            (method, CALLER)
        );
        site.respond(&request, 486, "");
    }
}

#[test]
fn other_domains_are_refused() {
    let mut site = Site::new(1);
    for request in [
        ("REGISTER", "sip:example.org"),
        ("INVITE", "sip:900@example.org"),
    ] {
        assert_eq!(
            site.send(UNKNOWN_SOURCE, request, "").message.status(),
            Some(403)
        );
    }
}

#[test]
fn phone_cannot_assert_an_identity_or_send_credentials_unasked() {
    let forged = "P-Asserted-Identity: <sip:boss@a.pbx.example>\n\
                  Authorization: Digest username=\"201\", nonce=\"n\", response=\"guess\"\n";
    for method in ["INVITE", "SUBSCRIBE", "MESSAGE", "PUBLISH", "REGISTER"] {
        let request = Site::new(1).send(UNKNOWN_SOURCE, (method, INVITE.1), forged);
        assert_eq!(request.label(), method);
        for name in ["P-Asserted-Identity", "Authorization"] {
            assert_eq!(request.message.header_named(name), None, "{method}");
        }
    }
}

#[test]
fn challenges_alone_lead_to_no_ban() {
    let mut site = Site::new(1);
    for _ in 0..25 {
        site.register();
    }
}

#[test]
fn rate_is_limited_per_source() {
    let mut site = Site::new(1);
    let is_passed = |site: &mut Site, from| {
        let sent = site.send(from, ("PUBLISH", INVITE.1), "");
        assert!(matches!(sent.message.status(), None | Some(503)));
        sent.message.is_request()
    };
    // 30 s of burst and 20 s of this test allow 100 requests, and each takes 0.2 s.
    assert!((0..95).all(|_| is_passed(&mut site, CALLER)));
    assert!(!(0..10).all(|_| is_passed(&mut site, CALLER)));
    assert!(is_passed(&mut site, UNKNOWN_SOURCE));
}

#[test]
fn retry_with_credentials_goes_to_the_server_that_asked() {
    let mut site = Site::with(1, &dial_plan(Balance::RoundRobin, None));
    let methods = ["INVITE", "SUBSCRIBE", "PUBLISH", "MESSAGE", "REGISTER"];
    for (at, method) in methods.repeat(2).into_iter().enumerate() {
        site.omits_opaque = at >= methods.len();
        let [first, retry] = site.log_in((method, INVITE.1));
        assert_eq!(first.to, retry.to, "{method}");
        assert!(
            retry.message.header(HeaderName::Authorization).is_some(),
            "{method}"
        );
        site.respond(&retry, 486, "");
    }
}

#[test]
fn challenge_after_a_provisional_response_still_names_its_server() {
    let mut site = Site::new(1);
    let message = site.send(CALLER, ("MESSAGE", INVITE.1), "");
    site.respond(&message, 182, "");
    let response = site.respond(&message, 401, CHALLENGE).message;
    let challenge = response.header(HeaderName::WwwAuthenticate).unwrap();
    assert!(!challenge.contains("opaque=\"own\""), "{challenge}");
}

#[test]
fn hash_keeps_each_domain_on_one_server() {
    let mut site = Site::with(1, &dial_plan(Balance::Order, Some("")));
    let mut used = BTreeSet::new();
    for tenant in 0..8 {
        let servers = ["INVITE", "SUBSCRIBE"].map(|method| {
            let uri = format!("sip:{}@t{tenant}.pbx.example", method.len());
            let request = site.send(CALLER, (method, &uri), "");
            site.respond(&request, 486, "");
            request.to
        });
        assert_eq!(servers[0], servers[1]);
        used.insert(servers[0]);
    }
    assert_eq!(used.len(), 2);
}

/// Connects a call that the first server places. Returns the SUBSCRIBE that it has accepted.
fn call_and_subscribe(site: &mut Site) -> Sent {
    let contact = site.register();
    let invite = site.send(SERVERS[0], ("INVITE", &contact), "");
    site.world.respond_on_flow(&invite, 200, "", ANSWER);
    let answer = site.run(1).pop().unwrap().message;
    let ack = format!(
        "ACK sip:192.0.2.1 SIP/2.0\r\nVia: SIP/2.0/UDP {};branch=z9hG4bKa\r\nFrom: {}\r\nTo: {}\r\n\
         Call-ID: {}\r\nCSeq: {} ACK\r\nContent-Type: application/sdp\r\n\r\n{ANSWER}",
        SERVERS[0],
        answer.header(HeaderName::From).unwrap(),
        answer.header(HeaderName::To).unwrap(),
        answer.call_id(),
        answer.cseq_number(),
    );
    site.world.packet_from(SERVERS[0], 0, ack.into());
    let subscribe = site.send(CALLER, ("SUBSCRIBE", INVITE.1), "Event: dialog\n");
    site.respond(&subscribe, 200, "Expires: 600\n");
    assert_eq!(site.world.total(|summary| summary.subscriptions), 1);
    assert!(site.run(100).is_empty());
    subscribe
}

#[test]
fn loss_of_a_server_ends_its_subscriptions_and_the_calls_that_it_placed() {
    let mut site = Site::new(1);
    let subscribe = call_and_subscribe(&mut site);
    let route = subscribe.message.header(HeaderName::RecordRoute).unwrap();
    let forged = format!("Route: {route}\nEvent: dialog\nSubscription-State: active\n");
    let response = site.send(UNKNOWN_SOURCE, ("NOTIFY", "sip:201@192.0.2.9"), &forged);
    assert!(
        response.message.status() >= Some(400),
        "{}",
        response.label()
    );

    site.running.remove(0);
    let sent = site.run(80);
    let to_phone = |label| {
        let mut all = sent.iter().filter(|sent| sent.to.to_string() == CALLER);
        all.find(|sent| sent.label() == label).expect(label)
    };
    let state = to_phone("NOTIFY")
        .message
        .header(HeaderName::SubscriptionState);
    assert_eq!(state, Some("terminated;reason=deactivated"));
    let later = site.run(260);
    assert!(
        later
            .iter()
            .any(|sent| sent.label() == "BYE" && sent.to.to_string() == CALLER)
    );
    let again = site.send(CALLER, ("SUBSCRIBE", INVITE.1), "Event: dialog\n");
    assert_eq!(again.to.to_string(), SERVERS[1]);
}

#[test]
fn virtual_ip_that_moves_late_ends_nothing() {
    let mut site = Site::new(3);
    call_and_subscribe(&mut site);
    site.world.close_port(2);
    site.world.remove(2);
    site.running.clear();
    let mut sent = site.run(150);
    site.running.push(SERVERS[1]);
    sent.extend(site.run(5));
    site.running.push(SERVERS[0]);
    sent.extend(site.run(600));
    assert_eq!(Vec::from_iter(sent.iter().map(Sent::label)), [""; 0]);
}

#[test]
fn failure_of_an_authenticated_call_is_final() {
    let mut site = Site::new(1);
    let [_, retry] = site.log_in(INVITE);
    assert_eq!(site.respond(&retry, 480, "").to.to_string(), CALLER);
}

#[test]
fn requests_get_503_only_after_a_long_silence_of_all_servers() {
    let mut site = Site::new(1);
    site.running.clear();
    site.run(200);
    for method in ["REGISTER", "SUBSCRIBE", "MESSAGE", "INVITE"] {
        let request = site.send(CALLER, (method, INVITE.1), "");
        assert_eq!(request.to.to_string(), SERVERS[0], "{method}");
    }

    site.run(150);
    for method in ["REGISTER", "SUBSCRIBE", "MESSAGE"] {
        assert_eq!(
            site.send(CALLER, (method, INVITE.1), "").message.status(),
            Some(503)
        );
    }
}

#[test]
fn notify_that_a_phone_on_a_connection_has_had_is_accepted() {
    let mut site = Site::new(1);
    let mut phone = UaConnection::tcp(&mut site.world, 0, 1);
    let subscribe = request("SUBSCRIBE", "s", 1, "s", "Event: dialog\n").to_string();
    let (_, fields) = subscribe.split_once(" SIP/2.0").unwrap();
    phone.write(
        &mut site.world,
        format!("SUBSCRIBE {} SIP/2.0{fields}", INVITE.1),
    );
    let subscribe = site.run(1).pop().unwrap();
    site.respond(&subscribe, 200, "Expires: 600\n");
    let subscribe = subscribe.message;
    let routes = Vec::from_iter(subscribe.values(HeaderName::RecordRoute)).join(", ");
    let notify = format!(
        "NOTIFY sip:201@{CALLER} SIP/2.0\r\nVia: SIP/2.0/UDP {};branch=z9hG4bKn\r\n\
         Route: {routes}\r\nFrom: <{}>;tag=s\r\nTo: {}\r\nCall-ID: s\r\nCSeq: 1 NOTIFY\r\n\
         Event: dialog\r\nSubscription-State: active\r\nContent-Length: 0\r\n\r\n",
        SERVERS[0],
        INVITE.1,
        subscribe.header(HeaderName::From).unwrap(),
    );
    site.world.packet_from(SERVERS[0], 0, notify.into());
    let forwarded = site.run(1).pop().unwrap();
    assert_eq!(forwarded.label(), "NOTIFY");
    site.world.respond_on_flow(&forwarded, 500, "", "");
    assert_eq!(site.run(1).pop().unwrap().label(), "200 NOTIFY");
}

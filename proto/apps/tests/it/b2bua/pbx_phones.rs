//! Remote phones, gateways and mobile apps that register at a PBX (docs/pbx.md).

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::b2bua::B2bua;
use callring_apps::routing::{DialPlan, Matches, Peer, Route, RoutingConfig};
use callring_proto::app::pbx_rules::{PbxRules, Permit, TlsServer, UserPattern};
use callring_proto::app::{Apps, Method, PeerRules, RegistrarUrls};
use callring_proto::base::flow::{TlsIdentity, Transport};
use callring_testkit::{CALLER, MS, Request, SECOND, Sent, UaConnection, World, request};

const PBX: &str = "10.0.0.10:5060";
const DESK: &str = "10.0.0.50:5060";
const PUSH: &str = ";pn-provider=fcm;pn-prid=device";
const SDP: &str = "v=0\r\no=- 1 1 IN IP4 10.0.0.10\r\ns=-\r\nc=IN IP4 10.0.0.10\r\nt=0 0\r\n\
                   m=audio 6 RTP/AVP 0\r\na=rtcp:7 IN IP4 10.0.0.10\r\n";
const METHODS: [&str; 5] = ["REGISTER", "INVITE", "SUBSCRIBE", "MESSAGE", "OPTIONS"];

fn route(peer: Option<&str>, to: &str) -> Route {
    Route {
        matches: Matches {
            methods: vec![
                Method::Register,
                Method::Invite,
                Method::Subscribe,
                Method::Message,
                Method::Options,
                Method::Notify,
            ],
            peer: peer.map(str::to_owned),
            ..Matches::default()
        },
        targets: vec![to.to_owned()],
        ring_timeout: SECOND * 60,
        is_proxy: true,
        ..Route::default()
    }
}

fn apps() -> Apps {
    let lan = vec!["10.0.0.0/24".parse().unwrap()];
    let rules = PeerRules {
        name: "pbx".to_owned(),
        addresses: vec![PBX.parse().unwrap()],
        ..PeerRules::default()
    };
    let server = rules.addresses[0].ip();
    let to_pbx = Route {
        server_authenticates: true,
        permit: vec![Permit {
            users: UserPattern("3*".to_owned()),
            networks: lan.clone(),
        }],
        ..route(None, "sip:${uri.user}@10.0.0.10")
    };
    let routes = RoutingConfig {
        routes: vec![route(Some("pbx"), "registered"), to_pbx],
        peers: vec![Peer {
            sources: vec![server.into()],
            rules,
            ..Peer::default()
        }],
        ..RoutingConfig::default()
    };

    let plan = DialPlan::new(routes);

    let rules = PbxRules {
        local_networks: lan,
        external_media: [(server, "198.51.100.50".parse().unwrap())].into(),
        keep_transport: vec![UserPattern("203".to_owned())],
        tls_server: Some(TlsServer {
            name: "pbx.example".to_owned(),
            port: 5061,
        }),
    };
    Apps::from(B2bua::new(plan.clone()))
        .chosen_by(plan)
        .with_pbx_rules(BTreeMap::from([("pbx".to_owned(), rules)]))
        .registrar_urls(RegistrarUrls {
            push: Some("http://127.0.0.1/".to_owned()),
            ..RegistrarUrls::default()
        })
}

struct Office {
    world: World,
    requests: u8,
}

impl Office {
    fn new() -> Self {
        let mut world = World::with_metadata(3, |_, meta| {
            let udp = meta.sip[0].clone();
            meta.sip = ["udp", "tcp", "tls"]
                .map(|by| udp.replace("udp", by).into())
                .into();
        });
        let now = world.now;
        for node in 0..3 {
            world.shards_mut(node)[0].set_apps(apps(), now);
            world.send_view(node);
        }
        Self { world, requests: 0 }
    }

    fn request(&mut self, user: &str, method: &str) -> Request {
        self.requests += 1;
        let id = format!("r{}", self.requests);
        let address = format!("<sip:{user}@pbx.example>");
        request(method, &id, 1, &id, "Event: dialog\nExpires: 600\n")
            .from(&address)
            .to(&address)
            .sdp(if method == "INVITE" { SDP } else { "" })
    }

    fn send(&mut self, source: &str, request: Request) {
        let request = request
            .sent_by(source)
            .contact(&format!("<sip:line@{source}>"));
        self.world.sent.clear();
        let node = self.world.live()[0];
        self.world
            .packet_from(source, node, request.to_string().into());
        self.world.advance(200 * MS);
    }

    fn pbx_sends(&mut self, method: &str, uri: &str) {
        let request = self.request("100", method).uri(uri);
        self.send(PBX, request);
    }

    /// Responds to the latest request with this method, and returns the request.
    fn accept(&mut self, method: &str) -> Sent {
        self.world.advance(100 * MS);
        let sent = self.world.latest(method);
        let body = if method == "INVITE" { SDP } else { "" };
        let fields = format!("To-tag: b\nExpires: 600\nContact: <sip:{}>", sent.to);
        self.world.respond_on_flow(&sent, 200, &fields, body);
        self.world.advance(100 * MS);
        sent
    }

    /// Returns the Contact that the PBX has got.
    fn accept_register(&mut self) -> String {
        let register = self.accept("REGISTER").message;
        register.contact().unwrap().uri.as_str().to_owned()
    }

    fn register(&mut self, source: &str) -> String {
        let request = self.request("201", "REGISTER");
        self.send(source, request);
        self.accept_register()
    }

    /// Registers a new Contact over a new connection. An app with `PUSH` also has a new Call-ID.
    fn connect(&mut self, node: usize, params: &str) -> (UaConnection, String) {
        let (request, number) = (self.request("201", "REGISTER"), self.requests);
        let contact = format!("<sip:201@10.1.1.1:{number};transport=tcp{params}>");
        let mut request = request.contact(&contact).to_string();
        if params != PUSH {
            request = request
                .replace(&format!("Call-ID: r{number}"), "Call-ID: same")
                .replace("CSeq: 1", &format!("CSeq: {number}"));
        }

        let mut phone = UaConnection::tcp(&mut self.world, node, self.requests);
        phone.write(&mut self.world, request);
        (phone, self.accept_register())
    }

    /// Returns whether the PBX gets any response within its 3 s, while the phone is silent.
    fn is_qualified(&mut self, contact: &str) -> bool {
        self.pbx_sends("OPTIONS", contact);
        self.world.advance(2_500 * MS);
        let id = format!("r{}", self.requests);
        let mut messages = self.world.sent.iter().map(|sent| &sent.message);
        messages.any(|message| !message.is_request() && message.call_id() == id)
    }

    fn pushes_within(&mut self, span: Duration, reason: &str) -> usize {
        self.world.advance(span);
        let (tasks, reason) = (self.world.tasks.iter(), format!("\"reason\":\"{reason}\""));
        tasks
            .filter(|(_, run)| String::from_utf8_lossy(&run.task.payload).contains(&reason))
            .count()
    }

    fn remove_registrar(&mut self) {
        let mut live = self.world.live().into_iter();
        let owner = live.find(|node| self.world.summary(*node).registrations == 1);
        self.world.remove(owner.unwrap());
    }

    #[track_caller]
    fn assert_media(&self, label: &str, address: &str) {
        let message = self.world.latest(label).message;
        let body = String::from_utf8_lossy(message.body());
        assert!(body.contains(&format!("c=IN IP4 {address}\r\n")), "{body}");
        assert!(
            body.ends_with(&format!("a=rtcp:7 IN IP4 {address}\r\n")),
            "{body}"
        );
    }
}

#[test]
fn only_remote_phones_get_the_external_media_address() {
    for (source, address) in [(DESK, "10.0.0.10"), (CALLER, "198.51.100.50")] {
        let mut office = Office::new();
        let contact = office.register(source);
        office.remove_registrar();
        office.pbx_sends("INVITE", &contact);
        office.assert_media("INVITE", address);

        let invite = office.request("201", "INVITE");
        office.send(source, invite);
        office.assert_media("INVITE", "10.0.0.10");
        office.accept("INVITE");
        office.assert_media("200 INVITE", address);
    }
}

#[test]
fn permit_restricts_every_method_and_spelling_of_a_user() {
    for method in METHODS {
        for (source, from, login, is_passed) in [
            (DESK, "301", "301", true),
            (CALLER, "201", "201", true),
            (CALLER, "301", "201", false),
            (CALLER, "%3301", "201", false),
            (CALLER, "anonymous", "301", false),
            (CALLER, "201", "\\301@pbx.example", false),
        ] {
            let mut office = Office::new();
            let credentials = format!("Authorization: Digest nonce=\"n\", username=\"{login}\"\n");
            let request = office.request(from, method).headers(&credentials);
            office.send(source, request);

            let labels = office.world.labels();
            let found =
                [method.to_owned(), format!("403 {method}")].map(|label| labels.contains(&label));
            assert_eq!(found, [is_passed, !is_passed], "{method} {from} {login}");
        }
    }
}

#[test]
fn listed_users_keep_their_transport() {
    for method in METHODS {
        for (user, by, expected) in [
            ("203", Transport::Tls, (Some(Transport::Tls), 5061)),
            ("203", Transport::Tcp, (Some(Transport::Tcp), 5060)),
            ("201", Transport::Tls, (None, 5060)),
        ] {
            let mut office = Office::new();
            let request = office.request(user, method);
            UaConnection::open(&mut office.world, 0, 1, by, TlsIdentity::default())
                .write(&mut office.world, request);

            let sent = office.accept(method);
            let transport = sent.conn.map(|flow| flow.transport());
            assert_eq!((transport, sent.to.port()), expected, "{method}");
            let response = office.world.latest(&format!("200 {method}")).message;
            if method == "REGISTER" {
                let expiry = response.contact().unwrap().params.value("expires");
                assert_eq!(expiry == Some("60"), transport.is_some());
            }
        }
    }
}

#[test]
fn gateway_gets_its_numbers_and_earlier_contacts_work() {
    let mut office = Office::new();
    let contact = office.register(CALLER);
    office.remove_registrar();
    let (earlier, _) = contact.split_once(";cr=").unwrap();
    let (_, host) = contact.split_once('@').unwrap();
    let other = "202~pbx.example~0123456789abcdef";

    for (uri, user) in [
        (contact.clone(), "line"),
        (earlier.to_owned(), "line"),
        (format!("sip:+49%2312@{host}"), "+49%2312"),
        (format!("sip:{other}@{host}"), other),
    ] {
        for method in ["INVITE", "MESSAGE"] {
            office.pbx_sends(method, &uri);
            let sent = office.accept(method);
            assert_eq!(sent.message.request_uri(), format!("sip:{user}@{CALLER}"));
        }
    }
}

#[test]
fn qualify_is_answered_only_while_a_phone_may_reconnect() {
    let mut office = Office::new();
    let (phone, contact) = office.connect(0, "");
    assert!(!office.is_qualified(&contact));
    phone.close(&mut office.world);
    assert!(office.is_qualified(&contact));

    office.world.advance(32 * SECOND);
    assert!(!office.is_qualified(&contact));
    office.remove_registrar();
    assert!(!office.is_qualified(&contact));
}

#[test]
fn qualify_is_answered_after_the_failure_of_a_phones_node() {
    for node in 0..3 {
        let mut office = Office::new();
        let (_, contact) = office.connect(node, "");
        office.world.kill(node);
        assert!(office.is_qualified(&contact), "{node}");

        office.world.declare_down(node);
        for _ in 0..3 {
            office.world.advance(32 * SECOND);
            assert!(!office.is_qualified(&contact), "{node}");
        }
    }
}

#[test]
fn request_follows_a_phone_that_returns_with_another_contact() {
    for (params, method, reason) in [
        ("", "INVITE", "call"),
        (PUSH, "INVITE", "call"),
        (PUSH, "MESSAGE", "message"),
    ] {
        for node in 0..3 {
            let mut office = Office::new();
            let (_, contact) = office.connect(node, params);
            office.world.remove(node);
            office.pbx_sends(method, &contact);
            assert_eq!(
                office.pushes_within(SECOND, reason),
                usize::from(params == PUSH)
            );

            let (phone, _) = office.connect((node + 1) % 3, params);
            assert_eq!(office.accept(method).conn, Some(phone.flow));
            assert_eq!(
                office.world.latest(&format!("200 {method}")).to.to_string(),
                PBX
            );

            // The PBX calls both of its Contacts, and the phone must ring once.
            assert!(!office.is_qualified(&contact));
            office.pbx_sends(method, &contact);
            assert!(!office.world.labels().contains(&method.to_owned()));
        }
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn sleeping_app_is_qualified_and_reminded_until_it_expires() {
    let mut office = Office::new();
    let (phone, contact) = office.connect(0, PUSH);
    phone.close(&mut office.world);
    assert_eq!(office.pushes_within(400 * SECOND, "refresh"), 0);
    assert!(office.is_qualified(&contact));
    assert_eq!(office.pushes_within(200 * SECOND, "refresh"), 2);
    assert!(!office.is_qualified(&contact));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn sleeping_app_is_reminded_in_time_after_a_takeover() {
    let mut office = Office::new();
    let (phone, _) = office.connect(0, PUSH);
    phone.close(&mut office.world);
    office.world.advance(470 * SECOND);
    office.remove_registrar();
    assert_eq!(office.pushes_within(100 * SECOND, "refresh"), 2);
}

#[test]
fn notify_that_overtakes_the_registration_is_delivered() {
    let mut office = Office::new();
    // The user has no record at first, and then one without this binding.
    for source in [CALLER, DESK] {
        let request = office.request("201", "REGISTER");
        office.send(source, request);
        let register = office.world.latest("REGISTER");
        let contact = register.message.contact().unwrap().uri.as_str();
        let notify = office.request("201", "NOTIFY").uri(contact);
        office.send(PBX, notify.clone());
        assert!(!office.world.labels().contains(&"480 NOTIFY".to_owned()));

        office.world.respond_on_flow(&register, 200, "", "");
        office.send(PBX, notify);
        office.world.advance(SECOND);
        assert_eq!(office.accept("NOTIFY").to.to_string(), source);
    }
}

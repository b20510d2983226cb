//! Wrong passwords are limited in the whole cluster, and lock out nobody else (FLOWS.md F8.6).

use callring_proto::base::quota::Quotas;
use callring_proto::cluster::policy::Replication;
use callring_proto::shard::Scope;
use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{
    MS, USERS, World, authorization, cluster_config, crlf, request, shard_config,
};

const ALICE: (&str, &str) = USERS[0];
const BOB: (&str, &str) = USERS[1];
const GUESS: (&str, &str) = ("alice", "guess");
const PHONE: &str = "198.51.100.7:5060";
const NEIGHBOUR: &str = "198.51.100.7:5062";
const ELSEWHERE: &str = "203.0.113.5:5060";

struct Site {
    world: World,
    /// The node that gets the requests.
    node: usize,
    calls: u32,
}

impl Site {
    fn of(world: World) -> Self {
        Self {
            world,
            node: 0,
            calls: 0,
        }
    }

    fn cluster(nodes: usize) -> Self {
        Self::of(World::with_apps(nodes, |apps| {
            apps.quotas(Quotas::default())
        }))
    }

    /// Sends a request of the latest Call-ID, and returns its final response.
    fn send(&mut self, from: &str, method: &str, user: &str, credentials: &str) -> Option<Message> {
        let call_id = format!("c{}", self.calls);
        let cseq = if credentials.is_empty() { 1 } else { 2 };
        let branch = format!("{call_id}-{cseq}");
        let fields = format!("X-Turned-Away: 401\nX-App: porter\n{credentials}");
        let mut text = request(method, &call_id, cseq, &branch, &fields).sent_by(from);
        if method == "REGISTER" {
            text = text.to(&format!("<sip:{user}@example.com>"));
        }

        self.world.sent.clear();
        self.world.packet_from(from, self.node, crlf(text).into());
        self.world.advance(30 * MS);
        let mut sent = self.world.sent.iter().map(|sent| &sent.message);
        sent.find(|message| message.call_id() == call_id && message.status() >= Some(200))
            .cloned()
    }

    /// Answers a challenge, and returns the final status, or 0 if there is no response.
    fn log_in(&mut self, from: &str, method: &str, login: (&str, &str)) -> u16 {
        self.calls += 1;
        // The scripted applications do not challenge a MESSAGE.
        let first = if method == "MESSAGE" {
            "REGISTER"
        } else {
            method
        };
        let Some(challenge) = self.send(from, first, login.0, "") else {
            return 0;
        };
        let credentials = authorization(&challenge, method, login);
        let response = self.send(from, method, login.0, &credentials);
        response.and_then(|response| response.status()).unwrap_or(0)
    }

    /// Sends a wrong password from each address, and returns how many of them were checked.
    fn guess(&mut self, method: &str, sources: impl IntoIterator<Item = String>) -> usize {
        let statuses = sources
            .into_iter()
            .map(|from| self.log_in(&from, method, GUESS));
        statuses.filter(|status| *status == 401).count()
    }
}

fn thirty_times(from: &str) -> Vec<String> {
    vec![from.to_owned(); 30]
}

#[test]
fn right_guess_of_a_blocked_source_gets_503_on_every_shard() {
    for method in ["REGISTER", "INVITE"] {
        let shard = |number: u8| {
            let apps = cluster_config(0, Scope::Node, &[], &Replication::default()).apps;
            let mut config = shard_config(apps.quotas(Quotas::default()));
            (config.shard, config.shards, config.seed) = (number.into(), 8, [number; 32]);
            config
        };
        let mut site = Site::of(World::standalone((0..8).map(shard).collect()).with_view());

        assert_eq!(site.guess(method, thirty_times(PHONE)), 20, "{method}");
        for method in ["REGISTER", "INVITE", "MESSAGE"] {
            assert_eq!(site.log_in(PHONE, method, ALICE), 503, "{method}");
            assert_eq!(site.log_in(NEIGHBOUR, method, ALICE), 503, "{method}");
        }
        assert_eq!(site.log_in(ELSEWHERE, "INVITE", ALICE), 200);
        assert_eq!(site.log_in(NEIGHBOUR, "REGISTER", BOB), 200);

        site.world.advance(Quotas::BAN);
        assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 200);
    }
}

#[test]
fn members_share_one_limit_that_outlives_a_node() {
    let mut site = Site::cluster(3);
    assert_eq!(site.log_in(NEIGHBOUR, "REGISTER", ALICE), 200);

    let checked = (0..30).filter(|guess| {
        site.node = guess % 3;
        site.log_in(PHONE, "INVITE", GUESS) == 401
    });
    assert_eq!(checked.count(), 20);

    site.world.crash(0);
    site.node = 1;
    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 503);
    assert_ne!(site.log_in(NEIGHBOUR, "INVITE", ALICE), 503);
}

#[test]
fn registered_phone_reconnects_beside_a_device_with_its_old_password() {
    let mut site = Site::cluster(2);
    assert_eq!(site.log_in(NEIGHBOUR, "REGISTER", ALICE), 200);
    assert_eq!(site.guess("REGISTER", thirty_times(PHONE)), 20);

    site.node = 1;
    assert_eq!(site.log_in("198.51.100.7:6000", "REGISTER", ALICE), 200);
    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 503);
}

#[test]
fn registration_does_not_exempt_a_phone_from_its_own_failures() {
    let mut site = Site::cluster(1);
    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 200);
    assert_eq!(site.guess("REGISTER", thirty_times(PHONE)), 20);
}

#[test]
fn guesses_at_many_users_ban_all_but_the_registered_phones() {
    let mut site = Site::cluster(2);
    assert_eq!(site.log_in(NEIGHBOUR, "REGISTER", BOB), 200);

    site.node = 1;
    let users = (0..30).map(|user| format!("user{user}"));
    let checked = users.filter(|user| site.log_in(PHONE, "REGISTER", (user, "guess")) == 401);
    assert_eq!(checked.count(), 20);

    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 0);
    assert_eq!(site.log_in(NEIGHBOUR, "INVITE", BOB), 200);
    assert_eq!(site.log_in(NEIGHBOUR, "INVITE", ALICE), 503);
}

#[test]
fn new_ports_and_ipv6_networks_allow_no_further_guesses() {
    let mut site = Site::cluster(1);
    let ports = (6000..6030).map(|port| format!("198.51.100.7:{port}"));
    assert_eq!(site.guess("REGISTER", ports), 20);
    let hosts = (1..30).map(|host| format!("[2001:db8:1::{host}]:5060"));
    assert_eq!(site.guess("REGISTER", hosts), 20);

    let phone = "[2001:db8:2:ffff::1]:5060";
    assert_eq!(site.log_in(phone, "REGISTER", ALICE), 200);
    let networks = (1..120).map(|network| format!("[2001:db8:2:{network}::1]:5060"));
    assert_eq!(site.guess("REGISTER", networks), 100);
    assert_eq!(site.log_in(phone, "REGISTER", ALICE), 200);
}

/// The scripted applications treat this address as a peer's.
#[test]
fn each_account_behind_a_peer_has_its_own_limit() {
    const PROXY: &str = "100.64.0.1:5060";
    let mut site = Site::cluster(1);
    for user in 0..30 {
        let login = (&*format!("user{user}"), "guess");
        assert_eq!(site.log_in(PROXY, "REGISTER", login), 401);
    }
    assert_eq!(site.guess("REGISTER", thirty_times(PROXY)), 20);
    assert_eq!(site.log_in(PROXY, "REGISTER", BOB), 200);
}

#[test]
fn forged_source_is_not_counted_and_learns_nothing() {
    let mut site = Site::cluster(1);
    for login in [GUESS; 30].into_iter().chain([ALICE]) {
        site.calls += 1;
        let challenge = site.send(ELSEWHERE, "REGISTER", "alice", "").unwrap();
        let credentials = authorization(&challenge, "REGISTER", login);
        let response = site.send(PHONE, "REGISTER", "alice", &credentials).unwrap();
        let challenge = response.header(HeaderName::WwwAuthenticate).unwrap();
        assert!(challenge.ends_with("stale=true"), "{challenge}");
    }
    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 200);
}

#[test]
fn wrong_password_counts_although_it_gets_no_challenge() {
    let mut site = Site::cluster(1);
    assert!((0..20).all(|_| site.log_in(PHONE, "MESSAGE", GUESS) == 405));
    assert_eq!(site.log_in(PHONE, "INVITE", ALICE), 503);
}

#[test]
fn retransmissions_count_once() {
    let mut site = Site::cluster(1);
    let challenge = site.send(PHONE, "REGISTER", "alice", "").unwrap();
    let credentials = authorization(&challenge, "REGISTER", GUESS);
    for _ in 0..30 {
        site.send(PHONE, "REGISTER", "alice", &credentials);
    }
    assert_eq!(site.log_in(PHONE, "REGISTER", ALICE), 200);
}

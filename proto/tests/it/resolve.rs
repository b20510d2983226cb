//! RFC 3263 resolution of URIs to targets, with zones and expected results written as text.

use std::net::IpAddr;
use std::time::Duration;

use callring_proto::base::flow::Transport;
use callring_proto::base::limits::{DNS_QUERY_TIMEOUT, RESOLUTIONS_MAX};
use callring_proto::base::rng::from_seed;
use callring_proto::base::time::Instant;
use callring_proto::sip::Uri;
use callring_proto::sip::resolve::{
    Name, Question, RecordType, Resolver, SupportedTransports, TargetSet,
};
use callring_testkit::Zone;

/// The example from RFC 3263 4.1, plus address records.
const RFC: &str = "\
example.com NAPTR 50 50 s SIPS+D2T _sips._tcp.example.com
example.com NAPTR 90 50 s SIP+D2T _sip._tcp.example.com
example.com NAPTR 100 50 s SIP+D2U _sip._udp.example.com
_sips._tcp.example.com SRV 0 1 5061 server1.example.com
_sip._tcp.example.com SRV 0 1 5060 server1.example.com
_sip._tcp.example.com SRV 1 2 5070 server2.example.com
_sip._udp.example.com SRV 0 1 5060 server2.example.com
server1.example.com A 192.0.2.1
server2.example.com A 192.0.2.2
server2.example.com AAAA 2001:db8::2";

fn name(text: &str) -> Name {
    Name::read(text).unwrap_or_else(|| panic!("{text} is no name"))
}

fn supporting(transports: &[Transport]) -> SupportedTransports {
    SupportedTransports {
        transports: transports.to_vec(),
        ipv4: true,
        ipv6: true,
    }
}

fn all() -> SupportedTransports {
    supporting(&[Transport::Udp, Transport::Tcp, Transport::Tls])
}

/// A resolver and its DNS server, in virtual time.
struct World {
    resolver: Resolver,
    now: Instant,
    /// The queries sent so far.
    queries: Vec<String>,
}

impl World {
    fn new(seed: u8) -> Self {
        Self {
            resolver: Resolver::new(from_seed([seed; 32])),
            now: Instant::START,
            queries: Vec::new(),
        }
    }

    /// Resolves a URI and returns one line per target, with how it was chosen.
    fn find(&mut self, uri: &str, supported: &SupportedTransports, zone: &str) -> String {
        let zone = Zone::new(zone);
        let id = self
            .resolver
            .begin(&Uri::parse(uri).unwrap(), supported, self.now);
        loop {
            if let Some((done, end)) = self.resolver.poll_end() {
                assert_eq!(done, id);
                return match end {
                    Err(why) => why.to_string(),
                    Ok(targets) => {
                        let found = targets.found().iter();
                        let lines = found.map(|found| format!("{} ({found})", found.target));
                        lines.collect::<Vec<_>>().join("\n")
                    }
                };
            }
            match self.resolver.poll_question() {
                Some(query) => {
                    self.queries.push(query.to_string());
                    if let Some(reply) = zone.reply(&query) {
                        self.resolver.on_reply(&query, reply, self.now);
                    }
                }
                None => {
                    self.now = self.resolver.poll_timeout().expect("a pending deadline");
                    self.resolver.on_time(self.now);
                }
            }
        }
    }
}

#[track_caller]
fn check(uri: &str, supported: &SupportedTransports, zone: &str, expected: &str) {
    assert_eq!(World::new(1).find(uri, supported, zone), expected, "{uri}");
}

/// An IP address, port or transport parameter determines the transport without NAPTR (RFC 3263
/// 4.1).
#[test]
fn uri_determines_transport() {
    let cases = [
        (
            "sip:192.0.2.9",
            "udp 192.0.2.9:5060 (udp by default, port by default)",
        ),
        (
            "sips:192.0.2.9",
            "tls 192.0.2.9:5061 (tls by default, port by default)",
        ),
        (
            "sip:[2001:db8::9]:5080;transport=TCP",
            "tcp [2001:db8::9]:5080 (tcp from the URI, port from the URI)",
        ),
        (
            "sips:192.0.2.9;transport=tcp",
            "tls 192.0.2.9:5061 (tls from the URI, port by default)",
        ),
        (
            "sip:nowhere.example;maddr=192.0.2.9",
            "udp 192.0.2.9:5060 (udp by default, port by default)",
        ),
        (
            "sip:server1.example.com:5090",
            "udp 192.0.2.1:5090 (udp by default, port from the URI)",
        ),
        (
            "sip:server1.example.com:5090;transport=tls",
            "tls 192.0.2.1:5090 (tls from the URI, port from the URI)",
        ),
        (
            "sip:server1.example.com;transport=tls",
            "tls 192.0.2.1:5061 (tls from the URI, no SRV record)",
        ),
        (
            "sip:example.com;transport=udp",
            "udp [2001:db8::2]:5060 (udp from the URI, SRV 0 1 of _sip._udp.example.com)\n\
             udp 192.0.2.2:5060 (udp from the URI, SRV 0 1 of _sip._udp.example.com)",
        ),
    ];
    for (uri, expected) in cases {
        check(uri, &all(), RFC, expected);
    }
}

/// The example from RFC 3263 4.1: the first supported transport in the domain's order wins.
#[test]
fn naptr_order_selects_transport() {
    let tls = "tls 192.0.2.1:5061 (NAPTR 50 50, SRV 0 1 of _sips._tcp.example.com)";
    check("sip:user@example.com", &all(), RFC, tls);
    check("sips:user@Example.COM.", &all(), RFC, tls);
    let tcp = "\
tcp 192.0.2.1:5060 (NAPTR 90 50, SRV 0 1 of _sip._tcp.example.com)
tcp [2001:db8::2]:5070 (NAPTR 90 50, SRV 1 2 of _sip._tcp.example.com)
tcp 192.0.2.2:5070 (NAPTR 90 50, SRV 1 2 of _sip._tcp.example.com)";
    let two = supporting(&[Transport::Udp, Transport::Tcp]);
    check("sip:user@example.com", &two, RFC, tcp);
    let ipv4 = SupportedTransports {
        ipv6: false,
        ..supporting(&[Transport::Udp])
    };
    let udp = "udp 192.0.2.2:5060 (NAPTR 100 50, SRV 0 1 of _sip._udp.example.com)";
    check("sip:user@example.com", &ipv4, RFC, udp);
}

/// Without NAPTR, SRV is queried for each supported transport. Without SRV, the domain is a host.
/// An SRV target of `.` means no service.
#[test]
fn falls_back_to_srv_and_address_records() {
    let no_naptr: Vec<&str> = RFC.lines().filter(|line| !line.contains("NAPTR")).collect();
    let no_naptr = no_naptr.join("\n");
    let udp = "\
udp [2001:db8::2]:5060 (SRV 0 1 of _sip._udp.example.com)
udp 192.0.2.2:5060 (SRV 0 1 of _sip._udp.example.com)";
    check("sip:example.com", &all(), &no_naptr, udp);
    let sips = "tls 192.0.2.1:5061 (SRV 0 1 of _sips._tcp.example.com)";
    check("sips:example.com", &all(), &no_naptr, sips);
    let host = "udp 192.0.2.1:5060 (udp by default, no SRV record)";
    check("sip:server1.example.com", &all(), RFC, host);
    let other = "\
example.com NAPTR 10 10 s SIP+D2S _sip._sctp.example.com
example.com NAPTR 10 10 u E2U+sip example.net
example.com A 192.0.2.7";
    let host = "udp 192.0.2.7:5060 (udp by default, no SRV record)";
    check("sip:example.com", &all(), other, host);
    let not_offered = "\
_sip._udp.example.com SRV 0 0 0 .
example.com A 192.0.2.7";
    let refused = "the SRV record of _sip._udp.example.com marks the service as unavailable";
    check("sip:example.com", &all(), not_offered, refused);
    let by_tcp = format!("{not_offered}\n_sip._tcp.example.com SRV 0 0 5060 example.com");
    let tcp = "tcp 192.0.2.7:5060 (SRV 0 0 of _sip._tcp.example.com)";
    check("sip:example.com", &all(), &by_tcp, tcp);
}

/// Each error message identifies what to fix.
#[test]
fn unresolvable_uri_reports_reason() {
    let udp = supporting(&[Transport::Udp]);
    let cases = [
        ("tel:+4930123", "`tel:+4930123` is not a sip: or sips: URI"),
        ("sip:a..b", "`a..b` is not a valid host name"),
        (
            "sip:192.0.2.1;transport=tls",
            "transport `tls` is not supported",
        ),
        (
            "sip:192.0.2.1;transport=sctp",
            "transport `sctp` is not supported",
        ),
        ("sips:192.0.2.1", "transport `tls` is not supported"),
        (
            "sips:192.0.2.1;transport=udp",
            "a sips: URI requires TLS, which transport `udp` does not provide",
        ),
        (
            "sip:example.con",
            "cannot resolve example.con: no record for NAPTR example.con, SRV \
             _sip._udp.example.con, A example.con, AAAA example.con",
        ),
        (
            "sip:half.example:5060",
            "cannot resolve half.example: no response for A half.example, AAAA half.example",
        ),
    ];
    for (uri, expected) in cases {
        check(uri, &udp, "half.example lost", expected);
    }
    let ipv4 = SupportedTransports { ipv6: false, ..udp };
    let family = "cannot reach 2001:db8::1: this node has no address of that IP family";
    check("sip:[2001:db8::1]", &ipv4, "", family);
}

/// CNAMEs are followed and loops end. Glue saves a query, but is not cached for other lookups.
#[test]
fn aliases_and_additional_records() {
    let aliases = "\
sip.example.com CNAME edge.example.net
edge.example.net CNAME one.example.net
one.example.net A 192.0.2.3
loop.example.com CNAME pool.example.com
pool.example.com CNAME loop.example.com";
    let found = "udp 192.0.2.3:5060 (udp by default, port from the URI)";
    check("sip:sip.example.com:5060", &all(), aliases, found);
    let nowhere = "cannot resolve loop.example.com: no record for A loop.example.com, AAAA \
                   loop.example.com";
    check("sip:loop.example.com:5060", &all(), aliases, nowhere);

    let mut world = World::new(1);
    let glue = "\
_sip._udp.evil.example SRV 0 0 5060 sip.example.com
sip.example.com GLUE 203.0.113.6
sip.example.com GLUE 2001:db8::6
sip.example.com A 192.0.2.1";
    let evil = world.find("sip:evil.example;transport=udp", &all(), glue);
    assert!(evil.contains("udp 203.0.113.6:5060"), "{evil}");
    assert_eq!(world.queries, ["SRV _sip._udp.evil.example"]);
    let own = world.find("sip:sip.example.com:5060", &all(), glue);
    assert_eq!(
        own,
        "udp 192.0.2.1:5060 (udp by default, port from the URI)"
    );
}

/// At most eight targets are returned, and they include the last server.
#[test]
fn target_limit_keeps_every_server() {
    let mut zone = "_sip._udp.example.com SRV 0 0 5060 big.example.com\n\
                    _sip._udp.example.com SRV 1 0 5060 small.example.com\n\
                    small.example.com A 192.0.2.99"
        .to_owned();
    for last in 1..1_000 {
        zone.push_str(&format!(
            "\nbig.example.com A 10.0.{}.{}",
            last / 250,
            last % 250
        ));
    }
    let found = World::new(1).find("sip:example.com;transport=udp", &all(), &zone);
    let lines: Vec<&str> = found.lines().collect();
    assert_eq!(lines.len(), 8, "{found}");
    assert!(lines[7].starts_with("udp 192.0.2.99:5060"), "{found}");
}

/// Answers are cached for their TTL, and stale ones are used while DNS fails.
#[test]
fn answers_are_cached() {
    let mut world = World::new(1);
    let uri = "sip:server1.example.com";
    let fresh = world.find(uri, &all(), RFC);
    assert_eq!(world.queries.len(), 5, "{:?}", world.queries);
    world.queries.clear();
    assert_eq!(world.find(uri, &all(), RFC), fresh);
    assert!(world.queries.is_empty(), "{:?}", world.queries);
    world.now += Duration::from_secs(61);
    let all_lost = "\
server1.example.com lost
_sip._udp.server1.example.com lost
_sip._tcp.server1.example.com lost";
    let since = world.now;
    assert_eq!(world.find(uri, &all(), all_lost), fresh);
    assert_eq!(
        world.now.since(since),
        DNS_QUERY_TIMEOUT * 3,
        "one wait for each step"
    );
    world.queries.clear();
    assert_eq!(world.find(uri, &all(), all_lost), fresh);
    assert!(
        world.queries.is_empty(),
        "it has just failed: {:?}",
        world.queries
    );
    world.now += Duration::from_secs(86_400);
    let gone = world.find(uri, &all(), all_lost);
    assert!(
        gone.contains("no response for NAPTR server1.example.com"),
        "{gone}"
    );
}

/// Concurrent lookups of one name share a query, and lookups beyond the limit fail.
#[test]
fn concurrent_lookups_share_a_query() {
    let mut world = World::new(1);
    let uri = Uri::parse("sip:server1.example.com:5060").unwrap();
    for _ in 0..RESOLUTIONS_MAX {
        world.resolver.begin(&uri, &all(), world.now);
    }
    assert!(world.resolver.poll_end().is_none());
    let one_more = world.resolver.begin(&uri, &all(), world.now);
    let (id, end) = world.resolver.poll_end().unwrap();
    assert_eq!(id, one_more);
    assert_eq!(
        end.unwrap_err().to_string(),
        "too many DNS lookups are in progress"
    );
    let queries: Vec<Question> = std::iter::from_fn(|| world.resolver.poll_question()).collect();
    assert_eq!(queries.len(), 2, "{queries:?}");
    for query in &queries {
        let reply = Zone::new(RFC).reply(query).unwrap();
        world.resolver.on_reply(query, reply, world.now);
    }
    let ends = std::iter::from_fn(|| world.resolver.poll_end());
    assert_eq!(ends.filter(|(_, end)| end.is_ok()).count(), RESOLUTIONS_MAX);
}

/// A late response is cached for the next lookup; an unsolicited one is ignored.
#[test]
fn late_and_unsolicited_responses() {
    let mut world = World::new(1);
    let uri = Uri::parse("sip:server1.example.com:5060").unwrap();
    let ipv4 = SupportedTransports {
        ipv6: false,
        ..all()
    };
    let query = Question {
        name: name("server1.example.com"),
        kind: RecordType::A,
    };
    let reply = || Zone::new(RFC).reply(&query).unwrap();
    world.resolver.on_reply(&query, reply(), world.now);
    world.resolver.begin(&uri, &ipv4, world.now);
    assert_eq!(
        world.resolver.poll_question(),
        Some(query.clone()),
        "the unsolicited response is ignored"
    );
    world.now += DNS_QUERY_TIMEOUT;
    world.resolver.on_time(world.now);
    assert!(world.resolver.poll_end().unwrap().1.is_err());
    world.resolver.on_reply(&query, reply(), world.now);
    world.resolver.begin(&uri, &ipv4, world.now);
    assert!(world.resolver.poll_end().unwrap().1.is_ok());
}

/// The order and position survive serialisation, so a successor can continue.
#[test]
fn target_set_survives_serialisation() {
    let mut world = World::new(1);
    let uri = Uri::parse("sip:server2.example.com:5060").unwrap();
    world.resolver.begin(&uri, &all(), world.now);
    while let Some(query) = world.resolver.poll_question() {
        let reply = Zone::new(RFC).reply(&query).unwrap();
        world.resolver.on_reply(&query, reply, world.now);
    }
    let targets = world.resolver.poll_end().unwrap().1.unwrap();
    let mut original = targets.target_set();
    let address = |set: &TargetSet| set.target().map(|target| target.address.ip());
    assert_eq!(
        address(&original),
        Some("2001:db8::2".parse::<IpAddr>().unwrap())
    );
    original.advance();
    let bytes = postcard::to_vec(&original).unwrap();
    let mut restored: TargetSet = postcard::from_bytes(&bytes).unwrap();
    assert_eq!(
        address(&restored),
        Some("192.0.2.2".parse::<IpAddr>().unwrap())
    );
    assert_eq!(restored.advance(), None);
}

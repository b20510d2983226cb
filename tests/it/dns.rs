//! Tests DNS resolution against a mock server.

use std::net::UdpSocket;

use callring_proto::sip::resolve::{Name, Question, RecordType, Reply};
use callring_runtime::dns::Dns;

use crate::harness::dns_server::{Server, ZONE};
use crate::harness::{run, stderr, stdout};

fn lookup(dns: &Dns, name: &str, kind: RecordType) -> Reply {
    let name = Name::read(name).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime
        .unwrap()
        .block_on(dns.query(&Question { name, kind }))
}

/// Returns the number of records, or `None` if the query failed.
fn count(dns: &Dns, name: &str, kind: RecordType) -> Option<usize> {
    match lookup(dns, name, kind) {
        Reply::Answer { answer, .. } => Some(answer.len()),
        Reply::Failed => None,
    }
}

/// Covers records, aliases, empty responses, REFUSED, a timeout and a truncated response. A spoofed
/// response precedes each one.
#[test]
fn each_kind_of_response_is_handled() {
    let mut zone = ZONE.to_owned();
    for last in 1..=100 {
        zone.push_str(&format!("\nlong.example.com A 10.0.0.{last}"));
    }
    let server = Server::start(&zone);
    let dns = Dns::at(vec![server.address]);
    let cases = [
        ("example.com", RecordType::Naptr, Some(2)),
        ("_sips._tcp.example.com", RecordType::Srv, Some(2)),
        ("sip1.example.com", RecordType::Aaaa, Some(1)),
        ("alias.example.com", RecordType::A, Some(2)),
        ("sip2.example.com", RecordType::Aaaa, Some(0)),
        ("nobody.example.com", RecordType::A, Some(0)),
        ("long.example.com", RecordType::A, Some(64)),
        ("refused.example.com", RecordType::A, None),
        ("lost.example.com", RecordType::A, None),
    ];
    for (name, kind, expected) in cases {
        assert_eq!(count(&dns, name, kind), expected, "{name}");
    }
}

/// A closed port and an unresponsive server precede a working one.
#[test]
fn resolver_fails_over_to_the_next_server() {
    let socket = || UdpSocket::bind("127.0.0.1:0").unwrap();
    let gone = socket().local_addr().unwrap();
    let silent = socket();
    let good = Server::start(ZONE);
    let dns = Dns::at(vec![gone, silent.local_addr().unwrap(), good.address]);
    assert_eq!(count(&dns, "sip1.example.com", RecordType::A), Some(1));
}

#[test]
fn resolve_prints_targets_or_the_error() {
    let server = Server::start(ZONE).address.to_string();
    let asking = ["resolve", "--dns", server.as_str()];
    let resolve = |arguments: &[&str]| run(&[&asking[..], arguments].concat());
    let udp = resolve(&["sip:example.com", "--transports", "udp"]);
    assert!(udp.status.success(), "{}", stderr(&udp));
    assert_eq!(
        stdout(&udp),
        "\
TRANSPORT  ADDRESS             HOST              RECORDS
udp        [2001:db8::1]:5060  sip1.example.com  NAPTR 90 50, SRV 10 0 of _sip._udp.example.com
udp        192.0.2.1:5060      sip1.example.com  NAPTR 90 50, SRV 10 0 of _sip._udp.example.com
"
    );
    let nowhere = resolve(&["sip:nobody.example.com:5060"]);
    assert_eq!(nowhere.status.code(), Some(1));
    assert_eq!(
        stderr(&nowhere),
        "callring: cannot resolve nobody.example.com: no record for A nobody.example.com, \
         AAAA nobody.example.com\n"
    );
    let lost = resolve(&["sip:lost.example.com:5060"]);
    assert_eq!(lost.status.code(), Some(1));
    let asked = format!("; DNS servers queried: {server}\n");
    assert!(stderr(&lost).ends_with(&asked), "{}", stderr(&lost));
    for wrong in ["example.com", "sip:exa mple.com"] {
        assert_eq!(resolve(&[wrong]).status.code(), Some(2), "{wrong}");
    }
}

//! Tests the source address of responses on a multihomed host (SIP.md S1.3).

use std::net::{IpAddr, SocketAddr};

use cluster_tests::manual_ua::{ManualUa, summary};
use cluster_tests::namespace::{add_address, isolated};
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::TIMEOUT;

/// Sends a request to `target` and waits for the 200. Asserts that every response to it comes from
/// `target`.
fn request(ua: &mut ManualUa, call: &str, method: &str, cseq: u32, target: SocketAddr) {
    let tag = ua.tags().pop().unwrap_or_default();
    ua.send_request(target, method, call, cseq, &format!("{method}{call}"), &tag);
    ua.expect(&format!("200 {method}"), TIMEOUT);
    let responses = ua.received.iter();
    for (source, response) in responses.filter(|(_, message)| summary(message).ends_with(method)) {
        assert_eq!(*source, target, "{response:?}");
    }
}

#[test]
fn responses_leave_from_the_destination_of_the_request() {
    // Covers wildcard listeners, IPv4 and IPv6, the owner and a relaying member, and a listener
    // whose address is assigned after startup. At each address, one call is set up at one node and
    // ended at the other.
    isolated(|| {
        for address in ["fd00:5::1/64", "fd00:5::2/64", "10.5.0.1/24", "10.5.0.2/24"] {
            add_address(address);
        }
        let mut spec = NodeSpec::default()
            .listener("udp://[::]:0?advertise=sip.example.com:5060")
            .listener("udp://10.9.9.9:0");
        spec.listen = Some("udp://0.0.0.0:0?advertise=sip.example.com:5060".into());
        let cluster = TestCluster::start_together(spec.times(2));
        let at = |node: usize, listener: usize, ip: IpAddr| {
            let bound = cluster.node(node).ready().sip[listener];
            SocketAddr::new(ip, bound.port())
        };
        add_address("10.9.9.9/32");
        let targets = [
            (0, "127.0.0.1"),
            (0, "127.0.0.2"),
            (0, "10.5.0.1"),
            (0, "10.5.0.2"),
            (1, "::1"),
            (1, "fd00:5::1"),
            (1, "fd00:5::2"),
            (2, "10.9.9.9"),
        ];
        for (n, (listener, ip)) in targets.into_iter().enumerate() {
            let ip: IpAddr = ip.parse().expect("an address");
            let [first, second] = [0, 1].map(|node| at(node, listener, ip));
            let mut ua = ManualUa::at(if ip.is_ipv4() { "127.0.0.1" } else { "::1" });
            let call = format!("at{n}");
            request(&mut ua, &call, "INVITE", 1, first);
            ua.send_request(first, "ACK", &call, 1, &format!("ACK{call}"), &ua.tags()[0]);
            request(&mut ua, &call, "INFO", 2, second);
            request(&mut ua, &call, "BYE", 3, second);
        }
        let relayed = cluster.admin(0).status().expect("a status").relayed;
        assert!(relayed >= 16, "{relayed} relayed");
        cluster.finish();
    });
}

//! Tests DNS resolution against dnsmasq.

use std::net::{TcpListener, UdpSocket};
use std::process::{Child, Command, Stdio};

use crate::harness::{run, stderr, wait_for};

/// A dnsmasq process that is killed on drop.
struct Dnsmasq(Child);

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// dnsmasq's responses use name compression and additional records.
#[test]
fn dnsmasq_is_understood() {
    // dnsmasq also listens on TCP. Stay below the ephemeral range, so that the port remains free.
    let is_free = |port: &u16| {
        let at = ("127.0.0.1", *port);
        UdpSocket::bind(at).is_ok() && TcpListener::bind(at).is_ok()
    };
    let port = (15_353..16_000).find(is_free).expect("a port is free");
    let path = std::env::var("PATH").unwrap_or_default();
    let child = Command::new("dnsmasq")
        .env("PATH", format!("{path}:/usr/sbin"))
        .args([
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
        ])
        .args([
            "--listen-address=127.0.0.1",
            "--bind-interfaces",
            "--pid-file=",
        ])
        .arg(format!("--port={port}"))
        .args(["--local=/example.com/", "--user=root"])
        .arg("--naptr-record=example.com,50,50,s,SIP+D2T,,_sip._tcp.example.com")
        .arg("--srv-host=_sip._tcp.example.com,sip1.example.com,5070,1,2")
        .arg("--srv-host=_sip._tcp.example.com,sip2.example.com,5080,2,2")
        .arg("--host-record=sip1.example.com,192.0.2.1")
        .arg("--host-record=edge.example.com,192.0.2.2")
        .arg("--cname=sip2.example.com,edge.example.com")
        .stdin(Stdio::null())
        .spawn()
        .expect("dnsmasq is installed (package dnsmasq-base)");
    let mut child = Dnsmasq(child);
    let server = format!("127.0.0.1:{port}");
    wait_for(|| {
        let ended = child.0.try_wait().unwrap();
        assert!(ended.is_none(), "dnsmasq: {ended:?}");
        let probe = run(&["resolve", "sip:sip1.example.com:5060", "--dns", &server]);
        probe
            .status
            .success()
            .then_some(())
            .ok_or_else(|| stderr(&probe))
    });
    let found = run(&["resolve", "sip:example.com", "--dns", &server, "--json"]);
    let found: serde_json::Value = serde_json::from_slice(&found.stdout).unwrap();
    let address = |at: usize| found[at]["address"].as_str();
    assert_eq!(address(0), Some("192.0.2.1:5070"), "{found}");
    assert_eq!(address(1), Some("192.0.2.2:5080"), "{found}");
    assert_eq!(found[0]["transport"], "tcp");
}

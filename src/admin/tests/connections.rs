//! Tests connection timeouts and limits, and TLS with the cluster's certificates.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use callring_runtime::http::server::connection_slots::ConnectionSlots;
use callring_runtime::http::server::listen::serve_http;
use callring_runtime::pki;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::*;
use crate::admin::{Client, ClientError, Credentials, serve};

/// The server disconnects a client that stalls in mid-request, one that keeps sending requests
/// (after its current response), and one that does not read.
#[tokio::test(start_paused = true)]
async fn connection_lifetime_is_bounded() {
    let (_ending, ended) = watch::channel(());
    let connect = |capacity| {
        let (ours, theirs) = duplex(capacity);
        let app = app(Access::default());
        (
            ours,
            tokio::spawn(serve_http(Box::new(theirs), app, ended.clone(), None)),
        )
    };
    let begun = Instant::now();
    let (mut client, server) = connect(64 * 1024);
    client
        .write_all(b"GET /v1/ring HTTP/1.1\r\nHost: lo")
        .await
        .unwrap();
    let mut response = Vec::new();
    let _ = client.read_to_end(&mut response).await;
    server.await.unwrap();
    assert_eq!(begun.elapsed().as_secs(), 10);

    let begun = Instant::now();
    let (mut client, server) = connect(64 * 1024);
    let mut requests = 0;
    while client
        .write_all(b"GET /v1/ring HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .is_ok()
    {
        requests += 1;
        let _ = client.read(&mut [0; 16 * 1024]).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    server.await.unwrap();
    assert!((10..=13).contains(&requests), "{requests}");
    assert!(
        (60..=70).contains(&begun.elapsed().as_secs()),
        "{:?}",
        begun.elapsed()
    );

    let begun = Instant::now();
    let (mut client, server) = connect(64);
    client
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .unwrap();
    server.await.unwrap();
    assert_eq!(begun.elapsed().as_secs(), 80);
}

/// Probes need no token, so any number of them must cost the shards only one request a second.
#[tokio::test(start_paused = true)]
async fn probes_are_cheap() {
    let node = Arc::<FakeNode>::default();
    let handler = handler_of(node.clone(), 1);
    for second in 1..=3 {
        for _ in 0..1_000 {
            assert_eq!(handler.unresponsive_shards().await, 0);
        }
        assert_eq!(node.shard_requests.load(Ordering::Relaxed), second);
        tokio::time::advance(Duration::from_secs(1)).await;
    }
}

/// An endless header section is rejected before it fills memory.
#[tokio::test(start_paused = true)]
async fn header_size_is_bounded() {
    let (_ending, ended) = watch::channel(());
    let (mut client, theirs) = duplex(1024 * 1024);
    let server = tokio::spawn(serve_http(
        Box::new(theirs),
        app(Access::default()),
        ended,
        None,
    ));
    let head = format!(
        "GET /v1/ring HTTP/1.1\r\nHost: localhost\r\nX: {}",
        "x".repeat(20_000)
    );
    client.write_all(head.as_bytes()).await.unwrap();
    let mut response = String::new();
    let _ = client.read_to_string(&mut response).await;
    assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
    server.await.unwrap();
}

/// One source cannot use up the slots of the others, and remote sources cannot use up those of
/// loopback.
#[test]
fn slots_are_limited_per_source() {
    let slots = std::cell::RefCell::new(ConnectionSlots::default());
    let take = |address: &str| {
        slots
            .borrow_mut()
            .acquire(address.parse::<IpAddr>().unwrap(), false)
    };
    let ipv4_permits: Vec<_> = (0..100).map_while(|_| take("192.0.2.1")).collect();
    assert_eq!(ipv4_permits.len(), 16);
    let host = |n: u32| take(&format!("2001:db8::{n:x}"));
    let six: Vec<_> = (0..100).map_while(host).collect();
    assert_eq!(six.len(), 16, "a /64 is one machine");
    let many: Vec<_> = (0..1000_u32)
        .filter_map(|n| take(&format!("2001:db8:{n:x}::1")))
        .collect();
    assert_eq!(many.len(), 128 - 32);
    assert!(take("198.51.100.1").is_none());
    assert!(take("::1").is_some() && take("127.0.0.1").is_some());
    let member = slots.borrow_mut().acquire([198, 51, 100, 2].into(), true);
    assert!(member.is_some());
    drop(ipv4_permits);
    assert!(take("198.51.100.1").is_some());
}

/// A local user who fills all slots neither locks others out nor interrupts a request.
#[tokio::test]
async fn idle_local_connections_are_evicted() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let handler = handler_of(Arc::default(), 1);
    tokio::spawn(serve(
        listener,
        handler,
        Access::default(),
        std::future::pending(),
    ));
    let mut active = TcpStream::connect(address).await.unwrap();
    let head = "POST /v1/calls/x/signal HTTP/1.1\r\nHost: localhost\r\nX-Callring: 1\r\n\
                Expect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    active.write_all(head.as_bytes()).await.unwrap();
    let mut buffer = *b"HTTP/1.1 100 Continue\r\n\r\n";
    active.read_exact(&mut buffer).await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..140 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    let client = Client::new(&format!("http://{address}")).unwrap();
    client.get_async::<Value>("/v1/ring").await.unwrap();
    assert_eq!(idle[0].read(&mut buffer).await.unwrap(), 0);
    active.write_all(b"{}").await.unwrap();
    active.read_exact(&mut buffer).await.unwrap();
    assert!(buffer.starts_with(b"HTTP/1.1 400"));
}

/// The client verifies the node against the cluster's CA and sends its token; without either, the
/// request fails. A listener beyond loopback requires both TLS and tokens.
#[tokio::test]
async fn tls_with_the_clusters_certificates() {
    let dir = std::env::temp_dir().join(format!("callring-admin-tls-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    let now = SystemTime::now();
    pki::init(&dir, "lab", now).unwrap();
    pki::issue(&dir, "sip-1", &["127.0.0.1".into()], now).unwrap();
    let read = |name: &str| std::fs::read(dir.join(name)).unwrap();
    let (cert, key, ca) = (read("sip-1.pem"), read("sip-1.key"), read("ca.pem"));
    std::fs::remove_dir_all(&dir).unwrap();

    let open = ([0, 0, 0, 0], 0).into();
    let secured = Access::new("sip-1", Tokens::default())
        .with_tls(&cert, &key)
        .unwrap();
    assert!(secured.suffices(open).is_err() && Access::new("a", tokens()).suffices(open).is_err());
    let access = Access::new("sip-1", tokens())
        .with_tls(&cert, &key)
        .unwrap();
    let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let handler = handler_of(Arc::default(), 1);
    let refused = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let refused = serve(refused, handler.clone(), secured, std::future::pending()).await;
    assert!(refused.is_err(), "no tokens");
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = tokio::spawn(serve(listener, handler, access, async {
        let _ = stopped.await;
    }));

    let url = format!("https://127.0.0.1:{port}");
    let ask = async |ca: &[u8], token: Option<&str>| {
        let credentials = Credentials {
            ca_pem: Some(ca.to_vec()),
            token: token.map(str::to_owned),
        };
        let client = Client::with(&url, &credentials).unwrap();
        client.get_async::<Value>("/v1/ring").await
    };
    ask(&ca, Some(READ)).await.unwrap();
    for token in [None, Some("wrong-0123456789abcdef")] {
        let error = ask(&ca, token).await.unwrap_err();
        assert!(
            matches!(error, ClientError::Rejected { status: 401, .. }),
            "{error}"
        );
    }
    let untrusted = ask(&cert, Some(ALL)).await.unwrap_err();
    assert!(
        matches!(untrusted, ClientError::NoResponse { .. }),
        "{untrusted}"
    );
    let plain = Client::new(&format!("http://127.0.0.1:{port}")).unwrap();
    assert!(plain.get_async::<Value>("/v1/ring").await.is_err());
    let _ = stop.send(());
    server.await.unwrap().unwrap();
}

/// The certificate's names are accepted as a `Host`, regardless of its issuer.
#[test]
fn only_own_host_names_are_accepted() {
    let plain = Access::new("Sip-1", Tokens::default());
    for host in [
        "localhost",
        "127.0.0.1:1",
        "[2001:db8::1]:8060",
        "sip-1:8060",
        "192.0.2.1",
    ] {
        assert!(plain.is_own_host(host), "{host}");
    }
    for host in [
        "",
        ":1",
        "sip-2",
        "sip-1.evil.example",
        "[",
        "[::1",
        "192.0.2.1.nip.io",
        "a@b",
    ] {
        assert_eq!(plain.is_own_host(host), host == "[::1", "{host}");
    }
    let made = rcgen::generate_simple_self_signed(["callring.example.com".to_owned()]).unwrap();
    let (cert, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    let named = plain.with_tls(cert.as_bytes(), key.as_bytes()).unwrap();
    assert!(named.is_own_host("callring.example.com:8060") && named.is_own_host("sip-1"));
    assert!(!named.is_own_host("example.com") && !named.is_own_host("other.example.com"));
}

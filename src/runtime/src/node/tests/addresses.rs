//! Tests of the source address of responses (SIP.md S1.3).

use callring_proto::shard::{Listener, Scope};

use super::*;

/// A listener on `ip` with an advertised address.
fn listener(ip: [u8; 4]) -> SipListener {
    SipListener {
        advertise: Some("sip.example.com:5060".into()),
        scope: Scope::Cluster,
        ..SipListener::new((ip, 0).into())
    }
}

/// Sends a request to `to` and returns the response's source address.
async fn response_source(client: &UdpSocket, to: SocketAddr, request: &str) -> SocketAddr {
    client.send_to(request.as_bytes(), to).await.unwrap();
    let mut buffer = [0; 64];
    let response = timeout(Duration::from_secs(5), client.recv_from(&mut buffer));
    let (length, from) = response.await.expect("an answer").unwrap();
    assert!(request.ends_with(std::str::from_utf8(&buffer[..length]).unwrap()));
    from
}

/// Uses two wildcard listeners and a specific one. Each gets requests at several loopback
/// addresses, both directly and forwarded between shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_sent_from_the_requested_address() {
    let mut config = config("everywhere");
    config.sip = vec![
        listener([0, 0, 0, 0]),
        listener([127, 0, 0, 9]),
        listener([0, 0, 0, 0]),
    ];
    let (node, _) = start(config).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    for (index, (bound, _)) in node.sip_addrs().iter().enumerate() {
        let hosts = if index == 1 { vec![9] } else { vec![1, 2, 3] };
        for host in hosts {
            for request in ["straight", "on across"] {
                let target = SocketAddr::from(([127, 0, 0, host], bound.port()));
                let from = response_source(&client, target, request).await;
                assert_eq!(from, target, "{request}");
            }
        }
    }
    node.shutdown().await;
}

/// Uses documentation addresses, which no host has. A port in use must still be rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unassigned_address_can_be_bound() {
    for ip in ["192.0.2.77", "2001:db8::77"] {
        let mut config = config("patient");
        config.sip[0].listen = SocketAddr::new(ip.parse().unwrap(), 0);
        let (node, _) = start(config.clone()).await;
        let bound = node.sip_addrs()[0].0;
        assert_eq!(bound.ip().to_string(), ip);
        config.sip[0].listen = bound;
        let error = Node::start(config).await.err();
        assert!(matches!(error, Some(StartError::Bind { .. })));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_receive_advertised_address_and_scope() {
    let mut config = config("named");
    config.sip.push(listener([0, 0, 0, 0]));
    let listeners: Arc<Mutex<Vec<Listener>>> = Arc::default();
    let captured = listeners.clone();
    let inspect = move |config: &ShardConfig| locked(&captured).clone_from(&config.listeners);
    let (node, _) = start_with(config, inspect).await;
    eventually(|| !locked(&listeners).is_empty()).await;
    let listeners = locked(&listeners).clone();
    assert_eq!(*listeners[0].advertise, *node.sip_addrs()[0].0.to_string());
    assert_eq!(&*listeners[1].advertise, "sip.example.com:5060");
    assert_eq!(
        [listeners[0].scope, listeners[1].scope],
        [Scope::Node, Scope::Cluster]
    );
    node.shutdown().await;
}

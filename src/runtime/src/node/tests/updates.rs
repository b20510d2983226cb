//! Tests that no SIP message overtakes the settings that it must find.

use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::io::TraceRules;

use super::*;
use crate::trace_events::Tracing;

fn tracing() -> Tracing {
    Tracing {
        rules: TraceRules::default(),
        events: tokio::sync::mpsc::channel(1).0,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_arrives_before_the_shards_start_is_traced() {
    let config = NodeConfig {
        tracing: Some(tracing()),
        ..config("early")
    };
    let (node, log) = start_with(config, |shard| {
        let client = std::net::UdpSocket::bind(SocketAddr::from(LOOPBACK)).unwrap();
        let address = &*shard.listeners[0].advertise;
        client.send_to(b"early", address).unwrap();
    })
    .await;

    eventually(|| log.count("early") == 2).await;
    assert_eq!(log.count("early true"), 2);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_returns_only_when_a_busy_shard_has_applied_it() {
    let (node, log) = start(config("busy")).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = node.sip_addrs()[0].0;

    client.send_to(b"spin", address).await.unwrap();
    let Tracing { rules, events } = tracing();
    node.trace(rules, events).await;
    assert_eq!(log.count("trace"), 2);

    client.send_to(b"spin", address).await.unwrap();
    node.reload_replicate_from(ReplicateFrom::Early).await;
    assert_eq!(log.count("replicate"), 2);
    node.shutdown().await;
}

//! Tests of [`Node::ready`].

use std::pin::pin;

use callring_proto::app::MinorityPolicy;

use super::*;
use crate::node::NodeFailed;

/// Waits until the node is ready, or has failed or stopped.
async fn outcome(ready: impl Future<Output = Result<(), NodeFailed>>) -> Result<(), String> {
    let outcome = timeout(Duration::from_secs(30), ready).await;
    outcome.expect("in time").map_err(|error| error.to_string())
}

/// Asserts that the wait continues for several of its checks.
async fn assert_waits(ready: impl Future<Output = Result<(), NodeFailed>>) {
    let outcome = timeout(Duration::from_millis(200), ready).await;
    assert!(outcome.is_err(), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_needs_a_majority_is_ready_once_it_has_joined() {
    let ca = Ca::new("test");
    let mut config = member(&ca, "first", &[]);
    config.apps = config.apps.minority(MinorityPolicy::Wait);
    let first = Node::start(config).await.unwrap();
    let mut ready = pin!(first.ready());
    assert_waits(&mut ready).await;

    let seeds = [first.cluster_addr().unwrap()];
    let second = Node::start(member(&ca, "second", &seeds)).await.unwrap();
    assert_eq!(outcome(ready).await, Ok(()));
    assert_eq!(outcome(second.ready()).await, Ok(()));
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_a_draining_node_ends_when_it_stops() {
    let (node, _) = start(config("alone")).await;
    assert_eq!(outcome(node.ready()).await, Ok(()));

    node.set_draining(true).await;
    let mut ready = pin!(node.ready());
    assert_waits(&mut ready).await;
    let ((), stopped) = tokio::join!(node.shutdown(), outcome(ready));
    assert_eq!(stopped.unwrap_err(), "the node has stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_ends_when_the_node_fails() {
    let (node, _) = start(config("fragile")).await;
    node.set_draining(true).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = node.sip_addrs()[0].0;
    client.send_to(b"panic", address).await.unwrap();

    let error = outcome(node.ready()).await.unwrap_err();
    assert!(error.contains("shard panicked"), "{error}");
    node.shutdown().await;
}

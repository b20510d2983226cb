//! Tests against a member with a valid key that forges hellos or metadata, or hoards handshake
//! slots.

use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::Identity;
use chitchat::{ChitchatId, DeletionStatus, VersionedValue};

use super::*;
use crate::membership::metadata::MetadataGossip;

fn endpoint(ca: &Ca) -> quinn::Endpoint {
    let mut endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    endpoint.set_default_client_config(FabricTls::new(&ca.pki("liar"), "liar").unwrap().client);
    endpoint
}

#[tokio::test]
async fn hellos_cannot_exhaust_incarnation_or_session_numbers() {
    let ca = Ca::new("test");
    let (mut a, attacker) = (
        Node::start(&ca.pki("a"), "a"),
        Node::start(&ca.pki("liar"), "liar"),
    );
    let endpoint = endpoint(&ca);
    let incarnation = |number| Incarnation { number, boot: 1 };
    for (number, session, known) in [(u32::MAX, 0, 0), (1, u64::MAX - 2, 0), (1, 0, u32::MAX - 1)] {
        let connection = endpoint
            .connect(a.fabric.address(), ANY_NAME)
            .unwrap()
            .await
            .unwrap();
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        let forged = accept::own_hello(&attacker.fabric, incarnation(number), session, known);
        hello::write(&mut send, &Greeting::Hello(forged))
            .await
            .unwrap();
        assert!(hello::read(&mut receive).await.is_err());
    }
    // The same when the attacker is a seed or is dialled.
    attacker
        .fabric
        .table()
        .record_incarnation(NodeId::of("a"), incarnation(u32::MAX - 1));
    assert!(
        a.fabric
            .query_incarnation(attacker.fabric.address())
            .await
            .is_err()
    );
    dial::run(a.fabric.clone(), attacker.fabric.address()).await;
    assert!(a.events.try_recv().is_err());
}

/// Time is paused, which simulates replacing each handshake that times out.
#[tokio::test(start_paused = true)]
async fn held_handshakes_do_not_block_a_joining_node() {
    let ca = Ca::new("test");
    let (a, b) = (
        Node::start(&ca.pki("a"), "a"),
        Node::start(&ca.pki("b"), "b"),
    );
    // While a blocking task runs, tokio does not advance the paused clock.
    let (_done, waits) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || waits.recv_timeout(Duration::from_secs(30)));
    let mut held = Vec::new();
    for endpoint in [(); 5].map(|()| endpoint(&ca)) {
        for _ in 0..16 {
            held.push(
                endpoint
                    .connect(a.fabric.address(), ANY_NAME)
                    .unwrap()
                    .await,
            );
        }
    }
    b.fabric
        .query_incarnation(a.fabric.address())
        .await
        .unwrap();
    assert!(a.fabric.clock.now().since(Instant::START) < Duration::from_secs(1));
}

async fn gossip(node: &mut Node) -> MetadataGossip {
    let MemberInfo {
        id,
        name,
        cluster_addr: addr,
        meta,
        ..
    } = node.info(1);
    let me = Identity {
        name,
        addr,
        incarnation: id.incarnation,
    };
    let gossip = MetadataGossip::start(&me, &meta, node.fabric.clone(), node.metadata.clone());
    let mut gossip = gossip.await.unwrap();
    let Some(FabricEvent::LinkUp(remote)) = node.events.recv().await else {
        panic!("a link comes first");
    };
    gossip.on_link_up(&remote);
    gossip
}

/// Gives b forged metadata for a, with the highest possible version and incarnation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_metadata_is_ignored_and_does_not_block_updates() {
    let (mut a, mut b, _to_b, _to_a, _) = linked().await;
    let (mut at_a, mut at_b) = (gossip(&mut a).await, gossip(&mut b).await);
    for generation in [1 << 32 | 1, u64::MAX] {
        let id = ChitchatId::new("a", generation, a.fabric.address());
        let forged = [
            ("draining", "true"),
            ("complete", "1"),
            ("era", "4294967295"),
        ];
        let forged =
            forged
                .into_iter()
                .zip(u64::MAX - 2..=u64::MAX)
                .map(|((key, value), version)| {
                    let (value, status) = (value.to_owned(), DeletionStatus::Set);
                    (
                        key.to_owned(),
                        VersionedValue {
                            value,
                            version,
                            status,
                        },
                    )
                });
        let chitchat = at_b.handle.chitchat();
        chitchat
            .lock()
            .await
            .reset_node_state_if_update(&id, forged, u64::MAX, 0);
    }
    let genuine = Metadata {
        weight: 7,
        ..Metadata::default()
    };
    let view = |me: &Node| View::new(1, me.info(1).id, vec![a.info(1), b.info(1)]);
    let converged = async {
        while at_b.read_metadata() != [(a.info(1).id, genuine.clone())] {
            at_a.publish(&genuine).await;
            at_a.gossip_with(b.fabric.address());
            tokio::time::sleep(Duration::from_millis(20)).await;
            at_a.refresh(&view(&a), Instant::START).await;
            at_b.refresh(&view(&b), Instant::START).await;
            assert!(at_b.read_metadata().iter().all(|(_, meta)| !meta.draining));
            assert_eq!(at_b.read_nonce_epoch().await, 0);
        }
    };
    timeout(Duration::from_secs(20), converged)
        .await
        .expect("the current metadata arrives");
}

//! Tests of two or three fabrics over loopback, with queues in place of shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::{Ballot, CallId, Incarnation, MemberId, NodeId};
use callring_proto::cluster::view::{MemberInfo, MemberState, Metadata, View};
use callring_proto::cluster::wire::{
    self, Address, Batch, Frame, Greeting, Hello, Locate, Ping, Record, VERSION,
};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::hello;
use super::rpc::FabricError;
use super::tls::{ANY_NAME, FabricTls};
use super::*;
use crate::pki::Pki;
use crate::shard::{ShardInbox, ShardQueues, new_inbox};
use crate::testing::{Ca, eventually};
use crate::util::Clock;

mod malicious_member;
mod old_release;
mod speed;

struct Node {
    fabric: Arc<Fabric>,
    shards: Vec<ShardQueues>,
    events: mpsc::Receiver<FabricEvent>,
    metadata: crate::membership::metadata::Inbound,
    name: String,
}

impl Node {
    fn start(pki: &Pki, name: &str) -> Self {
        Self::with_incarnation(pki, name, 1)
    }

    fn with_incarnation(pki: &Pki, name: &str, number: u32) -> Self {
        let (inboxes, shards): (Vec<ShardInbox>, Vec<_>) = (0..2).map(|_| new_inbox()).unzip();
        let (events, events_end) = mpsc::channel(1_024);
        let (metadata, metadata_end) = mpsc::channel(64);
        let fabric = Fabric::start(FabricConfig {
            name,
            listen: ([127, 0, 0, 1], 0).into(),
            advertise: None,
            pki,
            inboxes: inboxes.into_iter().map(|inbox| inbox.fabric).collect(),
            clock: Clock::start(),
            events,
            metadata,
            link_runtime: tokio::runtime::Handle::current(),
        })
        .unwrap();
        fabric.set_incarnation(incarnation(number));
        Self {
            fabric,
            shards,
            events: events_end,
            metadata: Arc::new(metadata_end.into()),
            name: name.into(),
        }
    }

    fn info(&self, number: u32) -> MemberInfo {
        MemberInfo {
            id: MemberId {
                node: NodeId::of(&self.name),
                incarnation: incarnation(number),
            },
            name: self.name.as_str().into(),
            state: MemberState::Alive,
            cluster_addr: self.fabric.address(),
            meta: Metadata::default(),
            known: true,
        }
    }

    fn set_view(&self, others: &[&Node]) {
        let me = self.info(1);
        let members = others.iter().map(|other| other.info(1));
        let all = members.chain([me.clone()]).collect();
        self.fabric.set_view(&View::new(1, me.id, all));
    }

    async fn next(&mut self, shard: usize) -> FabricInput {
        let next = self.shards[shard].next_fabric();
        timeout(Duration::from_secs(10), next)
            .await
            .expect("an input in time")
    }

    /// Waits for the next link to come up, and returns its sender and session.
    async fn up(&mut self, shard: usize) -> (LinkSender, u64) {
        loop {
            if let FabricInput::Up {
                sender,
                session,
                shards,
                ..
            } = self.next(shard).await
            {
                assert_eq!(shards, 2);
                return (sender, session);
            }
        }
    }

    async fn down(&mut self, shard: usize) -> u64 {
        loop {
            if let FabricInput::Down { session, .. } = self.next(shard).await {
                return session;
            }
        }
    }
}

/// Dials until a link comes up at `at`. A single dial may be lost on a busy machine.
async fn link_up(from: &Node, at: &mut Node) -> (LinkSender, u64) {
    for _ in 0..5 {
        from.fabric.dial(at.fabric.address());
        if let Ok(up) = timeout(Duration::from_secs(4), at.up(0)).await {
            return up;
        }
    }
    panic!("no link in five tries");
}

/// Starts two linked nodes. Returns them, each end's sender for shard 0, and the session.
async fn linked() -> (Node, Node, LinkSender, LinkSender, u64) {
    let ca = Ca::new("test");
    let mut a = Node::start(&ca.pki("a"), "a");
    let mut b = Node::start(&ca.pki("b"), "b");
    let (to_a, other) = link_up(&a, &mut b).await;
    let (to_b, session) = a.up(0).await;
    assert_eq!(session, other, "both ends agree");
    a.up(1).await;
    b.up(1).await;
    (a, b, to_b, to_a, session)
}

/// Acts as the control task: gives every node a full view and dials periodically.
fn keep_dialling(nodes: &[&Node]) {
    for node in nodes {
        let mut others = nodes.to_vec();
        others.retain(|other| other.name != node.name);
        node.set_view(&others);
        let fabric = node.fabric.clone();
        tokio::spawn(async move {
            loop {
                fabric.dial_due();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
}

fn encode(to_shard: u16, frame: &Frame) -> Bytes {
    let address = Address {
        from_shard: 0,
        to_shard,
    };
    wire::encode(address, frame)
}

fn ping(to_shard: u16, stamp: u64) -> Bytes {
    encode(to_shard, &Frame::Ping(Ping { session: 0, stamp }))
}

fn locate(to_shard: u16, position: u64) -> Bytes {
    let key = CallId { position, nonce: 0 };
    encode(to_shard, &Frame::Locate(Locate { key }))
}

const fn incarnation(number: u32) -> Incarnation {
    Incarnation {
        number,
        boot: number,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incoming_link_replaces_the_node_remembered_at_its_address() {
    let ca = Ca::new("test");
    let [mut a, b, c] = ["a", "b", "c"].map(|name| Node::start(&ca.pki(name), name));
    link_up(&b, &mut a).await;
    let address = c.fabric.address();
    a.fabric.table().record_address(address, NodeId::of("b"));

    link_up(&c, &mut a).await;
    assert_eq!(
        &*a.fabric.table().link_at(address).unwrap().remote.name,
        "c"
    );
}

/// Replication and short frames both arrive in order, tagged with their session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_reach_their_shards() {
    let (mut a, mut b, to_b, to_a, session) = linked().await;
    let sent: Vec<_> = (0..2_000).map(|stamp| ping(1, stamp)).collect();
    for frame in &sent {
        to_b.send_replication(frame.clone());
    }
    for expected in sent {
        let FabricInput::Frame {
            from,
            session: of,
            bytes,
        } = b.next(1).await
        else {
            panic!("only frames");
        };
        assert_eq!((from, of), (a.info(1).id, session));
        assert_eq!(bytes, expected);
    }
    for position in 0..500 {
        to_a.send_short(locate(0, position));
        tokio::task::yield_now().await; // send each frame in its own packet
    }
    for position in 0..500 {
        let FabricInput::Frame { bytes, .. } = a.next(0).await else {
            panic!("only frames");
        };
        assert_eq!(
            bytes,
            locate(0, position),
            "a 200 does not overtake its 180"
        );
    }
    // Frames are counted after delivery.
    while a.fabric.stats().totals.short_frames_in < 500 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(a.fabric.stats().totals.lane_frames_out, 2_000);
    a.fabric.close().await;
    assert_eq!(b.down(0).await, session);
}

/// A full-size membership datagram fits, and requests get a response or a specific error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagrams_and_requests() {
    let (a, mut b, _to_b, _to_a, _) = linked().await;
    let full = Bytes::from(vec![
        7;
        callring_proto::cluster::membership::GOSSIP_BYTES_MAX
    ]);
    a.fabric
        .send_membership_datagram(b.fabric.address(), full.clone());
    let got = timeout(Duration::from_secs(5), async {
        loop {
            if let Some(FabricEvent::MembershipDatagram(from, bytes)) = b.events.recv().await {
                return (from, bytes);
            }
        }
    });
    assert_eq!(got.await.expect("in time"), (NodeId::of("a"), full));

    let to_b = NodeId::of("b");
    let result = a.fabric.request(to_b, b"hello").await;
    assert_eq!(result, Err(FabricError::NoService));
    b.fabric.set_admin_service(Arc::new(|from, request: Bytes| {
        Box::pin(async move { [format!("{from:?} ").as_bytes(), &request].concat().into() })
    }));
    let response = a.fabric.request(to_b, b"hello").await.unwrap();
    assert_eq!(response, format!("{:?} hello", NodeId::of("a")));
    let nobody = a.fabric.request(NodeId::of("c"), b"").await;
    assert_eq!(nobody, Err(FabricError::NoLink));
}

/// Each end sees Up, Down and Up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_link_reconnects_with_a_higher_session() {
    let (mut a, mut b, _, _, session) = linked().await;
    b.fabric.cut(NodeId::of("a"));
    assert_eq!(a.down(0).await, session);
    assert_eq!(b.down(0).await, session);
    keep_dialling(&[&a, &b]);
    let (_sender, again) = a.up(0).await;
    assert!(again > session);
    assert_eq!(b.up(0).await.1, again);
}

/// Both ends must agree on the link that remains.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_dials_converge_on_one_link() {
    let ca = Ca::new("test");
    for _ in 0..5 {
        let a = Node::start(&ca.pki("a"), "a");
        let b = Node::start(&ca.pki("b"), "b");
        a.fabric.dial(b.fabric.address());
        b.fabric.dial(a.fabric.address());
        let session = |node: &Node| {
            let links = node.fabric.stats().links;
            links.first().map(|link| link.session)
        };
        let settled = || {
            let both = (session(&a), session(&b));
            both.0.is_some() && both.0 == both.1
        };
        eventually(settled).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(settled());
    }
}

/// The earlier incarnation is rejected afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_incarnation_replaces_the_earlier() {
    let ca = Ca::new("test");
    let mut a = Node::start(&ca.pki("a"), "a");
    let mut old = Node::start(&ca.pki("b"), "b");
    let (_, first) = link_up(&old, &mut a).await;
    old.up(0).await; // if closed earlier, it would never come up there
    let new = Node::with_incarnation(&ca.pki("b"), "b", 2);
    // The old link is closed before the new incarnation's link comes up.
    let (_, second) = link_up(&new, &mut a).await;
    assert!(second > first);
    old.down(0).await;
    let (again, address) = (old.fabric.clone(), a.fabric.address());
    tokio::spawn(async move {
        loop {
            again.dial(address);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let superseded = timeout(Duration::from_secs(5), async {
        loop {
            if let Some(FabricEvent::Superseded(by)) = old.events.recv().await {
                return by;
            }
        }
    });
    let by = superseded.await.expect("in time");
    assert_eq!(by, Incarnation { number: 2, boot: 2 });
    let known = old.fabric.query_incarnation(a.fabric.address()).await;
    assert_eq!(
        known,
        Ok(SeedResponse {
            highest_incarnation_number: 2,
            is_member: true
        })
    );
}

/// Tries a foreign CA, another cluster's ID and no certificate. The server counts each attempt,
/// possibly twice if the Initial packet is retransmitted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_clients_get_no_link() {
    let ca = Ca::new("test");
    let a = Node::start(&ca.pki("a"), "a");
    let refused = || a.fabric.stats().totals.handshakes_refused;
    let foreign = Node::start(&Ca::new("test").pki("b"), "b");
    foreign.fabric.dial(a.fabric.address());
    eventually(|| refused() > 0).await;

    let before = refused();
    let neighbour = Node::start(&ca.pki_of("b", "other"), "b");
    let result = neighbour.fabric.query_incarnation(a.fabric.address()).await;
    let error = result.unwrap_err();
    assert!(error.contains("a different cluster"), "{error}");
    eventually(|| refused() > before).await;
    tokio::time::sleep(Duration::from_millis(100)).await;

    let before = refused();
    let anonymous = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let config = ca.client_without_certificate("test");
    let connecting = anonymous.connect_with(config, a.fabric.address(), ANY_NAME);
    if let Ok(connection) = connecting.unwrap().await {
        connection.closed().await;
    }
    eventually(|| refused() > before).await;
    for fabric in [&a.fabric, &foreign.fabric, &neighbour.fabric] {
        assert!(fabric.stats().links.is_empty());
    }
}

/// A malformed, oversized or misdirected frame closes only that link.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_data_closes_the_link() {
    let ca = Ca::new("test");
    let mut a = Node::start(&ca.pki("a"), "a");
    let tls = FabricTls::new(&ca.pki("b"), "b").unwrap();
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let mut large = ping(0, 0).to_vec();
    large[8..12].copy_from_slice(&u32::MAX.to_be_bytes());
    let cases = [
        b"GET / HTTP/1.1\r\n".to_vec(),
        large,
        locate(0, 0).into(),
        ping(9, 0).into(),
    ];
    for (number, bytes) in (1..).zip(cases) {
        let connection = endpoint
            .connect_with(tls.client.clone(), a.fabric.address(), ANY_NAME)
            .unwrap()
            .await
            .unwrap();
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        let greeting = Greeting::Hello(Hello {
            name: "b".into(),
            incarnation: Incarnation { number: 1, boot: 1 },
            address: endpoint.local_addr().unwrap(),
            shards: 1,
            wire_min: VERSION,
            wire_max: VERSION,
            session: 0,
            known: 0,
        });
        hello::write(&mut send, &greeting).await.unwrap();
        hello::read(&mut receive).await.unwrap();
        send.write_all(&bytes).await.unwrap();
        connection.closed().await;
        a.down(0).await;
        assert_eq!(a.fabric.stats().totals.garbage, number);
    }
}

/// A slow member loses its link instead of exhausting this node's memory, and a new link works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_queue_overflow_closes_the_link() {
    let (mut a, mut b, to_b, _to_a, session) = linked().await;
    let state = Bytes::from(vec![1; 4_096]);

    let record = Record { state, ..record() };
    let batch = Batch {
        session,
        stamp: 0,
        first: 0,
        records: vec![record],
    };
    let frame = encode(0, &Frame::Batch(batch));
    for _ in 0..60_000 {
        to_b.send_replication(frame.clone());
    }
    assert_eq!(a.down(0).await, session);
    assert_eq!(b.down(0).await, session);
    assert_eq!(a.fabric.stats().totals.lane_overflows, 1);
    keep_dialling(&[&a, &b]);
    let (to_b, again) = a.up(0).await;
    assert!(again > session);
    to_b.send_replication(ping(0, 1));
    assert_eq!(b.up(0).await.1, again);
    assert!(matches!(b.next(0).await, FabricInput::Frame { session, .. } if session == again));
}

fn record() -> Record {
    Record {
        key: CallId::default(),
        ballot: Ballot::default(),
        version: 1,
        members: Default::default(),
        old: Default::default(),
        lease: 0,
        end: wire::Ending::No,
        degraded: false,
        age_ms: 0,
        state: Bytes::new(),
    }
}

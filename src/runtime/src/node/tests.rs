//! Tests of whole nodes over loopback, with an echo stub in place of each shard.
//!
//! The stub echoes SIP messages, via the next shard if they start with `on `, and logs other
//! inputs. After a BYE on a connection, it closes that connection.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::dns::{Name, Question, RecordType};
use callring_proto::base::ids::NodeId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::view::{MemberState, View};
use callring_proto::cluster::wire::{self, Address, Frame, Ping};
use callring_proto::io::{ControlRequest, ControlResponse, Input, Output, Summary};
use callring_proto::shard::ShardConfig;
use callring_proto::sip::locator::{SealKey, SealKeys};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::NodeRuntime;
use crate::node::{ClusterConfig, MembershipPreset, Node, NodeConfig, SipListener, StartError};
use crate::shard::ShardMachine;
use crate::tasks::Tasks;
use crate::testing::{Ca, eventually};
use crate::util::locked;

mod addresses;
mod connections;
mod overload;
mod ready;
#[cfg(feature = "server")]
mod revoked;
mod threads;
mod updates;

const LOOPBACK: ([u8; 4], u16) = ([127, 0, 0, 1], 0);
/// How long the datagram `stall` blocks a stub.
const STALL: Duration = Duration::from_millis(300);

/// A log of the stubs' inputs.
#[derive(Clone, Default)]
struct EventLog(Arc<Mutex<Vec<String>>>);

impl EventLog {
    fn push(&self, what: String) {
        locked(&self.0).push(what);
    }

    fn count(&self, prefix: &str) -> usize {
        let log = locked(&self.0);
        log.iter().filter(|what| what.starts_with(prefix)).count()
    }
}

struct Echo {
    config: ShardConfig,
    log: EventLog,
    outputs: Vec<Output>,
    deadline: Option<Instant>,
    stalled_at: Option<Instant>,
    is_traced: bool,
}

impl ShardMachine for Echo {
    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Sip { flow, bytes } if &bytes[..] == b"panic" => {
                drop((flow, bytes));
                panic!("requested by the test");
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"slow" => {
                std::thread::sleep(Duration::from_millis(9));
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"spin" => {
                let start = std::time::Instant::now();
                while start.elapsed() < STALL {
                    std::hint::spin_loop();
                }
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"stall" => {
                self.deadline = Some(now + STALL);
                self.stalled_at = Some(now);
                std::thread::sleep(STALL);
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"resumed" => {
                let is_current = self.stalled_at.is_some_and(|at| now >= at + STALL);
                let has_timer_run = self.deadline.is_none_or(|due| due > now);
                self.log
                    .push(format!("resumed {is_current} {has_timer_run}"));
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"early" => {
                self.log.push(format!("early {}", self.is_traced));
            }
            Input::Sip { flow, bytes } if &bytes[..] == b"thread" => {
                let name = std::thread::current().name().map(str::to_owned);
                let bytes = name.unwrap_or_default().into();
                self.outputs.push(Output::Sip { flow, bytes });
            }
            Input::Sip { bytes, .. } if &bytes[..] == b"resolve" => {
                self.outputs.push(Output::Resolve(localhost()));
            }
            Input::Sip { flow, bytes } if bytes.starts_with(b"on ") => {
                let bytes = bytes.slice(3..);
                let shard = (self.config.shard + 1) % self.config.shards;
                let input = Input::Sip { flow, bytes };
                self.outputs.push(Output::Forward {
                    shard,
                    input,
                    may_start_call: false,
                });
            }
            Input::Sip { flow, bytes } if bytes.starts_with(b"BYE ") => {
                let output = Output::Sip {
                    flow: flow.clone(),
                    bytes,
                };
                let graceful = true;
                self.outputs
                    .extend([output, Output::Close { flow, graceful }]);
            }
            Input::Sip { flow, bytes } if bytes.starts_with(b"OPTIONS sip:overdue ") => {
                self.deadline = Some(now - Duration::from_mins(1));
                self.outputs.push(Output::Sip { flow, bytes });
            }
            Input::Sip { flow, bytes } => self.outputs.push(Output::Sip { flow, bytes }),
            Input::LinkUp { member, .. } => {
                let address = Address {
                    from_shard: self.config.shard,
                    to_shard: 0,
                };
                let frame = Frame::Ping(Ping {
                    session: 0,
                    stamp: 1,
                });
                let bytes = wire::encode(address, &frame);
                self.outputs.push(Output::Frame { to: member, bytes });
                self.log.push(format!("up {:?}", member.node));
            }
            Input::LinkDown { member, .. } => self.log.push(format!("down {:?}", member.node)),
            Input::Frame { from, .. } => self.log.push(format!("frame {:?}", from.node)),
            Input::Trace(_) => {
                self.is_traced = true;
                self.log.push("trace".into());
            }
            Input::ReplicateFrom(_) => self.log.push("replicate".into()),
            Input::Users(_) | Input::NonceEpoch(_) | Input::Congestion { .. } => {}
            Input::View(_) => self.deadline = Some(now + Duration::from_millis(30)),
            Input::NewIncarnation(_) => self.log.push("renamed".into()),
            Input::TaskDone { number, .. } => self.log.push(format!("task {number}")),
            Input::Resolved {
                question: query, ..
            } => self.log.push(format!("dns {query}")),
            Input::FreeMemory(_)
            | Input::Ban(_)
            | Input::Counts(_)
            | Input::VirtualIpAcquired(_) => {}
            Input::ForwardedSip(_)
            | Input::Logins(_)
            | Input::PeerConnection(_)
            | Input::Queues(..) => {}
            Input::Overloaded(so) => self.log.push(format!("overloaded {so}")),
            Input::Peers(_) | Input::PortClosed(_) => {} // the stub has no peers
            Input::ConnectionOpened(_) => self.log.push("opened".into()),
            Input::ConnectionClosed { cause, .. } => {
                self.log.push(format!("ended {}", cause.as_str()));
            }
            Input::SendOnConnection { flow, bytes } => {
                self.outputs.push(Output::Sip { flow, bytes });
            }
            Input::Control { id: ask, .. } => {
                let calls_owned = u64::from(self.config.shard);
                let summary = Summary {
                    calls_owned,
                    ..Summary::default()
                };
                let answer = ControlResponse::Summary(Box::new(summary));
                self.outputs.push(Output::Control {
                    id: ask,
                    response: answer,
                });
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        assert!(self.deadline.take().is_some_and(|due| due <= now));
        self.log.push("timeout".into());
    }

    fn poll_output(&mut self, _now: Instant) -> Option<Output> {
        (!self.outputs.is_empty()).then(|| self.outputs.remove(0))
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

/// A query that resolves on any machine.
fn localhost() -> Question {
    Question {
        name: Name::read("localhost").expect("a valid name"),
        kind: RecordType::A,
    }
}

fn config(name: &str) -> NodeConfig {
    NodeConfig {
        zone: format!("zone-{name}"),
        shards: 2,
        config_hash: 42,
        tasks: Tasks::new(),
        stop_timeout: Duration::from_secs(10),
        ..NodeConfig::standalone(name, LOOPBACK.into(), callring_apps::Answer::default())
    }
}

fn keys() -> SealKeys {
    SealKeys {
        current: SealKey {
            id: 1,
            key: [7; 32],
        },
        previous: None,
        position_secret: [1; 16],
        stateless_secret: [2; 16],
    }
}

fn member(ca: &Ca, name: &str, seeds: &[SocketAddr]) -> NodeConfig {
    NodeConfig {
        cluster: Some(ClusterConfig {
            listen: LOOPBACK.into(),
            advertise: None,
            seeds: seeds.iter().map(ToString::to_string).collect(),
            members_file: None,
            pki: ca.pki(name),
            keys: keys(),
            membership: MembershipPreset::Local,
        }),
        ..config(name)
    }
}

async fn start(config: NodeConfig) -> (Node, EventLog) {
    start_with(config, |_| {}).await
}

/// Starts a node with stubs, and shows `inspect` the configuration of each.
async fn start_with(
    config: NodeConfig,
    inspect: impl Fn(&ShardConfig) + Clone + Send + 'static,
) -> (Node, EventLog) {
    let log = EventLog::default();
    let echo = log.clone();
    let runtime = NodeRuntime::start(config, "0.0.0", move |config| {
        inspect(&config);
        Echo {
            config,
            log: echo.clone(),
            outputs: Vec::new(),
            deadline: None,
            stalled_at: None,
            is_traced: false,
        }
    });
    let runtime = Arc::new(runtime.await.unwrap());
    (Node { runtime }, log)
}

fn live(view: &View) -> usize {
    view.live().filter(|member| member.known).count()
}

/// Covers datagrams, forwarding between shards, DNS, control requests, timers, draining and
/// shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_node_serves_and_shuts_down() {
    let (node, log) = start(config("alone")).await;
    let (address, advertise) = node.sip_addrs()[0].clone();
    assert_eq!(*advertise, *address.to_string());
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    for sent in ["straight", "on across"] {
        client.send_to(sent.as_bytes(), address).await.unwrap();
        let mut buffer = [0; 64];
        let answer = timeout(Duration::from_secs(5), client.recv(&mut buffer));
        let length = answer.await.expect("an answer").unwrap();
        assert!(sent.ends_with(std::str::from_utf8(&buffer[..length]).unwrap()));
    }
    eventually(|| node.node_stats().forwarded == 1).await;
    client.send_to(b"resolve", address).await.unwrap();
    eventually(|| log.count("dns A localhost") == 1).await;
    assert_eq!(node.node_stats().dns_answered, 1);
    assert_eq!(node.query_shards(ControlRequest::Summary).await.len(), 2);
    let key = callring_proto::base::ids::CallId {
        position: 3,
        nonce: 0,
    };
    let [ControlResponse::Summary(answer)] =
        &node.query_shards(ControlRequest::Call(key)).await[..]
    else {
        panic!("one shard answers");
    };
    assert_eq!(answer.calls_owned, 1, "the key's shard");
    eventually(|| log.count("timeout") >= 2).await;
    let views = node.watch_view();
    assert_eq!(views.borrow().live().count(), 1);
    node.set_draining(true).await;
    eventually(|| views.borrow().members()[0].meta.draining).await;
    node.shutdown().await;
    node.shutdown().await;
    assert!(
        std::net::UdpSocket::bind(address).is_ok(),
        "the port is free"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_panic_fails_the_node() {
    let (node, _) = start(config("fragile")).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = node.sip_addrs()[0].0;
    client.send_to(b"panic", address).await.unwrap();
    let reason = timeout(Duration::from_secs(5), node.failed()).await;
    assert!(
        reason
            .expect("in time")
            .to_string()
            .contains("shard panicked")
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_is_notified_when_overload_begins_and_ends() {
    let (node, log) = start(config("slow")).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = node.sip_addrs()[0].0;
    for _ in 0..200 {
        client.send_to(b"slow", address).await.unwrap();
    }
    eventually(|| log.count("overloaded false") == 1).await;
    assert_eq!(log.count("overloaded true"), 1);
    node.shutdown().await;
}

/// Otherwise a BYE that arrives during a stall would end the billed time at the stall's start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagram_after_a_stall_within_a_turn_gets_the_current_time() {
    let (node, log) = start(config("stalling")).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = node.sip_addrs()[0].0;
    client.send_to(b"stall", address).await.unwrap();
    client.send_to(b"resumed", address).await.unwrap();

    eventually(|| log.count("resumed") == 1).await;
    assert_eq!(log.count("resumed true true"), 1);
    node.shutdown().await;
}

/// Covers a port in use, a wildcard address with nothing to advertise, and another node's
/// certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_config_fails_to_start_with_a_reason() {
    let (node, _) = start(config("first")).await;
    let mut taken = config("second");
    taken.sip[0].listen = node.sip_addrs()[0].0;
    let error = Node::start(taken).await.err();
    assert!(matches!(error, Some(StartError::Bind { .. })));
    node.shutdown().await;

    let mut everywhere = config("third");
    everywhere.sip[0].listen = ([0, 0, 0, 0], 0).into();
    let error = Node::start(everywhere).await.err();
    assert!(matches!(error, Some(StartError::NoAddress { .. })));

    let mut other = member(&Ca::new("test"), "somebody", &[]);
    other.name = "me".into();
    let error = Node::start(other).await.err().unwrap().to_string();
    assert!(
        error.contains("\"somebody\"") && error.contains("\"me\""),
        "{error}"
    );
}

fn everywhere<S>(nodes: &[(Node, S)], condition: impl Fn(&Node) -> bool) -> bool {
    nodes.iter().all(|(node, _)| condition(node))
}

/// Views converge with all metadata, every pair is linked and frames pass. Then one node leaves,
/// one is cut off and declared down, and that one rejoins with a later incarnation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_find_each_other() {
    let ca = Ca::new("test");
    let mut nodes = Vec::new();
    let mut seeds = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        let (node, log) = start(member(&ca, name, &seeds)).await;
        seeds.truncate(1);
        seeds.push(node.cluster_addr().unwrap());
        nodes.push((node, log));
    }
    eventually(|| everywhere(&nodes, |node| live(&node.view()) == 5)).await;
    eventually(|| everywhere(&nodes, |node| node.fabric_stats().links.len() == 4)).await;
    // Each of the four other members sends one ping from each of its two shards.
    eventually(|| nodes.iter().all(|(_, log)| log.count("frame") >= 8)).await;
    let view = nodes[4].0.view();
    let first = view.node(NodeId::of("a")).unwrap();
    assert_eq!((&*first.meta.zone, first.meta.config_hash), ("zone-a", 42));
    let advertised = format!("udp://{}", nodes[0].0.sip_addrs()[0].0);
    assert_eq!(*first.meta.sip[0], *advertised);

    nodes[1].0.set_draining(true).await;
    let draining = |view: &View| view.node(NodeId::of("b")).is_some_and(|b| b.meta.draining);
    eventually(|| everywhere(&nodes, |node| draining(&node.view()))).await;

    let state_at = |node: &Node, name: &str| {
        let view = node.view();
        view.node(NodeId::of(name)).map(|member| member.state)
    };
    let (left, _) = nodes.remove(1);
    left.shutdown().await;
    let gone = |name: &'static str, state| {
        let nodes = &nodes;
        let all = move || everywhere(nodes, |node| state_at(node, name) == Some(state));
        eventually(all)
    };
    gone("b", MemberState::Left).await;

    // Close the fabric without announcing a leave, so that the node is declared down.
    let (cut, _) = nodes.pop().unwrap();
    cut.runtime.fabric.as_ref().unwrap().close_without_waiting();
    let is_down = |node: &Node| state_at(node, "e") == Some(MemberState::Down);
    eventually(|| everywhere(&nodes, is_down)).await;
    drop(cut);

    let seeds = [nodes[0].0.cluster_addr().unwrap()];
    let (back, _) = start(member(&ca, "e", &seeds)).await;
    assert_eq!(back.view().me.incarnation.number, 2);
    eventually(|| everywhere(&nodes, |node| live(&node.view()) == 4)).await;
    let result = nodes[0].0.query_member(NodeId::of("e"), Bytes::new()).await;
    assert_eq!(result, Err(crate::quic::FabricError::NoService));
    assert!(nodes.iter().all(|(_, log)| log.count("renamed") == 0));
    for (node, _) in nodes {
        node.shutdown().await;
    }
    back.shutdown().await;
}

/// A node that started alone joins its seed once that comes up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seed_may_start_later() {
    let ca = Ca::new("test");
    let free = std::net::UdpSocket::bind(SocketAddr::from(LOOPBACK)).unwrap();
    let address = free.local_addr().unwrap();
    drop(free);
    let (early, _) = start(member(&ca, "early", &[address])).await;
    assert_eq!(early.view().live().count(), 1);
    let mut late = member(&ca, "late", &[]);
    late.cluster.as_mut().unwrap().listen = address;
    let (late, _) = start(late).await;
    eventually(|| live(&early.view()) == 2 && live(&late.view()) == 2).await;
    early.shutdown().await;
    late.shutdown().await;
}

/// Two separate clusters merge, each knowing a different node b with the same incarnation number.
/// All nodes must end up linked, whichever incarnation is later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merging_clusters_agree_on_incarnations() {
    let ca = Ca::new("test");
    let (a, _) = start(member(&ca, "a", &[])).await;
    let at_a = a.cluster_addr().unwrap();
    let (first, _) = start(member(&ca, "b", &[at_a])).await;
    first.shutdown().await;
    let (c, _) = start(member(&ca, "c", &[])).await;
    let at_c = c.cluster_addr().unwrap();
    let (b, _) = start(member(&ca, "b", &[at_c])).await;
    assert_eq!(b.view().me.incarnation.number, 1);
    let (d, _) = start(member(&ca, "d", &[at_a, at_c])).await;
    let nodes = [a, b, c, d];
    eventually(|| nodes.iter().all(|node| live(&node.view()) == 4)).await;
    let is_linked = |node: &Node| node.fabric_stats().links.len() == 3;
    eventually(|| nodes.iter().all(is_linked)).await;
    for node in nodes {
        node.shutdown().await;
    }
}

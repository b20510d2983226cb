//! A fake cluster for the admin handler's tests: `a` is the local node, `b` responds, `c` never
//! responds, and `d` is down.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;
use callring_proto::app::{OriginateError, SignalError};
use callring_proto::base::ids::{Incarnation, MemberId};
use callring_proto::cluster::view::{MemberInfo, Metadata};
use callring_proto::io::{
    BindingSummary, CallDetail, CallState, CallSummary, Coverage, PeerSummary, Summary, UserSummary,
};
use callring_proto::queues::QueueError;
use callring_runtime::stats::{FabricStats, LinkStats};

use super::*;

fn id(name: &str) -> MemberId {
    MemberId {
        node: NodeId::of(name),
        incarnation: Incarnation { number: 2, boot: 9 },
    }
}

fn view(draining: bool) -> Arc<View> {
    let member = |name: &str, state| MemberInfo {
        id: id(name),
        name: name.into(),
        state,
        cluster_addr: SocketAddr::from(([10, 0, 0, 1], 7060)),
        meta: Metadata {
            zone: "z".into(),
            sip: vec!["udp://10.0.0.1:5060".into()],
            version: "0.1.0".into(),
            config_hash: 0xab,
            draining: draining && name == "a",
            ..Metadata::default()
        },
        known: true,
    };
    let members = vec![
        member("a", MemberState::Alive),
        member("b", MemberState::Alive),
        member("c", MemberState::Suspect),
        member("d", MemberState::Down),
    ];
    Arc::new(View::new(7, id("a"), members))
}

pub(in crate::admin) fn key(nonce: u64) -> CallId {
    CallId { position: 1, nonce }
}

fn call(nonce: u64, owner: &str, epoch: u32, age_s: u64) -> CallSummary {
    CallSummary {
        key: key(nonce),
        call_id: format!("call-{nonce}"),
        owner: id(owner),
        replicas: vec![id("b")],
        epoch,
        version: 3,
        state: CallState::Confirmed,
        is_queued: false,
        app: "answer".into(),
        legs: 1,
        age_s,
        from: "sip:alice@example.com".into(),
        to: "sip:bob@example.com".into(),
        peers: vec!["carrier".into()],
        degraded: false,
        transport: "udp".into(),
        flow_lost: false,
        app_version: None,
    }
}

fn detail(summary: CallSummary, owned: bool) -> Box<CallDetail> {
    Box::new(CallDetail {
        summary,
        owned,
        user: None,
        legs: vec!["leg".into()],
        app_state: "{}".into(),
        timers: Vec::new(),
        tasks: Vec::new(),
        held: 0,
        record_bytes: 900,
    })
}

fn user(name: &str, owner: &str, epoch: u32) -> UserSummary {
    let phone = BindingSummary {
        uri: format!("sip:{name}@10.0.0.9"),
        weight: 500,
        expires_s: 60,
        routes: Vec::new(),
        member: NodeId::of("b"),
        transport: "udp".into(),
        remote: ([10, 0, 0, 9], 5_060).into(),
        instance: None,
        reg_id: None,
        agent: "desk".into(),
        is_reachable: true,
    };
    UserSummary {
        key: key(name.len() as u64),
        user: format!("{name}@example.com"),
        owner: id(owner),
        replicas: vec![id("a")],
        epoch,
        version: 1,
        bindings: vec![phone],
        subscription: None,
    }
}

/// Returns the response of one shard of the node `name`.
fn shard(name: &str, request: &ControlRequest) -> ControlResponse {
    match request {
        ControlRequest::Summary => ControlResponse::Summary(Box::new(Summary {
            calls_owned: 10,
            calls_replica: 5,
            in_setup: 2,
            uncovered: 1,
            degraded_total: 1,
            peers: vec![PeerSummary {
                name: "carrier".into(),
                calls: 4,
                max_calls: Some(30),
                // b sends the OPTIONS pings.
                addresses: vec![("192.0.2.1:5060".into(), name == "a")],
                sends_pings: name == "b",
                ..PeerSummary::default()
            }],
            ..Summary::default()
        })),
        ControlRequest::Calls(filter) => {
            let mut calls = match name {
                "a" => vec![call(1, "a", 1, 50), call(2, "a", 1, 10)],
                // b took call 1 over, and a does not know yet.
                _ => vec![call(1, "b", 2, 50), call(3, "b", 1, 30)],
            };
            calls.retain(|call| filter.matches(call));
            ControlResponse::Calls(calls)
        }
        ControlRequest::Call(requested) if *requested == key(1) => {
            ControlResponse::Call(Some(match name {
                "a" => detail(call(1, "a", 1, 50), true),
                _ => detail(call(1, "b", 2, 50), true),
            }))
        }
        ControlRequest::Call(_) => ControlResponse::Call(None),
        // b took alice over, and a does not know yet.
        ControlRequest::Users(_) => ControlResponse::Users(match name {
            "a" => vec![user("alice", "a", 1), user("zoe", "a", 1)],
            _ => vec![user("alice", "b", 2)],
        }),
        ControlRequest::Coverage(_) => ControlResponse::Coverage(Coverage::default()),
        ControlRequest::Sources(_) => ControlResponse::Sources(Default::default()),
        ControlRequest::AppStates { keys, .. } => {
            let owned = [key(1), key(if name == "a" { 2 } else { 3 })];
            let owned = owned.into_iter().filter(|key| keys.contains(key));
            ControlResponse::AppStates(owned.map(|key| (key, name.to_owned())).collect())
        }
        ControlRequest::Ping => ControlResponse::Pong,
        ControlRequest::Outage(_) => ControlResponse::Outage(None),
        ControlRequest::HasWaitingCaller => ControlResponse::HasWaitingCaller(false),
        ControlRequest::Ban { seconds, .. } => ControlResponse::Banned(*seconds > 0),
        ControlRequest::Queues(_) => ControlResponse::Queues(Err(QueueError::Unavailable)),
        ControlRequest::OriginateOnce { .. } => {
            ControlResponse::OriginatedOnce(Err(OriginateError::NotAcceptingCalls))
        }
        ControlRequest::Originate { .. } => {
            ControlResponse::Originated(Err(OriginateError::NotAcceptingCalls))
        }
        ControlRequest::Signal {
            key: requested,
            body,
        } => ControlResponse::Signal(if *requested == key(1) {
            serde_json::from_slice::<serde_json::Value>(body).expect("a signal is JSON");
            Ok(())
        } else {
            Err(SignalError::NoCall)
        }),
    }
}

/// The local node `a`, or the member `b` that responds to it.
#[derive(Default)]
pub(in crate::admin) struct FakeNode {
    is_b: bool,
    draining: AtomicBool,
    /// The number of requests to its shards.
    pub(in crate::admin) shard_requests: AtomicUsize,
    /// Whether a stop was requested.
    pub(in crate::admin) stopping: AtomicBool,
}

#[async_trait]
impl NodeApi for FakeNode {
    fn view(&self) -> Arc<View> {
        view(self.draining.load(Ordering::Relaxed))
    }
    async fn query_shards(&self, request: ControlRequest) -> Vec<ControlResponse> {
        self.shard_requests.fetch_add(1, Ordering::Relaxed);
        vec![shard(if self.is_b { "b" } else { "a" }, &request)]
    }
    async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError> {
        let known =
            user == "alice@example.com" && uri.is_none_or(|uri| uri == "sip:alice@10.0.0.9");
        known.then_some(()).ok_or(SignalError::NoCall)
    }
    async fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Relaxed);
    }
    fn request_stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }
    async fn query_member(&self, node: NodeId, request: Bytes) -> Result<Bytes, String> {
        match &*view(false).name(node) {
            "b" => {
                let b = Self {
                    is_b: true,
                    ..Self::default()
                };
                Ok(FanOut::new(Arc::new(b), 1, &[]).serve_query(&request).await)
            }
            "c" => std::future::pending().await,
            other => panic!("queried {other}, which is down"),
        }
    }
    fn fabric_stats(&self) -> FabricStats {
        FabricStats {
            links: vec![LinkStats {
                name: "b".into(),
                member: id("b"),
                session: 1,
                dialled: true,
                remote: SocketAddr::from(([10, 0, 0, 2], 7060)),
                rtt_us: 250,
                lost_packets: 0,
                sent_bytes: 0,
            }],
            ..FabricStats::default()
        }
    }
}

/// Returns a handler for `node` that expects this many shards. Only one shard responds.
pub(in crate::admin) fn handler_of(node: Arc<FakeNode>, shards: usize) -> AdminHandler {
    let info = NodeInfo {
        cluster: "lab".into(),
        copies: 2,
        shards,
        version: "0.1.0".into(),
        stop_timeout: Duration::from_secs(10),
        settings: Vec::new(),
    };
    AdminHandler::with_node_api(node, info)
}

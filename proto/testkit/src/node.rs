//! The identities, keys and configurations of test nodes.

use std::sync::Arc;

use callring_proto::app::Apps;
use callring_proto::base::flow::{Flow, Transport};
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::policy::{ReplicateFrom, Replication};
use callring_proto::cluster::view::{MemberInfo, MemberState, Metadata, View};
use callring_proto::io::Input;
use callring_proto::shard::{Listener, Scope, ShardConfig};
use callring_proto::sip::locator::{SealKey, SealKeys, Sealer};

/// The SIP address of a standalone node, or the one address that the nodes of a cluster share.
pub(crate) const SIP_ADDRESS: &str = "192.0.2.1:5060";

/// The keys of all test nodes. The golden files contain tags that were sealed with them.
pub fn sealer() -> Arc<Sealer> {
    let keys = SealKeys {
        current: SealKey {
            id: 1,
            key: [7; 32],
        },
        previous: None,
        position_secret: [1; 16],
        stateless_secret: [2; 16],
    };
    Arc::new(Sealer::new(keys).unwrap())
}

pub fn member(index: usize) -> MemberId {
    MemberId {
        node: NodeId::of(&format!("n{index}")),
        incarnation: Incarnation { number: 1, boot: 1 },
    }
}

/// The view entry of a member without metadata.
pub fn member_info(index: usize, state: MemberState) -> MemberInfo {
    MemberInfo {
        id: member(index),
        name: format!("n{index}").into(),
        state,
        cluster_addr: "10.0.0.1:7060".parse().unwrap(),
        meta: Metadata::default(),
        known: true,
    }
}

/// The SIP address of a node in a test cluster.
pub fn address(index: usize) -> String {
    format!("192.0.2.{}:5060", 100 + index)
}

pub fn replication(copies: usize, when: ReplicateFrom) -> Replication {
    Replication {
        copies,
        when,
        ..Replication::default()
    }
}

/// The flow from `remote` to the node that [`shard_config`] describes.
pub fn udp_flow(remote: &str) -> Flow {
    Flow {
        connection: None,
        ingress: member(1).node,
        listener: 0,
        remote: remote.parse().unwrap(),
        advertise: SIP_ADDRESS.into(),
    }
}

/// A link to a member with one shard.
pub fn link_up(member: MemberId, session: u64) -> Input {
    Input::LinkUp {
        member,
        session,
        shards: 1,
    }
}

/// The configuration of a standalone node with one shard and one UDP listener.
pub fn shard_config(apps: Apps) -> ShardConfig {
    let members = vec![member_info(1, MemberState::Alive)];
    ShardConfig {
        shard: 0,
        shards: 1,
        listeners: vec![Listener {
            transport: Transport::Udp,
            advertise: SIP_ADDRESS.into(),
            scope: Scope::Node,
            shared: None,
        }],
        replication: replication(1, ReplicateFrom::Confirmed),
        sealer: sealer(),
        apps,
        view: Arc::new(View::new(1, member(1), members)),
        seed: [9; 32],
        joined_by: None,
        move_rate: 200,
    }
}

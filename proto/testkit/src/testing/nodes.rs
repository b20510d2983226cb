//! The nodes of a test cluster: their configuration, their replacement and their records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::CdrSink;
use callring_proto::base::ids::{CallId, MemberId, Version};
use callring_proto::base::time::Instant;
use callring_proto::cluster::RecordStatus;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{MemberInfo, MemberState};
use callring_proto::io::{CallFilter, ControlRequest, ControlResponse};
use callring_proto::shard::{Scope, Shard, ShardConfig};

use super::setup::Setup;
use crate::node::{SIP_ADDRESS, member, member_info, shard_config};
use crate::{MS, World, Zone};

pub(super) const COUNT: usize = 3;

/// Members exchange heartbeats at this interval. At the default of 50 ms, an idle hour would take
/// seconds to compute. Takeovers do not wait for it, because the simulation declares a node down.
const SILENCE: Duration = Duration::from_secs(10);

/// By how much the cluster layer's timers may be postponed. A node takes half of [`SILENCE`] for a
/// stall.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(4);

/// The counters that a node increments if it has disabled an application, and their meaning.
const APP_FAULTS: [(&str, &str); 3] = [
    ("app_panic", "the application has panicked"),
    (
        "app_state",
        "the application's state is too large or cannot be deserialised",
    ),
    (
        "app_endless",
        "the application keeps dialling legs that cannot be started",
    ),
];

/// Nodes that share one SIP address, as behind a load balancer.
pub(super) struct Nodes {
    pub(super) world: World,
    /// The configuration of the nodes that start from now on.
    pub(super) setup: Setup,
    /// The node that receives SIP messages and control requests.
    pub(super) ingress: usize,
    /// The latest version of each record at each node.
    versions: BTreeMap<(usize, CallId), Version>,
}

impl Nodes {
    pub(super) fn start(setup: Setup) -> Self {
        let configure = |node| configure(&setup, node, member(node));
        let (infos, configs): (Vec<_>, _) = (0..COUNT).map(configure).unzip();
        let mut world = World::linked(&infos, configs);
        world.zone = Zone::with_every_host();

        Self {
            world,
            setup,
            ingress: 0,
            versions: BTreeMap::new(),
        }
    }

    /// Kills a node. The frames that it has sent and that have not arrived are lost.
    pub(super) fn kill(&mut self, node: usize) {
        self.world.kill(node);
        self.world.lose(node);
        self.divert_from(node);
    }

    /// Makes a node hand its calls over.
    pub(super) fn drain(&mut self, node: usize) {
        self.world.set_draining(node, true);
        self.divert_from(node);
    }

    fn divert_from(&mut self, node: usize) {
        if self.ingress == node {
            self.ingress = (node + 1) % COUNT;
        }
    }

    /// Starts a node that is down, with a new instance of the applications.
    pub(super) fn restart(&mut self, node: usize) {
        let mut id = self.shard(node).me();
        id.incarnation.number += 1;
        id.incarnation.boot += 1;

        let (info, config) = configure(&self.setup, node, id);
        self.world.restart(node, &info, config);
    }

    /// Advances time to `until` at most, past the periodic timers of the cluster layer. These then
    /// fire once instead of many times. No frame or other timer is delayed.
    pub(super) fn skip_ahead(&mut self, until: Instant) {
        let now = self.world.now;
        let is_busy = self.world.next_event().is_some_and(|at| at <= now + MS);
        if is_busy {
            return;
        }

        let timers = (0..COUNT).filter_map(|node| self.shard(node).next_component_deadline());
        self.world.now = timers.fold(until.min(now + POSTPONEMENT_MAX), Instant::min);
    }

    pub(super) fn shard(&self, node: usize) -> &Shard {
        &self.world.shards(node)[0]
    }

    /// The calls that a node owns, including those that have recently ended.
    pub(super) fn owned_calls(&self, node: usize) -> impl Iterator<Item = (CallId, RecordStatus)> {
        let records = self.shard(node).record_statuses();
        records.filter(|(key, status)| status.owned && !key.is_name())
    }

    /// The calls of all live nodes, including those that have recently ended.
    pub(super) fn calls(&self) -> BTreeSet<CallId> {
        let live = self.world.live().into_iter();
        let calls = live.flat_map(|node| self.owned_calls(node));
        calls.map(|(key, _)| key).collect()
    }

    pub(super) fn shared(&self, name: &str) -> Option<Bytes> {
        let mut live = self.world.live().into_iter();
        live.find_map(|node| self.shard(node).shared_value(name, self.world.now))
    }

    pub(super) fn owner(&self, key: CallId) -> Option<usize> {
        let is_owner = |node: &usize| {
            let status = self.shard(*node).record_status(key);
            status.is_some_and(|status| status.owned)
        };
        self.world.live().into_iter().find(is_owner)
    }

    /// Returns whether a node owns a call of which no other node has a record.
    pub(super) fn has_unreplicated_call(&self, owner: usize) -> bool {
        let has_replica = |key| {
            let mut others = (0..COUNT).filter(|node| *node != owner);
            others.any(|node| self.shard(node).record_status(key).is_some())
        };
        self.owned_calls(owner).any(|(key, _)| !has_replica(key))
    }

    /// Describes how a node's records have changed since this was last called for it.
    pub(super) fn record_change(&mut self, node: usize) -> Option<&'static str> {
        let mut change = None;
        for (key, status) in self.world.shards(node)[0].record_statuses() {
            let previous = self.versions.insert((node, key), status.version);
            if previous != Some(status.version) {
                change = Some(match (status.owned, key.is_name()) {
                    (true, false) => "changed the call without having replicated it",
                    (false, false) => "stored a replica of the call",
                    (true, true) => "changed a shared record without having replicated it",
                    (false, true) => "stored a replica of a shared record",
                });
            }
        }
        change
    }

    /// Finds the call whose first leg has this Call-ID.
    pub(super) fn find_call(&mut self, call_id: &str) -> Option<CallId> {
        let filter = CallFilter {
            limit: 1,
            call_id: Some(call_id.to_owned()),
            ..CallFilter::default()
        };

        self.world.live().into_iter().find_map(|node| {
            let request = ControlRequest::Calls(Box::new(filter.clone()));
            match self.world.control(node, request) {
                ControlResponse::Calls(calls) => Some(calls.first()?.key),
                other => unreachable!("{other:?} is not a list of calls"),
            }
        })
    }

    /// Checks that no application has failed at a node, and that it can decode each of its calls.
    /// A node only logs such failures, and ends the call.
    pub(super) fn check(&mut self, node: usize) -> Result<(), String> {
        for (key, _) in self.owned_calls(node).filter(|(_, status)| !status.ended) {
            if let Err(error) = self.shard(node).app_state(key) {
                return Err(format!("node {node} cannot read call {key}: {error}"));
            }
        }

        let counters = self.world.summary(node).sip_rejected;
        for (fault, text) in APP_FAULTS {
            if counters
                .iter()
                .any(|(name, count)| name == fault && *count > 0)
            {
                return Err(format!("{text} on node {node}"));
            }
        }
        Ok(())
    }
}

fn configure(setup: &Setup, node: usize, id: MemberId) -> (MemberInfo, ShardConfig) {
    let mut apps = (setup.build)().with_node_defaults();
    if apps.cdr_sinks().is_empty() {
        apps = apps.cdrs([CdrSink::File]);
    }

    let mut info = member_info(node, MemberState::Alive);
    info.id = id;
    info.meta.sip = vec![format!("udp://{SIP_ADDRESS}").into()];

    let mut config = shard_config(apps);
    config.listeners[0].scope = Scope::Cluster;
    config.replication = Replication {
        silence: SILENCE,
        ..setup.replication.clone()
    };
    config.seed[..4].copy_from_slice(&id.incarnation.number.to_be_bytes());
    config.seed[4] = u8::try_from(node).expect("there are few nodes");

    (info, config)
}

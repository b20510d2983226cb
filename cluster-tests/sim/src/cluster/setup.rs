//! The settings with which a node starts.

use callring_proto::app::Apps;
use callring_proto::base::cdr::CdrSink;
use callring_proto::base::flow::Transport;
use callring_proto::base::ids::Incarnation;
use callring_proto::base::quota::Quotas;
use callring_proto::base::rng::from_seed;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::Break;
use callring_proto::cluster::membership::{Identity, Membership, MembershipConfig};
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{Metadata, Role, View};
use callring_proto::shard::{Listener, Scope, Shard, ShardConfig};
use rand::RngExt as _;

use super::env::Env;
use crate::clock::{Clock, NOMINAL_PPM};
use crate::node::{NodeInstance, identity, sealer};

/// How long a joining node waits for the members once a seed has responded. It mirrors the
/// runtime's timeout.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of one incarnation of a node.
pub struct NodeSetup {
    /// Its name, cluster address and incarnation.
    pub identity: Identity,
    /// Its clock.
    pub clock: Clock,
    /// The timing of membership.
    pub membership: MembershipConfig,
    /// What it publishes, which includes its number of shards.
    pub metadata: Metadata,
    /// Its SIP listeners.
    pub listeners: Vec<Listener>,
    /// Its replication policy.
    pub replication: Replication,
    /// Its applications.
    pub apps: Apps,
    /// The local time by which it has met the running members, if there are any.
    pub joined_by: Option<Instant>,
    /// The calls per second that each shard may move.
    pub move_rate: u32,
}

impl NodeSetup {
    /// Derives the next incarnation of a node from the plan, with a random clock.
    pub(super) fn of_plan(env: &mut Env, node: usize, apps: Apps) -> Self {
        let plan = &env.plan;
        let rng = &mut env.rng;
        // A loaded record may be older than the process, so its clock must not start near zero.
        let least = if plan.stores.is_some() { 1 << 50 } else { 0 };
        let first = Instant::START + Duration::from_nanos(rng.random_range(least..1 << 52));
        let skew = rng.random_range(0..=plan.skew_ppm * 2);
        let number = env.nodes.all[node].incarnations + 1;
        let boot = rng.random();

        // Rule 1: the simulator chooses the incarnation, in place of the runtime.
        let reuse = env.sabotage.breaks(Break::SameIncarnation);
        let (number, boot) = if reuse { (1, 1) } else { (number, boot) };
        let address = plan.addressing.address(node);
        let is_edge = plan.is_edge(node);
        let site = match plan.west {
            west if west >> node & 1 == 1 => "west",
            west if west != 0 && !is_edge => "east",
            _ => "",
        };

        let is_joining = plan.stores.is_some() || env.nodes.live().next().is_some();
        let apps = apps.quotas(Quotas::default()).minority(plan.minority);
        let mut advertised = apps.versions();
        if let Some(versions) = plan.versions {
            versions.advertise(&mut advertised);
        }

        Self {
            identity: identity(node, Incarnation { number, boot }),
            clock: Clock::new(env.now, first, NOMINAL_PPM - plan.skew_ppm + skew),
            membership: plan.membership,
            metadata: Metadata {
                site: site.into(),
                role: if is_edge { Role::Edge } else { Role::Member },
                sip: vec![format!("udp://{address}").into()],
                shards: plan.shards,
                apps: Some(advertised),
                shared_ips: env.shared_ips(node),
                ..Metadata::default()
            },
            listeners: vec![Listener {
                transport: Transport::Udp,
                advertise: address.to_string().into(),
                shared: plan.addressing.shared_address(),
                scope: if is_edge {
                    Scope::Cluster
                } else {
                    plan.addressing.scope()
                },
            }],
            replication: Replication {
                copies: plan.copies,
                ack: plan.ack,
                when: plan.when,
                silence: plan.silence,
                ..Replication::default()
            },
            apps: apps.cdrs(plan.combination.map(|_| CdrSink::Url)),
            joined_by: is_joining.then(|| first + JOIN_TIMEOUT),
            move_rate: 200,
        }
    }

    /// Creates the node's membership and shards.
    pub(super) fn instantiate(&self, env: &mut Env) -> NodeInstance {
        let me = self.identity.member();
        let shards = self.metadata.shards;
        let rng = from_seed(env.rng.random());
        let first = self.clock.local(env.now);
        let mut membership = Membership::new(self.identity.clone(), self.membership, rng, first);
        membership.sabotage(env.sabotage);
        membership.set_metadata(me, self.metadata.clone());

        let shard = |shard| {
            let mut shard = Shard::new(ShardConfig {
                shard,
                shards,
                listeners: self.listeners.clone(),
                replication: self.replication.clone(),
                sealer: sealer(),
                apps: self.apps.clone(),
                view: View::new(0, me, Vec::new()).into(),
                seed: env.rng.random(),
                joined_by: self.joined_by,
                move_rate: self.move_rate,
            });
            shard.sabotage(env.sabotage);

            shard
        };
        let shards = (0..shards).map(shard).collect();
        NodeInstance::from_parts(me, self.clock, env.now, membership, shards)
    }
}

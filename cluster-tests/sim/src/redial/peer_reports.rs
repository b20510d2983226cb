//! Spreads the shards' reports on the farm, as the runtime's gossip does.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_proto::base::ids::MemberId;
use callring_proto::base::peer::{PeerReportMap, merge_reports};
use callring_proto::io::Input;

use crate::cluster::env::Env;
use crate::media::process::Process;
use crate::node::Inbound;

/// One shard of a running process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ShardId {
    process: Process,
    shard: u16,
}

#[derive(Default)]
pub(crate) struct PeerReports {
    published: BTreeMap<ShardId, Arc<PeerReportMap>>,
    /// For each shard, the latest report that has reached it from each other one.
    received: BTreeMap<ShardId, BTreeMap<ShardId, (MemberId, Arc<PeerReportMap>)>>,
    /// The sum that each shard was last given.
    given: BTreeMap<ShardId, PeerReportMap>,
    /// The reports that a shard still applies, although their sender has replaced them.
    outdated: Vec<Arc<PeerReportMap>>,
}

impl PeerReports {
    pub(crate) fn publish(&mut self, env: &Env, node: usize, shard: u16, reports: PeerReportMap) {
        let process = Process::at(env, node).expect("the node has an output");
        self.published
            .insert(ShardId { process, shard }, reports.into());
    }

    pub(crate) fn outdated(&self) -> impl Iterator<Item = &PeerReportMap> {
        self.outdated.iter().map(|reports| &**reports)
    }

    /// Gives each shard the sum of the reports of the other shards whose members are live in its
    /// view.
    pub(crate) fn on_tick(&mut self, env: &mut Env) {
        let running = (0..env.plan.nodes).filter_map(|node| Process::at(env, node));
        let running = Vec::from_iter(running.filter(|process| process.is_running(env)));
        let shards = env.plan.shards;
        self.outdated.clear();

        for to in running.iter().flat_map(|process| {
            (0..shards).map(|shard| ShardId {
                process: *process,
                shard,
            })
        }) {
            let received = self.received.entry(to).or_default();
            for (from, reports) in &self.published {
                let has_path = || {
                    env.net
                        .has_path(from.process.node, to.process.node, env.plan.nodes, env.now)
                };
                if *from != to && running.contains(&from.process) && has_path() {
                    let member = env.nodes.member(from.process.node).expect("it is running");
                    received.insert(*from, (member, reports.clone()));
                }
            }

            let instance = env.nodes.get(to.process.node).expect("it is running");
            let me = instance.me;
            let view = instance.membership.view();
            let mut live = Vec::new();
            for (from, (member, reports)) in received {
                if !view.is_live(*member) {
                    continue;
                }

                live.push(match from.process == to.process {
                    true => PeerReportMap::clone(reports),
                    false => reports.of_node(member.node),
                });
                if self.published[from] != *reports {
                    self.outdated.push(reports.clone());
                }
            }

            let sum = merge_reports(&live);
            if self.given.get(&to) != Some(&sum) {
                let input = Inbound::Shard(to.shard, Input::Peers(Arc::new(sum.clone())));
                env.push_input(env.now, (to.process.node, me), input);
                self.given.insert(to, sum);
            }
        }
    }
}

//! Three nodes between a caller and three servers, with the runtime's gossip and port checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_apps::b2bua::B2bua;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::routing::{Balance, DialPlan, Peer, RoutingConfig};
use callring_proto::app::{Apps, Method, PeerRules};
use callring_proto::base::peer::{
    DrainMode, DrainSetting, PORT_CHECK_TASK, PeerReportMap, merge_reports,
};
use callring_proto::cluster::policy::Replication;
use callring_proto::io::Input;
use callring_testkit::{CALLEE, CALLER, MS, MediaEngines, OTHER, SECOND, Sent, World, request};

use crate::b2bua::endpoint::{Endpoint, Health};
use crate::b2bua::peers::route_to;
use crate::b2bua::relayed::{execute, host, sdp};

const SERVERS: [&str; 3] = [CALLEE, OTHER, "192.0.2.40:5060"];

#[derive(Clone, Debug, Default)]
pub(super) struct Setup {
    pub(super) hangs_up: bool,
    pub(super) ring_timeout: Option<Duration>,
    pub(super) relays: bool,
    pub(super) ping_interval: Option<Duration>,
    /// Whether a dead node's address moves to another node.
    pub(super) virtual_ip: bool,
    pub(super) balance: Balance,
    pub(super) weights: Vec<u16>,
    pub(super) max_cps: Option<u32>,
}

impl Setup {
    pub(super) fn apps(&self) -> Apps {
        let rules = PeerRules {
            name: "farm".to_owned(),
            addresses: SERVERS.map(|address| address.parse().unwrap()).into(),
            options_interval: self.ping_interval.or(Some(SECOND)),
            max_cps: self.max_cps,
            ..PeerRules::default()
        };
        let sources = SERVERS
            .map(|address| {
                format!("{}/32", Endpoint::new(address).host())
                    .parse()
                    .unwrap()
            })
            .into();
        let mut route = route_to(SERVERS.map(|address| format!("sip:ivr@{address}")).into());
        route.ring_timeout = self.ring_timeout.unwrap_or(route.ring_timeout);
        route.weights.clone_from(&self.weights);
        (route.balance, route.redials) = (self.balance, !self.hangs_up);
        route.hold = self.relays.then(|| "/hold.wav".to_owned());
        let mut phones = Peer::default();
        phones.sources.push("192.0.2.9/32".parse().unwrap());
        let routes = RoutingConfig {
            routes: vec![route],
            peers: vec![
                phones,
                Peer {
                    rules,
                    sources,
                    ..Peer::default()
                },
            ],
            ..RoutingConfig::default()
        };
        let app = B2bua::new(DialPlan::new(routes));
        if self.relays {
            Apps::from(Relay(app.clone())).with(app)
        } else {
            app.into()
        }
    }
}

pub(super) struct Farm {
    pub(super) world: World,
    pub(super) caller: Endpoint,
    pub(super) servers: [Endpoint; 3],
    pub(super) engines: MediaEngines,
    setup: Setup,
    drains: PeerReportMap,
    gossip: [PeerReportMap; 3],
    delivered: usize,
}

impl Farm {
    pub(super) fn new(setup: Setup) -> Self {
        let mut world = World::with_apps(3, |_| setup.apps());
        if setup.virtual_ip {
            world.change(0, |_| {});
        } else {
            world.start_with(&setup.apps(), &Replication::default());
        }
        let mut farm = Self {
            delivered: world.sent.len(),
            world,
            caller: Endpoint::new(CALLER),
            servers: SERVERS.map(Endpoint::new),
            engines: MediaEngines::default(),
            setup,
            drains: PeerReportMap::default(),
            gossip: Default::default(),
        };
        farm.run(SECOND * 5);
        farm
    }

    /// A farm whose first server has the call `c`.
    pub(super) fn with_call(setup: Setup) -> Self {
        let mut farm = Self::new(setup);
        farm.call("c", 0);
        farm.run(SECOND * 2);
        assert_eq!(farm.connected(), Some(0));
        farm
    }

    pub(super) fn call(&mut self, name: &str, node: usize) {
        let extra = "X-Account: 7\nX-Callring-Resumed: 9\n";
        let invite = request("INVITE", name, 1, name, extra).sdp(&sdp(self.caller.host(), ""));
        self.world.packet_from(CALLER, node, invite.bytes());
        self.run(MS * 250);
    }

    /// Sends a request of the caller in the call `c`.
    pub(super) fn send(&mut self, method: &str, cseq: u32, body: &str) {
        let request = request(method, "c", cseq, &format!("r{cseq}"), "").sdp(body);
        let bytes = request.to_tag(self.world.tag_of("c")).bytes();
        self.world.packet_from(CALLER, self.world.live()[0], bytes);
    }

    pub(super) fn drain(&mut self, server: usize, mode: DrainMode) {
        let setting = DrainSetting { version: 1, mode };
        self.drains
            .drains
            .insert(SERVERS[server].parse().unwrap(), setting);
        self.run(SECOND);
    }

    pub(super) fn calls(&self) -> [usize; 3] {
        self.servers.each_ref().map(|server| server.dialogs.len())
    }

    /// Returns the server that exchanges media with the only caller, or `None` after its BYE.
    /// Asserts that no other server has a call.
    #[track_caller]
    pub(super) fn connected(&self) -> Option<usize> {
        let calls = self.calls();
        assert_eq!(
            calls.iter().sum::<usize>(),
            self.caller.dialogs.len(),
            "{calls:?} after {:?}",
            self.history()
        );
        let at = calls.iter().position(|count| *count == 1)?;
        let ends = [&self.caller, &self.servers[at]];
        let remotes = ends.map(|endpoint| endpoint.dialogs.values().next().unwrap().as_str());
        let [caller, server] = ends.map(Endpoint::host);
        if self.setup.relays {
            assert_eq!(remotes, [&format!("e{}", self.engines.live); 2]);
            assert_eq!(self.engines.relayed_hosts().last(), Some(&[caller, server]));
        } else {
            assert_eq!(remotes, [server, caller]);
        }
        Some(at)
    }

    /// The messages that the nodes have sent, without pings and repetitions.
    fn history(&self) -> Vec<String> {
        let sent = self
            .world
            .sent
            .iter()
            .filter(|sent| sent.label() != "OPTIONS" || sent.message.to_tag().is_some());
        let mut lines: Vec<_> = sent
            .map(|sent| format!("n{} {} to {}", sent.node, sent.label(), sent.to.ip()))
            .collect();
        lines.dedup();
        lines
    }

    pub(super) fn run(&mut self, span: Duration) {
        let until = self.world.now + span;
        while self.world.now < until {
            self.step();
        }
    }

    /// Delivers what the nodes have sent, and advances to their next event.
    pub(super) fn step(&mut self) {
        let sent = self.world.sent[self.delivered..].to_vec();
        self.delivered += sent.len();
        sent.iter().for_each(|sent| self.deliver(sent));
        let live = self.world.live();
        for one in self.servers.iter_mut().chain([&mut self.caller]) {
            one.on_time(self.world.now);
            for (node, bytes) in one.outbox.drain(..).filter(|_| one.health == Health::Up) {
                let has_moved = self.setup.virtual_ip && !live.contains(&node);
                self.world
                    .packet_from(one.address, if has_moved { live[0] } else { node }, bytes);
            }
        }
        for task in std::mem::take(&mut self.world.tasks) {
            let payload = &task.1.task.payload;
            let is_closed =
                |server: &Endpoint| server.health == Health::Killed && payload == server.address;
            let outcome = match task.1.task.name == PORT_CHECK_TASK {
                true if self.servers.iter().any(is_closed) => Ok(payload.clone()),
                true => Ok(Bytes::new()),
                false => execute(&mut self.engines, &task.1),
            };
            self.world.task_done(&task, outcome);
        }
        for &node in &live {
            let others = live.iter().filter(|other| **other != node);
            let reports = others.filter_map(|other| self.world.peer_reports.get(other));
            let reports = merge_reports(reports.chain([&self.drains]));
            if self.gossip[node] != reports {
                self.gossip[node].clone_from(&reports);
                self.world.input(node, Input::Peers(Arc::new(reports)));
            }
        }
        let is_idle = self.delivered == self.world.sent.len() && self.world.tasks.is_empty();
        let next = self.world.next_event().filter(|_| is_idle);
        self.world
            .advance(next.map_or(MS, |at| at.since(self.world.now).clamp(MS, MS * 100)));
    }

    fn deliver(&mut self, sent: &Sent) {
        let (message, call) = (&sent.message, sent.message.call_id());
        if message.is_request() {
            let mut all = self.servers.iter_mut().chain([&mut self.caller]);
            if let Some(to) = all.find(|endpoint| {
                endpoint.address.parse() == Ok(sent.to) && endpoint.health == Health::Up
            }) {
                to.on_request(sent, self.world.now);
            }
        } else if (message.method(), message.status()) == (&Method::Invite, Some(200))
            && CALLER.parse() == Ok(sent.to)
        {
            self.caller
                .dialogs
                .insert(call.to_owned(), host(message.body()));
            let ack = request("ACK", call, message.cseq_number(), "ack", "");
            self.caller
                .outbox
                .push((sent.node, ack.to_tag(message.to_tag().unwrap()).bytes()));
        }
    }
}

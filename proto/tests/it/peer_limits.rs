//! A peer's `max_calls` counts each call once while a node fails and returns (SIP.md S8).

use std::sync::Arc;
use std::time::Duration;

use callring_proto::app::{App, Call, Event, PeerRules, Reply};
use callring_proto::base::peer::{PeerReportMap, merge_reports};
use callring_proto::cluster::policy::Replication;
use callring_proto::io::Input;
use callring_testkit::{MS, SECOND, World};

const NODES: usize = 3;
const CHANNELS: u32 = 3;

/// Answers the calls for which the trunk has room.
struct Trunk;

impl App for Trunk {
    type State = ();

    fn name(&self) -> &'static str {
        "trunk"
    }

    fn peers(&self) -> Vec<PeerRules> {
        vec![PeerRules {
            name: "a trunk".to_owned(),
            max_calls: Some(CHANNELS),
            ..PeerRules::default()
        }]
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        if let Event::Request { id, initial, .. } = event {
            let reply = match initial && call.count_for_peer("a trunk").is_err() {
                true => Reply::new(503),
                false => Reply::new(200).body("application/sdp", "v=0\r\n"),
            };
            call.respond(id, reply);
        }
    }
}

/// A cluster whose node 0 has filled the trunk.
struct Site {
    world: World,
    /// The `To-tag` line of each answered call, by its number.
    tags: Vec<String>,
    refused: usize,
}

impl Site {
    fn new() -> Self {
        let mut world = World::new(NODES);
        world.start_with(&Trunk.into(), &Replication::default());
        world.advance(3 * SECOND);

        let mut site = Self {
            world,
            tags: Vec::new(),
            refused: 0,
        };
        assert_eq!(site.fill(0), CHANNELS);
        site.run(SECOND);
        site
    }

    /// Advances time, and gives each node the last reports of the others, as gossip encodes them.
    fn run(&mut self, span: Duration) {
        let until = self.world.now + span;
        while self.world.now < until {
            self.world.advance(100 * MS);
            for to in 0..NODES {
                let others = self.world.peer_reports.iter();
                let others = others.filter(|(from, _)| **from != to);
                let received = Vec::from_iter(others.map(|(from, report)| {
                    let mut received = PeerReportMap::default();
                    for (name, entry) in report.to_entries() {
                        received.insert_entry(&name, entry);
                    }
                    received.of_node(self.world.shards(*from)[0].me().node)
                }));
                let reports = Arc::new(merge_reports(&received));
                self.world.input(to, Input::Peers(reports));
            }
        }
    }

    /// Places calls at `node` until one is refused. Returns the number of the others.
    fn fill(&mut self, node: usize) -> u32 {
        for answered in 0..=CHANNELS {
            let call = format!("{}-{}", self.tags.len(), self.refused);
            self.world.send(node, "INVITE", &call, 1, &call, "");
            let sent = self.world.advance(150 * MS);
            if sent.contains("503 INVITE") {
                self.refused += 1;
                self.world.ack(node, &call, &call);
                return answered;
            }
            assert!(sent.contains("200 INVITE"), "{sent}");
            let tag = self.world.ack(node, &call, "ack");
            self.tags.push(tag);
        }
        panic!("the limit is exceeded");
    }

    /// Sends a request in one of the first calls.
    fn send(&mut self, node: usize, method: &str, number: usize) {
        let (call, tag) = (format!("{number}-0"), &self.tags[number]);
        self.world.send(node, method, &call, 2, method, tag);
        let sent = self.world.advance(150 * MS);
        assert!(sent.contains(&format!("200 {method}")), "{sent}");
    }
}

#[test]
fn calls_of_a_failed_node_count_once_throughout_their_takeover() {
    let mut site = Site::new();
    site.world.close_port(0);
    for _ in 0..10 {
        site.run(100 * MS);
        assert_eq!([site.fill(1), site.fill(2)], [0, 0]);
    }

    site.send(1, "BYE", 0);
    site.run(200 * MS);
    assert_eq!(site.fill(2), 1);
}

#[test]
fn call_that_ends_after_its_own_takeover_frees_its_channel() {
    // The other calls are not adopted yet.
    let mut site = Site::new();
    site.world.kill(0);
    site.send(1, "BYE", 0);
    site.run(200 * MS);
    assert_eq!(site.fill(2), 1);
}

#[test]
fn call_is_not_reported_while_it_could_start_again_elsewhere() {
    let mut site = Site::new();
    site.send(0, "BYE", 0);
    site.run(SECOND);
    let reported = |site: &Site| site.world.peer_reports[&0].peers["a trunk"].calls;

    site.world.send(0, "INVITE", "new", 1, "new", "");
    site.world.advance(MS / 2);
    assert_eq!(reported(&site), CHANNELS - 1);

    site.run(200 * MS);
    assert_eq!(reported(&site), CHANNELS);
}

#[test]
fn call_that_has_ended_just_before_the_failure_frees_its_channel() {
    let mut site = Site::new();
    let last_report = site.world.peer_reports[&0].clone();
    site.send(0, "BYE", 0);
    site.world.close_port(0);
    site.world.peer_reports.insert(0, last_report);

    site.run(2 * SECOND);
    assert_eq!(site.fill(1), 1);
}

#[test]
fn node_that_returns_counts_again_when_it_has_had_time_to_report() {
    let mut site = Site::new();
    let last_report = site.world.peer_reports[&0].clone();
    site.world.freeze(0);
    site.send(1, "BYE", 0);
    site.run(3 * SECOND);

    site.world.thaw(0, (0, 1), |_| {});
    site.world.advance(300 * MS);
    let latest_report = site.world.peer_reports.insert(0, last_report).unwrap();
    site.run(100 * MS);
    assert_eq!(site.fill(1), 1);

    site.world.peer_reports.insert(0, latest_report);
    site.send(1, "BYE", 1);
    site.run(3 * SECOND);
    assert_eq!(site.fill(0), 1);
    site.run(200 * MS);
    assert_eq!(site.fill(1), 0);
}

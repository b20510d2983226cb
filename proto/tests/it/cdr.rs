//! Every call's CDR reaches every sink, also if its owner fails or a sink is down (PROTOCOL.md rule
//! 33).

use std::time::Duration;

use callring_proto::app::{CdrSink, EndedBy, Reason, TaskError};
use callring_proto::base::cdr::{AgedCdr, CdrReceipt};
use callring_proto::cluster::view::MemberInfo;
use callring_testkit::{ANSWER, MS, Request, SECOND, World};

use super::originate::originate;

/// A cluster, and the CDRs that its sinks have confirmed.
struct Site {
    world: World,
    down: Vec<CdrSink>,
    delivered: Vec<(CdrSink, AgedCdr)>,
}

impl Site {
    fn new(nodes: usize) -> Self {
        Self {
            world: World::with_apps(nodes, |apps| apps.cdrs(CdrSink::ALL)),
            down: Vec::new(),
            delivered: Vec::new(),
        }
    }

    /// Advances time, and completes the delivery tasks of live nodes.
    fn run(&mut self, span: Duration) {
        let until = self.world.now + span;
        while self.world.now < until {
            self.world.advance(span.min(50 * MS));
            for task in std::mem::take(&mut self.world.tasks) {
                let mut sinks = CdrSink::ALL.into_iter();
                let sink = sinks
                    .find(|sink| sink.function() == task.1.task.name)
                    .unwrap();
                if !self.world.live().contains(&task.0) {
                    continue;
                }
                if self.down.contains(&sink) {
                    let error = TaskError::Failed("connection refused".into());
                    self.world.task_done(&task, Err(error));
                    continue;
                }
                let cdrs: Vec<AgedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
                self.delivered
                    .extend(cdrs.into_iter().map(|cdr| (sink, cdr)));
                let receipt = serde_json::to_vec(&CdrReceipt::default()).unwrap();
                self.world.task_done(&task, Ok(receipt.into()));
            }
        }
    }

    fn at(&self, sink: CdrSink) -> Vec<&AgedCdr> {
        let own = self.delivered.iter().filter(|(target, _)| *target == sink);
        own.map(|(_, cdr)| cdr).collect()
    }

    /// Establishes a call at node 0 that lasts 61 s, so that it hibernates, and sends its BYE.
    fn call(&mut self) -> String {
        let tag = self.world.establish("");
        self.run(60 * SECOND);
        self.world.send(0, "BYE", "c", 2, "b", &tag);
        tag
    }
}

#[test]
fn confirmed_cdr_is_not_repeated_by_a_successor() {
    let mut site = Site::new(3);
    site.call();
    site.run(SECOND);
    site.world.crash(0);
    site.run(80 * SECOND);
    for sink in CdrSink::ALL {
        let [AgedCdr { cdr, .. }] = site.at(sink)[..] else {
            panic!("{:?}", site.delivered);
        };
        assert_eq!(cdr.outcome, Reason::Hangup.by(EndedBy::Caller));
        assert_eq!((cdr.status, cdr.takeovers, cdr.partial), (200, 0, false));
        assert_eq!((cdr.ended_ms - cdr.answered_ms.unwrap()) / 1_000, 61);
        assert_eq!(cdr.incoming.as_ref().unwrap().from, "sip:a@192.0.2.9");
    }
    site.world.assert_no_state();
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn cdr_is_delivered_whenever_the_owner_dies_during_the_bye() {
    for ms in 0..12 {
        let mut site = Site::new(3);
        let tag = site.call();
        let sent = site.world.advance(ms * MS);
        site.world.crash(0);
        if sent.is_empty() {
            site.world.send(1, "BYE", "c", 2, "b", &tag);
        }
        site.run(80 * SECOND);
        for sink in CdrSink::ALL {
            let [AgedCdr { cdr, .. }] = site.at(sink)[..] else {
                panic!("after {ms} ms: {:?}", site.delivered);
            };
            assert_eq!(cdr.id, site.world.key_of("c").to_string());
            assert_eq!(cdr.outcome, Reason::Hangup.by(EndedBy::Caller), "{ms}");
            assert_eq!((cdr.ended_ms - cdr.answered_ms.unwrap()) / 1_000, 61);
        }
        site.world.assert_no_state();
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn cdr_outlasts_a_long_sink_outage_and_two_owners() {
    for extra in ["", "X-Refuse: 403\n"] {
        let mut site = Site::new(4);
        site.down = vec![CdrSink::Url];
        site.run(SECOND);
        if extra.is_empty() {
            site.call();
        } else {
            site.world.send(0, "INVITE", "c", 1, "i", extra);
        }
        site.run(80 * SECOND);
        for _ in 0..2 {
            let mut nodes = site.world.live().into_iter();
            let owner =
                nodes.find(|node| site.world.summary(*node).outcomes.cdr_sinks[1].pending == 1);
            let error = site.world.summary(owner.unwrap()).outcomes.cdr_sinks[1]
                .error
                .clone();
            assert_eq!(error.as_deref(), Some("connection refused"));
            site.world.crash(owner.unwrap());
            site.run(80 * SECOND);
        }
        site.down.clear();
        site.run(80 * SECOND);
        let ([written], [posted]) = (&site.at(CdrSink::File)[..], &site.at(CdrSink::Url)[..])
        else {
            panic!("{:?}", site.delivered);
        };
        assert_eq!(written.cdr, posted.cdr);
        assert!(posted.age_ms > 240_000);
        site.world.assert_no_state();
    }
}

#[test]
fn lone_node_retries_after_it_has_forgotten_the_call() {
    let mut site = Site::new(1);
    site.down = vec![CdrSink::File];
    site.call();
    site.run(80 * SECOND);
    site.down.clear();
    site.run(11 * SECOND);
    assert_eq!(CdrSink::ALL.map(|sink| site.at(sink).len()), [1, 1]);
}

#[test]
fn cdr_that_the_sink_always_rejects_does_not_block_others() {
    let mut world = World::with_apps(1, |apps| apps.cdrs([CdrSink::Url]));
    let mut accepted = 0;
    for call in 0..200 {
        let name = format!("c{call}");
        world.send(0, "INVITE", &name, 1, &name, "X-Refuse: 403\n");
    }
    for _ in 0..100 {
        world.advance(SECOND);
        for task in std::mem::take(&mut world.tasks) {
            let cdrs: Vec<AgedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
            let is_bad = |at: &usize| cdrs[*at].cdr.incoming.as_ref().unwrap().call_id == "c0";
            let failed: Vec<usize> = (0..cdrs.len()).filter(is_bad).collect();
            accepted += cdrs.len() - failed.len();
            let error = failed.first().map(|_| "status 400".to_owned());
            let receipt = serde_json::to_vec(&CdrReceipt { failed, error }).unwrap();
            world.task_done(&task, Ok(receipt.into()));
        }
    }
    assert_eq!(
        (accepted, world.summary(0).outcomes.cdr_sinks[0].pending),
        (199, 1)
    );
    // Its retries have backed off, but a new CDR is delivered at once.
    for name in ["d1", "d2", "d3"] {
        world.send(0, "INVITE", name, 1, name, "X-Refuse: 403\n");
        world.ack(0, name, name);
        world.advance(SECOND);
        let task = world.tasks.pop().expect("a delivery");
        let cdrs: Vec<AgedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
        let failed = Vec::from_iter((cdrs.len() > 1).then_some(0));
        let error = None;
        let receipt = serde_json::to_vec(&CdrReceipt { failed, error }).unwrap();
        world.task_done(&task, Ok(receipt.into()));
    }
}

/// Returns the billed milliseconds of the only CDR.
fn billed_ms(site: &mut Site) -> u32 {
    for _ in 0..200 {
        // One of two members delivers CDRs only once endpoints respond to its probes (rule 36).
        let before = site.world.sent.len();
        site.run(100 * MS);
        let mut probes = site.world.sent[before..].to_vec();
        probes.retain(|sent| sent.label() == "OPTIONS");
        for probe in &probes {
            site.world.respond_on_flow(probe, 200, "", "");
        }
    }
    let [AgedCdr { cdr, .. }] = site.at(CdrSink::File)[..] else {
        panic!("{:?}", site.delivered);
    };
    cdr.ended_ms - cdr.answered_ms.unwrap()
}

#[test]
fn pause_of_the_successor_does_not_shorten_the_bill() {
    let mut site = Site::new(2);
    let tag = site.world.establish("");
    site.world.freeze(1);
    site.world.send(0, "INFO", "c", 2, "info", &tag);
    site.run(4 * SECOND);
    site.world.thaw(1, (0, 1), |_| {});
    site.run(5 * SECOND);
    site.world.kill(0);
    site.world.send(1, "BYE", "c", 3, "b", &tag);
    let billed = billed_ms(&mut site);
    assert!(billed.abs_diff(10_100) < 50, "{billed}");
}

#[test]
fn bye_that_waits_for_a_takeover_does_not_lengthen_the_bill() {
    let mut site = Site::new(2);
    let tag = site.world.establish("");
    site.world.kill(0);
    site.world.send(1, "BYE", "c", 2, "b", &tag);
    site.world.freeze(1);
    site.run(4 * SECOND);
    site.world.thaw(1, (0, 1), |_| {});
    let billed = billed_ms(&mut site);
    assert!(billed.abs_diff(1_100) < 50, "{billed}");
}

/// Keeps the message that `ingress` has just received there for 3 s.
fn hold_at(site: &mut Site, ingress: usize) {
    site.world.freeze(ingress);
    site.run(3 * SECOND);
    site.world.thaw(ingress, (0, 1), |_| {});
}

/// Returns the billed time of a call of 1.1 s whose BYE waits at `ingress` for the takeover.
fn billed_after_held_bye(mut site: Site, ingress: usize) -> u32 {
    let tag = site.world.establish("");
    site.world.kill(0);
    site.world.send(ingress, "BYE", "c", 2, "b", &tag);
    hold_at(&mut site, ingress);
    billed_ms(&mut site)
}

#[test]
fn bye_that_is_relayed_to_the_successor_does_not_lengthen_the_bill() {
    for ingress in [1, 2] {
        let billed = billed_after_held_bye(Site::new(3), ingress);
        assert!(billed.abs_diff(1_100) < 50, "node {ingress}: {billed}");
    }
}

#[test]
fn wait_of_a_message_is_not_sent_while_a_member_cannot_read_it() {
    let billed = [1, 2].map(|ingress| {
        let mut site = Site::new(3);
        let release = |info: &mut MemberInfo| info.meta.version = "0.1.2".into();
        site.world.change(3 - ingress, release);
        billed_after_held_bye(site, ingress)
    });
    assert!(billed.iter().any(|ms| *ms > 4_000), "{billed:?}");
}

#[test]
fn callees_answer_that_waits_for_a_takeover_does_not_shorten_the_bill() {
    for ingress in [1, 2] {
        let mut site = Site::new(3);
        originate(&mut site.world, 0, "sip:b@192.0.2.20:5080");
        assert_eq!(site.world.advance(20 * MS), "INVITE");
        let invite = site.world.last().clone();

        site.world.kill(0);
        let extra = "To-tag: b\nContact: <sip:b@192.0.2.20:5090>\n";
        site.world.respond(ingress, &invite, 200, extra, ANSWER);
        hold_at(&mut site, ingress);
        site.run(5 * SECOND);

        let bye = Request::from_callee("192.0.2.20:5090", &invite, "BYE", 1);
        site.world.datagram(ingress, bye.contact(""));
        let billed = billed_ms(&mut site);
        assert!(billed.abs_diff(8_000) < 50, "node {ingress}: {billed}");
    }
}

#[test]
fn answer_that_waits_for_a_paused_owner_is_not_billed() {
    let mut site = Site::new(3);
    site.world.send(0, "INVITE", "c", 1, "i", "");
    site.world.freeze(0);
    site.run(3 * SECOND);
    site.world.thaw(0, (0, 1), |_| {});
    assert!((0..1_000).any(|_| site.world.advance(MS) == "200 INVITE"));
    let tag = site.world.ack(0, "c", "a");
    site.run(5 * SECOND);
    site.world.send(0, "BYE", "c", 2, "b", &tag);
    let billed = billed_ms(&mut site);
    assert!(billed.abs_diff(5_000) < 50, "{billed}");
}

#[test]
fn answer_that_a_timer_caused_is_billed_from_then_without_its_ack() {
    let mut site = Site::new(3);
    site.world.send(0, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
    assert_eq!(site.world.advance(1_010 * MS), "180 INVITE, 200 INVITE");
    site.world.kill(0);
    site.run(5 * SECOND);
    let tag = site.world.ack(1, "c", "a");
    site.world.send(1, "BYE", "c", 2, "b", &tag);
    let billed = billed_ms(&mut site);
    assert!(billed.abs_diff(5_000) < 50, "{billed}");
}

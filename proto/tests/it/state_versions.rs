//! Calls in a cluster whose members run different versions of an application (PROTOCOL.md rule 40).

use callring_apps::B2bua;
use callring_proto::app::{App, Apps, Call, CdrSink, Event, Reason, Reply};
use callring_proto::base::cdr::{AgedCdr, Cdr, CdrReceipt};
use callring_proto::base::time::Duration;
use callring_proto::cluster::view::MemberState;
use callring_proto::sip::sdp::Media;
use callring_testkit::{CALLEE, MS, SECOND, World, response};

/// The time after which the application hangs up.
const LIMIT: Duration = Duration::from_secs(30);
/// The time for which an interim owner waits for a reader.
const READER_WAIT: Duration = Duration::from_secs(10);
const CALLS: usize = 12;

/// How a build treats the state of version 1.
#[derive(Clone, Copy)]
enum Upgrade {
    Converts,
    ReturnsNone,
    Panics,
}

/// Answers each call and hangs up after [`LIMIT`]. `UPGRADE` is an [`Upgrade`].
struct Cut<const VERSION: u16, const UPGRADE: u8>;

impl<const VERSION: u16, const UPGRADE: u8> App for Cut<VERSION, UPGRADE> {
    type State = ();
    const STATE_VERSION: u16 = VERSION;

    fn name(&self) -> &'static str {
        "cut"
    }

    fn upgrade(_: u16, _: &[u8]) -> Option<()> {
        assert_ne!(UPGRADE, Upgrade::Panics as u8, "a bug in the upgrade");
        (UPGRADE == Upgrade::Converts as u8).then_some(())
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request {
                id,
                message,
                initial,
            } => {
                if initial {
                    call.set_timer(1, LIMIT);
                }
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Timer(_) => call.hang_up(),
            _ => {}
        }
    }
}

/// An application that serves no call. With the name `cut`, its state has gained a field, but has
/// kept its version.
struct Idle(&'static str);

impl App for Idle {
    type State = u32;

    fn name(&self) -> &'static str {
        self.0
    }

    fn on_event(&self, _: &mut Call<'_, u32>, _: Event) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Build {
    Old,
    New,
    NewWithoutUpgrade,
    NewWithPanic,
    ForgottenVersion,
    WithoutApp,
    /// Like `Old`, on a release that advertises no applications.
    Silent,
    Bridge,
}
use Build::{
    Bridge, ForgottenVersion, New, NewWithPanic, NewWithoutUpgrade, Old, Silent, WithoutApp,
};

/// The builds that cannot read a call of [`Build::Old`].
const UNABLE: [Build; 4] = [
    NewWithoutUpgrade,
    NewWithPanic,
    ForgottenVersion,
    WithoutApp,
];

impl Build {
    fn apps(self) -> Apps {
        let apps = match self {
            Old | Silent => Apps::from(Cut::<1, { Upgrade::Converts as u8 }>),
            New => Apps::from(Cut::<2, { Upgrade::Converts as u8 }>),
            NewWithoutUpgrade => Apps::from(Cut::<2, { Upgrade::ReturnsNone as u8 }>),
            NewWithPanic => Apps::from(Cut::<2, { Upgrade::Panics as u8 }>),
            ForgottenVersion => Apps::from(Idle("cut")),
            WithoutApp => Apps::from(Idle("other")),
            Bridge => Apps::from(B2bua::new(|_: &_, _: callring_proto::app::Source<'_>| {
                Ok(callring_apps::routing::Plan::to(&format!("sip:b@{CALLEE}")))
            })),
        };
        apps.cdrs([CdrSink::Url])
    }
}

/// A cluster whose calls begin at node 0. Its endpoints accept every BYE.
struct Mixed {
    world: World,
    /// The `To-tag` line of each call.
    tags: Vec<String>,
    /// The number of sent messages that the endpoints have handled.
    handled: usize,
    cdrs: Vec<Cdr>,
}

impl Mixed {
    fn idle(builds: &[Build], copies: usize) -> Self {
        let mut cluster = Self {
            world: World::with_copies(builds.len(), copies),
            tags: Vec::new(),
            handled: 0,
            cdrs: Vec::new(),
        };
        for (node, build) in builds.iter().enumerate() {
            cluster.install(node, *build);
        }
        cluster.run(4 * SECOND);
        cluster
    }

    /// Returns a cluster with [`CALLS`] calls that are one second old.
    fn new(builds: &[Build], copies: usize) -> Self {
        let mut cluster = Self::idle(builds, copies);
        let world = &mut cluster.world;
        for call in (0..CALLS).map(|call| format!("c{call}")) {
            world.send(0, "INVITE", &call, 1, &format!("i{call}"), "");
            assert_eq!(world.advance(10 * MS), "200 INVITE");
            cluster.tags.push(world.ack(0, &call, &format!("a{call}")));
        }
        cluster.run(SECOND);
        cluster
    }

    fn install(&mut self, node: usize, build: Build) {
        let now = self.world.now;
        self.world.shards_mut(node)[0].set_apps(build.apps(), now);
        let apps = (build != Silent).then(|| build.apps().versions());
        self.world
            .change(node, |info| info.meta.apps.clone_from(&apps));
    }

    fn run(&mut self, span: Duration) {
        let until = self.world.now + span;
        while self.world.now < until {
            self.world.advance(50 * MS);

            let sent = self.world.sent[self.handled..].to_vec();
            self.handled += sent.len();
            for bye in sent.iter().filter(|sent| sent.label() == "BYE") {
                self.world.respond_on_flow(bye, 200, "", "");
            }

            for task in std::mem::take(&mut self.world.tasks) {
                let cdrs: Vec<AgedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
                self.cdrs.extend(cdrs.into_iter().map(|aged| aged.cdr));
                let receipt = serde_json::to_vec(&CdrReceipt::default()).unwrap();
                self.world.task_done(&task, Ok(receipt.into()));
            }
        }
    }

    fn count(&self, label: &str) -> usize {
        let sent = self.world.sent.iter();
        sent.filter(|sent| sent.label() == label).count()
    }

    /// Sends an in-dialog request for every call to `node`.
    fn request_all(&mut self, node: usize, method: &str) {
        for (call, tag) in self.tags.iter().enumerate() {
            let call = format!("c{call}");
            self.world
                .send(node, method, &call, 2, &format!("r{call}"), tag);
        }
    }

    /// Checks that the application ends every call on time.
    #[track_caller]
    fn assert_cut_on_time(&mut self) {
        self.run(LIMIT);
        assert_eq!(self.count("BYE"), CALLS);
        assert_eq!(self.cdrs.len(), CALLS);
        for cdr in &self.cdrs {
            assert_eq!(cdr.outcome.reason, Reason::Hangup);
            let error_ms = u128::from(cdr.ended_ms).abs_diff(LIMIT.as_millis());
            assert!(error_ms < 100, "{cdr:?}");
        }
        self.world.assert_conforms();
    }

    /// Checks that every call has been hung up and reported.
    #[track_caller]
    fn assert_hung_up(&mut self) {
        assert_eq!((self.count("BYE"), self.cdrs.len()), (CALLS, CALLS));
        for cdr in &self.cdrs {
            assert_eq!(
                (cdr.outcome.reason, &*cdr.app),
                (Reason::UnreadableState, "cut")
            );
        }

        let reported = self
            .world
            .total(|summary| summary.unreadable.map_or(0, |calls| calls.count));
        assert_eq!(reported, CALLS as u64);
        self.world.assert_conforms();
        self.world.assert_no_state();
    }
}

#[test]
fn calls_of_a_killed_node_go_straight_to_the_only_reader() {
    for other in [Old, WithoutApp, Silent] {
        for copies in [2, 3] {
            let mut cluster = Mixed::new(&[New, other, other, other, New], copies);
            cluster.world.crash(0);
            cluster.run(SECOND);

            assert_eq!(cluster.world.owners(), [4], "{other:?}");
            let claims = cluster.world.total(|summary| summary.claimed_total);
            assert_eq!(claims, CALLS as u64);
            cluster.assert_cut_on_time();
        }
    }
}

#[test]
fn requests_at_a_node_that_cannot_read_the_call_are_served() {
    let mut cluster = Mixed::new(&[New, Old, New], 3);
    cluster.world.kill(0);
    cluster.request_all(1, "INFO");
    cluster.run(SECOND);
    assert_eq!(cluster.count("200 INFO"), CALLS);
    cluster.assert_cut_on_time();
}

#[test]
fn drain_hands_calls_only_to_readers() {
    for other in [Old, WithoutApp, Silent] {
        let mut cluster = Mixed::new(&[New, other, other, other, New], 2);
        cluster.world.set_draining(0, true);
        cluster.run(SECOND);
        assert_eq!(cluster.world.owners(), [4], "{other:?}");
        cluster.assert_cut_on_time();
    }
}

#[test]
fn drain_uses_a_member_that_advertises_nothing_if_there_is_no_other() {
    let mut cluster = Mixed::new(&[Old, WithoutApp, WithoutApp, Silent], 2);
    assert_eq!(cluster.world.summary(0).without_reader, 0);
    cluster.world.set_draining(0, true);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.world.owners(), [3]);
    cluster.assert_cut_on_time();
}

#[test]
fn upgraded_call_gets_a_successor_with_the_new_version() {
    let mut cluster = Mixed::new(&[Old, New, Old, Old, New], 2);
    for old in [2, 3, 4, 0] {
        cluster.world.set_draining(old, true);
    }
    cluster.run(3 * SECOND);
    assert_eq!(cluster.world.owners(), [1]);

    for old in [0, 2, 3] {
        cluster.world.set_draining(old, false);
    }
    cluster.run(3 * SECOND);
    cluster.world.crash(1);
    cluster.run(SECOND);
    assert_eq!(cluster.world.owners(), [4]);
    cluster.assert_cut_on_time();
}

#[test]
fn call_finds_the_only_reader_among_members_that_fail_to_decode() {
    for unable in UNABLE {
        let mut cluster = Mixed::new(&[Old, unable, unable, unable, Old], 2);
        cluster.world.crash(0);
        cluster.request_all(1, "INFO");
        cluster.run(SECOND);

        assert_eq!(cluster.world.owners(), [4], "{unable:?}");
        assert_eq!(cluster.count("200 INFO"), CALLS);
        cluster.assert_cut_on_time();
    }
}

#[test]
fn last_reader_keeps_its_calls_in_a_drain_and_reports_them() {
    for unable in UNABLE {
        let mut cluster = Mixed::new(&[Old, unable, unable, unable], 2);
        cluster.world.set_draining(0, true);
        cluster.run(3 * SECOND);

        assert_eq!(cluster.world.owners(), [0], "{unable:?}");
        assert_eq!(cluster.world.summary(0).without_reader, CALLS as u64);
        cluster.assert_cut_on_time();
    }
}

#[test]
fn failing_upgrade_is_known_before_the_owner_stops() {
    for unable in [NewWithoutUpgrade, NewWithPanic] {
        let mut cluster = Mixed::new(&[Old, unable, unable, unable], 2);
        assert_eq!(cluster.world.summary(0).without_reader, CALLS as u64);
    }
}

#[test]
fn calls_lack_a_reader_until_a_second_node_is_upgraded() {
    let mut cluster = Mixed::new(&[New, Old, Old, Old], 2);
    assert_eq!(cluster.world.summary(0).without_reader, CALLS as u64);

    cluster.install(3, New);
    cluster.run(SECOND);
    assert_eq!(cluster.world.summary(0).without_reader, 0);
    assert_eq!(cluster.world.summary(3).calls_replica, CALLS as u64);
}

#[test]
fn calls_wait_for_a_reader_that_is_absent_for_a_moment() {
    let mut cluster = Mixed::new(&[New, Old, Old, Old, New], 3);
    cluster.world.crash(4);
    cluster.run(SECOND);
    cluster.world.crash(0);
    cluster.request_all(1, "INFO");
    cluster.run(READER_WAIT / 2);
    assert_eq!(cluster.count("200 INFO") + cluster.count("481 INFO"), 0);

    cluster.world.revive(4);
    cluster.world.join(4);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.world.owners(), [4]);
    assert_eq!(cluster.count("200 INFO"), CALLS);
    cluster.assert_cut_on_time();
}

#[test]
fn call_that_no_member_can_read_is_hung_up_with_a_cdr() {
    let older = UNABLE.map(|unable| (Old, unable));
    for (owner, unable) in older.into_iter().chain([(New, Old)]) {
        let mut cluster = Mixed::new(&[owner, unable, unable], 3);
        cluster.world.crash(0);
        cluster.run(READER_WAIT - SECOND);
        assert_eq!(cluster.count("BYE"), 0, "{unable:?}");

        cluster.run(3 * SECOND);
        cluster.assert_hung_up();
    }
}

#[test]
fn bye_for_an_unreadable_call_is_accepted_when_the_wait_ends() {
    let mut cluster = Mixed::new(&[New, Old, Old], 3);
    cluster.world.crash(0);
    cluster.request_all(1, "BYE");
    cluster.run(READER_WAIT + 2 * SECOND);
    assert_eq!(
        (cluster.count("200 BYE"), cluster.cdrs.len()),
        (CALLS, CALLS)
    );
}

#[test]
fn every_leg_of_an_unreadable_call_is_ended() {
    // Every new owner repeats the last ACK.
    for (status, expected) in [(200, "ACK, BYE, BYE"), (180, "480 INVITE, CANCEL")] {
        let mut cluster = Mixed::idle(&[Bridge, WithoutApp, WithoutApp], 3);
        let world = &mut cluster.world;
        world.send(0, "INVITE", "c", 1, "i", "");
        world.advance(100 * MS);
        let invite = world.latest("INVITE").message;
        let contact = format!("Contact: <sip:b@{CALLEE}>\n");
        world.packet_from(CALLEE, 0, response(&invite, status, &contact, ""));
        world.advance(100 * MS);
        if status == 200 {
            world.ack(0, "c", "a");
        }

        cluster.run(SECOND);
        cluster.world.crash(0);
        let before = cluster.world.sent.len();
        cluster.run(READER_WAIT + SECOND);

        let sent = cluster.world.sent[before..].iter();
        let mut sent = Vec::from_iter(sent.map(|sent| (sent.label(), sent.to)));
        sent.sort_unstable();
        sent.dedup(); // Nobody responds, so the node retransmits.
        let labels = Vec::from_iter(sent.into_iter().map(|(label, _)| label));
        assert_eq!(labels.join(", "), expected);

        cluster.run(40 * SECOND); // The CDR waits for the CANCEL to time out.
        let reasons = Vec::from_iter(cluster.cdrs.iter().map(|cdr| cdr.outcome.reason));
        assert_eq!(reasons, [Reason::UnreadableState]);
    }
}

#[test]
fn successor_without_the_application_delivers_the_cdr_of_an_ended_call() {
    let mut cluster = Mixed::new(&[New, WithoutApp, WithoutApp], 3);
    cluster.request_all(0, "BYE");
    cluster.world.advance(100 * MS);
    cluster.world.tasks.clear();
    cluster.world.crash(0);

    cluster.run(2 * SECOND);
    let reasons = Vec::from_iter(cluster.cdrs.iter().map(|cdr| cdr.outcome.reason));
    assert_eq!(reasons, [Reason::Hangup; CALLS]);
}

#[test]
fn interim_owner_without_the_majority_does_not_hang_up() {
    let mut cluster = Mixed::new(&[New, Old, Old, Old, Old], 5);
    cluster.world.split(&[1, 2]);
    cluster.run(4 * SECOND);
    cluster.request_all(1, "INFO");
    cluster.run(SECOND);
    cluster.request_all(1, "INFO");
    cluster.run(READER_WAIT + 4 * SECOND);
    assert_eq!(cluster.world.owners().len(), 3, "both sides own the calls");
    assert_eq!(cluster.count("BYE"), 0);

    cluster.world.heal();
    cluster.run(5 * SECOND);
    assert_eq!(cluster.world.owners(), [0]);
    cluster.assert_cut_on_time();
}

#[test]
fn call_moves_to_a_reader_if_a_reload_removes_its_application() {
    let mut cluster = Mixed::new(&[Old, Old, Old], 3);
    cluster.run(10 * SECOND);
    cluster.install(0, WithoutApp);
    cluster.assert_cut_on_time();
}

#[test]
fn rebalance_moves_no_call_to_a_member_that_cannot_read_it() {
    let mut cluster = Mixed::new(&[New, Old, Silent], 3);
    cluster.world.change(0, |info| info.meta.load = 300);
    cluster
        .world
        .change(1, |info| info.state = MemberState::Down);
    cluster.world.join(1);
    cluster.run(6 * SECOND);
    assert_eq!(cluster.world.summary(0).handovers_offered_total, 0);
}

//! A rolling upgrade from the last release to this build and the rollback, under calls. In between,
//! each version restores the calls from the stores that the other wrote.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use callring::admin::api::Verdict;
use callring::tools::cluster::TempDir;
use callring::tools::phone::{self, Phone};
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use cluster_tests::binary;
use cluster_tests::chaos::{BUSY_MACHINE, Report};
use cluster_tests::load::{CallLoad, Pace};
use cluster_tests::test_cluster::{Network, NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, print_note, wait_until};

/// The commit of 0.1.2.
const LAST_RELEASE: &str = "237f7e7f";
/// Three members and an edge. The edge is replaced second, so it serves both versions in each
/// direction.
const ORDER: [usize; 4] = [0, 3, 1, 2];
const EDGE: usize = 3;
/// Calls that begin before the upgrade and end after the rollback.
const LONG_CALLS: usize = 30;
const SHORT_CALLS: Pace = Pace {
    calls_per_s: 20,
    infos_per_s: 10,
    bye_after: Some(Duration::from_secs(3)),
};
/// The shards of the releases stop during each write to the store. With the default `silence_ms`,
/// one slow write can make two released nodes serve the same calls, whatever this build does.
const SILENCE: Duration = Duration::from_secs(2);

struct Cluster {
    nodes: TestCluster,
    /// Nodes are started through this symbolic link.
    link: PathBuf,
    short_calls: CallLoad,
    long_calls: CallLoad,
}

impl Cluster {
    fn start(link: PathBuf) -> Self {
        let spec = NodeSpec {
            binary: Some(link.clone()),
            disk: true,
            ack: "disk",
            silence: Some(SILENCE),
            ..NodeSpec::default()
        };
        let mut specs = spec.times(ORDER.len());
        specs[EDGE].role = "edge";
        let nodes = TestCluster::start_on(Network::direct(), specs);
        let (short_calls, long_calls) = (CallLoad::new(2), CallLoad::new(1));
        let addresses = nodes.running_addrs();
        let pace = Pace {
            bye_after: None,
            ..SHORT_CALLS
        };
        long_calls.set(pace, &addresses);
        assert!(long_calls.wait_held(LONG_CALLS, TIMEOUT), "too few answers");
        long_calls.pause();
        Self {
            nodes,
            link,
            short_calls,
            long_calls,
        }
    }

    /// The binary that each running node executes, by node name.
    fn binaries(&self) -> BTreeMap<String, PathBuf> {
        let binary = |at| {
            let exe = format!("/proc/{}/exe", self.nodes.node(at).pid());
            (self.nodes.name(at), std::fs::read_link(exe).unwrap())
        };
        self.nodes.running().into_iter().map(binary).collect()
    }

    /// The owner of each established call, by key, once all members respond to the node `at`.
    fn owners(&self, at: usize) -> BTreeMap<String, String> {
        let admin = self.nodes.admin(at);
        let complete = || admin.call_list().filter(|list| list.unreachable.is_empty());
        let list = wait_until(TIMEOUT, complete).expect("all members list their calls");
        let calls = list.calls.into_iter();
        let calls = calls.filter(|call| call.state == CallState::Confirmed);
        calls.map(|call| (call.key, call.owner)).collect()
    }

    /// Restarts a node with `binary`. Returns how many of its calls moved to a member that runs
    /// `binary` already, that is, from one version to the other.
    fn replace(&mut self, at: usize, binary: &PathBuf) -> usize {
        let name = self.nodes.name(at);
        let others: Vec<usize> = ORDER.into_iter().filter(|other| *other != at).collect();
        self.short_calls.set_targets(&self.nodes.sip_addrs(&others));
        let (before, address) = (self.owners(at), self.nodes.sip(at));
        self.nodes.drain_and_leave(at);
        self.short_calls.remove_target(address);
        let (after, binaries) = (self.owners(others[0]), self.binaries());
        let crossed = after.iter().filter(|(key, owner)| {
            before.get(*key) == Some(&name) && binaries.get(*owner) == Some(binary)
        });
        let crossed = crossed.count();

        // The edge restarts on another port. A target refresh that is under way would then pass
        // through it with the old port in Via and Contact, also with a released binary.
        if at == EDGE {
            self.wait_for_target_refreshes(&address.to_string());
        }
        self.install(binary);
        self.nodes.rejoin(at);
        assert_eq!(self.binaries()[&name], *binary);
        self.wait_until_ok();
        self.short_calls.set_targets(&self.nodes.sip_addrs(&ORDER));
        let placed = self.short_calls.placed().len();
        let more = || (self.short_calls.placed().len() >= placed + 40).then_some(());
        wait_until(TIMEOUT, more).expect("new calls are placed");
        self.request_in_long_calls(&Method::Info);
        crossed
    }

    /// Waits until the status is ok on every node.
    fn wait_until_ok(&self) {
        for at in self.nodes.running() {
            let admin = self.nodes.admin(at);
            let is_ok = || {
                admin
                    .status()
                    .filter(|status| status.verdict == Verdict::Ok)
            };
            assert!(wait_until(TIMEOUT, is_ok).is_some(), "{:?}", admin.status());
        }
    }

    fn install(&self, binary: &Path) {
        std::fs::remove_file(&self.link).unwrap();
        std::os::unix::fs::symlink(binary, &self.link).unwrap();
    }

    /// Replaces every node under a load of short calls, and waits until those have ended.
    fn roll(&mut self, binary: &PathBuf) {
        let addresses = self.nodes.running_addrs();
        self.short_calls.set(SHORT_CALLS, &addresses);
        let crossed: usize = ORDER.map(|at| self.replace(at, binary)).iter().sum();
        let shown = binary.display();
        print_note(&format!("{crossed} calls moved to {shown}"));
        assert!(crossed > 0, "no call moved to {shown}");
        self.short_calls.pause();
        assert!(wait_for_end(&self.short_calls), "short calls are left");
    }

    /// Kills all nodes and starts them with `binary`, which must restore the long calls.
    fn restart_from_stores(&mut self, binary: &Path) {
        let before = Vec::from_iter(self.owners(0).into_keys());
        assert!(before.len() >= LONG_CALLS, "{} calls", before.len());
        let addresses = self.nodes.sip_addrs(&ORDER);
        for at in ORDER {
            self.nodes.kill(at);
        }
        self.install(binary);
        for at in ORDER {
            self.nodes.restart(at);
        }
        self.nodes.wait_converged();
        self.nodes.wait_serving();
        assert!(self.binaries().values().all(|running| running == binary));
        let restored = || self.owners(0).keys().eq(&before).then_some(());
        wait_until(TIMEOUT, restored).expect("every call is restored");
        self.request_in_long_calls(&Method::Info);
        // The nodes have restarted on other ports, and are replaced only once the phones know them.
        for address in addresses {
            self.wait_for_target_refreshes(&address.to_string());
        }
    }

    /// Waits until no call has `address` as its target.
    fn wait_for_target_refreshes(&self, address: &str) {
        let is_stale = |call: &phone::Call| {
            call.state == phone::CallState::Answered && call.target.contains(address)
        };
        for phone in self
            .short_calls
            .phones()
            .iter()
            .chain(self.long_calls.phones())
        {
            let is_done = || {
                phone
                    .look(|agent| !agent.calls().iter().any(is_stale))
                    .then_some(())
            };
            wait_until(TIMEOUT, is_done).expect("every call gets a target refresh");
        }
    }

    /// Sends a request in every long call, through all nodes in turn.
    fn request_in_long_calls(&self, method: &Method) {
        let (load, addresses) = (&self.long_calls, self.nodes.sip_addrs(&ORDER));
        let calls = load.held();
        assert!(calls.len() >= LONG_CALLS, "{} long calls", calls.len());
        let requests = load.request_all(&calls, method, &addresses, 100);
        let failed = load.request_stats(&requests).failed;
        assert_eq!(failed, 0, "{method} requests failed");
    }
}

/// Returns whether all calls and requests of `load` end in time.
fn wait_for_end(load: &CallLoad) -> bool {
    let is_idle = |phone: &Phone| {
        phone.look(|agent| {
            agent
                .exchanges()
                .iter()
                .all(|exchange| exchange.outcome.is_some())
        })
    };
    let ended = || (load.held_count() == 0 && load.phones().iter().all(is_idle)).then_some(());
    wait_until(TIMEOUT, ended).is_some()
}

fn upgrade_and_roll_back() {
    let released = binary::released(Path::new(env!("CARGO_TARGET_TMPDIR")), LAST_RELEASE);
    let [released, current] =
        [released, binary::callring()].map(|path| path.canonicalize().unwrap());
    assert_ne!(released, current, "the released binary is this build");
    let dir = TempDir::new().unwrap();
    let link = dir.path().join("callring");
    std::os::unix::fs::symlink(&released, &link).unwrap();
    let mut cluster = Cluster::start(link);

    cluster.roll(&current);
    cluster.restart_from_stores(&released);
    cluster.restart_from_stores(&current);
    cluster.roll(&released);

    cluster.request_in_long_calls(&Method::Bye);
    assert!(wait_for_end(&cluster.long_calls), "long calls are left");
    let mut report = Report::default();
    for load in [&cluster.short_calls, &cluster.long_calls] {
        // Reports every failed in-dialog request, except an INFO that its call's BYE overtook.
        let counts = report.check_run(&mut cluster.nodes, load, &BUSY_MACHINE);
        let failed = counts.placed - counts.answered + counts.ended_there;
        report.expect(failed == 0, || format!("{failed} calls failed: {counts}"));
    }
    report.expect_clean();
}

mod last_release {
    #[test]
    fn no_call_fails_during_upgrade_and_rollback() {
        super::upgrade_and_roll_back();
    }
}

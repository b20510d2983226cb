//! Tests with Kamailio as a dispatcher in front of the cluster and as its outbound proxy, so that
//! it is in the route set of both legs. It distributes requests round-robin, regardless of the
//! owner. The last tests use Kamailio as a trunk with digest authentication.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cluster_tests::kamailio::Kamailio;
use cluster_tests::ports;
use cluster_tests::sipp::{ScenarioPair, between};
use cluster_tests::test_cluster::{NodeSpec, StopMode, TestCluster};
use cluster_tests::util::{TIMEOUT, wait_until};

const NODES: usize = 3;

#[test]
fn dispatcher_spreads_requests_over_live_nodes() {
    // The proxy detects the dead node by unanswered requests and resends those to the next node.
    // SIPp fails a call on any unexpected message.
    let (at, callee) = (ports::free(), ports::free());
    let spec = NodeSpec::lan(3).b2bua(&format!("sip:bob@{at}"));
    let mut cluster = TestCluster::start(spec.times(NODES));
    let proxy = Kamailio::start(cluster.dir(), at, &cluster.running_addrs(), callee);
    cluster.kill(0);
    let played = between(ScenarioPair::BuiltIn, [at, callee], 50, cluster.dir());
    assert_eq!(played, Ok(()), "{}", proxy.output());
    for node in 1..NODES {
        for method in ["INVITE", "BYE"] {
            let given = proxy.count(&format!("{method} sip:{}", cluster.sip(node)));
            assert!(given > 0, "no {method} for n{}", node + 1);
        }
    }
    cluster.wait_idle(TIMEOUT);
    cluster.finish();
}

/// Writes the trunk's password file and returns its path.
fn password(dir: &Path) -> PathBuf {
    let file = dir.join("trunk-password");
    fs::write(&file, "s3cret word\n").expect("a file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("the mode is set");
    file
}

#[test]
fn trunk_challenges_to_invite_and_bye_are_answered() {
    // SIPp fails a call if it sees a challenge or gets no BYE. The trunk accepts each nonce only
    // once.
    const CALLS: u32 = 20;
    let secret = password(Path::new(env!("CARGO_TARGET_TMPDIR")));
    let (at, phone) = (ports::free(), ports::free());
    let app = format!(
        "kind = \"b2bua\"\n[[peer]]\nname = \"trunk\"\nsources = [\"127.0.0.1\"]\n\
         login = \"acct\"\npassword_file = {secret:?}\n[[route]]\nto = [\"sip:bob@{at}\"]\n"
    );
    let cluster = TestCluster::start([NodeSpec::lan(3).app(app)]);
    let trunk = Kamailio::trunk(cluster.dir(), at, phone);
    let ends = [cluster.sip(0), phone];
    let played = between(ScenarioPair::BuiltIn, ends, CALLS, cluster.dir());
    assert_eq!(played, Ok(()), "{}", trunk.output());
    for method in ["INVITE", "BYE"] {
        let [challenged, authenticated] =
            ["ASKED", "KNOWN"].map(|what| trunk.count(&format!("{what} {method}")));
        let log = trunk.output();
        assert_eq!(authenticated, CALLS as usize, "{method}: {log}");
        // A request that is retransmitted before the challenge arrives is challenged again.
        assert!(challenged >= authenticated, "{method}: {log}");
    }
    cluster.wait_idle(TIMEOUT);
    cluster.finish();
}

/// The trunk has exactly one binding at a time, and it is that of a live member (NAMES.md scenario
/// 11). The registered member is killed, and then its successor leaves.
#[test]
fn one_member_at_a_time_is_registered() {
    let at = ports::free();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("register");
    fs::create_dir_all(&dir).expect("a directory");
    let trunk = Kamailio::trunk(&dir, at, at);
    let secret = password(&dir);
    let app = format!(
        "kind = \"b2bua\"\n[[peer]]\nname = \"trunk\"\nsources = [\"127.0.0.1\"]\n\
         address = [\"{at}\"]\nlogin = \"acct\"\npassword_file = {secret:?}\n\
         register = \"sip:acct@trunk.example\"\n[[route]]\nto = [\"sip:x@{at}\"]\n"
    );
    let mut cluster = TestCluster::start(NodeSpec::local(3).app(app).times(3));
    for how in [Some(StopMode::Killed), Some(StopMode::Leaves), None] {
        let owner = wait_until(TIMEOUT, || {
            let duties = cluster.any_admin().duties();
            let done = duties.iter().find(|duty| duty.state == "done")?;
            let place = cluster.by_name(done.owner.as_ref()?)?;
            cluster.running().contains(&place).then_some(place)
        });
        let owner = owner.unwrap_or_else(|| panic!("no member registers: {}", trunk.output()));
        let bound = format!("BOUND 1 sip:acct@{}", cluster.sip(owner));
        assert!(trunk.count(&bound) > 0, "{bound}: {}", trunk.output());
        if let Some(how) = how {
            cluster.stop(owner, how);
        }
    }
    cluster.finish();
}

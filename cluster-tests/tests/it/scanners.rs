//! Tests that common SIP scanners do a cluster no harm. In an isolated network namespace, sipsak
//! sends OPTIONS and SIPVicious runs `svmap`, `svwar` and `svcrash`. Calls must work afterwards.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use callring::admin::api::Verdict;
use callring::tools::phone::AckRule;
use callring_proto::sip::Method;
use cluster_tests::namespace::{isolated, release_machine};
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{new_phone, wait_until};

/// The time until a call without an ACK is cleared: 64*T1, and the same again if another node takes
/// it over and first probes the endpoint.
const UNACKED_TIMEOUT: Duration = Duration::from_secs(2 * 32 + 30);
/// A scanner that runs for longer than this is killed.
const SCAN: Duration = Duration::from_secs(60);

/// Starts two nodes that replicate each other's calls.
pub(super) fn two() -> TestCluster {
    TestCluster::start(NodeSpec::lan(2).times(2))
}

/// Checks that a call via each node succeeds, that the status is OK and that no call remains.
pub(super) fn assert_calls_work(cluster: &TestCluster) {
    for at in 0..2 {
        let phone = new_phone();
        let call = cluster.call(&phone, at, AckRule::Same);
        let response = cluster.request(&phone, call, Method::Bye, 1 - at);
        assert_eq!(response.status, 200);
        let status = cluster.admin(at).status().expect("a status");
        assert_eq!(status.verdict, Verdict::Ok, "{:?}", status.advice);
    }
    release_machine();
    cluster.wait_idle(UNACKED_TIMEOUT);
}

fn scan(program: &str, arguments: &str, dir: &Path) -> Child {
    Command::new(program)
        .args(arguments.split(' '))
        // The scanner stores its results in the home directory.
        .env("HOME", dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{program}: {error}; cluster-tests/setup.sh installs it"))
}

/// Waits for the scanner and returns its output. It must exit with success, which sipsak does only
/// after a 200.
fn output_of(mut child: Child) -> String {
    let ended = wait_until(SCAN, || child.try_wait().expect("a child process"));
    if ended.is_none() {
        let _ = child.kill();
    }
    let output = child.wait_with_output().expect("a child process");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(output.status.success(), "{}: {text}", output.status);
    text
}

#[test]
fn calls_work_after_scans() {
    isolated(|| {
        let cluster = two();
        let sip = cluster.sip(0);
        let (dir, port) = (cluster.dir(), sip.port());
        let ping = format!("-H 127.0.0.1 -s sip:ivr@{sip}");
        output_of(scan("sipsak", &ping, dir));
        let at = format!("127.0.0.1 -p {port}");
        let devices = ["OPTIONS", "INVITE", "REGISTER"];
        let devices = devices.map(|how| scan("svmap", &format!("{at} -m {how}"), dir));
        let extensions = ["INVITE --force", "REGISTER"];
        let extensions = extensions.map(|how| format!("{at} -e 100-150 -m {how}"));
        let extensions = extensions.map(|how| scan("svwar", &how, dir));
        for device in devices {
            let output = output_of(device);
            assert!(output.contains(&sip.to_string()), "{output}");
        }
        for extension in extensions {
            output_of(extension);
        }
        // Runs last, because it needs the same local port as the other scanners.
        output_of(scan("svcrash", &format!("-d {at}"), dir));
        assert_calls_work(&cluster);
        cluster.finish();
    });
}

//! Tests the call that `callring preflight` sets up on each rtpengine.

use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use cluster_tests::binary;
use cluster_tests::test_cluster::TestCluster;

/// Runs the checks with this `[[media]]` table. Returns the finding about it in lower case, and
/// whether the command succeeded.
fn preflight(cluster: &TestCluster, table: &str) -> (String, bool) {
    let file = cluster.dir().join("preflight.toml");
    std::fs::write(&file, table).unwrap();
    let mut command = Command::new(binary::callring());
    command.args(["preflight", "--sip", "udp://127.0.0.1:0", "--config"]);
    let output = command.arg(file).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).to_lowercase();
    let finding = text.lines().find(|line| line.contains(" media"));
    let finding = finding.unwrap_or_else(|| panic!("{output:?}"));
    (finding.to_owned(), output.status.success())
}

#[test]
fn test_call_succeeds_and_is_deleted() {
    let cluster = TestCluster::start([]);
    let engine = cluster.start_engine();
    let (finding, _) = preflight(&cluster, &engine.table());
    assert!(finding.contains("served a test call"), "{finding}");
    assert_eq!(engine.calls().unwrap(), 0);
}

#[test]
fn full_engine_and_missing_dtmf_reports_are_warnings() {
    let cluster = TestCluster::start([]);
    let full = cluster.start_engine_with(&["--max-sessions=0"]);
    let (finding, _) = preflight(&cluster, &full.table());
    assert!(finding.starts_with("warn"), "{finding}");
    assert!(finding.contains("rejects new calls"), "{finding}");

    // The reports of the first engine never arrive on the connection to the other.
    let engine = cluster.start_engine();
    let (ng, ng_tcp) = (engine.address, full.address);
    let table = format!("[[media]]\nng = '{ng}'\nng_tcp = '{ng_tcp}'");
    let (finding, _) = preflight(&cluster, &table);
    assert!(finding.contains("does not report dtmf"), "{finding}");
    assert_eq!(engine.calls().unwrap(), 0);
}

#[test]
fn engine_without_a_recording_directory_can_record() {
    let cluster = TestCluster::start([]);
    let engine = cluster.start_engine();
    let app = "[app]\nkind = 'm'\n[app.m]\nurl = 'http://127.0.0.1:9/'\n\
               recordings = 'http://127.0.0.1:9/'\n";
    let (finding, _) = preflight(&cluster, &format!("{app}{}", engine.table()));
    assert!(finding.contains("served a test call"), "{finding}");
    assert_eq!(engine.calls().unwrap(), 0);
}

#[test]
fn engine_that_rejects_commands_is_a_failure() {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let [ng, ng_tcp] =
        [socket.local_addr(), listener.local_addr()].map(|address| address.unwrap().port());
    std::thread::spawn(move || {
        let mut request = [0; 4_096];
        while let Ok((_, from)) = socket.recv_from(&mut request) {
            let cookie = request.split(|byte| *byte == b' ').next().unwrap();
            let response = [cookie, b" d6:result5:error12:error-reason6:brokene"].concat();
            socket.send_to(&response, from).unwrap();
        }
    });
    let table = format!("[[media]]\nng = 'localhost:{ng}'\nng_tcp = 'localhost:{ng_tcp}'");
    let (finding, has_passed) = preflight(&TestCluster::start([]), &table);
    let expected = format!("localhost:{ng}: a test call failed");
    assert!(finding.contains(&expected), "{finding}");
    assert!(finding.contains("broken") && !has_passed, "{finding}");
}

//! Tests a trunk that the node reaches over an outbound TCP connection.

use std::path::Path;

use cluster_tests::ports;
use cluster_tests::sipp::{ScenarioPair, between_over};
use cluster_tests::test_cluster::start_standalone;

/// SIPp accepts the calls on one connection and fails a call on any unexpected message, including a
/// retransmission.
#[test]
fn tcp_trunk_receives_invite_and_bye() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("trunk-tcp");
    std::fs::create_dir_all(&dir).expect("a directory");
    let callee = ports::free();
    let extra_config = format!(
        "[[sip.listener]]\nlisten = \"tcp://127.0.0.1:0\"\n[app]\nkind = \"b2bua\"\n\
         [[route]]\nto = [\"sip:bob@{callee};transport=tcp\"]\n"
    );
    let node = start_standalone(&dir, &extra_config);
    let ends = [node.ready().sip[0], callee];
    between_over(ScenarioPair::BuiltIn, ends, 50, &dir, "t1").unwrap();
}

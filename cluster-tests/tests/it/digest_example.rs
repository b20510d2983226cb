//! Calls `examples/digest.rs` with SIPp.

use std::path::Path;
use std::process::Command;

use crate::harness::examples::start;

/// SIPp calls with the right and a wrong password, which checks the digest computation with rsip's
/// types against another implementation.
#[test]
fn digest_example_accepts_only_the_right_password() {
    let (_guarded, guarded) = start("digest", &["open sesame"]);
    let scenario = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/password.xml");
    let is_accepted = |password: &str| {
        let mut sipp = Command::new("sipp");
        sipp.arg(guarded.to_string()).arg("-sf").arg(&scenario);
        sipp.args(["-m", "1", "-i", "127.0.0.1", "-timeout", "20", "-nostdin"]);
        sipp.args(["-au", "joe.doe", "-ap", password]);
        let output = sipp.output().expect("SIPp is installed");
        output.status.success()
    };
    assert!(is_accepted("open sesame"));
    assert!(!is_accepted("open barley"));
}

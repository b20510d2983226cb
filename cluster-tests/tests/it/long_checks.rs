//! The long checks that need a build of their own: the fuzzer and the sets of features.

use cluster_tests::binary::build_command;

fn run(script: &str, arguments: &[&str]) {
    let mut command = build_command(format!("{}/../{script}", env!("CARGO_MANIFEST_DIR")));
    let status = command.args(arguments).status().expect(script);
    assert!(status.success(), "{script} {} failed", arguments.join(" "));
}

mod fuzz {
    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn no_input_crashes_a_fuzz_target() {
        super::run("proto/fuzz/run", &["20"]);
    }
}

mod features {
    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn each_feature_builds_alone_without_a_warning() {
        super::run(".ci/check-features", &["rsip", "redis", "server"]);
    }
}

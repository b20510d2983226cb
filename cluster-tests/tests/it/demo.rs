//! Tests of `callring rehearse`, and of the demos with audio.

use std::process::Command;

use callring::tools::cluster::TempDir;
use cluster_tests::binary;
use cluster_tests::util::{lock_machine, print_note};

const SURVIVED: &str =
    "passed: every call survived the failure of its application, its node, its media engine";

fn run_live_rehearsal(args: &[&str], code: i32, result: &str) -> String {
    let output = Command::new(binary::callring())
        .args(["rehearse", "--live", "sip:b@example.com"])
        .args(["--calls", "1", "--settle", "1"])
        .args(args)
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    print_note(&format!("\n{text}"));
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(text.contains(result), "{text}");
    text
}

fn run_demo(args: &[&str], result: &str) -> String {
    let _lock = lock_machine();
    crate::harness::demo::run_demo(args, result)
}

mod rtpengine {
    use super::*;

    #[test]
    fn agent_demo_gets_its_echo_after_each_kill() {
        run_demo(&["demo", "--agent"], "its node, its media engine");
    }

    #[test]
    fn audio_demo_writes_received_audio() {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("received.wav");
        run_demo(
            &["demo", "--app", "--wav", file.to_str().unwrap()],
            SURVIVED,
        );
        // Estimate the pitch from zero crossings per 100 ms, independently of the demo's own
        // detector.
        let wav = std::fs::read(file).unwrap();
        let signs: Vec<bool> = wav[44..].chunks(2).map(|sample| sample[1] < 128).collect();
        let mut pitches = signs
            .chunks(800)
            .map(|part| part.windows(2).filter(|two| two[0] != two[1]).count() * 5);
        for hz in [400, 500, 600, 800] {
            assert!(pitches.any(|pitch| pitch.abs_diff(hz) <= 10), "{hz} Hz");
        }
    }

    #[test]
    fn rehearsal_starts_its_own_cluster() {
        let text = run_demo(&["rehearse"], SURVIVED);
        assert_eq!(text.matches("caller 3 received").count(), 4);
    }

    #[test]
    fn live_rehearsal_needs_confirmation_and_runs_kill_commands() {
        let (cluster, engines, _callee) = crate::media_relay::start_relay_cluster(3);
        let mark = cluster.dir().join("mark");
        let app = format!("touch {}", mark.display());
        let pid = cluster.node(0).pid();
        let node = format!("test $NODE = 127.0.0.1 && kill -9 {pid}");
        let cases = engines.iter().map(|engine| {
            format!(
                "{}) kill -9 {};; ",
                engine.address.ip(),
                engine.process.pid()
            )
        });
        let engine = format!(
            "case $ENGINE in {}*) false;; esac",
            cases.collect::<String>()
        );
        let [first, second] = [0, 1].map(|at| cluster.sip(at).to_string());
        let mut args = vec!["--kill-app", &app, "--kill-node", &node];
        args.extend(["--kill-engine", &engine, "--via", &first, "--via", &second]);
        run_live_rehearsal(&args, 1, "add --yes");
        assert!(!mark.exists());
        run_live_rehearsal(&[&args[..], &["--yes"]].concat(), 0, SURVIVED);
        assert!(mark.exists() && !cluster.node(0).is_running());
    }

    #[test]
    fn a_live_rehearsal_stops_at_the_first_failure() {
        let (cluster, engines, _callee) = crate::media_relay::start_relay_cluster(1);
        let via = cluster.sip(0).to_string();
        let only = format!("kill -9 {}", engines[0].process.pid());
        let mut args = vec!["--yes", "--patience", "6", "--via", &via];
        args.extend(["--kill-node", &only, "--kill-engine", "false"]);
        let text = run_live_rehearsal(&args, 1, "failed after the node was killed");
        assert!(text.contains("FAILED: no audio") && text.contains("1 of 1 calls ended"));
        let text = run_live_rehearsal(&args, 1, "failed before anything was killed");
        assert!(text.contains("rejected with 503"));
    }
}

//! Runs a demo to its end.

use std::sync::Mutex;

use callring::tools::cluster::TempDir;

/// Runs `callring` with `args`, checks that it prints `result` and leaves no process or directory
/// behind, and returns its output.
pub(crate) fn run_demo(args: &[&str], result: &str) -> String {
    // Each demo starts a cluster, so they run one at a time.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();

    let dir = TempDir::new().unwrap();
    let temp = dir.path();
    let output = super::callring(args)
        .env("TMPDIR", temp)
        .output()
        .expect("the demo runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{errors}");
    assert!(text.contains(result), "{text}{errors}");

    let left: Vec<_> = std::fs::read_dir(temp).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
    // Every node's command line names a configuration file in that directory.
    let place = temp.display().to_string();
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let commands =
        processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let left: Vec<_> = commands
        .map(|command| String::from_utf8_lossy(&command).replace('\0', " "))
        .filter(|command| command.contains(&place))
        .collect();
    assert!(left.is_empty(), "{left:?}");
    text
}

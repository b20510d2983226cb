//! Tests that the runtime notices an address that is added to or removed from its host.

use std::process::Command;
use std::time::Duration;

use callring_runtime::connections::{AddressWatcher, is_unassigned};
use cluster_tests::namespace::isolated;
use tokio::time::timeout;

#[test]
fn kernel_reports_address_changes() {
    isolated(add_and_remove_address);
}

#[tokio::main(flavor = "current_thread")]
async fn add_and_remove_address() {
    let addresses = AddressWatcher::default();
    let mut changes = addresses.changes();
    tokio::spawn(async move { addresses.listen().await });
    tokio::task::yield_now().await;

    for (verb, is_removed) in [("add", false), ("del", true), ("add", false)] {
        let mut ip = Command::new("ip");
        ip.args(["address", verb, "192.0.2.1/32", "dev", "lo"]);
        assert!(ip.status().expect("ip runs").success());

        let changed = changes.wait(Duration::from_hours(1));
        timeout(Duration::from_mins(1), changed).await.expect(verb);
        assert_eq!(is_unassigned([192, 0, 2, 1].into()), is_removed);
    }
}

//! Tests that a revocation closes links, reaches later joiners, survives a restart of all nodes and
//! lets the node return with a new certificate. Each node has its own directory.

use std::time::SystemTime;

use super::*;
use crate::node::RevokeError;
use crate::pki::{self, Identity};

async fn join(identity: &Identity, dir: &std::path::Path, seed: Option<&Node>) -> Node {
    std::fs::create_dir_all(dir).unwrap();
    let mut cluster =
        ClusterConfig::new(LOOPBACK.into(), identity.clone().keeping_in(dir).unwrap());
    cluster
        .seeds
        .extend(seed.map(|seed| seed.cluster_addr().unwrap().to_string()));
    start(NodeConfig {
        cluster: Some(cluster),
        ..config(&identity.name)
    })
    .await
    .0
}

async fn assert_revoked(node: &Node) {
    let why = timeout(Duration::from_secs(20), node.failed()).await;
    assert!(why.expect("the node fails").to_string().contains("revoked"));
    eventually(|| node.fabric_stats().links.is_empty()).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stolen_key_is_revoked_permanently() {
    let dir = std::env::temp_dir().join(format!("callring-revoked-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    let now = SystemTime::now();
    pki::init(&dir, "lab", now).unwrap();
    let issue = |name| {
        pki::issue(&dir, name, &[], now).unwrap();
        pki::load(&dir, name, now).unwrap()
    };
    let [of_a, of_b, stolen, of_late] = ["a", "b", "c", "late"].map(issue);
    let a = join(&of_a, &dir.join("a"), None).await;
    let b = join(&of_b, &dir.join("b"), Some(&a)).await;
    let c = join(&stolen, &dir.join("c"), Some(&a)).await;
    let whole = |node: &Node| node.fabric_stats().links.len() == 2 && live(&node.view()) == 3;
    eventually(|| [&a, &b, &c].into_iter().all(whole)).await;

    let line = pki::revoke(&dir, "c", now).unwrap();
    assert_eq!(
        a.revoke(&line.replacen('c', "b", 1)).await,
        Err(RevokeError::Unsigned)
    );
    assert_eq!(c.revoke(&line).await, Err(RevokeError::Own));
    assert_eq!(a.revoke(&line).await.unwrap().kept, ["a", "b"]);
    assert_revoked(&c).await;
    assert_eq!(b.revoked(), ["c"]);
    b.set_draining(true).await;
    eventually(|| a.view().node(NodeId::of("b")).unwrap().meta.draining).await;

    let late = join(&of_late, &dir.join("late"), Some(&b)).await;
    let file = dir.join("late").join(pki::REVOKED);
    eventually(|| std::fs::read_to_string(&file).is_ok_and(|text| text.contains(&line))).await;
    tokio::join!(a.shutdown(), b.shutdown(), late.shutdown());

    let late = join(&of_late, &dir.join("late"), None).await;
    assert_revoked(&join(&stolen, &dir.join("thief"), Some(&late)).await).await;
    assert_eq!(late.fabric_stats().totals.links_up, 0);
    let c = join(&issue("c"), &dir.join("c"), Some(&late)).await;
    eventually(|| live(&late.view()) == 2).await;
    tokio::join!(c.shutdown(), late.shutdown());
    std::fs::remove_dir_all(&dir).unwrap();
}

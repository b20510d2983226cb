//! A link benchmark, run manually.

use super::*;

/// Measures the replication stream's throughput and latency: `cargo test --release -p callring
/// --lib speed -- --ignored --nocapture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "manual: a measurement"]
async fn speed_of_a_lane() {
    let (a, mut b, to_b, _to_a, session) = linked().await;
    let record = Record {
        state: Bytes::from(vec![1; 600]),
        ..record()
    };
    let batch = Batch {
        session,
        stamp: 0,
        first: 0,
        records: vec![record],
    };
    let address = Address {
        from_shard: 0,
        to_shard: 0,
    };
    let frame = wire::encode(address, &Frame::Batch(batch));
    let clock = Clock::start();
    let (rounds, burst) = (200_u64, 1_000_u64);
    for _ in 0..rounds {
        for _ in 0..burst {
            to_b.send_replication(frame.clone());
        }
        for _ in 0..burst {
            b.next(0).await;
        }
    }
    let took = clock
        .now()
        .since(callring_proto::base::time::Instant::START);
    let rate = (rounds * burst) as f64 / took.as_secs_f64();
    tracing::warn!(rate, "lane frames of 700 bytes per second");
    let single = Clock::start();
    for _ in 0..2_000 {
        to_b.send_replication(frame.clone());
        b.next(0).await;
    }
    let took = single
        .now()
        .since(callring_proto::base::time::Instant::START)
        / 2_000;
    tracing::warn!(?took, "one lane frame, one way");
    a.fabric.close().await;
}

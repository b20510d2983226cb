//! Reads and writes the shared records that hold the agents' logins (QUEUES.md Q6).

use callring_app::SharedVersion;
use callring_app::shared_record::{Change, Precondition};
use callring_base::time::{Instant, millis};
use callring_queues::{BUCKET_LIFETIME, BUCKETS, BucketValue, BucketWrite};

use crate::shard::context::ShardContext;
use crate::shard::shared_record;

fn name(bucket: u8) -> String {
    format!("\0queues/{bucket}")
}

/// Passes the committed values of the buckets that this shard owns to the reporter.
pub(super) fn report(cx: &mut ShardContext, now: Instant) {
    for bucket in 0..BUCKETS {
        let key = shared_record::key_of(cx, &name(bucket));
        let owned = cx.cluster.owned(key);
        let record = shared_record::owned_record(cx, key, now).zip(owned.epoch());
        let value = record.map(|(record, epoch)| BucketValue {
            epoch,
            version: record.version.map(|SharedVersion(version)| version),
            bytes: record.value.unwrap_or_default(),
        });

        let queues = &mut cx.queues;
        let earlier = queues.uncommitted_buckets.remove(&bucket);
        let Some(latest) = owned
            .version()
            .zip(value.clone())
            .filter(|_| !owned.is_committed())
        else {
            queues.core.reporter.set_bucket(bucket, value, now);
            continue;
        };

        // Each repeated write adds a version, so the report does not wait for the latest one.
        let awaited = match earlier.filter(|(_, value)| value.epoch == latest.1.epoch) {
            Some((version, value)) if owned.has_committed(version) => {
                queues.core.reporter.set_bucket(bucket, Some(value), now);
                latest
            }
            Some(earlier) => earlier,
            None => latest,
        };
        queues.uncommitted_buckets.insert(bucket, awaited);
    }
    cx.queues.has_bucket_changed = !cx.queues.uncommitted_buckets.is_empty();
}

pub(super) fn write(cx: &mut ShardContext, write: BucketWrite, now: Instant) {
    let change = Change {
        only: Precondition::At(write.version.map(SharedVersion)),
        value: Some(write.bytes),
        lasts_ms: millis(BUCKET_LIFETIME),
    };
    shared_record::send_change(cx, &name(write.bucket), change, now);
}

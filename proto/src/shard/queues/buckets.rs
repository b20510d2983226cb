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
    cx.queues.has_bucket_changed = false;
    for bucket in 0..BUCKETS {
        let key = shared_record::key_of(cx, &name(bucket));
        let owned = cx.cluster.owned(key);
        if owned.is_active() && !owned.is_committed() {
            cx.queues.has_bucket_changed = true;
            continue;
        }

        let record = shared_record::owned_record(cx, key, now).zip(owned.epoch());
        let value = record.map(|(record, epoch)| BucketValue {
            epoch,
            version: record.version.map(|SharedVersion(version)| version),
            bytes: record.value.unwrap_or_default(),
        });
        cx.queues.core.reporter.set_bucket(bucket, value);
    }
}

pub(super) fn write(cx: &mut ShardContext, write: BucketWrite, now: Instant) {
    let change = Change {
        only: Precondition::At(write.version.map(SharedVersion)),
        value: Some(write.bytes),
        lasts_ms: millis(BUCKET_LIFETIME),
    };
    shared_record::send_change(cx, &name(write.bucket), change, now);
}

//! Removes expired *named records* (`is_name`), such as a user's registrations (NAMES.md N7). A
//! periodic scan finds them, because it is harmless if they stay a minute longer.

use super::MaintenanceHandler;
use super::ring_cursor::RingCursor;
use crate::context::ClusterTimer;
use crate::owner::OwnedCall;
use callring_base::time::{Duration, Instant};

/// The interval between the rounds of a scan. `SCAN_INTERVAL` separates scans.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of records checked per round.
const RECORDS_PER_ROUND: usize = 1_024;

/// The progress of the expiry scan.
#[derive(Debug, Default)]
pub(super) struct ExpiryScan {
    cursor: RingCursor,
    /// The current scan has found a named record.
    found_any: bool,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Checks a bounded number of owned named records for expiry.
    pub(crate) fn expire_some(&mut self, now: Instant) {
        let scan = &mut self.jobs.expiry;
        scan.cursor.resume();
        let is_named = |owned: &OwnedCall<HeldOutput>| owned.record().key.is_name();
        scan.cursor
            .scan_owned(self.records, RECORDS_PER_ROUND, is_named);
        scan.found_any |= scan.cursor.found() > 0;

        for _ in 0..RECORDS_PER_ROUND {
            let Some(key) = self.jobs.expiry.cursor.pop() else {
                break;
            };
            self.owner().expire(key, now);
        }

        let scan = &mut self.jobs.expiry;
        if !scan.cursor.is_over() {
            self.cx
                .timers
                .set_unless_pending(now + ROUND_INTERVAL, ClusterTimer::Expire);
        } else if std::mem::take(&mut scan.found_any) {
            // Without named records the scans stop, until this member becomes the owner of one.
            self.cx
                .timers
                .set_unless_pending(now + SCAN_INTERVAL, ClusterTimer::Expire);
        }
    }
}

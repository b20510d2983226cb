//! Measures the memory available for new calls, from `/proc` and the process's cgroup. Without
//! `/proc`, nothing is measured and no call is rejected for lack of memory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use callring_proto::base::time::Instant;

/// The minimum time between measurements.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Compares the resident set size with the memory budget. Each shard has its own.
#[derive(Debug)]
pub(crate) struct MemoryMonitor {
    /// `/proc/self/status`, kept open so that it is readable when file descriptors run out.
    status: Option<File>,
    /// The resident bytes above which new calls are rejected. The rest of the budget is for
    /// existing calls.
    threshold: u64,
    next_sample: Instant,
}

impl MemoryMonitor {
    /// Uses the given budget in MiB, or the default budget.
    pub(crate) fn new(budget_mb: Option<u32>) -> Self {
        let budget = budget_mb.map_or_else(default_budget, |mb| u64::from(mb) << 20);
        Self {
            status: File::open("/proc/self/status").ok(),
            threshold: budget / 10 * 9,
            next_sample: Instant::START,
        }
    }

    /// Returns the bytes left below the threshold, or `None` if no sample is due or available.
    pub(crate) fn sample_headroom(&mut self, now: Instant) -> Option<u64> {
        if now < self.next_sample {
            return None;
        }
        self.next_sample = now + SAMPLE_INTERVAL;

        let mut text = [0; 4_096];
        let length = self.status.as_ref()?.read_at(&mut text, 0).ok()?;
        let resident = bytes_of(&String::from_utf8_lossy(text.get(..length)?), "VmRSS:")?;
        Some(self.threshold.saturating_sub(resident))
    }
}

/// Returns the value of the field `name` in a file of `/proc`, converted from KiB to bytes.
fn bytes_of(text: &str, name: &str) -> Option<u64> {
    let (_, rest) = text.split_once(name)?;
    rest.split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()?
        .checked_mul(1_024)
}

/// Four fifths of the available memory, in bytes.
pub fn default_budget() -> u64 {
    memory_limit_bytes() / 5 * 4
}

/// The machine's memory or the tightest enclosing cgroup limit, whichever is smaller.
fn memory_limit_bytes() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let machine = bytes_of(&read("/proc/meminfo".as_ref()), "MemTotal:");

    let groups = read("/proc/self/cgroup".as_ref());
    // The line `0::/PATH` names the group under cgroup v2. The last file below is that of v1.
    let own_group = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let root = Path::new("/sys/fs/cgroup");
    let group_limits = Path::new(own_group.unwrap_or_default())
        .ancestors()
        .map(|group| root.join(group).join("memory.max"))
        .chain([root.join("memory/memory.limit_in_bytes")])
        .filter_map(|file| read(&file).trim().parse().ok());

    group_limits.chain(machine).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_excludes_resident_memory() {
        let headroom = |budget| {
            MemoryMonitor::new(budget)
                .sample_headroom(Instant::START)
                .expect("Linux")
        };
        assert_eq!(headroom(Some(1)), 0);
        assert!((1..900 << 30).contains(&headroom(Some(1_000 << 10))));
        assert!((1..memory_limit_bytes()).contains(&headroom(None)));
    }
}

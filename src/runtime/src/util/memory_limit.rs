//! Measures the memory available for new calls, from `/proc` and the process's cgroup. Without
//! `/proc`, nothing is measured and no call is rejected for lack of memory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::app::Apps;
use callring_proto::base::time::Instant;

use super::locked;

/// The minimum time between measurements.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Measures the resident set size for all shards of a node.
#[derive(Debug)]
pub(crate) struct ResidentSize {
    /// `/proc/self/status`, kept open so that it is readable when file descriptors run out.
    status: Option<File>,
    /// The latest measurement in bytes, and its time.
    latest: Mutex<Option<(u64, Instant)>>,
}

impl ResidentSize {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            status: File::open("/proc/self/status").ok(),
            latest: Mutex::new(None),
        })
    }

    /// Returns a recent measurement and its time.
    fn sample(&self, now: Instant) -> Option<(u64, Instant)> {
        let mut latest = locked(&self.latest);
        if latest.is_none_or(|(_, at)| now.since(at) >= SAMPLE_INTERVAL) {
            *latest = Some((self.measure()?, now));
        }
        *latest
    }

    fn measure(&self) -> Option<u64> {
        let mut text = [0; 4_096];
        let length = self.status.as_ref()?.read_at(&mut text, 0).ok()?;
        bytes_of(&String::from_utf8_lossy(text.get(..length)?), "VmRSS:")
    }
}

/// Compares the resident set size with the memory budget. Each shard has its own.
#[derive(Debug)]
pub(crate) struct MemoryMonitor {
    resident: Arc<ResidentSize>,
    /// The resident bytes above which new calls are rejected.
    threshold: u64,
    next_sample: Instant,
}

impl MemoryMonitor {
    pub(crate) fn new(resident: Arc<ResidentSize>, apps: &Apps) -> Self {
        let budget_mb = apps.configured_quotas().and_then(|quotas| quotas.memory_mb);
        Self::with_budget(resident, budget_mb)
    }

    /// Uses the given budget in MiB, or the default budget.
    fn with_budget(resident: Arc<ResidentSize>, budget_mb: Option<u32>) -> Self {
        let budget = budget_mb.map_or_else(default_budget, |mb| u64::from(mb) << 20);
        Self {
            resident,
            // The rest of the budget is for existing calls.
            threshold: budget / 10 * 9,
            next_sample: Instant::START,
        }
    }

    /// Takes the budget from reloaded applications.
    pub(crate) fn reload(&mut self, apps: &Apps) {
        *self = Self::new(self.resident.clone(), apps);
    }

    /// Returns the bytes left below the threshold, or `None` if no sample is due or available.
    pub(crate) fn sample_headroom(&mut self, now: Instant) -> Option<u64> {
        if now < self.next_sample {
            return None;
        }

        let sample = self.resident.sample(now);
        self.next_sample = sample.map_or(now, |(_, at)| at) + SAMPLE_INTERVAL;
        sample.map(|(resident, _)| self.threshold.saturating_sub(resident))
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
            MemoryMonitor::with_budget(ResidentSize::new(), budget)
                .sample_headroom(Instant::START)
                .expect("Linux")
        };
        assert_eq!(headroom(Some(1)), 0);
        assert!((1..900 << 30).contains(&headroom(Some(1_000 << 10))));
        assert!((1..memory_limit_bytes()).contains(&headroom(None)));
    }

    #[test]
    fn shards_share_a_measurement_until_the_next_is_due() {
        let resident = ResidentSize::new();
        let measured_at = |after| resident.sample(Instant::START + after).expect("Linux").1;
        assert_eq!(measured_at(Duration::ZERO), Instant::START);
        assert_eq!(measured_at(SAMPLE_INTERVAL / 2), Instant::START);
        assert_eq!(
            measured_at(SAMPLE_INTERVAL),
            Instant::START + SAMPLE_INTERVAL
        );
    }
}

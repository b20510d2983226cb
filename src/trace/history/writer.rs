//! The thread of the history. It groups the queued entries by call, and writes them in batches.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use callring_proto::base::ids::CallId;
use callring_proto::base::time::micros;
use callring_runtime::util::locked;

use super::database::Bucket;
use super::part::Part;
use super::store::{Limits, Store};
use super::{HistoryConfig, Request, Shared};
use crate::trace::entry::{Entry, EntryKind, now_us};
use crate::trace::search::CallSearch;

const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The entries of a call that continues are written after this time, so that they share a part.
const GROUPING_TIME: Duration = Duration::from_secs(5);
/// The interval at which old calls are deleted, and a file that has failed is opened again.
const MAINTENANCE_INTERVAL: Duration = Duration::from_mins(1);
/// Rejected requests get one part in this many of the size limit.
const REQUESTS_SHARE: u64 = 16;
const REQUESTS_MEMORY_BYTES: u64 = 1 << 20;
/// The thread yields to those that serve calls.
const NICENESS: i32 = 5;

pub(super) struct Writer {
    config: HistoryConfig,
    calls: Store,
    /// Rejected requests have their own database, so that a flood of them evicts no call.
    requests: Store,
    /// The unwritten entries of the calls that have not ended, with the time of the first.
    open: HashMap<CallId, (Instant, Part)>,
    shared: Arc<Shared>,
}

impl Writer {
    /// Serves the requests until their sender is dropped.
    pub(super) fn run(config: HistoryConfig, shared: Arc<Shared>, requests: &Receiver<Request>) {
        // On Linux, this affects only the calling thread. A failure leaves the normal priority.
        let _ = rustix::process::nice(NICENESS);

        let mut writer = Self::new(config, shared);
        writer.maintain();
        let mut write_at = None;
        let mut maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
        loop {
            let deadline = write_at.unwrap_or(maintain_at);
            match requests.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Request::Run(run)) => run(&mut writer),
                Ok(Request::Wake) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return writer.write(Duration::ZERO),
            }

            let now = Instant::now();
            if write_at.take_if(|at| *at <= now).is_some() {
                writer.write(GROUPING_TIME);
            }
            if maintain_at <= now {
                maintain_at = now + MAINTENANCE_INTERVAL;
                writer.maintain();
            }
            if !writer.open.is_empty() || !locked(&writer.shared.queue).is_empty() {
                write_at.get_or_insert(now + WRITE_INTERVAL);
            }
        }
    }

    fn new(config: HistoryConfig, shared: Arc<Shared>) -> Self {
        let open = |name| Store::open(config.directory.as_ref().map(|path| path.join(name)));
        Self {
            calls: open("calls.sqlite"),
            requests: open("requests.sqlite"),
            config,
            shared,
            open: HashMap::new(),
        }
    }

    pub(super) fn configure(&mut self, config: HistoryConfig) {
        if config == self.config {
            return;
        }

        if config.directory == self.config.directory {
            self.config = config;
        } else {
            self.write(Duration::ZERO);
            *self = Self::new(config, self.shared.clone());
        }
        self.maintain();
    }

    fn maintain(&mut self) {
        let before_us = now_us().saturating_sub(micros(self.config.kept_for));
        for store in [&mut self.calls, &mut self.requests] {
            store.retry_file();
            if let Err(error) = store.expire(before_us) {
                tracing::warn!(error, "cannot delete old calls from the call history");
            }
        }
        self.enforce_size_limits();
    }

    /// Also publishes the size and the problem of the history.
    fn enforce_size_limits(&mut self) {
        let of_requests = Limits {
            file_bytes: self.config.file_bytes / REQUESTS_SHARE,
            memory_bytes: REQUESTS_MEMORY_BYTES,
        };
        let of_calls = Limits {
            file_bytes: self.config.file_bytes - of_requests.file_bytes,
            memory_bytes: self.config.memory_bytes,
        };

        let mut size_error = None;
        match (self.calls.fit(of_calls), self.requests.fit(of_requests)) {
            (Ok(calls), Ok(requests)) => self.shared.bytes.store(calls + requests, Relaxed),
            (Err(error), _) | (_, Err(error)) => {
                size_error = Some(format!("cannot delete its oldest calls ({error})"));
            }
        }
        let problem = self.calls.problem().or(self.requests.problem());
        *locked(&self.shared.problem) = problem.cloned().or(size_error);
    }

    /// Takes the queued entries. Writes the calls that have ended, and those whose first unwritten
    /// entry has waited for `grouping_time`.
    pub(super) fn write(&mut self, grouping_time: Duration) {
        let queued = std::mem::take(&mut *locked(&self.shared.queue));
        let now = Instant::now();
        let mut of_calls = Vec::new();
        let mut of_requests = Vec::new();
        for entry in queued {
            let EntryKind::End(end) = &entry.what else {
                let new = || (now, Part::for_call_of(&entry));
                let (_, part) = self.open.entry(entry.key).or_insert_with(new);
                part.push(entry);
                continue;
            };

            let parts = match end.method {
                Some(_) => &mut of_requests,
                None => &mut of_calls,
            };
            let earlier = self.open.remove(&entry.key).map(|(_, part)| part);
            let mut part = earlier.unwrap_or_else(|| Part::for_call_of(&entry));
            part.push(entry);
            parts.push(part);
        }

        let due = self
            .open
            .extract_if(|_, (since, _)| now - *since >= grouping_time);
        of_calls.extend(due.map(|(_, (_, part))| part));
        if of_calls.is_empty() && of_requests.is_empty() {
            return;
        }

        for (store, parts) in [
            (&mut self.calls, of_calls),
            (&mut self.requests, of_requests),
        ] {
            if !parts.is_empty() && !store.write(&parts, now_us()) {
                let lost: usize = parts.iter().map(Part::entry_count).sum();
                self.shared.dropped.fetch_add(lost as u64, Relaxed);
            }
        }
        self.enforce_size_limits();
    }

    pub(super) fn search(&mut self, search: &CallSearch) -> Result<Vec<Entry>, String> {
        self.write(GROUPING_TIME);
        let mut ends = self.calls.with(|database| database.search(search))?;
        ends.extend(self.requests.with(|database| database.search(search))?);
        Ok(ends)
    }

    pub(super) fn entries(&mut self, positions: &[u64]) -> Result<Vec<Entry>, String> {
        self.write(GROUPING_TIME);
        let open = self.open.values().map(|(_, part)| part);
        let open = open.filter(|part| positions.contains(&part.position()));

        let mut entries = Vec::from_iter(open.flat_map(Part::latest_first));
        for store in [&mut self.calls, &mut self.requests] {
            entries.extend(store.with(|database| database.entries(positions))?);
        }
        Ok(entries)
    }

    pub(super) fn activity(
        &mut self,
        since_us: u64,
        bucket_us: u64,
    ) -> Result<Vec<Bucket>, String> {
        self.write(GROUPING_TIME);
        self.calls
            .with(|database| database.activity(since_us, bucket_us, now_us()))
    }
}

//! Helpers for all process tests: polling, the machine lock, notes and the demo's user agent.

use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use callring::tools::phone::{Phone, TransactionNo};

/// How long a test waits for an expected event. Longer than any SIP transaction.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// Waits until no other test in this process runs a cluster. A lock poisoned by a failed test
/// counts as released.
pub fn lock_machine() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Polls every 20 ms until the closure returns a value. Returns `None` on timeout.
pub fn wait_until<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let until = Instant::now() + timeout;
    loop {
        if let Some(value) = poll() {
            return Some(value);
        }
        if Instant::now() > until {
            return None;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Polls until `condition` is true. Returns false on timeout.
#[must_use]
pub fn eventually(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    wait_until(timeout, || condition().then_some(())).is_some()
}

/// Prints to stderr, bypassing the test harness's output capture, so that measurements are also
/// visible when a test passes.
pub fn print_note(text: &str) {
    let test = std::thread::current().name().unwrap_or("test").to_owned();
    // A closed stderr cannot be reported anywhere.
    let _ = writeln!(std::io::stderr(), "[{test}] {text}");
}

/// Returns a field of a process's `/proc` status, such as `VmRSS`, in KiB.
#[must_use]
pub fn memory_kib(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let (_, rest) = status.split_once(&format!("\n{field}:"))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Binds a user agent to a free port of 127.0.0.1.
#[must_use]
pub fn new_phone() -> Phone {
    Phone::bind(([127, 0, 0, 1], 0).into()).expect("a port is free")
}

/// Waits for the final response to `request` and returns its status, or `None` on timeout.
#[must_use]
pub fn final_status(phone: &Phone, request: TransactionNo) -> Option<u16> {
    Some(phone.wait_final(request, TIMEOUT)?.status)
}

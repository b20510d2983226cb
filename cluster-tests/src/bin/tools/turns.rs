//! `tools turns [CALLS]`: measures a shard's CPU time per call and its longest event loop iteration
//! while it handles 200,000 calls. `weigh` also reports their memory use.

use std::process::ExitCode;

use callring_sim::weigh::{Usage, thread_cpu_time, weigh};

fn used() -> Usage {
    Usage {
        cpu_time: thread_cpu_time(),
        ..Usage::default()
    }
}

pub(crate) fn main() -> ExitCode {
    let calls = std::env::args().nth(2).and_then(|text| text.parse().ok());
    for (number, label) in weigh(calls.unwrap_or(200_000), used) {
        if label.contains(" the longest") || label.starts_with("us") {
            println!("{number:>10.2} {label}");
        }
    }
    ExitCode::SUCCESS
}

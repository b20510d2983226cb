//! The `callring` binary.
//!
//! Exit codes: 0 for success, 1 for a rejection or failure (with one line on stderr), 2 for a usage
//! error.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    callring::cli::main()
}

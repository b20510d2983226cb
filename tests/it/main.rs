//! Tests of the command line, the configuration and the admin API.

#![allow(clippy::disallowed_methods, reason = "tests may read the environment")]

mod admin;
mod cli;
mod compat;
mod demo;
mod dns;
mod examples;
mod harness;
mod http_tasks;
mod logs;
mod operator;
mod page;
mod prepaid;
mod program;
mod queues;
mod reload;
mod restart;
mod routes;

/// Returns the path of the binary under test.
fn program() -> std::path::PathBuf {
    env!("CARGO_BIN_EXE_callring").into()
}

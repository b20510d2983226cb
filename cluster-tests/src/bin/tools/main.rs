//! The test tools in one binary: `cargo tools COMMAND [ARGUMENT]...`.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command line program"
)]

mod bulk_caller;
mod chaos;
mod faults;
mod floor;
mod registrar_load;
mod room_load;
mod sim;
mod stream_load;
mod swim;
mod turns;

use std::process::{ExitCode, Termination as _};

use cluster_tests::register_load;

/// The server's allocator, so that `turns` measures what a node would.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: tools COMMAND [ARGUMENT]...

  sim     simulate clusters from seeds, or replay a capture file
  swim    simulate membership with up to a thousand nodes
  fire    inject faults into real nodes under call load
  faults  run a fault schedule against real nodes and check what the endpoints observe
  phones  inject faults into real nodes under registration load
  crowd   hold calls as commanded on standard input
  floor   answer calls without state, as a baseline for benchmarks
  streams place calls to a voice agent, be its bot, and measure the round trip
  rooms   fill conference rooms, and measure the delay between participants
  turns   measure the CPU time of a shard without sockets";

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some("crowd") => bulk_caller::main(),
        Some("faults") => faults::main(),
        Some("fire") => chaos::main(),
        Some("floor") => floor::main().report(),
        Some("phones") => registrar_load::main(),
        Some("rooms") => room_load::main().report(),
        Some("sim") => sim::main(),
        Some("streams") => stream_load::main().report(),
        Some("swim") => swim::main(),
        Some("turns") => turns::main(),
        Some(register_load::WORKER) => register_load::run_worker().report(),
        Some("-h" | "--help") => {
            println!("{USAGE}");
            ExitCode::SUCCESS
        }
        Some(other) => {
            eprintln!("tools: unknown command {other:?}\n{USAGE}");
            ExitCode::from(2)
        }
        None => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

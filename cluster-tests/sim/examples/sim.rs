//! `cargo sim` without `--replay`. It builds only the core and the simulator:
//!
//! `cargo run --profile suite -p callring-sim --example sim -- --combined --seeds 100`

fn main() -> std::process::ExitCode {
    let replay = |_: &_, _: &_| Err("only `cargo sim` replays captures".to_owned());
    callring_sim::cli::main(std::env::args().skip(1), replay)
}

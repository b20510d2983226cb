//! `cargo sim`: the command line of `callring_sim::cli`, with the replay of captures.
//!
//! `cargo sim --replay FILE` replays a file from `callring capture`, by default with one seed; `-v`
//! shows each call. The exit code is 0 only if all calls match the capture.

use std::process::ExitCode;

use callring::capture::Capture;
use callring_sim::cli;

pub(crate) fn main() -> ExitCode {
    cli::main(std::env::args().skip(2), replay)
}

fn replay(args: &cli::Args, file: &str) -> Result<ExitCode, String> {
    let capture =
        Capture::read(&std::fs::read_to_string(file).map_err(|reason| reason.to_string())?)?;
    let seeds: Vec<u64> = (args.from..args.from.saturating_add(args.seeds)).collect();
    let all = cli::on_all_cores(&seeds, |seed| {
        cluster_tests::replay::run(&capture, *seed, args.verbose)
    });
    let mut is_same = true;
    for (seed, replayed) in seeds.into_iter().zip(all) {
        let replayed = replayed?;
        for note in replayed.notes.iter().filter(|_| seed == args.from) {
            println!("{note}");
        }
        let calls = replayed.calls.iter();
        for call in calls.filter(|call| args.verbose || call.differs.is_some()) {
            let verdict = call.differs.as_deref().unwrap_or("as captured");
            println!("{}: {verdict}", call.title);
            for line in call.ladder.iter().filter(|_| args.verbose) {
                println!("{line}");
            }
        }
        for error in &replayed.errors {
            println!("error: {error}");
        }
        println!("seed {seed}: {replayed}");
        is_same &= replayed.errors.is_empty() && replayed.differing().count() == 0;
    }
    Ok(ExitCode::from(u8::from(!is_same)))
}

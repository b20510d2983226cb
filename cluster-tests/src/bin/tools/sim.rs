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
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    let capture = Capture::read(&text)?;
    let seeds: Vec<u64> = (args.from..args.from.saturating_add(args.seeds)).collect();
    let all = cli::on_all_cores(&seeds, |seed| {
        cluster_tests::replay::run(&capture, *seed, args.verbose)
    });

    let mut is_same = true;
    for (seed, replayed) in seeds.into_iter().zip(all) {
        let replayed = replayed?;
        if seed == args.from {
            for note in &replayed.notes {
                println!("{note}");
            }
        }

        for call in &replayed.calls {
            if !args.verbose && call.differs.is_none() {
                continue;
            }
            let verdict = call.differs.as_deref().unwrap_or("as captured");
            println!("{}: {verdict}", call.title);
            if args.verbose {
                for line in &call.ladder {
                    println!("{line}");
                }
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

//! `tools phones [EXPERIMENT...]`: runs full-size registrar experiments against real node
//! processes, all of them by default. Prints measurements and a verdict, and exits with 1 on a
//! violation.

use std::error::Error;
use std::num::{NonZeroU32, NonZeroUsize};
use std::process::ExitCode;

use cluster_tests::chaos::Report;
use cluster_tests::chaos::registrar::{self, Size};

const USAGE: &str = "usage: phones [cpu|memory|kills|roll|storm|storm-tls|handshakes-tls]... \
[--phones N] [--rate R] [--kills K] [--rsa BITS] [--binary CALLRING] [--lenient]";

/// An experiment's name, function, full-size number of user agents and full-size rate.
type Experiment = (&'static str, fn(&Size) -> Report, usize, u32);

const ALL: [Experiment; 7] = [
    ("cpu", registrar::cpu, 100_000, 10_000),
    ("memory", registrar::memory, 100_000, 5_000),
    ("kills", registrar::kills, 10_000, 5_000),
    ("roll", registrar::roll, 100_000, 5_000),
    ("storm", registrar::storm, 100_000, 5_000),
    ("storm-tls", registrar::storm, 30_000, 1_500),
    ("handshakes-tls", registrar::handshakes, 20_000, 500),
];

/// Runs the selected experiments and returns whether all passed.
fn run() -> Result<bool, Box<dyn Error>> {
    let mut phones = None;
    let mut rate = None;
    let mut rsa = None;
    let mut binary = None;
    let mut kills = 20;
    let mut strict = true;
    let mut chosen = Vec::new();

    let mut args = std::env::args().skip(2);
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} requires a value"));
        match arg.as_str() {
            "--phones" => phones = Some(value()?.parse::<NonZeroUsize>()?.get()),
            "--rate" => rate = Some(value()?.parse::<NonZeroU32>()?.get()),
            "--kills" => kills = value()?.parse()?,
            "--rsa" => rsa = Some(value()?.parse()?),
            "--binary" => binary = Some(value()?.into()),
            "--lenient" => strict = false,
            name => {
                let known = ALL.into_iter().find(|(candidate, ..)| *candidate == name);
                chosen.push(known.ok_or(format!("unknown argument {name}"))?);
            }
        }
    }

    if chosen.is_empty() {
        chosen = ALL.to_vec();
    }

    let mut passed = true;
    for (name, experiment, full_phones, full_rate) in chosen {
        let size = Size {
            phones: phones.unwrap_or(full_phones),
            tls: name.ends_with("-tls"),
            rsa,
            rate: rate.unwrap_or(full_rate),
            kills,
            strict,
            binary: binary.clone(),
        };

        let report = experiment(&size);
        println!("\n{name}: {size:?}\n{report}");
        passed &= report.violations.is_empty();
    }
    Ok(passed)
}

pub(crate) fn main() -> ExitCode {
    match run() {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            eprintln!("phones: {error}\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

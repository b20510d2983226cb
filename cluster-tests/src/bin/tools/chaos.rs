//! `tools fire`: runs a full-size chaos test against real node processes under call load. Prints
//! measurements and a verdict, and exits with 1 on a violation.
//!
//! Usage: `fire EXPERIMENT [--calls N] [--rate R] [--repeats K] [--fault-s S] [--delay-ms D]
//! [--loss P] [--seed S] [--lenient]`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use cluster_tests::chaos::{self, Options, Report};
use cluster_tests::test_cluster::Impairment;

const USAGE: &str = "usage: fire count|hold|slow|takeover|rolling|partition|join|zones|\
sites|sites-one|siege|soak [--calls N] [--rate R] [--repeats K] [--fault-s S] [--delay-ms D] \
[--loss P] [--seed S] [--lenient]";

type Experiment = fn(&Options) -> Report;

/// Returns the named experiment and its full-size options.
fn full_size(name: &str) -> Option<(Experiment, Options)> {
    // Calls, rate, repetitions and the seconds of the fault.
    let (experiment, [calls, rate, repeats, fault_s]): (Experiment, _) = match name {
        "takeover" | "slow" => (chaos::takeover, [1_000, 200, 5, 60]),
        "zones" => (chaos::zones, [1_000, 200, 1, 60]),
        "count" => (chaos::count, [1_000, 50, 50, 60]),
        "hold" => (chaos::hold, [10_000, 200, 20, 60]),
        "rolling" => (chaos::rolling, [1_000, 200, 1, 60]),
        "join" => (chaos::join, [2_000, 200, 1, 60]),
        "partition" => (chaos::partition, [2_000, 100, 1, 60]),
        "sites" => (chaos::sites, [1_000, 200, 1, 60]),
        "sites-one" => (
            |options| chaos::sites_with("one", options),
            [1_000, 200, 1, 60],
        ),
        "siege" => (chaos::siege, [3_000, 100, 4, 10]),
        "soak" => (chaos::soak, [3_000, 100, 6, 300]),
        _ => return None,
    };

    let options = Options {
        calls,
        rate,
        repeats,
        fault: Duration::from_secs(fault_s.into()),
        impairment: (name == "slow").then(|| Impairment::new(20, 5)),
        seed: 1,
        // The latency targets assume a network without loss.
        strict: name != "slow",
    };
    Some((experiment, options))
}

fn parse() -> Result<(String, Experiment, Options), String> {
    let mut args = std::env::args().skip(2);
    let name = args.next().ok_or("which experiment?")?;
    let (experiment, mut options) =
        full_size(&name).ok_or(format!("no experiment is called {name}"))?;

    while let Some(flag) = args.next() {
        if flag == "--lenient" {
            options.strict = false;
            continue;
        }

        let value = args.next().ok_or(format!("{flag} requires a number"))?;
        let number: u32 = value
            .parse()
            .map_err(|_| format!("{flag}: {value} is no number"))?;
        match flag.as_str() {
            "--calls" => options.calls = number,
            "--rate" => options.rate = number.max(1),
            "--repeats" => options.repeats = number,
            "--fault-s" => options.fault = Duration::from_secs(number.into()),
            "--seed" => options.seed = number.into(),
            "--delay-ms" => {
                options.impairment.get_or_insert_default().delay =
                    Duration::from_millis(number.into());
            }
            "--loss" => {
                options.impairment.get_or_insert_default().loss_per_mille = number.min(100) * 10;
            }
            other => return Err(format!("unknown argument {other}")),
        }
    }
    Ok((name, experiment, options))
}

pub(crate) fn main() -> ExitCode {
    let (name, experiment, options) = match parse() {
        Ok(parsed) => parsed,
        Err(error) => {
            eprintln!("fire: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    let started = Instant::now();
    let report = experiment(&options);
    println!(
        "\n{name}: {options:?}\n{report} ({:.0?})",
        started.elapsed()
    );
    ExitCode::from(u8::from(!report.violations.is_empty()))
}

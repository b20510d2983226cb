//! `tools faults`: runs a random or scripted fault schedule against real nodes, prints what the
//! observer found, and exits with 1 unless the run is clean.

use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use cluster_tests::faults::random::{self, FaultKind, Options};
use cluster_tests::faults::scripted::{self, Schedule};

fn usage() -> String {
    format!(
        "usage: faults [--nodes N | --one-fault] [--seed S] [--seconds T] [--rate R] \
         [--only KIND,... | --no-faults]\n       faults SCHEDULE\n\nkinds: {:?}\nschedules: {}",
        FaultKind::ALL,
        scripted::ALL.map(|(name, _)| name).join(", ")
    )
}

fn number<T: FromStr>(flag: &str, value: &str) -> Result<T, String> {
    value
        .parse()
        .map_err(|_| format!("{flag}: {value} is not a number"))
}

fn kind(name: &str) -> Result<FaultKind, String> {
    FaultKind::ALL
        .into_iter()
        .find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name))
        .ok_or(format!("no kind of fault is called {name}"))
}

fn parse_options(arguments: &[String]) -> Result<Options, String> {
    let mut options = Options::default();
    let mut only: Option<Vec<FaultKind>> = None;
    let mut arguments = arguments.iter();
    while let Some(flag) = arguments.next() {
        let mut value = || arguments.next().ok_or(format!("{flag} requires a value"));
        match flag.as_str() {
            "--nodes" => options.nodes = number(flag, value()?)?,
            "--seed" => options.seed = number(flag, value()?)?,
            "--seconds" => options.duration = Duration::from_secs(number(flag, value()?)?),
            "--rate" => options.rate = number(flag, value()?)?,
            "--only" => only = Some(value()?.split(',').map(kind).collect::<Result<_, _>>()?),
            "--no-faults" => only = Some(Vec::new()),
            "--one-fault" => options.is_one_fault = true,
            other => return Err(format!("unknown argument {other}")),
        }
    }

    if !(2..=9).contains(&options.nodes) || !(0.1..=40.0).contains(&options.rate) {
        return Err("--nodes must be 2 to 9, and --rate 0.1 to 40".into());
    }

    if options.is_one_fault {
        let kinds = FaultKind::ONE_FAULT;
        if options.nodes != 3 || only.iter().flatten().any(|kind| !kinds.contains(kind)) {
            return Err(format!(
                "--one-fault has three nodes and the kinds {kinds:?}"
            ));
        }
        options.kinds = kinds.to_vec();
    }
    if let Some(only) = only {
        options.kinds = only;
    }
    Ok(options)
}

fn schedule(arguments: &[String]) -> Option<Schedule> {
    scripted::ALL
        .into_iter()
        .find(|(name, _)| arguments == [*name])
        .map(|(_, schedule)| schedule)
}

pub(crate) fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let outcome = match (schedule(&arguments), parse_options(&arguments)) {
        (Some(schedule), _) => schedule(),
        (None, Ok(options)) => {
            println!("{options:?}");
            random::run(&options)
        }
        (None, Err(error)) => {
            eprintln!("faults: {error}\n{}", usage());
            return ExitCode::from(2);
        }
    };

    println!("{outcome:#}");
    ExitCode::from(u8::from(!outcome.is_clean()))
}

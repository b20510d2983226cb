//! `tools swim`: simulates SWIM membership and prints a table of its traffic and failure detection
//! times. Exits with 1 if per-node traffic grows by more than half between cluster sizes, or if
//! live members are declared Down at tolerable loss.
//!
//! Usage: `swim [--members N,N] [--loss P,P] [--preset NAME,NAME] [--seed S]`

use std::process::ExitCode;
use std::time::Instant;

use callring_sim::swim::{self, Preset, SwimOutcome, SwimPlan};

struct Args {
    members: Vec<usize>,
    loss: Vec<u32>,
    presets: Vec<Preset>,
    seed: u64,
}

const USAGE: &str = "usage: swim [--members N,N] [--loss P,P] [--preset local,lan,wan] [--seed S]";

/// The factor by which per-node traffic may grow with ten times as many members.
const GROWTH_MAX: f64 = 1.5;
/// Up to this packet loss, no live member may be declared Down.
const SAFE_LOSS_PERCENT: u32 = 5;

fn numbers<T: std::str::FromStr>(flag: &str, arg: Option<String>) -> Result<Vec<T>, String> {
    let arg = arg.ok_or(format!("{flag} requires numbers"))?;
    arg.split(',')
        .map(|word| {
            word.parse()
                .map_err(|_| format!("{flag}: {word} is not a number"))
        })
        .collect()
}

fn parse() -> Result<Args, String> {
    let mut args = Args {
        members: vec![10, 100, 1000],
        loss: vec![0, 5, 20],
        presets: swim::presets().into(),
        seed: 1,
    };

    let mut argv = std::env::args().skip(2);
    while let Some(flag) = argv.next() {
        match flag.as_str() {
            "--members" => args.members = numbers(&flag, argv.next())?,
            "--loss" => args.loss = numbers(&flag, argv.next())?,
            "--seed" => {
                let seeds = numbers(&flag, argv.next())?;
                args.seed = seeds.into_iter().next().unwrap_or(1);
            }
            "--preset" => {
                let arg = argv.next().ok_or("--preset requires names")?;
                let wanted: Vec<&str> = arg.split(',').collect();
                args.presets.retain(|preset| wanted.contains(&preset.name));
            }
            other => return Err(format!("unknown argument {other}")),
        }
    }
    Ok(args)
}

pub(crate) fn main() -> ExitCode {
    let args = match parse() {
        Ok(args) => args,
        Err(error) => {
            eprintln!("swim: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    println!(
        "preset members loss  bytes/s datagrams/s  down after: first median   last  false Down  \
         over  renamed   took"
    );

    let mut violations = Vec::new();
    for preset in &args.presets {
        for &loss_percent in &args.loss {
            let mut before: Option<SwimOutcome> = None;
            for &members in &args.members {
                let plan = plan(members, loss_percent, *preset, args.seed);
                let started = Instant::now();
                let outcome = swim::run(plan);
                println!("{}", row(plan, &outcome, started));
                violations.extend(check(plan, &outcome, before.as_ref()));
                before = Some(outcome);
            }
        }
    }

    println!();
    for members in &args.members {
        let bytes = swim::metadata_bytes_per_second(*members);
        println!("metadata gossip besides, estimated: {members:>5} members {bytes:>9.0} bytes/s");
    }

    for violation in &violations {
        println!("{violation}");
    }
    if violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn plan(members: usize, loss_percent: u32, preset: Preset, seed: u64) -> SwimPlan {
    let many = members > 300;
    SwimPlan {
        members,
        loss_percent,
        preset,
        quiet_periods: if many { 60 } else { 600 },
        crashes: if many { 2 } else { 5 },
        seed,
    }
}

fn row(plan: SwimPlan, outcome: &SwimOutcome, started: Instant) -> String {
    let detection = match outcome.detection {
        Some((first, middle, last)) => format!(
            "{:>5.1} s {:>5.1} s {:>5.1} s",
            first.as_secs_f64(),
            middle.as_secs_f64(),
            last.as_secs_f64()
        ),
        None => "not detected by all".to_owned(),
    };
    let took = format!("{:>4.0} s", started.elapsed().as_secs_f64());
    format!(
        "{:6} {:>7} {:>3}% {:>8.0} {:>11.1}        {detection} {:>11} {:>4.0} s {:>7} {took}",
        plan.preset.name,
        plan.members,
        plan.loss_percent,
        outcome.bytes_per_second,
        outcome.datagrams_per_second,
        outcome.false_downs,
        outcome.quiet.as_secs_f64(),
        outcome.rejoins,
    )
}

/// Returns the violations of one run. Traffic growth is checked only without loss: with loss,
/// suspicions are piggybacked, and their volume grows with the cluster until datagrams are full.
fn check(plan: SwimPlan, outcome: &SwimOutcome, before: Option<&SwimOutcome>) -> Vec<String> {
    let mut violations = Vec::new();
    let run = format!(
        "{} with {} members at {} % loss",
        plan.preset.name, plan.members, plan.loss_percent
    );

    if !outcome.formed {
        violations.push(format!("{run}: they never all met"));
    }
    let grown = before.map(|before| outcome.bytes_per_second / before.bytes_per_second);
    if plan.loss_percent == 0 && grown.is_some_and(|grown| grown > GROWTH_MAX) {
        violations.push(format!("{run}: bytes grow with members"));
    }
    if plan.loss_percent <= SAFE_LOSS_PERCENT && outcome.false_downs > 0 {
        violations.push(format!("{run}: the living were called Down"));
    }
    if plan.loss_percent <= SAFE_LOSS_PERCENT && outcome.detection.is_none() {
        violations.push(format!("{run}: a death was not detected by all"));
    }
    violations
}

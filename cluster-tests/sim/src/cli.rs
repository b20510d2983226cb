//! The command line of the deterministic simulator.
//!
//! `cargo sim --seeds N [--from S]` simulates many clusters and reports their coverage. `cargo sim
//! --seed S -v` runs one with logging. Other options:
//!
//! - `--combined`: the seed picks a workload, a topology, an addressing and faults. `--workload`,
//!   `--topology`, `--addressing` and `--fault` fix one of them, and imply `--combined`.
//! - `--one-fault`: a combined run in which one of three nodes fails, without the exemptions for
//!   partitions.
//! - `--mixed-versions`: a combined run whose nodes have two versions of the application.
//! - `--joined`: every call has two legs.
//! - `--talks`: pairs of user agents renegotiate their media.
//! - `--registered`: user agents register.
//! - `--remote`: a remote application handles each event.
//! - `--sites`: one of two sites is lost.
//! - `--trunk`: the cluster registers with a carrier and pings it.
//! - `--stores`: power cuts with store faults.
//! - `--virtual-ip`: with any of these, the nodes' only listener is a virtual IP that moves.
//! - `--break RULE`: breaks a protocol rule on purpose. `--mutations` breaks each in turn:
//!   the rules for partitions with `--combined`, and the others without it.
//!
//! The last output line is a summary. The exit code is 0 only if there were no violations and, with
//! 100 seeds or more, the runs had enough coverage.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command line prints its results"
)]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use callring_proto::cluster::Sabotage;
use callring_proto::cluster::policy::AckPolicy;

use crate::combined::{Dimension, Selection};
use crate::mutations::{Rule, rules};
use crate::{self as sim, Addressing, Exercise, Invariant, Outcome, Scenario, outage};

/// The parsed command line.
pub struct Args {
    /// The first seed.
    pub from: u64,
    /// The number of seeds.
    pub seeds: u64,
    /// Whether each run is printed.
    pub verbose: bool,
    sabotage: Sabotage,
    mutations: bool,
    stores: bool,
    calls: Scenario,
    addressing: Addressing,
    replay: Option<String>,
}

const USAGE: &str = "usage: sim [--seeds N] [--from S] [--seed S] [-v] [--virtual-ip] [--joined | \
                     --talks | --registered | --remote | --sites | --trunk | --stores | --break \
                     RULE | --mutations | --replay FILE]\n       sim --combined [--workload W] \
                     [--topology T] [--addressing A] [--fault F] [--one-fault | --mixed-versions] \
                     [--break RULE | --mutations]";
/// The maximum number of violations printed per seed.
const PRINTED_MAX: usize = 3;

/// Parses the value of a flag that fixes a dimension of the combined mode.
fn dimension<D: Dimension>(flag: &str, word: Option<String>) -> Result<Option<D>, String> {
    let value = D::parse(&word.unwrap_or_default());
    value.map(Some).map_err(|error| format!("{flag}: {error}"))
}

/// Parses the value of a flag that takes a number.
fn number(word: Option<String>, flag: &str) -> Result<u64, String> {
    let word = word.ok_or(format!("{flag} requires a number"))?;
    word.parse()
        .map_err(|_| format!("{flag}: {word} is not a number"))
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut args = Args {
        from: 0,
        seeds: 0,
        verbose: false,
        sabotage: Sabotage::default(),
        mutations: false,
        stores: false,
        calls: Scenario::default(),
        addressing: Addressing::default(),
        replay: None,
    };

    let mut fixed = Selection::default();
    let mut is_combined = false;
    while let Some(flag) = words.next() {
        match flag.as_str() {
            "--seeds" => args.seeds = number(words.next(), "--seeds")?,
            "--from" => args.from = number(words.next(), "--from")?,
            "--seed" => {
                args.from = number(words.next(), "--seed")?;
                args.seeds = 1;
            }
            "-v" | "--verbose" => args.verbose = true,
            "--mutations" => {
                rules()?;
                args.mutations = true;
            }
            "--replay" => args.replay = Some(words.next().ok_or("--replay requires a file")?),
            "--combined" => is_combined = true,
            "--one-fault" => fixed.is_one_fault = true,
            "--mixed-versions" => fixed.has_mixed_versions = true,
            "--workload" => fixed.workload = dimension(&flag, words.next())?,
            "--topology" => fixed.topology = dimension(&flag, words.next())?,
            "--addressing" => fixed.addressing = dimension(&flag, words.next())?,
            "--fault" => fixed.fault = dimension(&flag, words.next())?,
            "--stores" => args.stores = true,
            "--joined" => args.calls = Scenario::Joined,
            "--remote" => args.calls = Scenario::Remote,
            "--sites" => args.calls = Scenario::Sites(AckPolicy::Site),
            "--trunk" => args.calls = Scenario::Trunk,
            "--virtual-ip" => args.addressing = Addressing::VirtualIp,
            "--talks" => args.calls = Scenario::Talks,
            "--registered" => args.calls = Scenario::Registered,
            "--break" => {
                let name = words.next().unwrap_or_default();
                let known = rules()?.into_iter().find(|rule| rule.name == name);
                let known = known.ok_or(format!("unknown rule {name}"))?;
                args.sabotage = known.sabotage;
            }
            other => return Err(format!("unknown argument {other}")),
        }
    }

    if is_combined || fixed != Selection::default() {
        if args.stores || args.replay.is_some() || args.calls != Scenario::default() {
            return Err("--combined cannot be combined with another scenario".to_owned());
        }
        if std::mem::take(&mut args.addressing) == Addressing::VirtualIp {
            fixed.addressing = Some(Addressing::VirtualIp);
        }
        fixed.check()?;
        args.calls = Scenario::Combined(fixed);
    }

    if args.addressing == Addressing::VirtualIp && (args.mutations || args.replay.is_some()) {
        return Err("--virtual-ip cannot be combined with --mutations or --replay".to_owned());
    }

    if args.seeds == 0 {
        args.seeds = if args.replay.is_some() { 1 } else { 100 };
    }
    Ok(args)
}

/// Runs the command with these arguments. `replay` replays the capture in a file.
pub fn main(
    words: impl Iterator<Item = String>,
    replay: fn(&Args, &str) -> Result<ExitCode, String>,
) -> ExitCode {
    let args = match parse(words) {
        Ok(args) => args,
        Err(error) => {
            eprintln!("sim: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if args.stores {
        return stores(&args);
    }

    if args.mutations {
        return mutations(&args);
    }

    if let Some(file) = &args.replay {
        return replay(&args, file).unwrap_or_else(|reason| {
            eprintln!("sim: {file}: {reason}");
            ExitCode::from(2)
        });
    }

    let started = Instant::now();
    let seeds: Vec<u64> = (args.from..args.from.saturating_add(args.seeds)).collect();
    let outcomes = on_all_cores(&seeds, |seed| {
        let outcome = sim::run_with(
            (args.calls, args.addressing),
            *seed,
            args.sabotage,
            args.verbose,
        );
        let printed = if args.verbose {
            usize::MAX
        } else {
            PRINTED_MAX
        };

        for violation in outcome.violations.iter().take(printed) {
            let at = violation.at;
            let invariant = violation.invariant;
            let names = outcome
                .combination
                .map(|combination| combination.names().join(" "));
            let kind = names.unwrap_or_else(|| format!("{:?}", outcome.kind));
            println!(
                "seed {seed} ({kind}) at {at:?}: {invariant:?}: {}",
                violation.what
            );
        }

        outcome
    });
    summary(&outcomes, started, args.calls)
}

/// Runs power cuts with store faults. With `--mutations`, removes each part of the rule in turn.
fn stores(args: &Args) -> ExitCode {
    let started = Instant::now();
    let seeds = args.from..args.from.saturating_add(args.seeds);
    if args.mutations {
        let noticed = on_all_cores(&outage::Mutation::ALL, |mutation| {
            let fails = |seed| {
                !outage::run(seed, Some(*mutation), false)
                    .violations
                    .is_empty()
            };
            let seed = seeds.clone().find(|seed| fails(*seed));
            println!("{mutation:?}: first failing seed: {seed:?}");
            seed.is_some()
        });
        return ExitCode::from(u8::from(noticed.contains(&false)));
    }

    let outcomes = on_all_cores(&Vec::from_iter(seeds), |seed| {
        let outcome = outage::run_with(args.addressing, *seed, None, args.verbose);
        for violation in outcome.violations.iter().take(PRINTED_MAX) {
            println!("seed {seed}: {violation}");
        }
        outcome
    });
    let mut counts = BTreeMap::<_, u64>::new();

    for (label, count) in outcomes.iter().flat_map(|outcome| &outcome.counts) {
        *counts.entry(label).or_default() += count;
    }
    for (label, count) in counts {
        println!("{count:>12} {label}");
    }

    let failed = outcomes
        .iter()
        .filter(|outcome| !outcome.violations.is_empty())
        .count();
    let seconds = started.elapsed().as_secs_f32();
    println!(
        "{} seeds, {failed} with violations, {seconds:.1} s",
        args.seeds
    );

    ExitCode::from(u8::from(failed > 0))
}

/// Applies `work` to each item, using all cores. Returns the results in the order of `items`.
pub fn on_all_cores<I: Sync, O: Send>(items: &[I], work: impl Fn(&I) -> O + Sync) -> Vec<O> {
    let next = AtomicU64::new(0);
    let done: Mutex<BTreeMap<u64, O>> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads.min(items.len()) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let item = usize::try_from(index).ok().and_then(|at| items.get(at));
                    let Some(item) = item else { break };
                    let outcome = work(item);
                    let mut done = done.lock().expect("no thread has panicked");
                    done.insert(index, outcome);
                }
            });
        }
    });
    let done = done.into_inner().expect("no thread has panicked");
    done.into_values().collect()
}

fn print_exemptions(outcomes: &[Outcome]) {
    let mut total = BTreeMap::<_, u64>::new();
    for (exemption, count) in outcomes.iter().flat_map(|outcome| &outcome.exemptions) {
        *total.entry(exemption).or_default() += count;
    }
    for (exemption, count) in total {
        let quotation = exemption.quotation();
        println!("{count:>12} times exempt as {exemption:?}: \"{quotation}\"");
    }
}

/// Prints the failed and all seeds for each value of each dimension.
fn print_combinations(outcomes: &[Outcome]) {
    for (index, flag) in ["workload", "topology", "addressing", "fault"]
        .iter()
        .enumerate()
    {
        let mut counts = BTreeMap::<_, (u64, u64)>::new();
        for outcome in outcomes {
            if let Some(combination) = outcome.combination {
                let (failed, all) = counts.entry(combination.names()[index]).or_default();
                *failed += u64::from(!outcome.violations.is_empty());
                *all += 1;
            }
        }

        let counts = counts.iter();
        let counts = counts.map(|(name, (failed, all))| format!("{name} {failed}/{all}"));
        let counts = Vec::from_iter(counts).join(", ");
        if !counts.is_empty() {
            println!("failed seeds by {flag}: {counts}");
        }
    }
}

fn summary(outcomes: &[Outcome], started: Instant, calls: Scenario) -> ExitCode {
    let mut total = Exercise::default();
    let mut by_invariant: BTreeMap<Invariant, u64> = BTreeMap::new();
    for outcome in outcomes {
        total.add(&outcome.exercise);
        for violation in &outcome.violations {
            *by_invariant.entry(violation.invariant).or_default() += 1;
        }
    }

    let seeds = outcomes.len() as u64;
    if let [only] = outcomes {
        println!("trace {:016x}", only.trace);
    }

    print!("{total}");
    print_exemptions(outcomes);
    print_combinations(outcomes);
    let about_calls = matches!(calls, Scenario::Answered | Scenario::Joined);
    let shortfalls = if seeds >= 100 && about_calls {
        total.shortfalls(seeds)
    } else {
        Vec::new()
    };

    for label in &shortfalls {
        println!("insufficient coverage: {label}");
    }
    for (invariant, count) in &by_invariant {
        println!("{count:>12} times {invariant:?} did not hold");
    }

    let failed = outcomes
        .iter()
        .filter(|outcome| !outcome.violations.is_empty())
        .count();
    println!(
        "{seeds} seeds, {} calls, {} answered, {} taken over, {} refused for now, {} violations in \
         {failed} seeds, {:.1} s",
        total.calls,
        total.answered,
        total.takeovers,
        outcomes
            .iter()
            .map(|outcome| u64::from(outcome.rejected))
            .sum::<u64>(),
        by_invariant.values().sum::<u64>(),
        started.elapsed().as_secs_f32(),
    );

    if failed == 0 && shortfalls.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Breaks each rule in turn, with at most `--seeds` seeds.
fn mutations(args: &Args) -> ExitCode {
    let started = Instant::now();
    let seeds = args.from..args.from.saturating_add(args.seeds);
    let is_combined = matches!(args.calls, Scenario::Combined(_));
    let mut rules = rules().expect("checked with the arguments");
    rules.retain(|rule| rule.needs_combined == is_combined);

    let table = on_all_cores(&rules, |rule| {
        sim::test_mutation(args.calls, rule.sabotage, seeds.clone())
    });
    println!("{:<8}{:<26}{:>6}  detected by", "rule", "broken", "seeds");

    let mut missed = 0;
    for (rule, detected) in rules.iter().zip(table) {
        let Rule { numbers, name, .. } = rule;
        let (seed, by) = detected.unzip();
        let needed = seed.map_or("-".to_owned(), |seed| (seed - args.from + 1).to_string());
        let by = by.map_or("nothing".to_owned(), |by| format!("{by:?}"));
        missed += u32::from(seed.is_none());
        println!("{numbers:<8}{name:<26}{needed:>6}  {by}");
    }

    println!(
        "{} rules broken, {missed} not detected within {} seeds, {:.1} s",
        rules.len(),
        args.seeds,
        started.elapsed().as_secs_f32()
    );

    if missed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

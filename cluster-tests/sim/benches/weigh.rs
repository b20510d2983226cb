//! Measures the instructions, memory and allocations per call, and compares them with the limits in
//! `weights.txt`. The figures are deterministic. The `turns` tool measures time instead, since
//! counting allocations would distort it.
//!
//! Usage: `weigh [--lower | --scaling]`. `--lower` records improved figures in the file, and
//! `--scaling` prints the cost of a call by cluster size. `weigh play NODES CALLS` and `weigh rate
//! NODES RATE` are the workloads that run under Valgrind.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command line program"
)]

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use callring_sim::weigh::{Figures, Usage, play, play_at_rate, weigh, weigh_replicas};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<std::alloc::System> = &INSTRUMENTED_SYSTEM;

/// The allowed relative deviation from a recorded figure. Small figures get an absolute slack
/// instead, because they include tables that all calls share.
const TOLERANCE: f64 = 0.03;
const MIN_SLACK: f64 = 64.0;
const CALLS: u32 = 50_000;
const REPLICATED_CALLS: u32 = 10_000;
/// The number of calls under Valgrind, which is about fifty times slower.
const VALGRIND_CALLS: u32 = 500;

fn usage() -> Usage {
    let stats = ALLOCATOR.stats();
    Usage {
        held: stats.bytes_allocated.wrapping_sub(stats.bytes_deallocated),
        allocated: stats.bytes_allocated,
        allocations: stats.allocations + stats.reallocations,
        ..Usage::default()
    }
}

/// Returns the shards' instructions in a workload as counted by Callgrind, which needs no
/// hardware counters and is independent of other load.
fn instructions(workload: &str, nodes: usize, calls: u32) -> Result<f64, String> {
    let me = std::env::current_exe().map_err(|error| error.to_string())?;
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg("--toggle-collect=<callring_sim::weigh::Node>::turn")
        .arg(me)
        .args([workload, &nodes.to_string(), &calls.to_string()])
        .output()
        .map_err(|error| format!("valgrind: {error}; apt-get install valgrind"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let collected = stderr
        .lines()
        .find_map(|line| line.split_once("Collected :"));
    let count = collected.and_then(|(_, count)| count.trim().parse::<f64>().ok());
    let count = count.filter(|count| output.status.success() && *count > 0.0);
    count.ok_or_else(|| format!("valgrind has counted nothing:\n{stderr}"))
}

fn measure() -> Result<Figures, String> {
    let mut found = weigh(CALLS, usage);
    found.retain(|(_, what)| !what.starts_with("us ") && !what.starts_with("ms "));
    found.extend(weigh_replicas(REPLICATED_CALLS, usage));
    let counted = [
        (1, "instructions a call"),
        (2, "instructions a call that has a copy"),
    ];
    for (nodes, what) in counted {
        let number = instructions("play", nodes, VALGRIND_CALLS)?;
        found.push((number / f64::from(VALGRIND_CALLS), what));
    }
    Ok(found)
}

/// Whether this binary was built with the profile that `weights.txt` describes.
fn has_fixed_profile() -> bool {
    let binary = std::env::current_exe().expect("a process can find its executable");
    binary.ancestors().any(|dir| dir.ends_with("suite/build"))
}

fn file() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "weights.txt"].iter().collect()
}

/// Returns the recorded value of a figure.
fn recorded_figure(text: &str, what: &str) -> Option<f64> {
    let mut lines = text.lines().map(str::trim);
    let number = lines.find_map(|line| line.strip_suffix(what)?.strip_suffix(' '))?;
    number.parse().ok()
}

/// Returns a remark on how a figure differs from the recorded one, and whether it passes.
fn remark(number: f64, recorded: Option<f64>) -> (String, bool) {
    let Some(recorded) = recorded else {
        return (", not in the file yet: `weigh --lower`".into(), false);
    };
    let slack = (recorded * TOLERANCE).max(MIN_SLACK);
    if number > recorded + slack {
        let heavier = format!(", more than {recorded:.0}: a call has become heavier");
        (heavier, false)
    } else if number < recorded - slack {
        let lighter = format!(", less than {recorded:.0}: have that noted down by `weigh --lower`");
        (lighter, true)
    } else {
        (String::new(), true)
    }
}

/// Prints the figures. Returns the file's text with lowered figures, and whether all figures pass.
fn compare(text: &str, found: &Figures) -> (String, bool) {
    let comments = text.lines().filter(|line| line.starts_with('#'));
    let mut lower: String = comments.flat_map(|line| [line, "\n"]).collect();
    let mut passes = true;
    for (number, what) in found {
        let number = &number.max(0.0); // Shared tables may have shrunk meanwhile.
        let recorded = recorded_figure(text, what);
        // Figures of other profiles are printed without a comparison.
        let (remark, fits) = match has_fixed_profile() {
            true => remark(*number, recorded),
            false => (String::new(), true),
        };
        passes &= fits;
        println!("{number:>10.0} {what}{remark}");
        let least = recorded.map_or(*number, |recorded| recorded.min(*number));
        lower.push_str(&format!("{least:>10.0} {what}\n"));
    }
    (lower, passes)
}

/// Prints what a call adds to the frames and instructions of all members together.
fn print_scaling() -> Result<(), String> {
    const RATE: u32 = 500;
    let calls = f64::from(2 * RATE);
    for nodes in [3, 10, 30, 100] {
        let frames = f64::from(play_at_rate(nodes, RATE) - play_at_rate(nodes, 0)) / calls;
        let count = (instructions("rate", nodes, RATE)? - instructions("rate", nodes, 0)?) / calls;
        println!("{nodes:>3} nodes: {frames:.1} frames and {count:.0} instructions per call");
    }
    Ok(())
}

fn run(args: &[&str]) -> Result<bool, String> {
    let number = |arg: &str| arg.parse::<u32>().map_err(|_| format!("{arg}: no number"));
    let lowers = match args {
        ["play", nodes, calls] => {
            play(number(nodes)? as usize, number(calls)?);
            return Ok(true);
        }
        ["rate", nodes, rate] => {
            return Ok(play_at_rate(number(nodes)? as usize, number(rate)?) > 0);
        }
        ["--scaling"] => return print_scaling().map(|()| true),
        // `cargo bench` passes this flag.
        [] | ["--bench"] => false,
        ["--lower"] if has_fixed_profile() => true,
        ["--lower"] => {
            return Err("--lower needs the profile `suite`: run `cargo weigh --lower`".into());
        }
        _ => return Err("usage: weigh [--lower | --scaling]".into()),
    };
    let describe = |error| format!("{}: {error}", file().display());
    let text = fs::read_to_string(file()).map_err(describe)?;
    let (lower, passes) = compare(&text, &measure()?);
    if lowers {
        fs::write(file(), lower).map_err(describe)?;
    }
    Ok(passes || lowers)
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args) {
        Ok(passes) => ExitCode::from(u8::from(!passes)),
        Err(error) => {
            eprintln!("weigh: {error}");
            ExitCode::from(2)
        }
    }
}

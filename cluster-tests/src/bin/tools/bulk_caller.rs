//! `tools crowd ADDRESS`: sets up and holds calls for `benches/report`. Reads one command per line
//! from stdin and prints one result line for each.
//!
//! Commands: `call COUNT RATE NODE[,NODE]`, `check COUNT RATE NODE[,NODE]` and `told`, which prints
//! the numbers of established, moved and remotely ended calls.

use std::error::Error;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::mpsc::{TryRecvError, channel};

use cluster_tests::bulk_caller::BulkCaller;

fn execute(caller: &mut BulkCaller, command: &str) -> Result<String, Box<dyn Error>> {
    let words: Vec<&str> = command.split_whitespace().collect();
    match words[..] {
        [verb @ ("call" | "check"), count, rate, nodes] => {
            let nodes: Result<Vec<SocketAddr>, _> = nodes.split(',').map(str::parse).collect();
            let count = count.parse()?;
            let rate = rate.parse()?;
            let nodes = nodes?;

            let outcome = match verb {
                "call" => caller.call(count, rate, &nodes)?,
                _ => caller.check(count, rate, &nodes)?,
            };
            Ok(outcome.to_string())
        }
        ["told"] => {
            let (moved, hung_up) = caller.remote_events();
            let established = caller.established();
            Ok(format!(
                "standing={established} moved={moved} hung_up={hung_up}"
            ))
        }
        _ => Err(format!(
            "unknown command `{command}`; use `call` or `check` COUNT RATE NODES, or `told`"
        )
        .into()),
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(2).ok_or("usage: crowd ADDRESS")?;
    let mut caller = BulkCaller::bind(address.parse()?)?;

    let (sender, commands) = channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });

    loop {
        match commands.try_recv() {
            Ok(command) => println!("{}", execute(&mut caller, &command)?),
            Err(TryRecvError::Empty) => caller.serve()?,
            Err(TryRecvError::Disconnected) => return Ok(()),
        }
    }
}

pub(crate) fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("crowd: {error}");
            ExitCode::FAILURE
        }
    }
}

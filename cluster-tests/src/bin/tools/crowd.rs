//! A crowd of phones that is told by lines on its standard input what to do, and says on a line of
//! its standard output what has come of it. `benches/report` holds calls with it.
//!
//! Usage: `crowd ADDRESS`; then lines: `call COUNT RATE NODE[,NODE]`, `check COUNT RATE
//! NODE[,NODE]`, `told`.

use std::error::Error;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::mpsc::{TryRecvError, channel};

use cluster_tests::crowd::Crowd;

fn obey(crowd: &mut Crowd, order: &str) -> Result<String, Box<dyn Error>> {
    let words: Vec<&str> = order.split_whitespace().collect();
    match words[..] {
        [what @ ("call" | "check"), count, rate, nodes] => {
            let nodes: Result<Vec<SocketAddr>, _> = nodes.split(',').map(str::parse).collect();
            let (count, rate, nodes) = (count.parse()?, rate.parse()?, nodes?);
            let outcome = match what {
                "call" => crowd.call(count, rate, &nodes)?,
                _ => crowd.check(count, rate, &nodes)?,
            };
            Ok(outcome.to_string())
        }
        ["told"] => {
            let (moved, hung_up) = crowd.told();
            let standing = crowd.standing();
            Ok(format!(
                "standing={standing} moved={moved} hung_up={hung_up}"
            ))
        }
        _ => {
            Err(format!("what is `{order}`? `call` or `check` COUNT RATE NODES, or `told`").into())
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(2).ok_or("usage: crowd ADDRESS")?;
    let mut crowd = Crowd::bind(address.parse()?)?;
    let (orders, next) = channel();
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines();
        lines
            .map_while(Result::ok)
            .try_for_each(|line| orders.send(line))
    });
    loop {
        match next.try_recv() {
            Ok(order) => println!("{}", obey(&mut crowd, &order)?),
            Err(TryRecvError::Empty) => crowd.serve()?,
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

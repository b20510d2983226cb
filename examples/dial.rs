//! A UAC that calls a target, hangs up after a set time and reports the outcome. The hang-up timer
//! and the report task are part of the call's record, so both survive a failover.
#![allow(clippy::print_stdout)]

use callring::{App, BoxError, Call, Dial, Event, Media, Method, Node, NodeConfig, Reply};
use callring::{Task, TaskRun, Tasks};
use std::time::Duration;

const ANSWERED: u16 = 1;
const ENDED: u16 = 2;
const HANG_UP: u16 = 3;

struct Caller;

impl App for Caller {
    type State = u64; // call duration in milliseconds

    fn name(&self) -> &'static str {
        "caller"
    }

    /// Parses a target URI and a duration in milliseconds: `sip:bob@192.0.2.1 3000`.
    fn begin(&self, request: &[u8]) -> Result<(Dial, u64), BoxError> {
        let request = std::str::from_utf8(request)?;
        let (target, duration) = request.split_once(' ').unwrap_or((request, "1000"));
        let duration = duration
            .parse()
            .map_err(|_| format!("{duration} is not a valid duration"))?;
        let dial = Dial::new(target, "\"callring\" <sip:caller@127.0.0.1>");
        let mut dial = dial.offer(Media::silent().offer());
        dial.ring_timeout = Duration::from_secs(30);
        Ok((dial, duration))
    }

    fn on_event(&self, call: &mut Call<'_, u64>, event: Event) {
        match event {
            Event::Response {
                message,
                method: Method::Invite,
                ..
            } => {
                let status = message.and_then(|message| message.status()).unwrap_or(408);
                call.run_task(ANSWERED, Task::new("report", format!("answered {status}")));
                if status < 300 {
                    call.set_timer(HANG_UP, Duration::from_millis(*call.state));
                }
            }
            Event::Timer(HANG_UP) => call.hang_up(),
            Event::Ended { cause, .. } => {
                call.run_task(ENDED, Task::new("report", format!("ended: {cause:?}")));
            }
            Event::Request { id, message, .. } => {
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            _ => {}
        }
    }
}

async fn report(run: TaskRun) -> Result<&'static str, !> {
    let text = String::from_utf8_lossy(&run.task.payload);
    println!("{} {text}", run.key);
    Ok("")
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().unwrap_or("127.0.0.1:5060".into()).parse()?;
    let mut config = NodeConfig::standalone("caller", listen, Caller);
    config.tasks = Tasks::builtin().with("report", report);
    let node = Node::start(config).await?;
    node.ready().await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    for target in args {
        match node.originate(format!("{target} 500")).await {
            Ok(key) => println!("{key} calling {target}"),
            Err(why) => println!("cannot call {target}: {why}"),
        }
    }
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}

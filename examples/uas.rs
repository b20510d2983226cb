//! A UAS that answers, then hangs up after a minute without a request from the caller. The timer
//! survives a failover.
#![allow(clippy::print_stdout)]

use callring::{App, Call, Event, Media, Node, NodeConfig, Reply};
use std::{error::Error, time::Duration};

struct Hello;

impl App for Hello {
    type State = (); // no per-call state

    fn name(&self) -> &'static str {
        "hello"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request { id, message, .. } => {
                call.set_timer(1, Duration::from_secs(60));
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Timer(_) => call.hang_up(),
            _ => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let listen = std::env::args().nth(1).unwrap_or("127.0.0.1:5060".into());
    let node = Node::start(NodeConfig::standalone("hello", listen.parse()?, Hello)).await?;
    node.ready().await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}

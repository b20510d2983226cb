//! An IVR that screens each caller with an HTTP request. The request is part of the call's record:
//! if this node dies before the response arrives, the next owner sends it again, and only one
//! response is applied.
#![allow(clippy::print_stdout)]

use callring::{App, Call, Event, Media, Node, NodeConfig, Reply, Task, TaskOutcome};
use serde_json::{Value, json};
use std::{error::Error, time::Duration};

const LOOKUP: u16 = 1;

struct CallScreener {
    url: String,
}

impl CallScreener {
    /// Rejects the call if the response is `{"welcome": false}`. A failed lookup accepts it.
    fn decide(call: &mut Call<'_, ()>, outcome: TaskOutcome) {
        let Some((id, invite)) = call.open_invite() else {
            return; // the caller has hung up
        };
        let response: Value = outcome
            .ok()
            .and_then(|body| serde_json::from_slice(&body).ok())
            .unwrap_or_default();
        if response["welcome"] == json!(false) {
            return call.respond(id, Reply::new(603));
        }
        let reply = Reply::accept(&invite, &Media::silent());
        call.respond(
            id,
            reply.header("Subject", response["greeting"].as_str().unwrap_or("-")),
        );
    }
}

impl App for CallScreener {
    type State = ();

    fn name(&self) -> &'static str {
        "doorman"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request {
                message,
                initial: true,
                ..
            } => {
                let caller = message.header_named("From").unwrap_or_default();
                let query = json!({ "from": caller, "to": message.request_uri() });
                // The response is of no use once the caller has hung up.
                let task = Task::post(&self.url, &query).best_effort();
                let task = task.timeout(Duration::from_secs(3));
                call.run_task(LOOKUP, task);
            }
            Event::Task {
                id: LOOKUP,
                outcome,
            } => Self::decide(call, outcome),
            Event::Request { id, message, .. } => {
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            _ => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().unwrap_or("127.0.0.1:5060".into()).parse()?;
    let url = args.next().unwrap_or("http://127.0.0.1:9000/who".into());
    let node = Node::start(NodeConfig::standalone("edge", listen, CallScreener { url })).await?;
    node.ready().await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}

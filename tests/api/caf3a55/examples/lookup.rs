//! An IVR that asks a URL what to do with each caller. The question lies in the call's record: if
//! this node dies before the answer, the next owner asks again, and the answer counts once.
#![allow(clippy::print_stdout)]

use callring::apps::sdp::{Origin, answer};
use callring::proto::app::{App, Call, Event, Reply, Task, TaskOutcome};
use callring::tasks::post;
use callring::{Node, NodeConfig};
use serde_json::{Value, json};
use std::{error::Error, time::Duration};

const WHO: u16 = 1;

struct Doorman {
    url: String,
}

impl Doorman {
    /// The URL answers `{"welcome": true}`, or why not; whoever can't be looked up may come in.
    fn decide(call: &mut Call<'_, ()>, outcome: TaskOutcome) {
        let Some((id, invite)) = call.open_invite() else {
            return; // the caller has hung up
        };
        let said: Value = outcome
            .ok()
            .and_then(|body| serde_json::from_slice(&body).ok())
            .unwrap_or_default();
        if said["welcome"] == json!(false) {
            return call.respond(id, Reply::new(603));
        }
        let origin = Origin {
            address: [127, 0, 0, 1].into(),
            id: call.id().nonce >> 2,
            version: 1,
        };
        match answer(invite.body(), origin) {
            Ok(description) => {
                let reply =
                    Reply::new(200).header("Subject", said["greeting"].as_str().unwrap_or("-"));
                call.respond(id, reply.body("application/sdp", description));
            }
            Err(_) => call.respond(id, Reply::new(488)),
        }
    }
}

impl App for Doorman {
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
                let question = json!({ "from": caller, "to": message.request_uri() });
                let payload = post::payload(&self.url, question.to_string().into_bytes());
                let task = Task::new(post::NAME, payload).timeout(Duration::from_secs(3));
                call.run_task(WHO, task);
            }
            Event::Task { id: WHO, outcome } => Self::decide(call, outcome),
            Event::Request { id, .. } => call.respond(id, Reply::new(200)),
            _ => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().unwrap_or("127.0.0.1:5060".into()).parse()?;
    let url = args.next().unwrap_or("http://127.0.0.1:9000/who".into());
    let node = Node::start(NodeConfig::standalone("door", listen, Doorman { url })).await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}

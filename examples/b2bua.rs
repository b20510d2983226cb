//! A B2BUA with routing in code. Calls to `sales` try each given host in turn; all others get 404.
#![allow(clippy::print_stdout)]

use callring::apps::B2bua;
use callring::apps::b2bua::Plan;
use callring::{Message, Node, NodeConfig, Reply, Source};
use std::{error::Error, time::Duration};

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().unwrap_or("127.0.0.1:5060".into()).parse()?;
    let hosts: Vec<String> = args.collect();
    run(NodeConfig::standalone(
        "desk",
        listen,
        B2bua::new(move |invite: &Message, _: Source<'_>| {
            let user = invite.uri().ok().and_then(|uri| uri.user_text());
            match user.as_deref() {
                Some("sales") => Ok(Plan {
                    targets: hosts
                        .iter()
                        .map(|host| format!("sip:sales@{host}"))
                        .collect(),
                    ring_timeout: Duration::from_secs(20),
                    ..Plan::default()
                }),
                _ => Err(Reply::new(404)),
            }
        }),
    ))
}

#[tokio::main]
async fn run(config: NodeConfig) -> Result<(), Box<dyn Error>> {
    let node = Node::start(config).await?;
    node.ready().await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}

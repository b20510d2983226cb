//! `callring peers`: lists trunks and other configured peers with their cluster-wide state, and
//! drains their servers.

use callring::admin::Client;
use callring::admin::api::{Peer, PeerServer, PeerServersResponse, PeerState, PeersResponse};
use callring::config::Env;

use super::Outcome;
use super::table::{Table, age};
use super::watch::{Page, WatchArgs};

/// `callring peers`
#[derive(Debug, clap::Args)]
pub(super) struct PeersArgs {
    /// Without an action, the peers are listed
    action: Option<Action>,
    /// The server's IP address, with or without its port
    #[arg(required_if_eq_any = [("action", "drain"), ("action", "undrain")])]
    address: Option<String>,
    /// With drain: also redial the server's calls elsewhere, if they have `on_lost = "redial"`
    #[arg(long = "move", requires = "address")]
    moves: bool,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// List each address of each peer
    Servers,
    /// Give a server no new calls
    Drain,
    /// Give a server new calls again
    Undrain,
}

pub(super) fn run(args: &PeersArgs, env: &Env) -> Outcome {
    let path = match args.action {
        Some(Action::Drain) => Some("/v1/peers/drain"),
        Some(Action::Undrain) => Some("/v1/peers/undrain"),
        Some(Action::Servers) if args.address.is_some() => {
            return Err("`peers servers` takes no address".to_owned().into());
        }
        Some(Action::Servers) | None => None,
    };
    if let Some(path) = path {
        let params = [
            ("address", args.address.as_deref()),
            ("move", args.moves.then_some("true")),
        ];
        let client = args.watched.query.client(env)?;
        let _: PeerServersResponse = client.post(&Client::path(path, &params), "{}".into())?;
    }
    args.watched.show(env, |query| {
        if args.action.is_some() {
            let response: PeerServersResponse = query.get(env, "/v1/peers/servers")?;
            let servers = &response.servers[..];
            let mut page = Page::of(query, servers, render_servers, &response.unreachable)?;
            page.remarks.extend(drain_remarks(servers));
            return Ok(page);
        }
        let response: PeersResponse = query.get(env, "/v1/peers")?;
        Page::of(query, &response.peers[..], render, &response.unreachable)
    })
}

fn drain_remarks(servers: &[PeerServer]) -> Vec<String> {
    let mut remarks = Vec::new();
    for peer in servers.chunk_by(|one, next| one.peer == next.peer) {
        if peer.iter().all(|one| one.draining || one.state == "down") {
            remarks.push(format!(
                "all servers of {} are drained or down, so it gets no calls",
                peer[0].peer
            ));
        }
    }
    if servers.iter().any(|one| one.moving && one.calls > 0) {
        remarks.push("only calls with on_lost = \"redial\" are moved".to_owned());
    }
    remarks
}

fn render_servers(servers: &[PeerServer]) -> String {
    let mut table = Table::new(["PEER", "ADDRESS", "STATE", "CALLS", "DRAIN"], &[3]);
    for one in servers {
        let drain = match (one.draining, one.calls, one.moving) {
            (false, ..) => "",
            (true, 0, _) => "drained",
            (true, _, true) => "moving",
            (true, _, false) => "draining",
        };
        table.row([
            one.peer.clone(),
            one.address.to_string(),
            one.state.clone(),
            one.calls.to_string(),
            drain.to_owned(),
        ]);
    }
    table.render()
}

fn render(peers: &[Peer]) -> String {
    let headings = "NAME STATE CALLS MAX-CALLS MAX-CPS LAST-REPLY DOWN".split(' ');
    let mut table = Table::new(headings, &[2, 3, 4, 5]);
    let number = |value: Option<u32>| value.map_or_else(String::new, |value| value.to_string());
    for peer in peers {
        let answered = peer.answered_ms.map(|span| age(span / 1_000));
        table.row([
            peer.name.clone(),
            match peer.state {
                PeerState::Unasked => "unmonitored".to_owned(),
                state => state.as_str().to_owned(),
            },
            peer.calls.to_string(),
            number(peer.max_calls),
            number(peer.max_cps),
            answered.unwrap_or_default(),
            peer.down.join(","),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_peer_state_and_limits() {
        let carrier = Peer {
            name: "carrier".to_owned(),
            state: PeerState::Partly,
            calls: 7,
            max_calls: Some(30),
            max_cps: None,
            answered_ms: Some(4_900),
            up: vec!["192.0.2.1:5060".to_owned()],
            down: vec!["192.0.2.2:5060".to_owned()],
        };
        let office = Peer {
            name: "office".to_owned(),
            state: PeerState::Unasked,
            max_calls: None,
            answered_ms: None,
            up: Vec::new(),
            down: Vec::new(),
            ..carrier.clone()
        };
        assert_eq!(
            render(&[carrier, office]),
            "NAME     STATE        CALLS  MAX-CALLS  MAX-CPS  LAST-REPLY  DOWN\n\
             carrier  partly           7         30        -          4s  192.0.2.2:5060\n\
             office   unmonitored      7          -        -           -  -\n"
        );
    }
}

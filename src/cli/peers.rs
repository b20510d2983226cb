//! `callring peers`: lists trunks and other configured peers with their cluster-wide state, and
//! drains their servers.

use crate::admin::Client;
use crate::admin::api::{DetailedPeer, PeerServer, PeerServersResponse, PeerState};
use crate::config::Env;

use super::table::{Table, age};
use super::watch::{Page, WatchArgs};
use super::{Outcome, output};

/// `callring peers`
#[derive(Debug, clap::Args)]
pub(super) struct PeersArgs {
    /// Without an action, the peers are listed
    action: Option<Action>,
    /// The server's IP address, with or without its port; with register, the peer's name
    #[arg(required_if_eq_any = [("action", "drain"), ("action", "undrain"), ("action", "register")])]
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
    /// Register with a peer now, instead of waiting for the next attempt
    Register,
}

#[derive(serde::Deserialize)]
struct PeersResponse {
    peers: Vec<DetailedPeer>,
    #[serde(default)]
    incomplete: bool,
    unreachable: Vec<String>,
}

fn register(args: &PeersArgs, env: &Env) -> Outcome {
    if args.moves {
        return Err("--move applies only to `peers drain`".to_owned().into());
    }

    let query = &args.watched.query;
    let path = Client::path("/v1/peers/register", &[("name", args.address.as_deref())]);
    let response: serde_json::Value = query.client(env)?.post(&path, "{}".into())?;
    if query.json {
        return output::json(&response);
    }

    let member = response["member"].as_str().unwrap_or_default();
    output::result(&format!(
        "{member} is registering; `callring peers` shows the result"
    ))
}

pub(super) fn run(args: &PeersArgs, env: &Env) -> Outcome {
    let drain_path = match args.action {
        Some(Action::Register) => return register(args, env),
        Some(Action::Drain) => Some("/v1/peers/drain"),
        Some(Action::Undrain) => Some("/v1/peers/undrain"),
        Some(Action::Servers) if args.address.is_some() => {
            return Err("`peers servers` takes no address".to_owned().into());
        }
        Some(Action::Servers) | None => None,
    };
    if let Some(path) = drain_path {
        let params = [
            ("address", args.address.as_deref()),
            ("move", args.moves.then_some("true")),
        ];
        let client = args.watched.query.client(env)?;
        let _: PeerServersResponse = client.post(&Client::path(path, &params), "{}".into())?;
    }

    args.watched.print(env, |query| {
        // `servers`, `drain` and `undrain` all end with the list of servers.
        if args.action.is_some() {
            let response: PeerServersResponse = query.get(env, "/v1/peers/servers")?;
            let servers = &response.servers[..];
            let mut page = Page::of(query, servers, render_servers, &response.unreachable)?;
            page.notes.extend(drain_notes(servers));
            return Ok(page);
        }

        let response: PeersResponse = query.get(env, "/v1/peers")?;
        let page = Page::of(query, &response.peers[..], render, &response.unreachable)?;
        Ok(page.note_incomplete(response.incomplete))
    })
}

/// Returns the notes on drains that may have effects which the operator does not expect.
fn drain_notes(servers: &[PeerServer]) -> Vec<String> {
    let mut notes = Vec::new();
    for peer in servers.chunk_by(|server, next| server.peer == next.peer) {
        if peer
            .iter()
            .all(|server| server.draining || server.state == "down")
        {
            notes.push(format!(
                "all servers of {} are drained or down, so it gets no calls",
                peer[0].peer
            ));
        }
    }

    if servers
        .iter()
        .any(|server| server.moving && server.calls > 0)
    {
        notes.push("only calls with on_lost = \"redial\" are moved".to_owned());
    }
    notes
}

fn render_servers(servers: &[PeerServer]) -> String {
    let mut table =
        Table::new(["PEER", "ADDRESS", "STATE", "CALLS", "DRAIN"]).right_aligned(&["CALLS"]);
    for server in servers {
        let drain = if !server.draining {
            ""
        } else if server.calls == 0 {
            "drained"
        } else if server.moving {
            "moving"
        } else {
            "draining"
        };
        table.row([
            server.peer.clone(),
            server.address.to_string(),
            server.state.clone(),
            server.calls.to_string(),
            drain.to_owned(),
        ]);
    }
    table.render()
}

fn render(peers: &[DetailedPeer]) -> String {
    let headings = "NAME STATE CALLS MAX-CALLS MAX-CPS LAST-REPLY DOWN REGISTRATION".split(' ');
    let mut table =
        Table::new(headings).right_aligned(&["CALLS", "MAX-CALLS", "MAX-CPS", "LAST-REPLY"]);
    let number = |value: Option<u32>| value.map_or_else(String::new, |value| value.to_string());

    for DetailedPeer {
        peer, registration, ..
    } in peers
    {
        let answered = peer.answered_ms.map(|elapsed_ms| age(elapsed_ms / 1_000));
        table.row([
            peer.name.clone(),
            match peer.state {
                PeerState::Unmonitored => "unmonitored".to_owned(),
                // Calls are sent to it until its first ping has timed out.
                PeerState::Up if peer.answered_ms.is_none() => "unknown".to_owned(),
                state => state.as_str().to_owned(),
            },
            peer.calls.to_string(),
            number(peer.max_calls),
            number(peer.max_cps),
            answered.unwrap_or_default(),
            peer.down.join(","),
            registration.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_peer_state_and_limits() {
        let peers = serde_json::json!([
            {"name": "carrier", "state": "partly", "calls": 7, "max_calls": 30, "answered_ms": 4900,
             "up": ["192.0.2.1:5060"], "down": ["192.0.2.2:5060"], "registration": "failed"},
            {"name": "office", "state": "unasked", "calls": 7, "up": [], "down": []},
        ]);
        assert_eq!(
            render(&serde_json::from_value::<Vec<_>>(peers).unwrap()),
            "NAME     STATE        CALLS  MAX-CALLS  MAX-CPS  LAST-REPLY  DOWN            REGISTRATION\n\
             carrier  partly           7         30        -          4s  192.0.2.2:5060  failed\n\
             office   unmonitored      7          -        -           -  -               -\n"
        );
    }
}

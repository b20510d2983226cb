//! Lists and drains the individual servers of peers, and retries a registration with a peer. The
//! drain settings spread by gossip.
//!
//! A drained server gets no new calls. With `move`, its calls are also redialled at other servers,
//! if their route allows that.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::State;
use callring_proto::base::peer::{Counter, DrainMode};
use callring_runtime::http::server::{JsonResult, Params, bad_request, not_found};
use serde_json::{Value, json};

use super::api::{PeerServer, PeerServersResponse};
use super::fan_out::{MemberQuery, MemberReply, content_of};
use super::service::AdminHandler;

const ADDRESS_EXPECTED: &str = "a server's IP address, with an optional port";
const INVALID_MOVE: &str = "move must be true or false, and applies only to drain";

/// `GET /v1/peers/servers`
pub(super) async fn list(State(handler): State<AdminHandler>) -> Json<PeerServersResponse> {
    let summaries = handler.fan_out.summaries().await;
    let total = summaries.total();
    // The members gossip the number of calls at each server, and the drain settings.
    let reports = handler
        .fan_out
        .node_api
        .node()
        .map(|node| node.runtime.peer_reports.of_cluster())
        .unwrap_or_default();
    let pinged: BTreeMap<_, _> = total
        .peers
        .iter()
        .map(|peer| (&*peer.name, &*peer.addresses))
        .collect();

    let mut servers = Vec::new();
    for (peer, address) in total.servers {
        let state = server_state(pinged.get(&*peer).copied().unwrap_or_default(), address);
        let mode = reports
            .drains
            .get(&address)
            .map(|drain| drain.mode)
            .unwrap_or_default();
        servers.push(PeerServer {
            peer,
            address,
            state: state.to_owned(),
            calls: reports.count(Counter::Legs(address)),
            draining: mode != DrainMode::Off,
            moving: mode == DrainMode::Move,
        });
    }

    Json(PeerServersResponse {
        servers,
        unreachable: summaries.into_unreachable(),
    })
}

/// Returns the state of a server, given each pinged address of its peer and whether that is up.
fn server_state(pinged: &[(String, bool)], address: SocketAddr) -> &'static str {
    let address = address.to_string();
    // A pinged address may begin with its transport.
    match pinged
        .iter()
        .find(|(text, _)| text.rsplit('/').next() == Some(&address))
    {
        Some((_, true)) => "up",
        Some((_, false)) => "down",
        None => "unmonitored",
    }
}

/// `POST /v1/peers/drain`
pub(super) async fn drain(
    handler: State<AdminHandler>,
    mut params: Params,
) -> JsonResult<PeerServersResponse> {
    let address = params.require("address", ADDRESS_EXPECTED)?;
    let mode = match params.take("move").as_deref() {
        None | Some("false") => DrainMode::Drain,
        Some("true") => DrainMode::Move,
        Some(_) => return Err(bad_request(INVALID_MOVE)),
    };
    params.finish()?;

    set_drain_mode(handler, &address, mode).await
}

/// `POST /v1/peers/undrain`
pub(super) async fn undrain(
    handler: State<AdminHandler>,
    mut params: Params,
) -> JsonResult<PeerServersResponse> {
    let address = params.require("address", ADDRESS_EXPECTED)?;
    if params.take("move").is_some() {
        return Err(bad_request(INVALID_MOVE));
    }
    params.finish()?;

    set_drain_mode(handler, &address, DrainMode::Off).await
}

/// Sets the mode of the servers at the address `text`, and returns the updated list. An IP address
/// without a port selects all servers that have it.
async fn set_drain_mode(
    handler: State<AdminHandler>,
    text: &str,
    mode: DrainMode,
) -> JsonResult<PeerServersResponse> {
    let is_selected = |address: &SocketAddr| {
        text.parse() == Ok(*address) || text.parse::<IpAddr>() == Ok(address.ip())
    };
    let Json(response) = list(handler.clone()).await;
    let selected: Vec<_> = response
        .servers
        .iter()
        .map(|server| server.address)
        .filter(is_selected)
        .collect();
    let node = match handler.fan_out.node_api.node() {
        Some(node) if !selected.is_empty() => node,
        _ => {
            return Err(not_found(format!(
                "no peer has the address {text:?}; `callring peers servers` lists the addresses"
            )));
        }
    };

    for address in selected {
        node.runtime.peer_reports.set_drain(address, mode);
    }
    Ok(list(handler).await)
}

/// `POST /v1/peers/register`
pub(super) async fn register(
    handler: State<AdminHandler>,
    mut params: Params,
) -> JsonResult<Value> {
    let name = params.require("name", "the name of a peer that has `register`")?;
    params.finish()?;

    let replies = handler
        .fan_out
        .query_all(MemberQuery::Register(name.clone()))
        .await;
    let replies = replies.select(content_of!(MemberReply::Registering));

    let Some((node, _)) = replies.by_node.iter().find(|(_, has_begun)| **has_begun) else {
        let missing = match &replies.unreachable[..] {
            [] => String::new(),
            names => format!(". Unreachable: {}", names.join(", ")),
        };
        return Err(not_found(format!(
            "no member registers with a peer named {name:?}; `callring duties` lists the \
             registrations{missing}"
        )));
    };

    Ok(Json(
        json!({"peer": name, "member": replies.view.name(*node)}),
    ))
}

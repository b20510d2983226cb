//! Lists and drains the individual servers of peers, and retries a registration with a peer. The
//! drain settings spread by gossip.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::State;
use callring_proto::base::peer::{DrainMode, DrainSetting, calls_report};
use serde_json::{Value, json};

use super::api::{PeerServer, PeerServersResponse};
use super::fan_out::{MemberQuery, MemberReply, content_of};
use super::service::AdminHandler;
use crate::http::server::{JsonResult, Params, bad_request, not_found};

/// `GET /v1/peers/servers`
pub(super) async fn list(State(handler): State<AdminHandler>) -> Json<PeerServersResponse> {
    let (response, node) = (
        handler.fan_out.summaries().await,
        handler.fan_out.node_api.node(),
    );
    let reports = node.map(|node| node.runtime.peer_reports.of_cluster());
    let (reports, total, mut servers) = (reports.unwrap_or_default(), response.total(), Vec::new());
    let pinged = total.peers.iter().map(|one| (&*one.name, &one.addresses));
    let pinged = BTreeMap::from_iter(pinged);
    let drains = BTreeMap::from_iter(DrainSetting::all(&reports));
    for (peer, address) in total.servers {
        let mut pinged = pinged.get(&*peer).copied().into_iter().flatten();
        // A pinged address may begin with its transport.
        let state =
            match pinged.find(|(text, _)| text.rsplit('/').next() == Some(&address.to_string())) {
                Some((_, true)) => "up",
                Some((_, false)) => "down",
                None => "unmonitored",
            };
        let mode = drains.get(&address).map(|one| one.mode).unwrap_or_default();
        servers.push(PeerServer {
            peer,
            address,
            state: state.to_owned(),
            calls: reports
                .get(&calls_report(address))
                .map_or(0, |one| one.calls),
            draining: mode != DrainMode::Off,
            moving: mode == DrainMode::Move,
        });
    }
    Json(PeerServersResponse {
        servers,
        unreachable: response.0.unreachable,
    })
}

/// `POST /v1/peers/drain` and `POST /v1/peers/undrain`
pub(super) async fn drain<const DRAINS: bool>(
    handler: State<AdminHandler>,
    mut params: Params,
) -> JsonResult<PeerServersResponse> {
    let text = params.require("address", "a server's IP address, with an optional port")?;
    let mode = match (DRAINS, params.take("move").as_deref()) {
        (false, None) => DrainMode::Off,
        (true, None | Some("false")) => DrainMode::Drain,
        (true, Some("true")) => DrainMode::Move,
        _ => {
            return Err(bad_request(
                "move must be true or false, and applies only to drain",
            ));
        }
    };
    params.finish()?;
    let is_meant =
        |one: &SocketAddr| text.parse() == Ok(*one) || text.parse::<IpAddr>() == Ok(one.ip());
    let servers = list(handler.clone()).await.0.servers;
    let found: Vec<_> = servers
        .iter()
        .map(|one| one.address)
        .filter(is_meant)
        .collect();
    let Some(node) = handler
        .fan_out
        .node_api
        .node()
        .filter(|_| !found.is_empty())
    else {
        return Err(not_found(format!(
            "no peer has the address {text:?}; `callring peers servers` lists the addresses"
        )));
    };
    for address in found {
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
            names => format!(". Unreachable or not upgraded: {}", names.join(", ")),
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

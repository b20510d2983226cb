//! Lists and drains the individual servers of peers. The drain settings spread by gossip.

use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::State;
use callring_proto::base::peer::{DrainMode, DrainSetting, calls_report};

use super::api::{PeerServer, PeerServersResponse};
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
    for (peer, address) in total.servers {
        let mut pinged = total
            .peers
            .iter()
            .filter(|one| one.name == peer)
            .flat_map(|one| &one.addresses);
        // A pinged address may begin with its transport.
        let state =
            match pinged.find(|(text, _)| text.rsplit('/').next() == Some(&address.to_string())) {
                Some((_, true)) => "up",
                Some((_, false)) => "down",
                None => "unmonitored",
            };
        let setting = DrainSetting::all(&reports).find(|(one, _)| *one == address);
        let mode = setting.map(|(_, one)| one.mode).unwrap_or_default();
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
        unreachable: response.unreachable,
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

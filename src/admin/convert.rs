//! Converts the shards' and the view's summaries of calls, peers and members to `api` types.

use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::{CallSummary, PeerSummary};

use super::api::{Call, Peer, PeerState, State, StreamRow};

pub(super) fn peer_row(peer: PeerSummary) -> Peer {
    let (up, down): (Vec<_>, Vec<_>) = peer.addresses.into_iter().partition(|(_, up)| *up);
    let names = |addresses: Vec<(String, bool)>| addresses.into_iter().map(|(name, _)| name);
    Peer {
        name: peer.name,
        state: match (up.is_empty(), down.is_empty()) {
            (true, true) => PeerState::Unasked,
            (false, true) => PeerState::Up,
            (false, false) => PeerState::Partly,
            (true, false) => PeerState::Down,
        },
        calls: peer.calls,
        max_calls: peer.max_calls,
        max_cps: peer.max_cps,
        answered_ms: peer.answered_ms,
        up: names(up).collect(),
        down: names(down).collect(),
    }
}

pub(super) fn call_row(view: &View, call: &CallSummary, streams: Option<Vec<StreamRow>>) -> Call {
    Call {
        key: call.key.to_string(),
        call_id: call.call_id.clone(),
        owner: view.name(call.owner.node).to_string(),
        replicas: call
            .replicas
            .iter()
            .map(|member| view.name(member.node).to_string())
            .collect(),
        epoch: call.epoch,
        version: call.version,
        state: call.state,
        app: call.app.clone(),
        legs: call.legs,
        age_s: call.age_s,
        from: call.from.clone(),
        to: call.to.clone(),
        peers: call.peers.clone(),
        transport: call.transport.clone(),
        flow_lost: call.flow_lost,
        app_version: call.app_version.clone(),
        streams: streams.unwrap_or_default(),
    }
}

pub(super) fn state_of(state: MemberState) -> State {
    match state {
        MemberState::Alive => State::Alive,
        MemberState::Suspect => State::Suspect,
        MemberState::Down => State::Down,
        MemberState::Left => State::Left,
    }
}

//! Converts the internal summaries of calls, peers and members to the JSON types in `api`.

use std::collections::BTreeMap;

use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::{CallSummary, DutyKind, DutyState, DutySummary, PeerSummary};

use super::api::{Call, DetailedPeer, Peer, PeerState, State, StreamRow};

/// Converts a peer's summary, and derives the peer's state from the addresses that are up.
pub(super) fn peer_row(peer: PeerSummary) -> Peer {
    let (up, down): (Vec<_>, Vec<_>) = peer.addresses.into_iter().partition(|(_, up)| *up);

    let state = if up.is_empty() && down.is_empty() {
        PeerState::Unmonitored // No address is monitored with OPTIONS.
    } else if down.is_empty() {
        PeerState::Up
    } else if up.is_empty() {
        PeerState::Down
    } else {
        PeerState::Partly
    };

    Peer {
        name: peer.name,
        state,
        calls: peer.calls,
        max_calls: peer.max_calls,
        max_cps: peer.max_cps,
        answered_ms: peer.answered_ms,
        up: up.into_iter().map(|(address, _)| address).collect(),
        down: down.into_iter().map(|(address, _)| address).collect(),
    }
}

/// Returns whether the registration that this duty maintains is valid.
pub(super) fn is_registered(duty: &DutySummary) -> bool {
    duty.left_s.is_some_and(|left_s| left_s > 0)
}

/// Adds the state of its registration to each peer.
pub(super) fn with_registrations(peers: Vec<Peer>, duties: &[DutySummary]) -> Vec<DetailedPeer> {
    let mut states = BTreeMap::new();
    for duty in duties.iter().filter(|duty| duty.kind == DutyKind::Register) {
        let state = match duty.state {
            _ if is_registered(duty) => "registered",
            DutyState::Failed => "failed",
            _ => "registering",
        };

        // While the duty moves to another member, both members report it. The peer counts as
        // registered if either of them has a valid registration.
        let reported = states.entry(&duty.name).or_insert(state);
        if is_registered(duty) {
            *reported = state;
        }
    }

    let with_registration = |peer: Peer| DetailedPeer {
        registration: states.get(&peer.name).map(|state| (*state).to_owned()),
        peer,
    };
    peers.into_iter().map(with_registration).collect()
}

/// Converts a call's summary. `view`, the membership list, provides the names of the members.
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
        state: call.shown_state(),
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

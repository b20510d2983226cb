//! Originates a call on an external request: generates a Call-ID that hashes to this shard, and
//! selects a flow for the application's INVITE.
//!
//! The requester's response, like the INVITE, waits until the call's record is replicated. A
//! successor can thus continue a call that the requester knows of (PROTOCOL.md rule 6).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use callring_app::Dial;
use callring_base::error::OriginateError;
use callring_base::ids::CallId;
use callring_base::limits::HELD_OUTPUTS_MAX;
use callring_base::time::Instant;
use callring_cluster::policy::AlonePolicy;
use callring_sip::call::SipCall;
use callring_sip::dialog::{next_hop_uri, udp_destination};
use callring_sip::resolve::ResolveError;

use crate::shard::call_runner::{FlowSelection, apply_peer_rules};
use crate::shard::call_state::{ActiveCall, IndexEntry};
use crate::shard::calls::CallTable;
use crate::shard::context::ShardContext;
use crate::shard::transport::{DnsRequester, UNSPECIFIED};

/// Creates an outgoing call, unless a limit or the application rejects it.
pub(crate) fn create(
    cx: &mut ShardContext,
    calls: &CallTable,
    payload: &[u8],
    now: Instant,
) -> Result<(CallId, Box<ActiveCall>), OriginateError> {
    check_capacity(cx)?;
    let app = Arc::clone(cx.apps.first());
    let begun = catch_unwind(AssertUnwindSafe(|| app.begin(payload))).map_err(|_| on_panic(cx))?;
    let (mut dial, state) = begun.map_err(|error| OriginateError::Rejected(error.to_string()))?;

    let is_deferred = apply_peer_rules(cx, &mut dial, None) == FlowSelection::Deferred;
    let hop = next_hop_uri(&dial.target, &dial.routes);
    let no_address = |error: ResolveError| OriginateError::NoAddress(error.to_string());
    let remote = udp_destination(&dial.target, &dial.routes);
    // A peer's rules and its Retry-After are applied only to resolved targets. If either matters,
    // the address is therefore treated like a host name.
    let remote = remote.filter(|remote| !is_deferred && !cx.peers.is_overloaded(*remote));
    if remote.is_none() {
        cx.dns.may_reach(&hop).map_err(no_address)?;
    }

    let source = remote.map_or_else(|| placeholder_source(cx, &hop), |remote| remote.ip());
    let source = calls.source_hash(source);
    if let Some(error) = calls.exceeded_setup_limit(source) {
        return Err(OriginateError::TooMany(error.to_string()));
    }

    let (key, call_id) = cx.ids.new_call_key(&cx.node);
    let key = key.traced(
        cx.tracer
            .matches_position_or_uris(key.position, &[&dial.target]),
    );
    check_replica(cx, key)?;
    let sip = first_leg(cx, key, &dial, &call_id, remote)?;
    if cx.cluster.connectivity().has_returned_alone() {
        // This member serves without the majority, and acts for its calls only with evidence that
        // it still reaches endpoints. The request counts as that evidence, because a member that
        // only dials out would never get any other.
        cx.cluster.connectivity_mut().assume_contact(now);
    }

    cx.cluster.owned_mut(key).register(now);
    let mut call = Box::new(ActiveCall::new(sip, app, &cx.apps, now));
    call.state = state;
    call.index = IndexEntry::new(None, source);

    if remote.is_none() {
        let requester = DnsRequester::Leg(key, call.sip.first_id());
        cx.dns.begin(&hop, requester, None, now);
    }
    Ok((key, call))
}

/// Checks that this member accepts calls and is not overloaded.
pub(super) fn check_capacity(cx: &ShardContext) -> Result<(), OriginateError> {
    if !cx.node.takes_calls() {
        return Err(OriginateError::NotAcceptingCalls);
    }
    if cx.admission_state.is_exhausted() || cx.cluster.held_total() >= HELD_OUTPUTS_MAX {
        return Err(OriginateError::Overloaded);
    }
    Ok(())
}

/// Checks that the call would have a replica, if the policy requires one or this member is cut off.
pub(super) fn check_replica(cx: &ShardContext, key: CallId) -> Result<(), OriginateError> {
    let is_refused =
        cx.policy.alone == AlonePolicy::Refuse && cx.cluster.connectivity().is_alone(key);
    if is_refused || cx.cluster.connectivity().is_aside() {
        return Err(OriginateError::Alone);
    }
    Ok(())
}

pub(super) fn on_panic(cx: &mut ShardContext) -> OriginateError {
    tracing::error!("the application panicked on an originate request; no call was started");
    cx.stats.rejected.count("app_panic");
    OriginateError::Panicked
}

/// Returns a placeholder source for the setup count of an unresolved target: one address per host
/// name, from the discard prefix of RFC 6666.
fn placeholder_source(cx: &ShardContext, hop: &str) -> IpAddr {
    let hash = cx.ids.sealer.fingerprint(&[b"hop", hop.as_bytes()]);
    let low = hash & u128::from(u64::MAX);
    Ipv6Addr::from_bits(0x0100_u128 << 112 | low).into()
}

/// Creates the call with its outgoing leg. Without a `remote` address, the INVITE waits for DNS.
fn first_leg(
    cx: &mut ShardContext,
    key: CallId,
    dial: &Dial,
    call_id: &str,
    remote: Option<SocketAddr>,
) -> Result<SipCall, OriginateError> {
    let flow = match remote {
        Some(remote) => {
            let default = cx.transport.flow_to(remote);
            default.map(|flow| cx.flows(key).virtual_ip().select_source(flow, None))
        }
        None => cx.transport.placeholder_flow(),
    };
    let flow = flow.ok_or(OriginateError::Unreachable(remote.unwrap_or(UNSPECIFIED)))?;

    let tag = cx.ids.seal_tag(key, call_id);
    if remote.is_none() {
        let call = SipCall::outgoing_unresolved(dial, [call_id, &tag], &flow);
        return call.map_err(|error| OriginateError::Invite(error.to_string()));
    }

    let egress = cx.ids.first_egress(key, call_id, flow);
    let call = SipCall::outgoing(dial, [call_id, &tag], egress);
    call.map_err(|error| OriginateError::Invite(error.to_string()))
}

//! Probes the addresses at which an INVITE of this shard has timed out, so that calls use them
//! again as soon as they respond (SIP.md S6).
//!
//! A probe is one OPTIONS request that is not retransmitted. The peer table has the schedule.

use super::build_ping;
use crate::shard::context::ShardContext;
use callring_base::time::Instant;
use callring_sip::resolve::Target;
use callring_sip::uri::Uri;

/// Sends the probes that are due.
pub(crate) fn send_timeout_probes(cx: &mut ShardContext, now: Instant) {
    while let Some((target, hop)) = cx.peers.take_due_probe(now) {
        if let Some(position) = send_probe(cx, target, &hop) {
            cx.peers.on_probe_sent(target.address, position);
        }
    }
}

/// Returns the position that identifies the response, or `None` if no flow leads to the target. The
/// address is then avoided until its period ends.
fn send_probe(cx: &mut ShardContext, target: Target, hop: &str) -> Option<u64> {
    let host = Uri::parse(hop).ok()?.host;
    let name = if host.ip().is_some() {
        ""
    } else {
        host.as_str()
    };
    let identity = cx.peers.identity(host.as_str(), target.address);
    let flow = cx
        .flows(None)
        .flow_with_identity(identity, None, target, name)?;

    let to = format!("sip:{}", target.address);
    let (position, request) = build_ping(cx, &flow, &to, None)?;
    cx.sender().send_sip(None, flow, request);
    Some(position)
}

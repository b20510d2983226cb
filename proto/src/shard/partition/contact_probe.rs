//! Probes whether a member that has lost the other members still reaches endpoints (PROTOCOL.md
//! rule 36).
//!
//! That member cannot distinguish the failure of the others from the loss of its own network. It
//! acts on its own initiative only with contact (PROTOCOL.md rule 36). The probe is an
//! out-of-dialog OPTIONS request to the next hop of a call, so it changes no dialog. Any response
//! counts as contact.

use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_base::time::Instant;
use callring_cluster::wire::Record;
use callring_sip::method::Method;
use callring_sip::orphan_2xx::request_in;

use crate::shard::context::ShardContext;
use crate::shard::peers::build_ping;
use crate::shard::stored;

/// The number of calls among which the probes rotate, because some endpoints may have failed.
const CALLS_MAX: usize = 64;
/// The number of addresses probed at a time.
const ADDRESSES_MAX: usize = 4;

/// Selects the endpoints to probe.
#[derive(Default)]
pub(crate) struct ContactProbes {
    /// The number of rounds so far, by which the choice of calls rotates.
    round: usize,
}

/// Returns the flows to the next hops of a call's dialogs.
fn next_hops(cx: &ShardContext, record: &Record, now: Instant) -> Vec<Flow> {
    let Ok(state) = stored::read_snapshot(&record.state) else {
        return Vec::new();
    };

    let call = state.sip.restore(now);
    let mut hops = Vec::new();
    for (_, leg) in call.legs() {
        let dialog = leg.dialog();
        if dialog.call_id.is_empty() || is_internal(&dialog.flow) {
            continue;
        }
        let Some(flow) = cx.flows(record.key).dialog_flow(dialog) else {
            continue;
        };

        // The request is built only to apply the dialog's route set to the flow, and is not sent.
        match request_in(dialog, Method::Options, &flow, "z9hG4bK") {
            Some((routed_flow, _)) => hops.push(routed_flow),
            None => hops.push(flow),
        }
    }
    hops
}

/// Returns whether this member may send a probe on `flow`.
fn may_probe(cx: &ShardContext, flow: &Flow) -> bool {
    // A flow of another member would need that member.
    if flow.ingress != cx.node.me().node {
        return false;
    }

    // This member opens no connection (`is_ours`) while it has stopped serving SIP because it is
    // cut off, because a trunk could send calls on it. The same holds after it has
    // resumed alone, if it has a virtual IP, which the connection would bypass (rule 39).
    let must_not_connect = cx.cluster.connectivity().is_aside()
        || (cx.cluster.connectivity().has_returned_alone()
            && cx.transport.bypasses_shared_address(flow));
    !(flow.is_ours() && must_not_connect)
}

impl ContactProbes {
    /// Sends one round of probes. A shard that knows no endpoint has nothing to protect, and counts
    /// as connected.
    pub(crate) fn send(&mut self, cx: &mut ShardContext, now: Instant) {
        let mut calls: Vec<_> = cx
            .cluster
            .records()
            .probe_candidates()
            .take(CALLS_MAX)
            .collect();
        self.round += 1;
        let first = self.round.checked_rem(calls.len()).unwrap_or(0);
        calls.rotate_left(first);

        let mut flows = Vec::<Flow>::new();
        let mut knows_endpoint = false;
        for flow in calls
            .into_iter()
            .flat_map(|record| next_hops(cx, record, now))
        {
            knows_endpoint = true;
            if may_probe(cx, &flow) && flows.iter().all(|other| other.remote != flow.remote) {
                flows.push(flow);
            }
            if flows.len() == ADDRESSES_MAX {
                break;
            }
        }

        if !knows_endpoint {
            cx.cluster.connectivity_mut().assume_contact(now);
        }
        for flow in flows {
            if let Some((_, ping)) = build_ping(cx, &flow, &format!("sip:{}", flow.remote), None) {
                cx.sender().send_sip(None, flow, ping);
            }
        }
    }
}

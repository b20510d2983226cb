//! Builds a shard's statistics.

use callring_app::PeerTarget;
use callring_base::flow::Transport;
use callring_base::time::{Instant, millis};
use callring_sip::resolve::Target;

use super::scan::Totals;
use crate::io::{MissingRegistration, OutcomeSummary, PeerSummary, Summary};
use crate::shard::calls::{CallTable, final_tasks};
use crate::shard::cdr_queue::CdrQueue;
use crate::shard::common::histogram;
use crate::shard::context::ShardContext;
use crate::shard::duties::Duties;

/// What the statistics need of a shard's components.
pub(crate) struct Components<'a> {
    pub(crate) calls: &'a CallTable,
    pub(crate) cdrs: &'a CdrQueue,
    pub(crate) duties: &'a Duties,
    /// The connections that a drain still waits for.
    pub(crate) connections_left: usize,
    pub(crate) subscriptions: usize,
    pub(crate) missing_registrations: Vec<MissingRegistration>,
}

/// Returns a shard's statistics.
pub(crate) fn summary(
    cx: &ShardContext,
    components: Components<'_>,
    totals: &Totals,
    now: Instant,
) -> Summary {
    let Components {
        calls,
        cdrs,
        duties,
        ..
    } = components;
    let gauges = totals.gauges;
    let stats = cx.cluster.stats();

    let (queues, paced_trunks) = cx.queues.core.hosted(now).unwrap_or_default();
    Summary {
        calls_owned: gauges.owned,
        calls_replica: gauges.copies,
        under_replicated: gauges.under_replicated,
        in_setup: gauges.in_setup,
        uncovered: gauges.uncovered,
        without_reader: gauges.without_reader,
        unreadable: cx.stats.unreadable(now),
        ownerless: gauges.ownerless,
        yielded_ms: cx.cluster.records().yielded_ms(now),
        out_of_memory: u64::from(cx.admission_state.is_out_of_memory()),
        overloaded: u64::from(cx.admission_state.has_shed(now)),
        in_minority: u64::from(cx.cluster.connectivity().is_in_minority()),
        held: gauges.held,
        transactions: totals.transactions,
        connections_left: components.connections_left as u64,
        invite_reservations: cx.cluster.setup().reservation_count(),
        registrations: gauges.names,
        registrations_uncovered: gauges.names_uncovered,
        shared_records: gauges.shared,
        shared_uncovered: gauges.shared_uncovered,
        subscriptions: components.subscriptions as u64,
        missing_registrations: components.missing_registrations,
        has_successors: cx.cluster.connectivity().has_successors(),
        names_merged_total: stats.names_merged,
        users_hash: cx.auth.users.as_ref().map(|users| users.fingerprint()),
        registers: cx.stats.registers.list(),
        degraded_total: stats.degraded,
        takeovers_total: stats.takeovers,
        claimed_total: stats.claimed,
        adopted_total: stats.adopted,
        handovers_offered_total: stats.handover_requests,
        handed_over_total: stats.handed_over,
        repaired_total: stats.repaired,
        gaps_total: stats.gaps,
        claims_refused_total: stats.claims_refused,
        relayed_total: stats.relayed,
        submitted_total: stats.submitted,
        resubmitted_total: stats.resubmitted,
        setups_lost_total: stats.setups_lost,
        fenced_total: stats.fenced,
        sip_in: cx.stats.sip_in.list(),
        sip_out: cx.stats.sip_out.list(),
        sip_rejected: cx.stats.rejected.list(),
        servers: cx.peers.all_servers(),
        outcomes: OutcomeSummary {
            calls_ended: cx.stats.ended(),
            requests_rejected: cx.stats.rejected_requests.list(),
            redials: cx.stats.redials.list(),
            cdr_sinks: cdrs.summaries(cx),
            tasks_retrying: final_tasks::retrying(calls),
            final_tasks_uncovered: final_tasks::uncovered(calls, cx).count() as u64,
        },
        auth: cx.stats.auth.list(),
        flows: cx.stats.flows(totals.unreachable),
        frames_bad_total: cx.stats.frames_bad,
        gate_released_total: stats.released,
        gate_hold: histogram(&stats.gate_hold),
        takeover: histogram(&cx.stats.takeover),
        batch_records: histogram(&stats.batch_records),
        silent: cx.cluster.connectivity().silent_members(),
        rtt_us: cx.cluster.connectivity().round_trips(),
        peers: peer_summaries(cx, duties, now),
        duties: duties.describe(cx, now),
        duty_runs: cx.stats.duties.list(),
        queues,
        paced_trunks,
    }
}

/// Returns the status of each peer. Only the addresses that are pinged or overloaded are listed.
fn peer_summaries(cx: &ShardContext, duties: &Duties, now: Instant) -> Vec<PeerSummary> {
    let mut summaries = Vec::new();
    for (index, peer) in cx.peers.all().enumerate() {
        let rules = peer.rules;
        let pinged = peer.addresses.iter();
        let is_overloaded = |target: &Target| cx.peers.is_overloaded(target.address);
        let pinged = pinged.filter(|peer_target| {
            rules.options_interval.is_some() || is_overloaded(&peer_target.target)
        });
        let answered = duties.pings.last_response(index).map(|at| now.since(at));
        let is_up =
            |target: &Target| !peer.down.contains(&target.address) && !is_overloaded(target);
        let health = |peer_target: &PeerTarget| {
            (
                format_target(&peer_target.target),
                is_up(&peer_target.target),
            )
        };

        summaries.push(PeerSummary {
            name: rules.name.clone(),
            calls: peer.calls.into(),
            max_calls: rules.max_calls,
            max_cps: rules.max_cps,
            addresses: pinged.map(health).collect(),
            sends_pings: peer.pings,
            answered_ms: answered.map(|span| millis(span).into()),
        });
    }
    summaries
}

/// Formats a peer's target. For UDP the transport is omitted.
fn format_target(target: &Target) -> String {
    match target.transport {
        Transport::Udp => target.address.to_string(),
        other => format!("{}://{}", other.uri_name(), target.address),
    }
}

//! Renders this node's `/metrics` in the Prometheus exposition format 0.0.4. Values use base units,
//! and counter names end in `_total`.
//!
//! docs/glossary.md defines the terms in the names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_proto::io::{DutyKind, FlowSummary, Summary};
use callring_runtime::connections::StreamStats;
use callring_runtime::quic::LinkLoss;
use callring_runtime::stats::{FabricTotals, NodeStats};
use callring_runtime::util::metrics::{MetricsWriter, micros};

use super::api::{State, Verdict};
use super::convert::is_registered;
use super::diagnosis::Finding;
use crate::{cdr, registrar};

/// Media type of the text.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The values to render.
#[derive(Clone, Debug, Default)]
pub(crate) struct MetricsSnapshot {
    /// The callring version.
    pub(crate) version: String,
    /// Seconds since the start.
    pub(crate) uptime_s: u64,
    /// The sum over the shards.
    pub(crate) summary: Summary,
    /// Shards that did not respond.
    pub(crate) unresponsive_shards: usize,
    /// Whether this node is draining.
    pub(crate) draining: bool,
    /// Whether the store is failing.
    pub(crate) store_failing: bool,
    pub(crate) log_lines_dropped: u64,
    /// Members by state, this node included.
    pub(crate) members: Vec<(State, u64)>,
    /// The names of the members whose replies to this node are overdue.
    pub(crate) silent: Vec<String>,
    /// The round-trip time to each member, in microseconds.
    pub(crate) rtt_us: Vec<(String, u64)>,
    /// The recent packet loss of the link to each member.
    pub(crate) link_losses: Vec<LinkLoss>,
    /// The counters of the cluster links.
    pub(crate) fabric: FabricTotals,
    /// The counters of the shard threads.
    pub(crate) node: NodeStats,
    /// The counters of TCP, TLS and WebSocket connections.
    pub(crate) connections: StreamStats,
    /// The statistics of remote applications.
    pub(crate) apps: Vec<callring_webhooks::AppStats>,
    /// The number of errors of each kind of service.
    pub(crate) service_errors: Vec<(&'static str, u64)>,
    /// The cluster's problems as `callring status` on this node lists them, worst first.
    pub(crate) problems: Vec<Finding>,
    /// Whether this node's host has each virtual IP.
    pub(crate) virtual_ips: BTreeMap<IpAddr, bool>,
    /// The seconds until the certificates of this node and of the CA expire.
    pub(crate) cluster_certificates: Vec<(String, i64)>,
}

/// Returns the exposition text.
pub(crate) fn render(metrics: &MetricsSnapshot) -> String {
    let mut text = MetricsWriter::default();
    text.metric(
        "build_info",
        "The callring version and commit, as labels; always 1.",
    );
    let (version, commit) = metrics
        .version
        .split_once('+')
        .unwrap_or((&metrics.version, ""));
    text.sample(&[("version", version), ("commit", commit)], 1);

    let help = "Time since the node started.";
    text.single("uptime_seconds", help, metrics.uptime_s);
    let help = "Shards (worker threads) that did not respond to this scrape.";
    text.single("shards_unresponsive", help, metrics.unresponsive_shards);
    let help = "1 while this node is draining: it hands calls over and accepts no new ones.";
    text.single("draining", help, u8::from(metrics.draining));

    let help = "1 while the store (disk or Redis) is failing.";
    text.single("store_failing", help, u8::from(metrics.store_failing));
    let help = "Log lines dropped because stderr was not read fast enough.";
    text.single("log_lines_dropped_total", help, metrics.log_lines_dropped);

    render_health(&mut text, metrics);
    render_calls(&mut text, &metrics.summary);
    render_traffic(&mut text, &metrics.summary);
    render_setup(&mut text, &metrics.summary);
    render_peers(&mut text, &metrics.summary);
    super::queues::metrics::render(&mut text, &metrics.summary);
    render_members(&mut text, metrics);
    render_runtime(&mut text, metrics);
    render_connections(&mut text, &metrics.connections, &metrics.summary.flows);

    let help = "Failed webhook requests, prompts, uploads, exports and tasks, by service.";
    text.labelled(
        "service_errors_total",
        help,
        "service",
        &metrics.service_errors,
    );
    callring_webhooks::metrics::render(&mut text, &metrics.apps);
    text.text
}

fn render_health(text: &mut MetricsWriter, metrics: &MetricsSnapshot) {
    let help = "The verdict of `callring status` on this node: 0 ok, 1 degraded, 2 critical.";
    let worst = metrics.problems.first();
    text.single(
        "verdict",
        help,
        worst.map_or(0, |finding| finding.verdict as u8),
    );

    let help = "1 for each problem that `callring status` on this node reports.";
    text.metric("problem", help);
    let labels = metrics.problems.iter().map(|finding| {
        let severity = match finding.verdict {
            Verdict::Ok => "info",
            verdict => verdict.as_str(),
        };
        [
            ("problem", finding.problem),
            ("subject", &*finding.subject),
            ("severity", severity),
        ]
    });
    for labels in BTreeSet::from_iter(labels) {
        text.sample(&labels, 1);
    }

    text.metric(
        "virtual_ip_held",
        "1 if this node's host has the virtual IP.",
    );
    for (address, is_held) in &metrics.virtual_ips {
        text.sample(&[("address", &address.to_string())], u8::from(*is_held));
    }

    let help =
        "Time until this node's or the CA's certificate expires; negative once it has expired.";
    let expiries = &metrics.cluster_certificates;
    text.labelled("cluster_certificate_expiry_seconds", help, "name", expiries);
}

/// Renders the gauges of calls, and the counters of replication and ownership changes.
fn render_calls(text: &mut MetricsWriter, summary: &Summary) {
    text.single("calls_owned", "Calls this node owns.", summary.calls_owned);
    let help = "Replicas held for other owners.";
    text.single("calls_replica", help, summary.calls_replica);
    let help = "Owned calls with fewer live replicas than configured.";
    text.single("calls_under_replicated", help, summary.under_replicated);
    let help = "Owned calls that are not answered yet.";
    text.single("calls_in_setup", help, summary.in_setup);
    let help = "Answered calls without an up-to-date replica on another live member.";
    text.single("calls_uncovered", help, summary.uncovered);
    let help = "Tasks of ended calls that have failed, and are retried.";
    text.single("tasks_retrying", help, summary.outcomes.tasks_retrying);

    let help = "Outgoing messages and tasks that are waiting for replication.";
    text.single("outputs_held", help, summary.held);
    let help = "Active SIP transactions.";
    text.single("transactions", help, summary.transactions);

    let help = "Outgoing messages and tasks released without a replica.";
    text.single("degraded_total", help, summary.degraded_total);
    let help = "Calls and registrations taken over from a failed owner.";
    text.single("takeovers_total", help, summary.takeovers_total);
    let help = "Attempts to take ownership of a call or registration.";
    text.single("claimed_total", help, summary.claimed_total);
    let help = "Attempts to take ownership that another member rejected.";
    text.single("claims_refused_total", help, summary.claims_refused_total);
    let help = "Takeovers triggered by the failure of the owner, not by a message.";
    text.single("adopted_total", help, summary.adopted_total);

    let help = "Handovers offered to a successor.";
    text.single(
        "handovers_offered_total",
        help,
        summary.handovers_offered_total,
    );
    let help = "Handovers completed.";
    text.single("handed_over_total", help, summary.handed_over_total);

    let help = "Completed changes of a replica set.";
    text.single("repaired_total", help, summary.repaired_total);
    let help = "Missing replicas found by anti-entropy checks.";
    text.single("gaps_total", help, summary.gaps_total);

    let help = "SIP messages and signals forwarded to the owner of their call.";
    text.single("relayed_total", help, summary.relayed_total);
    let help = "Times this node gave up a call because it had a newer owner.";
    text.single("fenced_total", help, summary.fenced_total);

    let help = "Cluster frames that could not be decoded.";
    text.single("frames_bad_total", help, summary.frames_bad_total);
    let help = "Outgoing messages and tasks released by the replication gate.";
    text.single("gate_released_total", help, summary.gate_released_total);
}

/// Renders the histograms, and the counters of SIP messages, CDRs, registrations and duties.
fn render_traffic(text: &mut MetricsWriter, summary: &Summary) {
    let help = "Time that outgoing messages and tasks waited for replication.";
    text.histogram("gate_hold_seconds", help, &summary.gate_hold, micros);

    let help =
        "Time from the first message for a failed owner's call to the first message sent for it.";
    text.histogram("takeover_seconds", help, &summary.takeover, micros);

    let help = "Records per batch sent to a replica.";
    text.histogram(
        "replication_batch_records",
        help,
        &summary.batch_records,
        |count| count.to_string(),
    );

    let help = "SIP messages by direction and method or status.";
    text.metric("sip_messages_total", help);
    for (direction, counts) in [("in", &summary.sip_in), ("out", &summary.sip_out)] {
        for (method_or_code, count) in counts {
            let is_code = method_or_code.starts_with(|first: char| first.is_ascii_digit());
            let label = if is_code { "code" } else { "method" };
            text.sample(&[("direction", direction), (label, method_or_code)], count);
        }
    }

    let help = "SIP messages rejected or dropped, by reason.";
    text.labelled("sip_rejected_total", help, "reason", &summary.sip_rejected);
    let help = "Digest authentication challenges and checks, by result.";
    text.labelled("auth_total", help, "result", &summary.auth);

    cdr::metrics::render(text, &summary.outcomes);
    registrar::metrics::render(text, summary);
    render_duties(text, summary);
}

/// Renders the named peers. An unmonitored peer has no `peer_up` sample.
fn render_peers(text: &mut MetricsWriter, summary: &Summary) {
    text.metric("peer_calls", "Calls that this node owns, by peer.");
    for peer in &summary.peers {
        text.sample(&[("peer", &peer.name)], peer.calls);
    }

    let help = "1 if any address of the peer responds to OPTIONS pings.";
    text.metric("peer_up", help);
    for peer in &summary.peers {
        if !peer.addresses.is_empty() {
            let up = peer.addresses.iter().any(|(_, up)| *up);
            text.sample(&[("peer", &peer.name)], u8::from(up));
        }
    }

    let help = "Addresses of the peer that do not respond to OPTIONS pings.";
    text.metric("peer_addresses_down", help);
    for peer in summary
        .peers
        .iter()
        .filter(|peer| !peer.addresses.is_empty())
    {
        let down = peer.addresses.iter().filter(|(_, up)| !up);
        text.sample(&[("peer", &peer.name)], down.count());
    }

    let help = "1 if callring is registered with the peer, on the node that sends the REGISTER.";
    text.metric("peer_registered", help);
    let registrations = summary
        .duties
        .iter()
        .filter(|duty| duty.kind == DutyKind::Register);
    for duty in registrations {
        text.sample(&[("peer", &duty.name)], u8::from(is_registered(duty)));
    }
}

/// Renders the metrics of call setup, before a call is replicated.
///
/// A retransmitted INVITE may arrive at another node. A call's owner therefore announces each new
/// INVITE to a few members, which keep that reservation to detect the duplicate (SIP.md S3.1).
fn render_setup(text: &mut MetricsWriter, summary: &Summary) {
    let help = "INVITE reservations held to detect duplicates during call setup.";
    text.single("invite_reservations", help, summary.invite_reservations);

    let help = "Initial requests forwarded to the member chosen to serve them.";
    text.single("submitted_total", help, summary.submitted_total);
    let help = "Initial requests forwarded again because the chosen member stopped responding.";
    text.single("resubmitted_total", help, summary.resubmitted_total);

    let help = "Calls rejected because their owner failed before replicating them.";
    text.single("setups_lost_total", help, summary.setups_lost_total);
}

fn render_members(text: &mut MetricsWriter, metrics: &MetricsSnapshot) {
    let help = "Members of the cluster by state, this node included.";
    text.metric("members", help);
    for (state, count) in &metrics.members {
        text.sample(&[("state", state.as_str())], count);
    }

    let help = "Shards that can reach only half of the cluster or less.";
    text.single("shards_in_minority", help, metrics.summary.in_minority);

    let help = "1 for each member whose replies to this node are overdue.";
    text.metric("member_silent", help);
    for member in &metrics.silent {
        text.sample(&[("member", member)], 1);
    }

    let help = "Round-trip time of the cluster link to each member.";
    text.metric("member_rtt_seconds", help);
    for (member, rtt) in &metrics.rtt_us {
        text.sample(&[("member", member)], micros(*rtt));
    }

    let help = "Share of the packets to each member that were lost in the last 20 s.";
    text.metric("member_loss_ratio", help);
    for link in &metrics.link_losses {
        // Parts per million have the same scale as microseconds.
        text.sample(&[("member", &link.member)], micros(link.ppm));
    }
}

/// Renders the counters of the sockets, shard queues, cluster links, tasks and DNS.
fn render_runtime(text: &mut MetricsWriter, metrics: &MetricsSnapshot) {
    let MetricsSnapshot { node, fabric, .. } = metrics;

    let datagrams = [("in", node.datagrams_in), ("out", node.datagrams_out)];
    let help = "SIP datagrams by direction.";
    text.labelled("udp_datagrams_total", help, "direction", &datagrams);
    let help = "Outgoing SIP datagrams dropped because the send queue was full.";
    text.single("udp_unsent_total", help, node.datagrams_unsent);
    let help = "Receive errors on SIP UDP sockets.";
    text.single("udp_receive_errors_total", help, node.receive_errors);

    let help = "Inputs passed to another shard.";
    text.single("shard_forwarded_total", help, node.forwarded);
    let help = "Inputs dropped because a shard's queue was full.";
    text.single("shard_forwards_dropped_total", help, node.forwards_dropped);

    let help = "Cluster frames dropped because there was no link to the member.";
    text.single("frames_unrouted_total", help, node.frames_unrouted);
    let help = "Trace entries dropped because the trace queue was full.";
    text.single("traces_dropped_total", help, node.traces_dropped);
    let help = "Failed store operations; rises every second while the store is failing.";
    text.single("store_failures_total", help, node.store_failures);

    let help = "Cluster links established.";
    text.single("fabric_links_up_total", help, fabric.links_up);
    let help = "Cluster links closed.";
    text.single("fabric_links_down_total", help, fabric.links_down);
    let help = "Failed attempts to connect to a member.";
    text.single("fabric_dials_failed_total", help, fabric.dials_failed);

    let help = "Cluster handshakes rejected for a missing or untrusted certificate.";
    let refused = fabric.handshakes_refused;
    text.single("fabric_handshakes_refused_total", help, refused);
    let help = "Cluster links closed because a replication queue was full.";
    text.single("fabric_queue_overflows_total", help, fabric.lane_overflows);
    let help = "Cluster links closed because of invalid framing.";
    text.single("fabric_framing_errors_total", help, fabric.garbage);

    text.single("tasks_total", "Durable task runs started.", node.tasks);
    let help = "Durable task runs that ended without a result.";
    text.single("tasks_failed_total", help, node.tasks_failed);

    let results = [
        ("answered", node.dns_answered),
        ("none", node.dns_none),
        ("failed", node.dns_failed),
    ];
    text.labelled("dns_total", "DNS queries, by result.", "result", &results);

    let help = "Cluster frames by direction and stream (lane: replication; short: other).";
    text.metric("fabric_frames_total", help);
    for (direction, stream, count) in [
        ("in", "lane", fabric.lane_frames_in),
        ("out", "lane", fabric.lane_frames_out),
        ("in", "short", fabric.short_frames_in),
        ("out", "short", fabric.short_frames_out),
    ] {
        text.sample(&[("direction", direction), ("way", stream)], count);
    }
}

/// Renders the metrics of duties.
fn render_duties(text: &mut MetricsWriter, summary: &Summary) {
    text.metric("duties_owned", "Cluster-wide tasks that this node runs.");
    let owned = summary.duties.iter().filter(|duty| duty.is_owned());
    text.sample(&[], owned.count());

    text.metric("duty_runs_total", "Finished runs of cluster-wide tasks.");
    for (labels, count) in &summary.duty_runs {
        // The shards join both labels with a space.
        let (kind, outcome) = labels.split_once(' ').unwrap_or_default();
        text.sample(&[("kind", kind), ("outcome", outcome)], count);
    }
}

/// Renders the metrics of TCP, TLS and WebSocket connections, and of their certificates.
fn render_connections(text: &mut MetricsWriter, stats: &StreamStats, flows: &FlowSummary) {
    render_disconnected_legs(text, flows);

    let help = "Open TCP, TLS and WebSocket connections; proven: has registered or had a call.";
    text.metric("connections", help);
    for counts in &stats.connections {
        let proven = if counts.proven { "true" } else { "false" };
        let labels = [("transport", counts.transport), ("proven", proven)];
        text.sample(&labels, counts.count);
    }

    let help = "Connection attempts, by result.";
    text.labelled("handshakes_total", help, "result", &stats.handshakes);
    let help = "Duration of successful handshakes, excluding time in the queue.";
    text.histogram("handshake_seconds", help, &stats.handshake_us, micros);

    let help = "Connections closed, by reason.";
    text.labelled("flows_lost_total", help, "why", &stats.lost);
    let help = "Endpoints prompted to reconnect after the node with their connection failed.";
    text.single("reconnects_prompted_total", help, stats.woken);

    let help = "Time until a SIP certificate expires; negative once it has expired.";
    let expiries = &stats.certificates;
    text.labelled("certificate_expiry_seconds", help, "name", expiries);
}

/// Renders the metrics of legs whose connection was lost.
fn render_disconnected_legs(text: &mut MetricsWriter, flows: &FlowSummary) {
    let help = "Call legs that are waiting for their endpoint to reconnect.";
    text.single("legs_unreachable", help, flows.legs_unreachable);
    let help = "Call legs resumed on a new connection, by trigger.";
    text.labelled("flows_repaired_total", help, "how", &flows.repaired);
    let help = "Time from detecting a lost connection to resuming the leg.";
    text.histogram("flow_repair_seconds", help, &flows.repair, micros);

    let help = "Endpoints that hung up while their connection was down.";
    text.single(
        "disconnected_hangups_total",
        help,
        flows.disconnected_hangups_total,
    );
}

#[cfg(test)]
mod tests;

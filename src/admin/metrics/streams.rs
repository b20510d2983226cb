//! Metrics of connections, and of the certificates that are shown over them.

use callring_proto::io::FlowSummary;

use super::{Text, micros};
use crate::runtime::StreamStats;

/// Connections of phones: TCP, TLS, WebSockets.
pub(super) fn render(text: &mut Text, streams: &StreamStats, flows: &FlowSummary) {
    render_legs(text, flows);
    text.gauge(
        "connections",
        "Connections of phones; proven: they have registered or had a call.",
    );
    for one in &streams.connections {
        let proven = if one.proven { "true" } else { "false" };
        let labels = [("transport", one.transport), ("proven", proven)];
        text.sample("connections", &labels, one.count);
    }
    text.counter(
        "handshakes_total",
        "Connections that phones wanted, by outcome.",
    );
    for (result, count) in &streams.handshakes {
        text.sample("handshakes_total", &[("result", result)], count);
    }
    text.histogram(
        "handshake_seconds",
        "Time of handshakes, from their turn on.",
        &streams.handshake_us,
        micros,
    );
    text.counter("flows_lost_total", "Connections that ended, by reason.");
    for (why, count) in &streams.lost {
        text.sample("flows_lost_total", &[("why", why)], count);
    }
    text.counter(
        "woken_total",
        "Phones that were told that their connection had died with another member.",
    );
    text.sample("woken_total", &[], streams.woken);
    text.gauge(
        "certificate_expiry_seconds",
        "Time until a SIP certificate is no longer good; below 0 it has expired.",
    );
    for (name, left) in &streams.certificates {
        text.sample("certificate_expiry_seconds", &[("name", name)], left);
    }
}

/// Legs whose connections were lost.
fn render_legs(text: &mut Text, flows: &FlowSummary) {
    text.gauge(
        "legs_unreachable",
        "Legs that wait for their phone's next connection.",
    );
    text.sample("legs_unreachable", &[], flows.legs_unreachable);
    text.counter(
        "flows_repaired_total",
        "Legs that went on by another connection, by what brought it.",
    );
    for (how, count) in &flows.repaired {
        text.sample("flows_repaired_total", &[("how", how)], count);
    }
    text.histogram(
        "flow_repair_seconds",
        "Time for which such a leg was known to have no connection.",
        &flows.repair,
        micros,
    );
    text.counter(
        "hung_up_unheard_total",
        "Phones that had hung up while their connection was dead.",
    );
    text.sample("hung_up_unheard_total", &[], flows.hung_up_unheard_total);
}

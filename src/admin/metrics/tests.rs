//! Compares the exposition text with a golden file, because dashboards depend on the metric names.

use callring_proto::io::{
    CdrSinkSummary, DutyKind, DutySummary, Histogram, OutcomeSummary, PeerSummary,
};
use callring_runtime::connections::ConnectionCounts;

use super::*;
use crate::golden_tests::files::read_interface;

fn peers() -> Vec<PeerSummary> {
    vec![
        PeerSummary {
            name: "carrier".into(),
            calls: 25,
            addresses: vec![("a".into(), false), ("b".into(), true)],
            ..PeerSummary::default()
        },
        PeerSummary {
            name: "gone".into(),
            addresses: vec![("c".into(), false)],
            ..PeerSummary::default()
        },
        PeerSummary {
            name: "unasked".into(),
            ..PeerSummary::default()
        },
    ]
}

fn streams() -> StreamStats {
    let mut stats = StreamStats::default();
    stats.connections = vec![ConnectionCounts {
        transport: "tls",
        proven: true,
        count: 24,
    }];
    stats.handshakes = vec![("full", 25), ("ok", 26)];
    stats.handshake_us = Histogram {
        bounds: vec![500],
        counts: vec![20, 6],
        sum: 27_000,
    };
    stats.woken = 27;
    stats.lost = vec![("closed", 2)];
    stats.certificates = vec![("sip.pem".into(), 86_400)];
    stats
}

fn labelled(pairs: &[(&str, u64)]) -> Vec<(String, u64)> {
    let owned = pairs
        .iter()
        .map(|(label, count)| ((*label).to_owned(), *count));
    owned.collect()
}

fn outcomes() -> OutcomeSummary {
    OutcomeSummary {
        tasks_retrying: 94,
        final_tasks_uncovered: 0,
        redials: labelled(&[("connected", 3)]),
        calls_ended: labelled(&[("hangup caller", 92)]),
        requests_rejected: labelled(&[("wrong_password", 93)]),
        cdr_sinks: vec![CdrSinkSummary {
            sink: "url".into(),
            pending: 94,
            delivered_total: 95,
            dropped_total: 96,
            error: Some("refused".into()),
        }],
    }
}

fn snapshot() -> MetricsSnapshot {
    MetricsSnapshot {
        version: "0.1.1+0123abcd".into(),
        uptime_s: 90,
        store_failing: true,
        log_lines_dropped: 91,
        service_errors: vec![("prompt", 97)],
        apps: Vec::new(),
        summary: summary(),
        unresponsive_shards: 0,
        draining: true,
        members: vec![(State::Alive, 2), (State::Down, 1)],
        silent: vec!["sip-3".into()],
        rtt_us: vec![("sip-2".into(), 250)],
        link_losses: vec![LinkLoss {
            member: "sip-2".into(),
            ppm: 125_000,
            is_heavy: true,
        }],
        fabric: FabricTotals::default(),
        node: NodeStats::default(),
        connections: streams(),
        problems: vec![Finding {
            verdict: Verdict::Degraded,
            problem: "member_down",
            subject: "sip-3".into(),
            advice: String::new(),
        }],
        virtual_ips: [([192, 0, 2, 1].into(), true)].into(),
        cluster_certificates: vec![("node".into(), 98)],
    }
}

fn summary() -> Summary {
    Summary {
        outcomes: outcomes(),
        calls_owned: 1,
        calls_replica: 2,
        under_replicated: 3,
        in_setup: 17,
        uncovered: 18,
        in_minority: 19,
        held: 4,
        transactions: 5,
        connections_left: 0,
        degraded_total: 6,
        takeovers_total: 7,
        claimed_total: 19,
        adopted_total: 20,
        handovers_offered_total: 21,
        handed_over_total: 23,
        repaired_total: 22,
        gaps_total: 24,
        claims_refused_total: 8,
        relayed_total: 9,
        fenced_total: 10,
        invite_reservations: 17,
        registrations: 28,
        registrations_uncovered: 3,
        has_successors: true,
        names_merged_total: 29,
        registers: labelled(&[("200", 30)]),
        submitted_total: 18,
        resubmitted_total: 19,
        setups_lost_total: 20,
        sip_in: labelled(&[("INVITE", 11), ("2xx", 12)]),
        sip_out: labelled(&[("200", 13)]),
        sip_rejected: labelled(&[("a \"quoted\\\nreason", 14)]),
        auth: labelled(&[("right", 27)]),
        flows: flows(),
        frames_bad_total: 15,
        gate_released_total: 16,
        gate_hold: Histogram {
            bounds: vec![100, 1_500, 2_000_000],
            counts: vec![1, 2, 0, 4],
            sum: 12_345_678,
        },
        takeover: Histogram::default(),
        batch_records: Histogram {
            bounds: vec![1, 8],
            counts: vec![5, 0, 0],
            sum: 5,
        },
        peers: peers(),
        duties: vec![DutySummary::new(DutyKind::Task, "bill")],
        duty_runs: labelled(&[("task done", 31)]),
        ..Summary::default()
    }
}

fn flows() -> FlowSummary {
    FlowSummary {
        legs_unreachable: 31,
        repaired: vec![("register".into(), 32)],
        repair: Histogram::default(),
        disconnected_hangups_total: 33,
    }
}

#[test]
fn text_matches_golden_file() {
    let text = render(&snapshot());
    assert_eq!(text, include_str!("golden.txt"), "{text}");
}

/// Every line is valid Prometheus syntax, and each family is declared once, before its samples.
#[test]
fn text_is_well_formed() {
    let mut families: Vec<String> = Vec::new();
    for line in render(&snapshot()).lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            assert!(!families.contains(&name.to_owned()), "{line}");
            assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
            families.push(name.to_owned());
        } else if !line.starts_with("# HELP ") {
            let (series, value) = line.rsplit_once(' ').unwrap();
            value.parse::<f64>().unwrap();
            let name = series.split('{').next().unwrap();
            let family = families.last().unwrap();
            let suffix = name.strip_prefix(family.as_str()).unwrap();
            assert!(
                ["", "_bucket", "_sum", "_count"].contains(&suffix),
                "{line}"
            );
        }
    }
}

#[test]
fn seconds_are_exact() {
    for (given, expected) in [
        (0, "0"),
        (1, "0.000001"),
        (50_000, "0.05"),
        (2_500_000, "2.5"),
        (10_000_000, "10"),
    ] {
        assert_eq!(micros(given), expected);
    }
}

/// The exposition text with a sample of every metric.
fn exposition() -> String {
    let mut metrics = snapshot();
    metrics.apps.push(Default::default());
    metrics.apps[0].counters.tries.insert("answered", 1);
    metrics.apps[0].counters.events.insert("answered", 1);
    render(&metrics) + &callring_media::engine::metrics::render(&[Default::default()])
}

/// Whether `sample` has the name and labels of `golden`: `NAME LABEL LABEL=VALUE ...`.
fn is_sample_of(golden: &str, sample: &str) -> bool {
    let mut words = golden.split(' ');
    let has_label = |label: &str| {
        let text = match label.split_once('=') {
            Some((name, value)) => format!("{name}=\"{value}\""),
            None => format!("{label}=\""),
        };
        sample.contains(&format!("{{{text}")) || sample.contains(&format!(",{text}"))
    };
    sample.split(['{', ' ']).next() == words.next() && words.all(has_label)
}

/// Metric names, types and labels are compared with those of the last release.
#[test]
fn released_metrics_are_rendered() {
    let text = exposition();
    for golden in read_interface("metrics.txt").lines() {
        let matches = |line: &str| match line.strip_prefix("# ") {
            Some(comment) => comment == golden,
            None => is_sample_of(golden, line),
        };
        assert!(text.lines().any(matches), "missing: {golden}");
    }
}

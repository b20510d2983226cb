//! Metrics of media servers, omitted if none is configured.

use callring_runtime::util::metrics::MetricsWriter;

use super::{Capacity, EngineReport};

pub fn render(engines: &[EngineReport]) -> String {
    let mut text = MetricsWriter::default();
    let mut metric = |name, help, value: fn(&EngineReport) -> u64| {
        let samples = Vec::from_iter(engines.iter().map(|report| (&report.engine, value(report))));
        if !samples.is_empty() {
            text.labelled(name, help, "engine", &samples);
        }
    };

    metric("media_up", "1 if the engine responds.", |report| {
        report.up.into()
    });
    metric(
        "media_connected",
        "1 if DTMF events can arrive.",
        |report| report.connected.into(),
    );
    metric("media_draining", "1 if the engine is draining.", |report| {
        (report.drain.draining || report.capacity == Capacity::Zero).into()
    });
    metric(
        "media_full",
        "1 if the engine rejects new sessions.",
        |report| (report.capacity != Capacity::Available).into(),
    );
    metric(
        "media_calls",
        "This node's calls on the engine.",
        |report| report.calls,
    );

    metric(
        "media_deaths_total",
        "Engine failures detected.",
        |report| report.deaths,
    );
    metric(
        "media_refused_total",
        "Commands that it rejected.",
        |report| report.refused,
    );
    metric("media_keys_total", "DTMF digits received.", |report| {
        report.keys
    });
    metric(
        "media_swept_total",
        "Orphaned sessions deleted.",
        |report| report.swept,
    );

    text.text
}

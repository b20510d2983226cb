//! Metrics of media servers, omitted if none is configured.

use super::{Capacity, EngineReport};
use crate::util::metrics::MetricsWriter;

pub fn render(engines: &[EngineReport]) -> String {
    let mut text = MetricsWriter::default();
    let mut metric = |name, help, value: fn(&EngineReport) -> u64| {
        let samples = Vec::from_iter(engines.iter().map(|one| (&one.engine, value(one))));
        if !samples.is_empty() {
            text.labelled(name, help, "engine", &samples);
        }
    };
    let help = "1 if the engine responds.";
    metric("media_up", help, |one| one.up.into());
    let help = "1 if DTMF events can arrive.";
    metric("media_connected", help, |one| one.connected.into());
    let help = "1 if the engine is draining.";
    metric("media_draining", help, |one| {
        (one.drain.draining || one.capacity == Capacity::Zero).into()
    });
    let help = "1 if the engine rejects new sessions.";
    metric("media_full", help, |one| {
        (one.capacity != Capacity::Available).into()
    });
    let help = "This node's calls on the engine.";
    metric("media_calls", help, |one| one.calls);
    let help = "Engine failures detected.";
    metric("media_deaths_total", help, |one| one.deaths);
    let help = "Commands that it rejected.";
    metric("media_refused_total", help, |one| one.refused);
    let help = "DTMF digits received.";
    metric("media_keys_total", help, |one| one.keys);
    let help = "Orphaned sessions deleted.";
    metric("media_swept_total", help, |one| one.swept);
    text.text
}

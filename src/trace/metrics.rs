//! Renders the metrics of the call history, and of the audio quality of ended legs.

use callring_runtime::quality::QualityLedger;
use callring_runtime::util::metrics::MetricsWriter;

use super::history::HistoryStats;

pub(crate) fn render(history: &HistoryStats, quality: &QualityLedger) -> String {
    let mut text = MetricsWriter::default();
    let help = "The size of the call history.";
    text.single("history_bytes", help, history.bytes);
    let help = "Entries that the call history lacks, because its disk was full or slow.";
    text.single("history_dropped_total", help, history.dropped);

    let by_peer = quality.by_peer();
    let help = "The MOS of ended legs, by peer and by direction as the endpoint sees it.";
    text.start_histogram("audio_mos", help);
    for ((peer, direction), quality) in &by_peer {
        let labels = [("peer", &**peer), ("direction", *direction)];
        text.buckets(&labels, &quality.mos, |tenths| ratio(tenths, 10));
    }

    let help = "The packet loss of ended legs, by peer and by direction as the endpoint sees it.";
    text.start_histogram("audio_loss_ratio", help);
    for ((peer, direction), quality) in &by_peer {
        let labels = [("peer", &**peer), ("direction", *direction)];
        text.buckets(&labels, &quality.loss, |per_mille| ratio(per_mille, 1_000));
    }
    text.text
}

fn ratio(count: u64, divisor: u32) -> String {
    (count as f64 / f64::from(divisor)).to_string()
}

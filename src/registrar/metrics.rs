//! Metrics of the registrar.

use callring_proto::io::Summary;
use callring_runtime::util::metrics::MetricsWriter;

/// Renders the metrics of registrations, subscriptions and shared records.
pub(crate) fn render(text: &mut MetricsWriter, summary: &Summary) {
    let help = "Users whose registrations this node owns.";
    text.single("registrations_owned", help, summary.registrations);

    let help = "Users whose registrations have no replica.";
    let uncovered = summary.registrations_uncovered;
    text.single("registrations_uncovered", help, uncovered);

    let help = "Shared records (Call::shared) that this node owns.";
    text.single("shared_records", help, summary.shared_records);

    let help = "Subscriptions of endpoints at servers whose records this node owns.";
    text.single("subscriptions_owned", help, summary.subscriptions);

    let help = "REGISTER responses, by status code.";
    text.labelled("registers_total", help, "code", &summary.registers);

    let help = "Users whose diverged bindings were merged, for example after a partition.";
    text.single(
        "registrations_merged_total",
        help,
        summary.names_merged_total,
    );
}

//! Metrics of the registrar.

use callring_proto::io::Summary;

use super::Text;

/// Users whose phones register, and records that are kept as they are.
pub(super) fn render(text: &mut Text, summary: &Summary) {
    text.gauge(
        "registrations_owned",
        "Users whose registrations this member answers for.",
    );
    text.sample("registrations_owned", &[], summary.registrations);
    let name = "registrations_uncovered";
    text.gauge(name, "Users whose registrations no other live member has.");
    text.sample(name, &[], summary.registrations_uncovered);
    text.gauge(
        "shared_records",
        "Records of Call::shared that this member answers for.",
    );
    text.sample("shared_records", &[], summary.shared_records);
    text.counter("registers_total", "REGISTERs answered, by status.");
    for (code, count) in &summary.registers {
        text.sample("registers_total", &[("code", code)], count);
    }
    text.counter(
        "names_merged_total",
        "Users of whom two members had known different phones, after a partition for one.",
    );
    text.sample("names_merged_total", &[], summary.names_merged_total);
}

//! Renders the metrics of why calls ended, and of the delivery of CDRs to each sink.

use callring_proto::io::{CdrSinkSummary, OutcomeSummary};
use callring_runtime::util::metrics::MetricsWriter;

pub(crate) fn render(text: &mut MetricsWriter, summary: &OutcomeSummary) {
    let help = "Ended calls, by reason code and by the party that ended them.";
    text.metric("calls_ended_total", help);
    for (labels, count) in &summary.calls_ended {
        let (reason, ended_by) = labels.split_once(' ').unwrap_or_default();
        text.sample(&[("reason", reason), ("ended_by", ended_by)], count);
    }

    let help = "Requests rejected without starting a call, by reason code.";
    let rejected = &summary.requests_rejected;
    text.labelled("requests_rejected_total", help, "reason", rejected);
    let help = "Redials of calls whose server was lost, by the stage that they have reached.";
    text.labelled("redials_total", help, "stage", &summary.redials);

    let mut by_sink = |name, help, value: fn(&CdrSinkSummary) -> u64| {
        text.metric(name, help);
        for sink in &summary.cdr_sinks {
            text.sample(&[("sink", &sink.sink)], value(sink));
        }
    };
    let help = "CDRs that the sink has not confirmed yet.";
    by_sink("cdrs_pending", help, |sink| sink.pending);
    let help = "CDRs that the sink has confirmed.";
    by_sink("cdrs_delivered_total", help, |sink| sink.delivered_total);
    let help = "CDRs that were written to the log because they could not be kept for the sink.";
    by_sink("cdrs_dropped_total", help, |sink| sink.dropped_total);
    let help = "1 while the last attempt to deliver CDRs to the sink has failed.";
    by_sink("cdr_sink_failing", help, |sink| sink.error.is_some().into());
}

//! Steps that the demo scenarios share: starting the cluster, sending batches of requests and
//! reporting the results.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::DemoArgs;
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::{Latencies, ms};
use crate::tools::phone::{CallState, ClientTransaction, Phone, TransactionNo};
use crate::tools::process::NodeProcess;

/// The maximum number of outstanding requests in dialogs.
pub(super) const DIALOG_WINDOW: usize = 64;
/// The same for new calls and registrations, which a node sheds once they have waited for 250 ms.
/// An unoptimised build on a slow machine must serve this many in that time.
pub(super) const SETUP_WINDOW: usize = 8;
/// How long any step may take before it counts as failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(35);

/// The result of a batch of requests: how many were sent, how many succeeded, and their latencies.
pub(super) struct BatchResult {
    /// The description of the requests in the table.
    pub(super) label: &'static str,
    pub(super) sent: usize,
    pub(super) succeeded: usize,
    pub(super) latencies: Latencies,
}

/// Starts the nodes and waits for the cluster to form. `copies` describes the replication in the
/// output.
pub(super) fn start_cluster(
    args: &DemoArgs,
    cluster: &mut Cluster,
    copies: &str,
    printer: &Printer,
) -> Result<(), ToolError> {
    let start = Instant::now();
    for count in 1..=args.nodes {
        printer.progress(&format!("starting node {count} of {}", args.nodes));
        cluster.add()?;
    }

    printer.progress("waiting for the cluster to form");
    cluster.await_membership()?;

    let names: Vec<&str> = cluster.nodes().iter().map(NodeProcess::name).collect();
    let text = format!(
        "{} on loopback, one process each, {copies}; ready in {}",
        names.join(" "),
        ms(start.elapsed())
    );
    printer.print("nodes", &text);
    Ok(())
}

/// With `--pause`, prints commands to try in another terminal and waits.
pub(super) fn pause(
    args: &DemoArgs,
    cluster: &Cluster,
    victim: usize,
    commands: &[&str],
    printer: &Printer,
) {
    let Some(seconds) = args.pause else { return };
    let survivor = cluster.running().into_iter().find(|index| *index != victim);
    let Some(node) = survivor.map(|index| cluster.node(index)) else {
        return;
    };

    let program = cluster.program().display();
    let name = node.name();
    let admin = &node.ready().admin;
    printer.print("pause", "try these in another terminal:");
    printer.print_raw(&format!(
        "  export CALLRING_ADMIN={admin}   # {name}, which is not killed"
    ));
    for command in ["status", "top"].iter().chain(commands) {
        printer.print_raw(&format!("  {program} {command}"));
    }

    let seconds = Duration::from_secs(seconds.into());
    printer.wait((!seconds.is_zero()).then_some(seconds));
}

/// Waits until fewer than `window` of these requests are outstanding.
pub(super) fn wait_for_window(phone: &Phone, requests: &[TransactionNo], window: usize) {
    let oldest = requests
        .len()
        .checked_sub(window)
        .map(|index| requests[index]);
    if let Some(oldest) = oldest {
        let _ = phone.wait(TIMEOUT, |agent| {
            agent.exchange(oldest).outcome.is_some().then_some(())
        });
    }
}

/// Waits until all of these requests have completed, and summarises them.
pub(super) fn wait_for_batch(
    label: &'static str,
    phone: &Phone,
    requests: &[TransactionNo],
) -> BatchResult {
    let _ = phone.wait(TIMEOUT, |agent| {
        let is_complete = |request: &TransactionNo| {
            let exchange = agent.exchange(*request);
            let ended = matches!(agent.call(exchange.call).state, CallState::Ended(_));
            exchange.outcome.is_some() || ended
        };
        requests.iter().all(is_complete).then_some(())
    });

    phone.look(|agent| {
        summarise(
            label,
            requests.iter().map(|request| agent.exchange(*request)),
        )
    })
}

/// Returns when the first of these requests got its final response, relative to the phone's epoch.
pub(super) fn first_response_at(phone: &Phone, requests: &[TransactionNo]) -> Option<Duration> {
    phone.look(|agent| {
        requests
            .iter()
            .map(|request| agent.exchange(*request))
            .filter_map(|transaction| Some(transaction.sent_at + transaction.took()?))
            .min()
    })
}

/// Counts the successful requests and collects the latencies of those with a response.
pub(super) fn summarise<'a>(
    label: &'static str,
    requests: impl Iterator<Item = &'a ClientTransaction> + Clone,
) -> BatchResult {
    let statuses = requests.clone().map(ClientTransaction::status);
    BatchResult {
        label,
        sent: requests.clone().count(),
        succeeded: statuses.filter(|status| *status == Some(200)).count(),
        latencies: requests.filter_map(ClientTransaction::took).collect(),
    }
}

/// Prints the results as a table.
pub(super) fn table(batches: &[BatchResult], printer: &Printer) {
    printer.print_raw("");
    printer.print_raw(&format!(
        "{:<50}  {:>5}  {:>5}  {:>8}  {:>8}  {:>8}",
        "REQUEST", "SENT", "OK", "P50", "P99", "MAX"
    ));

    for batch in batches {
        let [p50, p99, max] = [50, 99, 100].map(|percent| ms(batch.latencies.percentile(percent)));
        let BatchResult {
            label,
            sent,
            succeeded,
            ..
        } = batch;
        printer.print_raw(&format!(
            "{label:<50}  {sent:>5}  {succeeded:>5}  {p50:>8}  {p99:>8}  {max:>8}"
        ));
    }
}

/// Prints a timeline under a title, set off by blank lines.
pub(super) fn timeline(title: &str, lines: &[String], printer: &Printer) {
    printer.print("", "");
    printer.print("timeline", title);
    for line in lines {
        printer.print_raw(line);
    }
    printer.print("", "");
}

/// Counts the occurrences of each name.
pub(super) fn count_names(names: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for name in names {
        *counts.entry(name).or_insert(0) += 1;
    }
    counts
}

/// Formats counts as `name (count), ...`.
pub(super) fn list(counts: &BTreeMap<String, usize>) -> String {
    let items: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{name} ({count})"))
        .collect();
    items.join(", ")
}

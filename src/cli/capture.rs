//! `callring capture`: records the input of all members for a limited time and writes it to a
//! masked file.
//!
//! The command polls one node, which collects a batch of events from every member. Polling
//! continues after the end for as long as members have buffered events, up to a limit. The events
//! are then masked, which replaces personal data with pseudonyms, and written.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::admin::Client;
use crate::capture::{Batch, Capture, CaptureEventKind, Collector};
use crate::config::Env;
use crate::trace::now_us;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::{Failure, Outcome, QUERY_TIMEOUT, Query, on_runtime, output};

/// The polling interval. If a member fails, what it recorded since the last poll is lost.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The maximum number of polls after the end, which drain the members' buffers.
const FINAL_POLLS_MAX: u32 = 32;

/// `callring capture`
#[derive(Debug, clap::Args)]
pub(super) struct CaptureArgs {
    /// Output file; it must not exist yet
    file: PathBuf,
    /// Duration of the capture; Ctrl-C stops it earlier
    #[arg(long, value_name = "N", default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=86_400))]
    seconds: u32,
    /// Stop when the file reaches about this many MiB
    #[arg(long, value_name = "N", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=512))]
    max_mb: u16,
    /// Only calls and registrations with this number or user in a message; may be repeated
    #[arg(long, value_name = "TEXT")]
    number: Vec<String>,
    #[command(flatten)]
    query: Query,
}

/// A summary of the written capture file.
#[derive(Debug, Default, Serialize)]
struct CaptureSummary {
    members: BTreeSet<String>,
    /// The members that stopped responding at some point.
    silent: BTreeSet<String>,
    /// The number of SIP messages in the file.
    messages: u64,
    /// The number of events that the members dropped before they could be fetched.
    lost: u64,
    /// The duration of the capture.
    ms: u64,
    /// The size of the file.
    bytes: usize,
}

pub(super) fn capture(args: &CaptureArgs, env: &Env) -> Outcome {
    let client = args.query.client(env)?;
    let mut key = [0; 16];
    getrandom::fill(&mut key).map_err(|error| format!("cannot get random numbers: {error}"))?;

    let write_error = |error| format!("{}: cannot be written: {error}", args.file.display());
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&args.file)
        .map_err(write_error)?;

    let max_bytes = usize::from(args.max_mb) << 20;
    let mut collector = Collector::new(now_us(), max_bytes, args.number.clone());
    if let Err(failure) = on_runtime(collect(&client, args, &mut collector)).flatten() {
        // Nothing has been written to the file.
        let _ = std::fs::remove_file(&args.file);
        return Err(failure);
    }

    let capture = collector.finish(key);
    let text = capture.write();
    file.write_all(text.as_bytes()).map_err(write_error)?;

    let summary = CaptureSummary::of(&capture, text.len());
    summary.print_warnings();

    if args.query.json {
        return output::json(&summary);
    }

    let members: Vec<&str> = summary.members.iter().map(String::as_str).collect();
    output::result(&format!(
        "{}: {} messages from {} in {:.1} s, {} KiB\n\
         Users, numbers and message bodies are masked.\n\
         Addresses, host names and route patterns are not: review the file before you share it.\n",
        args.file.display(),
        summary.messages,
        members.join(", "),
        Duration::from_millis(summary.ms).as_secs_f64(),
        summary.bytes.div_ceil(1 << 10),
    ))
}

/// Polls until the time or size limit or a signal. Fails only if the capture cannot start.
async fn collect(client: &Client, args: &CaptureArgs, collector: &mut Collector) -> Outcome {
    let listen = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;

    fetch(client, collector, PollKind::Continuing).await?;
    let seconds = args.seconds;
    output::note(&format!("capturing for {seconds} s; press Ctrl-C to stop"));

    let until = Instant::now() + Duration::from_secs(seconds.into());
    // Whether a member had more events than fitted in its last batch.
    let mut has_more = false;
    let mut stopping = false;
    let mut final_polls_left = FINAL_POLLS_MAX;
    loop {
        tokio::select! {
            biased;
            _ = interrupt.recv() => stopping = true,
            _ = terminate.recv() => stopping = true,
            _ = hangup.recv() => stopping = true,
            () = tokio::time::sleep(if has_more { Duration::ZERO } else { POLL_INTERVAL }) => {}
        }

        stopping |= Instant::now() >= until;
        if stopping {
            final_polls_left -= 1;
        }
        // After the end, polling continues while the members have buffered events, up to a limit.
        let is_finished = stopping && (!has_more || final_polls_left == 0);
        let kind = match collector.is_full() || is_finished {
            true => PollKind::Last,
            false => PollKind::Continuing,
        };

        match fetch(client, collector, kind).await {
            Ok(pending) if kind == PollKind::Continuing => has_more = pending,
            Ok(_) => break,
            Err(Failure(error)) => {
                output::note(&format!("capture stopped: {error}"));
                break;
            }
        }
    }

    if collector.is_full() {
        output::note("capture stopped at the size limit; see --max-mb and --number");
    }
    Ok(())
}

/// Whether a poll ends the capture on the members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollKind {
    Continuing,
    Last,
}

/// Polls the members once. Returns true if any of them has more data.
async fn fetch(
    client: &Client,
    collector: &mut Collector,
    kind: PollKind,
) -> Result<bool, Failure> {
    let poll = output::to_json(&collector.poll(kind == PollKind::Last))?;
    let sent_us = now_us();
    let request = client.post_async::<Vec<Batch>>("/v1/capture", poll.into());
    let response = tokio::time::timeout(QUERY_TIMEOUT * 2, request).await;
    let batches = response.map_err(|_| "no response from the queried node".to_owned())??;

    let more = batches.iter().any(|batch| batch.more);
    collector.take(batches, (sent_us, now_us()));
    Ok(more)
}

impl CaptureSummary {
    fn of(capture: &Capture, bytes: usize) -> Self {
        let mut summary = Self {
            ms: capture.lasted_us / 1_000,
            bytes,
            ..Self::default()
        };

        for line in &capture.lines {
            match line.what {
                CaptureEventKind::Member(_) => {
                    summary.members.insert(line.member.clone());
                }
                CaptureEventKind::Silent => {
                    summary.silent.insert(line.member.clone());
                }
                CaptureEventKind::Sip { .. } => summary.messages += 1,
                CaptureEventKind::Lost(count) => summary.lost += count,
                _ => {}
            }
        }
        summary
    }

    /// Prints a note for each reason why the file may lack messages.
    fn print_warnings(&self) {
        if self.lost > 0 {
            let lost = self.lost;
            output::note(&format!(
                "{lost} messages are missing: they arrived faster than they could be fetched"
            ));
        }
        if self.messages == 0 {
            output::note("no SIP message was captured: none arrived, or none matched --number");
        }
        for name in &self.silent {
            output::note(&format!(
                "{name} exited or stopped responding; if it was killed, its last messages are \
                 missing"
            ));
        }
    }
}

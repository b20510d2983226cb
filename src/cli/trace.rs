//! `callring trace`: a ladder diagram of a call across all members. `callring why`: an explanation
//! of what happened to a call.
//!
//! Both print the members' entries: SIP messages, processing steps and the end of a call. `why`
//! omits the messages, and adds the timeline, the audio quality and the errors of the call's
//! services. Messages are recorded only for traced calls, so `trace --follow` requests a lease
//! for the selected calls, and then polls for new entries.

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::admin::Client;
use crate::admin::api::{CallResponse, LegQuality, TraceResponse, TracedCall};
use crate::config::Env;
use crate::trace::explain::sentence;
use crate::trace::{End, Entry, EntryKind, LEASE, pcap};
use callring_proto::base::ids::CallId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::Step;
use time::OffsetDateTime;

use super::table::{cut, escape_controls};
use super::{Failure, Outcome, Query, output};

/// The polling interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Each poll overlaps the previous one by this many seconds, in case a member was slow.
const OVERLAP_S: u64 = 5;
/// The width of the column with the caller's address.
const ADDRESS_WIDTH: usize = 25;
/// The width of the column with a message's title.
const TITLE_WIDTH: usize = 28;
/// The width of an arrow: its title, with a space and two characters at either end.
const ARROW_WIDTH: usize = TITLE_WIDTH + 6;
/// A wait is normal if it is shorter than this. A call waits for replication, and for another
/// member to confirm that its INVITE has not started another call (the *duplicate INVITE check*).
const ROUTINE_WAIT_US: u64 = 100_000;

/// Selects calls by their key or their parties.
#[derive(Debug, clap::Args)]
#[group(skip)]
struct Which {
    /// Call key, as shown by `callring calls` and in the log
    #[arg(group = "selection", conflicts_with_all = ["from", "to", "call_id"], value_parser = parse_key)]
    key: Option<CallId>,
    /// Calls whose From URI contains this text, such as a number, user or domain
    #[arg(long, group = "selection", value_name = "TEXT")]
    from: Option<String>,
    /// Calls whose To URI contains this text
    #[arg(long, group = "selection", value_name = "TEXT")]
    to: Option<String>,
    /// The call with this Call-ID
    #[arg(long, group = "selection", value_name = "ID")]
    call_id: Option<String>,
    /// Show at most this many calls, the most recent ones
    #[arg(long, value_name = "N", default_value_t = 5)]
    limit: u8,
    #[command(flatten)]
    query: Query,
}

/// `callring why`
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true).multiple(true))]
pub(super) struct WhyArgs {
    /// Calls from or to this number, written in any way, or whose URIs contain this text
    #[arg(long, group = "selection", conflicts_with = "key")]
    number: Option<String>,
    /// Calls in progress at this time, such as 14:03 (UTC) or 2027-01-05T14:03+01:00
    #[arg(long, group = "selection", conflicts_with_all = ["key", "since", "until"], value_name = "TIME")]
    at: Option<String>,
    /// Calls in progress at or after this time; 2h is two hours ago
    #[arg(long, group = "selection", conflicts_with = "key", value_name = "TIME")]
    since: Option<String>,
    /// Calls that started up to this time
    #[arg(long, group = "selection", conflicts_with = "key", value_name = "TIME")]
    until: Option<String>,
    /// Calls from or to this peer
    #[arg(long, group = "selection", conflicts_with = "key", value_name = "NAME")]
    peer: Option<String>,
    /// Calls that ended with this reason code
    #[arg(long, group = "selection", conflicts_with = "key", value_name = "CODE")]
    reason: Option<String>,
    /// Calls with a leg whose MOS is below this score, such as 3.5
    #[arg(long, group = "selection", conflicts_with = "key", value_name = "MOS")]
    mos_below: Option<String>,
    /// Continue a search with earlier calls; the previous page names the value
    #[arg(
        long,
        group = "selection",
        conflicts_with = "key",
        value_name = "CURSOR"
    )]
    before: Option<String>,
    #[command(flatten)]
    calls: Which,
}

/// `callring trace`
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true).multiple(true))]
pub(super) struct TraceArgs {
    #[command(flatten)]
    calls: Which,
    /// Start tracing matching calls and print their messages live, until Ctrl-C
    #[arg(long)]
    follow: bool,
    /// Print each message in full
    #[arg(long)]
    full: bool,
    /// Also write the messages to this pcap file, for Wireshark or sngrep
    #[arg(long, value_name = "FILE")]
    pcap: Option<PathBuf>,
}

impl Which {
    /// Adds the selection of calls to `path`. `last_s` limits a poll of `--follow` to recent
    /// entries.
    fn path(&self, path: &str, last_s: Option<u64>) -> String {
        let key = self.key.map(|key| key.to_string());
        // `--follow` needs all active calls, so it sets no limit.
        let limit = last_s.is_none().then(|| self.limit.to_string());
        let last_s = last_s.map(|seconds| seconds.to_string());
        let parameters = [
            ("key", key.as_deref()),
            ("from", self.from.as_deref()),
            ("to", self.to.as_deref()),
            ("call_id", self.call_id.as_deref()),
            ("limit", limit.as_deref()),
            ("last_s", last_s.as_deref()),
        ];
        Client::path(path, &parameters)
    }

    fn fetch(&self, path: &str, env: &Env) -> Result<Vec<TracedCall>, Failure> {
        let response: TraceResponse = self.query.search(env, &self.path(path, None))?;
        output::unreachable(&response.unreachable);
        if response.more {
            output::note("the result is too large: the oldest messages were omitted");
        }
        if let Some(next) = &response.next {
            output::note(&format!("earlier calls match too; add --before {next}"));
        }
        Ok(response.calls)
    }
}

pub(super) fn why(args: &WhyArgs, env: &Env) -> Outcome {
    let criteria = [
        ("number", args.number.as_deref()),
        ("at", args.at.as_deref()),
        ("since", args.since.as_deref()),
        ("until", args.until.as_deref()),
        ("peer", args.peer.as_deref()),
        ("reason", args.reason.as_deref()),
        ("mos_below", args.mos_below.as_deref()),
        ("before", args.before.as_deref()),
    ];
    let query = &args.calls.query;
    let mut calls = args.calls.fetch(&Client::path("/v1/why", &criteria), env)?;
    if query.json {
        return output::json(&calls);
    }

    let mut text = String::new();
    for call in &mut calls {
        let live = fetch_live_call(query, call, env);
        // Omit short waits, which are the normal case and explain nothing.
        call.entries.retain(|entry| !is_routine(entry));
        if call.entries.is_empty() && call.errors.is_empty() && live.is_none() {
            continue;
        }

        text += &heading(call, live.as_ref());
        for (at_us, member, description) in timeline(call) {
            let description = escape_controls(&description);
            text += &format!("  {}  {member} {description}\n", clock(at_us));
        }
        text += &live.as_ref().map(render_live_call).unwrap_or_default();
        text += &render_quality(match &live {
            Some(live) => &live.quality,
            None => end_of(call).map_or(&[], |end| &end.quality),
        });
    }

    if text.is_empty() {
        return Err(Failure(
            "no matching call or rejected request found. Times are in UTC, and a member without a \
             state directory keeps only its last few thousand calls until it restarts. The request \
             may also not have arrived: `callring trace --follow` shows messages as they do"
                .into(),
        ));
    }
    output::result(&text)
}

/// Returns the end of a call, or else of the latest request that was rejected with its Call-ID.
fn end_of(call: &TracedCall) -> Option<&End> {
    let ends = call.entries.iter().filter_map(|entry| match &entry.what {
        EntryKind::End(end) => Some(&**end),
        _ => None,
    });
    ends.max_by_key(|end| end.method.is_none())
}

fn render_quality(legs: &[LegQuality]) -> String {
    let figures = legs.iter().map(|leg| ("audio", leg.to_string()));
    let problems = legs.iter().flat_map(|leg| leg.problems.clone());
    figures
        .chain(problems.map(|problem| ("bad audio", problem)))
        .map(|(title, text)| format!("  {title:<12}  {}\n", escape_controls(&text)))
        .collect()
}

/// Returns a call's entries and service errors in time order, each with its member and description.
fn timeline(call: &TracedCall) -> Vec<(u64, &str, String)> {
    let mut lines = Vec::new();
    for error in &call.errors {
        let description = match error.count {
            1 => format!("reported that {}", error.text),
            count => format!("reported {count} times that {}", error.text),
        };
        lines.push((error.at_us, &*error.member, description));
    }
    for entry in &call.entries {
        let description = sentence(entry).unwrap_or_default();
        lines.push((entry.at_us, &*entry.member, description));
    }

    lines.dyn_sort_by_key(|(at_us, ..)| *at_us);
    lines
}

fn parse_key(text: &str) -> Result<CallId, String> {
    let hint = |error| format!("{error}; to search by phone number, use --from or --to");
    text.parse().map_err(hint)
}

/// Returns whether an entry only reports a short wait, for replication or for the duplicate INVITE
/// check. An output that was released without a replica (empty `copies`) is never routine, however
/// short its wait.
fn is_routine(entry: &Entry) -> bool {
    let EntryKind::Step(step) = &entry.what else {
        return false;
    };
    match &**step {
        Step::Released {
            held_us, copies, ..
        } => *held_us < ROUTINE_WAIT_US && !copies.is_empty(),
        // The wait for the duplicate INVITE check.
        Step::Reserved { after_us } => *after_us < ROUTINE_WAIT_US,
        _ => false,
    }
}

/// Fetches the call's current state from its owner, unless the trace shows that it has ended.
fn fetch_live_call(query: &Query, call: &TracedCall, env: &Env) -> Option<CallResponse> {
    // A rejected request may belong to a call that continues.
    if end_of(call).is_some_and(|end| end.method.is_none()) {
        return None;
    }
    query.get(env, &format!("/v1/calls/{}", call.key)).ok()
}

fn render_live_call(response: &CallResponse) -> String {
    let call = &response.call;
    let replicas: Vec<_> = response
        .copies
        .iter()
        .filter(|copy| !copy.owned)
        .map(|copy| format!("{} (version {})", copy.member, copy.version))
        .collect();
    let copies = match replicas.is_empty() {
        true => "it has no replica".to_owned(),
        false => format!("replicated to {}", replicas.join(", ")),
    };

    format!(
        "  now           {} owns the call (epoch {}, version {}); it is {}, and {copies}.\n",
        call.owner,
        call.epoch,
        call.version,
        super::calls::state(call.state)
    )
}

/// Returns whether an entry may have the call's parties in the opposite order, as a probe of the
/// caller and a rejected request of the callee do.
fn may_be_reversed(entry: &Entry) -> bool {
    match &entry.what {
        EntryKind::Message(sip) => sip.title == "OPTIONS",
        EntryKind::End(end) => end.method.is_some(),
        EntryKind::Step(_) | EntryKind::Event(_) => false,
    }
}

/// Returns the line above a call's entries, with its key and, if known, its parties and date.
fn heading(call: &TracedCall, live: Option<&CallResponse>) -> String {
    let mut line = call.key.to_string();

    let parties_in = |entries: Vec<_>| {
        let (_, [from, to]) = entries.into_iter().find_map(Entry::parties)?;
        Some((from, to))
    };
    let entries = call.entries.iter();
    let (doubtful, others): (Vec<_>, Vec<_>) = entries.partition(|entry| may_be_reversed(entry));
    let parties = parties_in(others)
        .or(live.map(|response| (&response.call.from, &response.call.to)))
        .or_else(|| parties_in(doubtful));
    if let Some((from, to)) = parties {
        line += &format!("  {} -> {}", escape_controls(from), escape_controls(to));
    }
    if let Some(first) = call.entries.first() {
        line += &format!("  {} UTC", date_time(first.at_us).date());
    }
    line + "\n"
}

fn date_time(at_us: u64) -> OffsetDateTime {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at_us) * 1_000);
    at.unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

fn clock(at_us: u64) -> String {
    let (hour, minute, second, milli) = date_time(at_us).to_hms_milli();
    format!("{hour:02}:{minute:02}:{second:02}.{milli:03}")
}

/// Renders trace entries as a ladder diagram and writes them to the optional pcap file.
struct Ladder<'a> {
    args: &'a TraceArgs,
    /// The pcap file and its path.
    file: Option<(File, &'a Path)>,
    /// The Call-ID of each call's first leg, which is drawn on the left. A call is identified by
    /// its ring position.
    callers: HashMap<u64, String>,
    /// The ring position of the call that was printed last.
    last_position: Option<u64>,
}

impl Ladder<'_> {
    /// Appends to the pcap file, if there is one.
    fn write_pcap(&mut self, bytes: &[u8]) -> Outcome {
        let Some((file, path)) = &mut self.file else {
            return Ok(());
        };
        file.write_all(bytes)
            .map_err(|error| write_error(path, &error))
    }

    /// Prints a call's entries. Returns false if stdout is closed.
    fn print_call(&mut self, call: &TracedCall) -> Result<bool, Failure> {
        let mut text = String::new();
        // The messages show what the events of the timeline summarise.
        let is_shown = |entry: &&Entry| !matches!(entry.what, EntryKind::Event(_));
        for entry in call.entries.iter().filter(is_shown) {
            self.write_pcap(&pcap::record(entry))?;
            if self.args.calls.query.json {
                text += &(serde_json::json!(entry).to_string() + "\n");
                continue;
            }

            if self.last_position != Some(entry.key.position) {
                self.last_position = Some(entry.key.position);
                text += &heading(call, None);
            }
            text += &self.render_entry(entry);
        }
        output::print_raw(&text)
    }

    /// Renders one entry. The caller is on the left, the member in the middle and the callee on the
    /// right.
    fn render_entry(&mut self, entry: &Entry) -> String {
        let at = clock(entry.at_us);
        let member = &entry.member;
        // The width of the caller's side, which stays blank for the other entries.
        let blank = ADDRESS_WIDTH + 1 + ARROW_WIDTH;
        let EntryKind::Message(packet) = &entry.what else {
            let description = escape_controls(&sentence(entry).unwrap_or_default());
            return format!("  {at}  {:blank$} {member} {description}\n", "");
        };

        let first_call_id = self
            .callers
            .entry(entry.key.position)
            .or_insert_with(|| packet.call_id.clone());
        let is_caller = *first_call_id == packet.call_id;
        let title = format!(" {} ", cut(&escape_controls(&packet.title), TITLE_WIDTH));
        // A message points left if it is sent to the caller, or received from the callee.
        let points_left = is_caller == packet.sent;
        let arrow = match points_left {
            true => format!("<-{title:-^width$}--", width = TITLE_WIDTH + 2),
            false => format!("--{title:-^width$}->", width = TITLE_WIDTH + 2),
        };

        let remote = format!("{} {}", packet.transport, packet.remote);
        let mut line = match is_caller {
            true => format!("  {at}  {remote:>ADDRESS_WIDTH$} {arrow} {member}\n"),
            false => format!("  {at}  {:blank$} {member} {arrow} {remote}\n", ""),
        };

        if self.args.full {
            for sip_line in String::from_utf8_lossy(&packet.sip).lines() {
                line += &format!("      {}\n", escape_controls(sip_line));
            }
        }
        line
    }
}

fn write_error(path: &Path, error: &std::io::Error) -> Failure {
    Failure(format!("{}: cannot be written: {error}", path.display()))
}

fn create_pcap(path: &Path) -> Result<File, Failure> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(|error| write_error(path, &error))
}

pub(super) fn trace(args: &TraceArgs, env: &Env) -> Outcome {
    let mut calls = args.calls.fetch("/v1/trace", env)?;
    calls.retain(|call| !call.entries.is_empty());
    let entries = || calls.iter().flat_map(|call| &call.entries);
    if !args.follow && !entries().any(|entry| matches!(entry.what, EntryKind::Message(_))) {
        return Err(Failure(
            "no traced messages found for a matching call. Calls are traced only while --follow \
             runs or if [trace] in the configuration selects them; `callring why` needs neither"
                .into(),
        ));
    }

    let file = match args.pcap.as_deref() {
        Some(path) => Some((create_pcap(path)?, path)),
        None => None,
    };
    let mut ladder = Ladder {
        args,
        file,
        callers: HashMap::new(),
        last_position: None,
    };

    ladder.write_pcap(&pcap::head())?;
    for call in &calls {
        ladder.print_call(call)?;
    }

    if !args.follow {
        return Ok(());
    }
    follow(ladder, entries().map(Entry::identity).collect(), env)
}

/// Prints new entries until stdout is closed. `shown` has the identities of those already printed.
fn follow(
    mut ladder: Ladder<'_>,
    mut shown: HashSet<(std::sync::Arc<str>, u32, u64)>,
    env: &Env,
) -> Outcome {
    let args = &ladder.args.calls;
    let client = args.query.client(env)?;
    let renew_lease =
        || client.post::<Vec<String>>(&args.path("/v1/trace/follow", None), "{}".into());
    output::unreachable(&renew_lease()?);
    output::note("tracing matching calls; press Ctrl-C to stop");

    let mut leased = Instant::now();
    let mut polled = Instant::now();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // The members trace the calls only while the lease lasts, so it is renewed well before its
        // end.
        if leased.elapsed() > LEASE / 3 {
            leased = Instant::now();
            renew_lease()?;
        }

        let previous_poll = std::mem::replace(&mut polled, Instant::now());
        let last_s = previous_poll.elapsed().as_secs() + OVERLAP_S;
        let response: TraceResponse = client.get(&args.path("/v1/trace", Some(last_s)))?;
        for mut call in response.calls {
            call.entries.retain(|entry| shown.insert(entry.identity()));
            if !ladder.print_call(&call)? {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn end(parties: [&str; 2], method: Option<&str>) -> Value {
        let end = End {
            parties: parties.map(str::to_owned),
            method: method.map(str::to_owned),
            ..End::default()
        };
        json!({"end": end})
    }

    fn heading_of(kinds: &[&Value]) -> String {
        let key = CallId {
            position: 1,
            nonce: 1,
        };
        let entry = |kind: &&Value| Entry {
            at_us: 0,
            member: "n1".into(),
            boot: 0,
            serial: 0,
            key,
            what: serde_json::from_value((*kind).clone()).unwrap(),
        };
        let call = TracedCall {
            key: key.to_string(),
            entries: kinds.iter().map(entry).collect(),
            errors: Vec::new(),
        };
        heading(&call, None)
    }

    #[test]
    fn heading_has_the_parties_in_the_order_of_the_call() {
        let probe = json!({"message": {
            "sent": true, "transport": "udp", "local": "192.0.2.1:5060", "remote": "192.0.2.2:5060",
            "call_id": "c", "title": "OPTIONS", "begins": ["b", "a"], "sip": {"text": ""},
        }});
        let rejected = end(["b", "a"], Some("BYE"));

        for earlier in [&probe, &rejected] {
            assert!(heading_of(&[earlier, &end(["a", "b"], None)]).contains(" a -> b "));
            assert!(heading_of(&[earlier]).contains(" b -> a "));
        }
    }
}

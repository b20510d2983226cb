//! `callring store inspect`: shows what a store's file holds, without changing it.
//!
//! A member's disk store is a file with the records that it owns or replicates. Besides calls,
//! these are registrations, subscriptions, shared records (values that calls share) and periodic
//! tasks. The kind of a record is part of its key.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use callring_proto::base::ids::{SHARED, SUBSCRIPTION, USER};
use callring_proto::cluster::recovery::{Contents, StoredRecord};
use callring_runtime::store::DiskContents;
use serde::Serialize;

use super::table::Table;
use super::{Failure, Outcome, examples, output};

#[derive(Debug, clap::Subcommand)]
pub(super) enum StoreCommand {
    /// Show the contents of a disk store; this does not affect a running node
    #[command(after_help = examples::STORE_INSPECT)]
    Inspect {
        /// The directory of the `disk` setting, or a records file or archive in it
        path: PathBuf,
        /// List every record
        #[arg(long)]
        records: bool,
        /// Print JSON, with every record
        #[arg(long)]
        json: bool,
    },
}

/// The contents of a file, as `--json` prints them.
#[derive(Serialize)]
struct Report {
    file: String,
    bytes: usize,
    damaged_bytes: u64,
    undecodable_entries: usize,
    /// When the file last held all of its member's records, in seconds since 1970. It is null if
    /// the file has no header or has never held them all.
    current_at: Option<u64>,
    /// The number of members that the file's header lists.
    members: usize,
    records: Vec<Record>,
}

#[derive(Serialize)]
struct Record {
    key: String,
    kind: &'static str,
    epoch: u32,
    version: u64,
    bytes: usize,
}

/// The kinds of record, in the order of the summary.
const KINDS: [&str; 6] = [
    "call",
    "ended call",
    "registration",
    "shared record",
    "periodic task",
    "subscription",
];

impl From<&StoredRecord> for Record {
    fn from(StoredRecord { record, .. }: &StoredRecord) -> Self {
        let [call, ended, registration, shared, periodic, subscription] = KINDS;
        Self {
            key: record.key.to_string(),
            kind: match record.key.kind() {
                None if record.has_ended() => ended,
                None => call,
                Some(USER) => registration,
                Some(SHARED) => shared,
                Some(SUBSCRIPTION) => subscription,
                Some(_) => periodic,
            },
            epoch: record.ballot.epoch,
            version: record.version,
            bytes: record.state.len(),
        }
    }
}

fn read(path: &Path) -> Result<Report, Failure> {
    let path = if path.is_dir() {
        path.join("records")
    } else {
        path.to_owned()
    };
    let file = path.display().to_string();
    if file.contains("://") {
        return Err(Failure(
            "a directory or a file is expected, not a URL".into(),
        ));
    }
    if path.exists() && !path.is_file() {
        return Err(Failure(format!("{file}: a regular file is expected")));
    }

    let bytes = std::fs::read(&path).map_err(|error| format!("{file}: {error}"))?;
    let disk = DiskContents::parse(&bytes).ok_or_else(|| {
        format!(
            "{file}: the first line must be \"callring records 1\"; the file is not a store, is \
             damaged, or was written by a later release"
        )
    })?;

    let contents = Contents::parse(&disk.entries);
    let head = contents.head.unwrap_or_default();
    Ok(Report {
        file,
        bytes: bytes.len(),
        damaged_bytes: disk.damaged,
        undecodable_entries: contents.undecodable,
        current_at: Some(head.current_at.as_secs()).filter(|seconds| *seconds > 0),
        members: head.members.incarnations.len(),
        records: contents.records.iter().map(Record::from).collect(),
    })
}

/// Formats a Unix time with its age, or returns `None` if it is out of range.
fn describe_time(seconds: u64) -> Option<String> {
    let time = time::OffsetDateTime::from_unix_timestamp(i64::try_from(seconds).ok()?).ok()?;
    let (hour, minute, second) = time.to_hms();
    let age = UNIX_EPOCH
        .elapsed()
        .ok()?
        .saturating_sub(Duration::from_secs(seconds));
    Some(format!(
        "{} {hour:02}:{minute:02}:{second:02} UTC, {} s ago",
        time.date(),
        age.as_secs()
    ))
}

fn render_summary(report: &Report) -> String {
    let written = report.current_at.and_then(describe_time);
    let mut lines = vec![
        (
            "file".to_owned(),
            format!("{} ({} bytes)", report.file, report.bytes),
        ),
        (
            "current at".to_owned(),
            written.unwrap_or_else(|| "unknown".into()),
        ),
        ("members".to_owned(), report.members.to_string()),
        (
            "damage".to_owned(),
            format!(
                "{} bytes, {} undecodable entries",
                report.damaged_bytes, report.undecodable_entries
            ),
        ),
    ];

    for kind in KINDS {
        let count = report
            .records
            .iter()
            .filter(|record| record.kind == kind)
            .count();
        lines.push((format!("{kind}s"), count.to_string()));
    }

    lines
        .iter()
        .map(|(name, value)| format!("{name:<15} {value}\n"))
        .collect()
}

fn render_records(records: &[Record]) -> String {
    let mut table = Table::new(["KEY", "KIND", "EPOCH", "VERSION", "BYTES"])
        .right_aligned(&["EPOCH", "VERSION", "BYTES"]);
    for record in records {
        table.row([
            record.key.clone(),
            record.kind.to_owned(),
            record.epoch.to_string(),
            record.version.to_string(),
            record.bytes.to_string(),
        ]);
    }
    table.render()
}

pub(super) fn run(command: &StoreCommand) -> Outcome {
    let StoreCommand::Inspect {
        path,
        records,
        json,
    } = command;
    let report = read(path)?;
    if *json {
        return output::json(&report);
    }

    let mut text = render_summary(&report);
    if *records {
        text = format!("{text}\n{}", render_records(&report.records));
    }
    output::result(text.trim_end())
}

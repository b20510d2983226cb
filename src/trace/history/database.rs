//! The schema and the SQL of one history database.
//!
//! `parts` has the timelines. `calls` has a narrow row for each end, which a search scans from the
//! latest on. Both grow at one end and shrink at the other, so a batch changes few pages. An index
//! of the random ring positions would change one page for each call. It therefore begins with the
//! *segment*, which rises with the number of parts, and a lookup probes each segment.

use std::path::Path;

use callring_proto::app::Reason;
use callring_proto::io::NumberSearch;
use callring_runtime::quality::LegQuality;
use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension as _, Result, Row, Statement, params};
use serde::{Deserialize, Serialize};

use super::part::Part;
use crate::trace::entry::{End, Entry};
use crate::trace::search::CallSearch;

const PARTS_PER_SEGMENT: i64 = 16_384;
/// The parts that are read of one call, from the latest on.
const PARTS_PER_CALL_MAX: usize = 500;
/// One transaction deletes a share of the parts, up to a maximum.
const DELETED_SHARE: i64 = 32;
const DELETED_MAX: i64 = 10_000;

const SETUP: &str = "
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA auto_vacuum = INCREMENTAL;
    PRAGMA journal_mode = WAL;
    PRAGMA journal_size_limit = 4194304;
    PRAGMA synchronous = NORMAL;
    PRAGMA temp_store = MEMORY;
    BEGIN IMMEDIATE;
    CREATE TABLE IF NOT EXISTS parts (
        id INTEGER PRIMARY KEY, segment INTEGER NOT NULL, position INTEGER NOT NULL,
        written_us INTEGER NOT NULL, json TEXT NOT NULL
    );
    CREATE INDEX IF NOT EXISTS parts_by_call ON parts (segment, position);
    CREATE TABLE IF NOT EXISTS calls (
        ended_us INTEGER NOT NULL, position INTEGER NOT NULL, digits TEXT NOT NULL,
        started_us INTEGER NOT NULL, mos_tenths INTEGER, is_failure INTEGER NOT NULL,
        is_invite INTEGER NOT NULL, part INTEGER NOT NULL, reason TEXT, peers TEXT NOT NULL,
        caller TEXT NOT NULL, callee TEXT NOT NULL, target TEXT NOT NULL, call_id TEXT NOT NULL,
        PRIMARY KEY (ended_us, position)
    ) WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS failures ON calls (ended_us, position) WHERE is_failure;
    CREATE TABLE IF NOT EXISTS longest_call AS SELECT 0 AS duration_us;
    COMMIT;
";

/// The calls that have ended in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bucket {
    /// The start of the interval.
    pub(crate) at_us: u64,
    pub(crate) calls: u64,
    pub(crate) failures: u64,
    /// The calls that have a MOS, and the sum of those scores.
    pub(crate) scored: u64,
    pub(crate) mos_tenths: u64,
}

#[derive(Debug)]
pub(super) struct Database(Connection);

/// Reads a column that was written from a `u64`.
fn unsigned(row: &Row<'_>, column: usize) -> Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}

/// Returns `None` for a part that a later release has written, and that this one cannot read.
fn read_part(row: &Row<'_>) -> Result<Option<Part>> {
    let json = row.get_ref(0)?.as_bytes().ok();
    Ok(json.and_then(|json| serde_json::from_slice(json).ok()))
}

/// Returns each condition of a search in SQL, with the values of its parameters.
fn conditions(
    search: &CallSearch,
    number: Option<&NumberSearch>,
) -> Vec<(&'static str, Vec<Value>)> {
    let time = |us: Option<u64>| us.map(|us| vec![Value::Integer(us.cast_signed())]);
    let text = |text: Option<String>| text.map(|text| vec![Value::Text(text)]);
    let cursor = search
        .before
        .map(|cursor| vec![cursor.ended_us.into(), cursor.position.into()]);
    let (digits, uri_text) = match number {
        Some(NumberSearch::Text(text)) => (None, Some(vec![Value::Text(text.clone()); 3])),
        Some(number) => (Some(number.required_text().to_owned()), None),
        None => (None, None),
    };
    let in_any_uri = "(instr(caller, ?) OR instr(callee, ?) OR instr(target, ?))";
    // This lets the scan begin near the time that is searched for, instead of at the latest call.
    let may_have_started = "ended_us < ? + (SELECT duration_us FROM longest_call)";
    let peer = search.peer.as_ref().map(|peer| format!("\n{peer}\n"));
    let reason = search.reason.map(|reason| reason.code().to_owned());
    let mos = search
        .mos_below
        .map(|mos| vec![Value::Integer(mos.0.into())]);

    let all = [
        ("(ended_us, position) < (?, ?)", cursor),
        ("ended_us >= ?", time(search.since_us)),
        ("started_us < ?", time(search.until_us)),
        (may_have_started, time(search.until_us)),
        ("mos_tenths < ?", mos),
        ("is_failure", search.failures_only.then(Vec::new)),
        ("is_invite", search.invites_only().then(Vec::new)),
        ("instr(digits, ?)", text(digits)),
        ("reason = ?", text(reason)),
        ("instr(peers, ?)", text(peer)),
        ("instr(caller, ?)", text(search.from.clone())),
        ("instr(callee, ?)", text(search.to.clone())),
        (in_any_uri, uri_text),
        ("call_id = ?", text(search.call_id.clone())),
    ];
    let given = all.into_iter();
    given
        .filter_map(|(sql, values)| Some((sql, values?)))
        .collect()
}

fn insert_call(
    insert: &mut Statement<'_>,
    id: i64,
    part: &Part,
    at_us: u64,
    end: &End,
) -> Result<()> {
    let [caller, callee] = &end.parties;
    let target = end.target.as_deref().unwrap_or_default();
    let mut digits = String::new();
    for uri in [caller, callee, target] {
        digits.extend(NumberSearch::digits_of(uri).chain([' ']));
    }

    let mut peers = String::from("\n");
    let with_audio = end.quality.iter().filter_map(|leg| leg.peer.as_ref());
    let at_end = end.source_peer.iter().chain(&end.destination_peer);
    for peer in at_end.chain(part.tried_peers()).chain(with_audio) {
        peers.extend([peer, "\n"]);
    }

    insert.execute(params![
        at_us.cast_signed(),
        part.position().cast_signed(),
        digits,
        end.started_us(at_us).cast_signed(),
        LegQuality::lowest_mos(&end.quality).map(|mos| mos.0),
        end.reason.is_some_and(Reason::is_failure),
        end.method
            .as_deref()
            .is_none_or(|method| method == "INVITE"),
        id,
        end.reason.map(Reason::code),
        peers,
        caller,
        callee,
        target,
        end.call_id,
    ])?;
    Ok(())
}

impl Database {
    /// Opens a file, or with `None` a database in memory. No other process can then use the file.
    pub(super) fn open(path: Option<&Path>) -> Result<Self> {
        let connection = path.map_or_else(Connection::open_in_memory, Connection::open)?;
        connection.busy_timeout(std::time::Duration::ZERO)?;
        connection.execute_batch(SETUP)?;
        Ok(Self(connection))
    }

    fn number(&self, sql: &str) -> Result<i64> {
        self.0.query_row(sql, [], |row| row.get(0))
    }

    /// Returns the lowest and the highest ID of a part, or `None` if there is no part.
    fn part_ids(&self) -> Result<Option<(i64, i64)>> {
        let sql = "SELECT (SELECT min(id) FROM parts), (SELECT max(id) FROM parts)";
        self.0
            .query_row(sql, [], |row| Ok(Option::zip(row.get(0)?, row.get(1)?)))
    }

    /// Writes the parts in one transaction.
    pub(super) fn write(&mut self, parts: &[Part], now_us: u64) -> Result<()> {
        let last_id = self.part_ids()?.map_or(0, |(_, last)| last);
        let transaction = self.0.transaction()?;
        let mut into_parts = transaction.prepare("INSERT INTO parts VALUES (?, ?, ?, ?, ?)")?;
        let mut into_calls = transaction
            .prepare("INSERT OR REPLACE INTO calls VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?,?)")?;

        for (id, part) in (last_id + 1..).zip(parts) {
            let json = serde_json::to_string(part).expect("all keys are strings");
            let position = part.position().cast_signed();
            let segment = id / PARTS_PER_SEGMENT;
            into_parts.execute(params![id, segment, position, now_us.cast_signed(), json])?;
            if let Some((at_us, end)) = part.end() {
                insert_call(&mut into_calls, id, part, at_us, end)?;
            }
        }

        drop((into_parts, into_calls));

        let ends = parts.iter().filter_map(Part::end);
        let longest_us = ends.map(|(at_us, end)| at_us - end.started_us(at_us)).max();
        let sql = "UPDATE longest_call SET duration_us = ?1 WHERE duration_us < ?1";
        transaction.execute(sql, [longest_us.unwrap_or(0).cast_signed()])?;
        transaction.commit()
    }

    /// Returns the ends of the matching calls, latest first.
    pub(super) fn search(&self, search: &CallSearch) -> Result<Vec<Entry>> {
        let number = search.number.as_deref().map(NumberSearch::new);
        let (clauses, values): (Vec<_>, Vec<_>) =
            conditions(search, number.as_ref()).into_iter().unzip();
        let index = match search.failures_only {
            true => "INDEXED BY failures",
            false => "",
        };
        let mut select = self.0.prepare(&format!(
            "SELECT part, caller, callee, target FROM calls {index} WHERE {} \
             ORDER BY ended_us DESC, position DESC",
            [&clauses[..], &["true"]].concat().join(" AND ")
        ))?;
        let mut select_part = self.0.prepare("SELECT json FROM parts WHERE id = ?")?;

        let mut ends = Vec::new();
        let mut rows = select.query(rusqlite::params_from_iter(values.concat()))?;
        while ends.len() < search.limit
            && let Some(row) = rows.next()?
        {
            // SQL has checked only the part of the number that all its forms have.
            let uris: [String; 3] = [row.get(1)?, row.get(2)?, row.get(3)?];
            let has_number = |number: &NumberSearch| uris.iter().any(|uri| number.matches(uri));
            if number.as_ref().is_none_or(has_number) {
                let id: i64 = row.get(0)?;
                let part = select_part.query_row([id], read_part).optional()?.flatten();
                ends.extend(part.and_then(|part| part.latest_first().next()));
            }
        }
        Ok(ends)
    }

    /// Returns the entries at these ring positions. Those of each position are latest first.
    pub(super) fn entries(&self, positions: &[u64]) -> Result<Vec<Entry>> {
        let Some((first, last)) = self.part_ids()? else {
            return Ok(Vec::new());
        };
        let sql = "SELECT json FROM parts WHERE segment = ? AND position = ? ORDER BY id DESC";
        let mut select = self.0.prepare(sql)?;

        let mut entries = Vec::new();
        for position in positions {
            let mut parts = Vec::new();
            for segment in (first / PARTS_PER_SEGMENT..=last / PARTS_PER_SEGMENT).rev() {
                let rows = select.query_map([segment, position.cast_signed()], read_part)?;
                for part in rows.take(PARTS_PER_CALL_MAX - parts.len()) {
                    parts.extend(part?);
                }
            }
            entries.extend(parts.iter().flat_map(Part::latest_first));
        }
        Ok(entries)
    }

    /// Returns the buckets that have a call, oldest first.
    pub(super) fn activity(
        &self,
        since_us: u64,
        bucket_us: u64,
        now_us: u64,
    ) -> Result<Vec<Bucket>> {
        let mut select = self.0.prepare(
            "SELECT count(*), total(is_failure), count(mos_tenths), total(mos_tenths) \
             FROM calls WHERE ended_us >= ? AND ended_us < ?",
        )?;

        let mut buckets = Vec::new();
        let mut at_us = since_us;
        while at_us <= now_us {
            let bounds = [at_us, at_us + bucket_us].map(u64::cast_signed);
            buckets.push(select.query_row(bounds, |row| {
                Ok(Bucket {
                    at_us,
                    calls: unsigned(row, 0)?,
                    failures: row.get::<_, f64>(1)? as u64,
                    scored: unsigned(row, 2)?,
                    mos_tenths: row.get::<_, f64>(3)? as u64,
                })
            })?);
            at_us += bucket_us;
        }

        buckets.retain(|bucket| bucket.calls > 0);
        Ok(buckets)
    }

    /// Returns the size of the database, and of the part of it that is in use.
    pub(super) fn bytes(&self) -> Result<(u64, u64)> {
        let page_bytes = self.number("PRAGMA page_size")?;
        let pages = self.number("PRAGMA page_count")?;
        let used = pages - self.number("PRAGMA freelist_count")?;
        Ok((
            (pages * page_bytes).cast_unsigned(),
            (used * page_bytes).cast_unsigned(),
        ))
    }

    /// Deletes some of the oldest parts that were written before a time, with their calls. Returns
    /// false if there was none.
    pub(super) fn delete_oldest(&mut self, before_us: u64) -> Result<bool> {
        let Some((first, last)) = self.part_ids()? else {
            return Ok(false);
        };
        let count = ((last - first) / DELETED_SHARE).min(DELETED_MAX);
        let newest: Option<(i64, i64)> = self.0.query_row(
            "SELECT max(id), max(written_us) FROM parts WHERE id <= ? AND written_us < ?",
            [first + count, before_us.cast_signed()],
            |row| Ok(Option::zip(row.get(0)?, row.get(1)?)),
        )?;
        let Some((id, written_us)) = newest else {
            return Ok(false);
        };

        let transaction = self.0.transaction()?;
        transaction.execute("DELETE FROM parts WHERE id <= ?", [id])?;
        let sql = "DELETE FROM calls WHERE ended_us <= ? AND part <= ?";
        transaction.execute(sql, [written_us, id])?;
        transaction.commit().map(|()| true)
    }

    /// Returns the unused pages to the file system.
    pub(super) fn shrink(&self) -> Result<()> {
        // Each step of the statement frees one page.
        let mut vacuum = self.0.prepare("PRAGMA incremental_vacuum")?;
        let mut steps = vacuum.query([])?;
        while steps.next()?.is_some() {}
        Ok(())
    }
}

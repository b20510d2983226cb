//! Reads a golden store, and adapts a copy of it to the present time and to a test's ports.
//!
//! The file is a format line, a 16-byte checksum key, and entries: marker (4 bytes), body length
//! (4), checksum (8), body. A body is a key (16) and, unless it is a deletion, a version (1), the
//! write time, the head or a record, and optional sections.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use callring_proto::cluster::wire::Record;
use siphasher::sip::SipHasher13;

use super::lz4;
use super::ports::Ports;

const FORMAT_LINE: &[u8] = b"callring records 1\n";
const HEAD_KEY: [u8; 16] = [0; 16];
/// The first byte of a compressed call state. Its length (4 bytes) and an LZ4 block follow.
const COMPRESSED: u8 = 3;
/// The length of a body's key and version.
const TIME_OFFSET: usize = 17;

struct Entry<'a> {
    marker: &'a [u8],
    body: &'a [u8],
}

impl Entry<'_> {
    fn write_time(&self) -> Option<Duration> {
        Some(postcard::from_bytes(self.body.get(TIME_OFFSET..)?).unwrap())
    }

    fn record(&self) -> Option<Record> {
        if self.body.starts_with(&HEAD_KEY) {
            return None;
        }
        let value = self.body.get(TIME_OFFSET..)?;
        let (_, record): (Duration, Record) = postcard::from_bytes(value).unwrap();
        Some(record)
    }
}

/// Returns the record of each entry, including those that later entries replace.
pub(super) fn all_versions(file: &Path) -> Vec<Record> {
    let golden = fs::read(file).unwrap();
    let (_key, rest) = golden.strip_prefix(FORMAT_LINE).unwrap().split_at(16);
    let entries = split_entries(rest);
    entries.iter().filter_map(Entry::record).collect()
}

pub(super) fn adapt(file: &Path, ports: &Ports) {
    let golden = fs::read(file).unwrap();
    let (key, rest) = golden.strip_prefix(FORMAT_LINE).unwrap().split_at(16);
    let hasher = SipHasher13::new_with_key(key.try_into().unwrap());
    let entries = split_entries(rest);

    // A node ignores records older than two days. All times move alike, so records keep their ages.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let last_write = entries.iter().filter_map(Entry::write_time).max().unwrap();
    let shift = |written: Duration| (now + written).saturating_sub(last_write);

    let mut adapted = [FORMAT_LINE, key].concat();
    for entry in entries {
        let body = adapt_body(entry.body, shift, ports);
        adapted.extend(entry.marker);
        adapted.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
        adapted.extend(hasher.hash(&body).to_le_bytes());
        adapted.extend(body);
    }
    fs::write(file, adapted).unwrap();
}

fn split_entries(mut rest: &[u8]) -> Vec<Entry<'_>> {
    let mut entries = Vec::new();
    while let Some((header, tail)) = rest.split_at_checked(16) {
        let marker = &header[..4];
        let length = u32::from_le_bytes(header[4..8].try_into().unwrap());
        let (body, tail) = tail.split_at(length as usize);
        entries.push(Entry { marker, body });
        rest = tail;
    }
    entries
}

fn adapt_body(body: &[u8], shift: impl Fn(Duration) -> Duration, ports: &Ports) -> Vec<u8> {
    let Some((key_and_version, value)) = body.split_at_checked(TIME_OFFSET) else {
        return body.to_vec();
    };

    let (written, value) = postcard::take_from_bytes(value).unwrap();
    let time = postcard::to_vec(&shift(written)).unwrap();
    if body.starts_with(&HEAD_KEY) {
        return [key_and_version, &time, value].concat();
    }

    let (mut record, sections) = postcard::take_from_bytes::<Record>(value).unwrap();
    let mut state = record.state.to_vec();
    if !record.key.is_name() && state.first() == Some(&COMPRESSED) {
        let block = state.split_off(5);
        state.extend(lz4::edit(&block, |plain| ports.map_bytes(plain)));
    } else {
        ports.map_bytes(&mut state);
    }
    record.state = state.into();
    let record = postcard::to_vec(&record).unwrap();
    [key_and_version, &time, &record, sections].concat()
}

//! A store in one append-only file, which is compacted when more than half of it is obsolete.
//!
//! The file begins with [`FORMAT`] and a random secret. Each entry is [`MARK`], its length, a
//! checksum under that secret, the record's key, and its value; an empty value is a deletion. After
//! damage, reading resumes at the next mark. A record can contain text from SIP messages, so their
//! sender could embed a forged entry, at which reading would resume. The secret in the checksum
//! prevents that.
//!
//! Memory holds only an index of where each record's newest entry is. A write appends its entries
//! and flushes once. Compaction copies the live entries to a new file and renames that over the old
//! one, so a crash leaves one of the two intact.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, BufWriter, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use siphasher::sip::SipHasher13;

use super::{Archive, Key, Store};

const FORMAT: &[u8] = b"callring records 1\n";
const MARK: [u8; 4] = [0xc7, 0x11, 0x9e, 0x5a];
/// The bytes before the first entry: the format line and the secret.
const FILE_HEAD_BYTES: usize = FORMAT.len() + 16;
/// The bytes before an entry's key: the mark (4), the length (4) and the checksum (8).
const ENTRY_HEAD_BYTES: usize = 16;
/// An entry that claims to be longer is damaged.
const ENTRY_BYTES_MAX: usize = 4 << 20;
/// The file may be this much larger than twice its records.
const SLACK_BYTES: u64 = 4 << 20;
/// Archived files kept of each kind. Number 1 is the newest.
const ARCHIVES: u8 = 3;

/// The file `records` in a directory.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    /// Locked, because two nodes would corrupt each other's entries.
    dir: File,
    /// `None` until the file is read or cleared, and after a failed write.
    log: Option<Log>,
}

/// The open file and its index.
#[derive(Debug)]
struct Log {
    file: File,
    index: Index,
    /// After a failed compaction, the next one is tried at this size.
    compact_at: u64,
}

impl Log {
    /// Whether more than half of the file is obsolete, apart from the slack, and no recent
    /// compaction has failed.
    fn needs_compaction(&self) -> bool {
        let size = self.index.end;
        size > 2 * self.index.live_bytes + SLACK_BYTES && size > self.compact_at
    }
}

#[derive(Debug)]
struct Index {
    /// The secret with which the checksums are computed.
    secret: [u8; 16],
    /// The entry with each record's newest value.
    locations: BTreeMap<Key, Location>,
    /// The bytes of those entries.
    live_bytes: u64,
    /// The offset at which the next entry is written.
    end: u64,
}

/// The position of an entry in the file.
#[derive(Debug)]
struct Location {
    offset: u64,
    length: usize,
}

/// The contents of a `records` file.
#[derive(Debug)]
#[non_exhaustive]
pub struct DiskContents {
    /// The newest value of each key.
    pub entries: Vec<(Key, Vec<u8>)>,
    /// The number of bytes that belong to no intact entry.
    pub damaged: u64,
    /// The number of damaged bytes that are at the end of the file, as a power cut leaves them.
    pub torn: u64,
    index: Index,
}

impl DiskContents {
    /// Whether there is more damage than an incomplete last write explains.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged > self.torn || (self.damaged > 0 && self.entries.is_empty())
    }

    /// Parses a file. Returns `None` if it does not begin with the header of this format.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let secret = bytes.strip_prefix(FORMAT)?.first_chunk()?;
        let mut index = Index::empty(*secret);
        let mut damaged = 0;
        let mut torn = 0;

        while let Some(rest) = bytes
            .get(index.end as usize..)
            .filter(|rest| !rest.is_empty())
        {
            match entry(secret, rest) {
                Some((key, record)) => {
                    index.append(key, record.len());
                    torn = 0;
                }
                None => {
                    // No intact entry starts here, so try the next byte.
                    index.end += 1;
                    damaged += 1;
                    torn += 1;
                }
            }
        }

        let entries = index
            .locations
            .iter()
            .map(|(key, location)| {
                let entry = &bytes[location.offset as usize..][..location.length];
                (*key, entry[ENTRY_HEAD_BYTES + key.len()..].to_vec())
            })
            .collect();
        Some(Self {
            entries,
            damaged,
            torn,
            index,
        })
    }
}

fn file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).mode(0o600);
    options
}

/// Opens or creates a file, and keeps its contents.
fn open(path: &Path) -> io::Result<File> {
    file_options().truncate(false).open(path)
}

/// Opens or creates a file, and discards its contents.
fn open_truncated(path: &Path) -> io::Result<File> {
    file_options().truncate(true).open(path)
}

/// The key and the value of the entry at the start of `bytes`, if it is intact.
fn entry<'a>(secret: &[u8; 16], bytes: &'a [u8]) -> Option<(Key, &'a [u8])> {
    let (length, rest) = bytes.strip_prefix(&MARK)?.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    if length > ENTRY_BYTES_MAX {
        return None;
    }

    let body = rest.get(..length)?;
    let (key, record) = body.split_first_chunk()?;
    let is_intact = SipHasher13::new_with_key(secret).hash(body) == u64::from_le_bytes(*sum);
    is_intact.then_some((*key, record))
}

impl Index {
    fn empty(secret: [u8; 16]) -> Self {
        Self {
            secret,
            locations: BTreeMap::new(),
            live_bytes: 0,
            end: FILE_HEAD_BYTES as u64,
        }
    }

    /// Records an entry at the end of the file, with a value of this length.
    fn append(&mut self, key: Key, value_length: usize) {
        let length = ENTRY_HEAD_BYTES + key.len() + value_length;
        let replaced = if value_length == 0 {
            self.locations.remove(&key)
        } else {
            self.live_bytes += length as u64;
            self.locations.insert(
                key,
                Location {
                    offset: self.end,
                    length,
                },
            )
        };

        self.live_bytes -= replaced.map_or(0, |location| location.length as u64);
        self.end += length as u64;
    }
}

/// Writes a durable file with the live entries of `old`, or an empty one without it.
fn write_compacted(path: &Path, old: Option<&Log>) -> io::Result<Log> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).map_err(|error| io::Error::other(error.to_string()))?;
    // Entries are copied with their checksums, so an existing file passes on its secret.
    let mut index = Index::empty(old.map_or(secret, |old| old.index.secret));

    let file = open_truncated(path)?;
    let mut out = BufWriter::with_capacity(1 << 20, file.try_clone()?);
    out.write_all(&[FORMAT, &index.secret].concat())?;

    let mut bytes = Vec::new();
    if let Some(old) = old {
        for (key, location) in &old.index.locations {
            bytes.resize(location.length, 0);
            old.file.read_exact_at(&mut bytes, location.offset)?;
            out.write_all(&bytes)?;
            index.append(*key, location.length - ENTRY_HEAD_BYTES - key.len());
        }
    }

    out.flush()?;
    file.sync_data()?;
    Ok(Log {
        file,
        index,
        compact_at: 0,
    })
}

impl Disk {
    /// Creates the directory if it is missing, and locks it. Reads nothing yet.
    ///
    /// # Errors
    /// If the directory is not writable, or another node uses it.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory)?;
        let dir = File::open(directory)?;
        let path = directory.join("records");

        dir.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::new(
                ErrorKind::WouldBlock,
                "another node keeps its records there",
            ),
            TryLockError::Error(error) => error,
        })?;

        open(&path).map_err(|error| io::Error::new(error.kind(), format!("records: {error}")))?;
        Ok(Self {
            path,
            dir,
            log: None,
        })
    }

    fn archive_path(&self, kind: Archive, number: u8) -> PathBuf {
        self.path
            .with_extension(format!("{}.{number}", kind.name()))
    }

    /// Replaces the file by one with only the live entries. The old file stays until the new one is
    /// durable, and is then kept as an archive of `kind`, if one is given.
    fn compact(&mut self, kind: Option<Archive>) -> io::Result<()> {
        let new_path = self.path.with_extension("new");
        let log = match write_compacted(&new_path, self.log.as_ref()) {
            Ok(log) => log,
            Err(error) => {
                let _ = fs::remove_file(&new_path);
                return Err(error);
            }
        };

        if let Some(kind) = kind {
            for number in (1..ARCHIVES).rev() {
                let older = self.archive_path(kind, number + 1);
                match fs::rename(self.archive_path(kind, number), older) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            let archive = self.archive_path(kind, 1);
            // Some network file systems have no hard links.
            if fs::hard_link(&self.path, &archive).is_err() {
                fs::copy(&self.path, &archive)?;
                File::open(&archive)?.sync_data()?;
            }
        }

        fs::rename(&new_path, &self.path)?;
        self.log = Some(log);
        if let Err(error) = self.dir.sync_all() {
            self.log = None;
            return Err(error);
        }
        Ok(())
    }

    fn append(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        // The index is updated before the write, so it is wrong if the write fails. The log is
        // therefore taken out here, and put back only after a success.
        let mut log = self
            .log
            .take()
            .ok_or_else(|| io::Error::other("the file has not been read"))?;
        let offset = log.index.end;

        let mut bytes = Vec::new();
        for (key, record) in changes {
            let body = [key, record.as_deref().unwrap_or_default()].concat();
            bytes.extend(MARK);
            let length = u32::try_from(body.len()).map_err(io::Error::other)?;
            bytes.extend(length.to_le_bytes());
            let sum = SipHasher13::new_with_key(&log.index.secret).hash(&body);
            bytes.extend(sum.to_le_bytes());
            bytes.extend(&body);
            log.index.append(*key, body.len() - key.len());
        }

        let durable = log
            .file
            .write_all_at(&bytes, offset)
            .and_then(|()| log.file.sync_data());
        if let Err(error) = durable {
            // After a failed flush the page cache may hold entries that the disk lacks.
            let _ = log.file.set_len(offset);
            return Err(error);
        }

        self.log = Some(log);
        Ok(())
    }

    /// Deletes the archives of earlier starts when the disk is full. They matter less than the
    /// current records.
    fn delete_previous_archives(&self) {
        for number in 1..=ARCHIVES {
            let path = self.archive_path(Archive::Previous, number);
            if fs::remove_file(&path).is_ok() {
                tracing::warn!(
                    path = %path.display(),
                    "the disk is full, so this archive was deleted"
                );
            }
        }
    }

    fn with_path(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.path.display()))
    }

    /// Reads the file and builds its index. A damaged file is archived, and replaced by what is
    /// intact.
    fn read(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let mut file = open(&self.path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;

        let archive = self.archive_path(Archive::Unreadable, 1);
        let archive = archive.display();
        let Some(contents) = DiskContents::parse(&bytes) else {
            self.log = None;
            if bytes.is_empty() {
                self.compact(None)?;
            } else {
                self.compact(Some(Archive::Unreadable))?;
                tracing::warn!(
                    %archive,
                    "the store's file is damaged or has another format, and was archived"
                );
            }
            return Ok(Vec::new());
        };

        let is_damaged = contents.is_damaged();
        self.log = Some(Log {
            file,
            index: contents.index,
            compact_at: 0,
        });

        if is_damaged {
            let bytes = contents.damaged;
            match self.compact(Some(Archive::Unreadable)) {
                Ok(()) => {
                    tracing::warn!(
                        %archive,
                        bytes,
                        "the store's file is damaged; a copy was archived"
                    );
                }
                Err(error) => {
                    tracing::warn!(%error, bytes, "the store's file is damaged; no copy was made");
                }
            }
        }
        Ok(contents.entries)
    }
}

impl Store for Disk {
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        self.read().map_err(|error| self.with_path(&error))
    }

    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        if let Err(error) = self.append(changes) {
            if matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded
            ) {
                self.delete_previous_archives();
            }
            return Err(self.with_path(&error));
        }

        if let Some(log) = &mut self.log
            && log.needs_compaction()
        {
            // This applies only if the compaction fails. Otherwise the log is replaced.
            log.compact_at = log.index.end + SLACK_BYTES;
            if let Err(error) = self.compact(None) {
                tracing::warn!(
                    error = %self.with_path(&error),
                    "the store's file cannot be compacted"
                );
            }
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        // Truncate first, because a full disk has no space for a second file.
        self.log = None;
        open_truncated(&self.path)?;
        self.compact(None)
    }

    fn repair(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn archive(&mut self, kind: Archive) -> io::Result<Option<String>> {
        if self.log.is_none() {
            self.list()?;
        }

        self.compact(Some(kind))
            .map_err(|error| self.with_path(&error))?;
        Ok(Some(self.archive_path(kind, 1).display().to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(name: &str) -> (PathBuf, Disk) {
        let dir = std::env::temp_dir().join(format!("callring-{name}-{}", std::process::id()));
        let mut disk = Disk::open(&dir).unwrap();
        disk.clear().unwrap();
        (dir, disk)
    }

    #[test]
    fn the_file_stays_within_twice_its_records() {
        let (dir, mut disk) = disk("bounded");
        assert!(Disk::open(&dir).is_err(), "it is locked");
        for turn in 0..40 {
            let record = |key| ([key; 16], (key != turn).then(|| vec![turn; 10_000]));
            disk.write(&(0..50).map(record).collect::<Vec<_>>())
                .unwrap();
            assert!(fs::metadata(&disk.path).unwrap().len() < 1_100_000 + SLACK_BYTES);
        }
        let found = disk.list().unwrap();
        let is_last = |(key, record): &(Key, Vec<u8>)| key[0] != 39 && *record == [39; 10_000];
        assert!(found.len() == 49 && found.iter().all(is_last));
        fs::remove_dir_all(dir).unwrap();
    }

    /// A corrupted byte or a truncation loses only the affected entries.
    #[test]
    fn damage_loses_only_the_affected_record() {
        let (dir, mut disk) = disk("damaged");
        let all: Vec<_> = (1..4).map(|key| ([key; 16], vec![key; 8])).collect();
        let changes = all.iter().map(|(key, record)| (*key, Some(record.clone())));
        disk.write(&changes.collect::<Vec<_>>()).unwrap();
        let whole = fs::read(&disk.path).unwrap();
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 0x40;
            let (mut others, mut before) = (all.clone(), all.clone());
            let hit = at.checked_sub(FILE_HEAD_BYTES).map(|at| at / 40);
            others.drain(hit.map_or(0..3, |hit| hit..hit + 1));
            before.truncate(hit.unwrap_or(0));
            for (bytes, expected) in [(&changed[..], others), (&whole[..at], before)] {
                fs::write(&disk.path, bytes).unwrap();
                assert_eq!(disk.list().unwrap(), expected, "{at}");
            }
        }
        // An entry appended after a torn write is still found.
        disk.write(&[([9; 16], Some(vec![9]))]).unwrap();
        assert_eq!(disk.list().unwrap().len(), 3);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn unreadable_files_are_archived_within_a_bound() {
        let (dir, mut disk) = disk("unreadable");
        for turn in 0..5 {
            fs::write(&disk.path, format!("callring records 2\n{turn}")).unwrap();
            assert_eq!(disk.list().unwrap(), []);
        }
        let archived =
            |number| fs::read_to_string(dir.join(format!("records.unreadable.{number}")));
        assert_eq!(archived(1).unwrap(), "callring records 2\n4");
        assert_eq!(archived(3).unwrap(), "callring records 2\n2");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 4);
        disk.write(&[([1; 16], Some(vec![1]))]).unwrap();
        assert_eq!(disk.list().unwrap().len(), 1);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn archive_is_unaffected_by_later_writes() {
        let (dir, mut disk) = disk("previous");
        disk.write(&[([1; 16], Some(vec![1]))]).unwrap();
        let path = disk.archive(Archive::Previous).unwrap().unwrap();
        disk.write(&[([1; 16], None)]).unwrap();
        let archived = DiskContents::parse(&fs::read(path).unwrap()).unwrap();
        assert_eq!(archived.entries, [([1; 16], vec![1])]);
        assert_eq!(disk.list().unwrap(), []);
        fs::remove_dir_all(dir).unwrap();
    }
}

//! One file that is only appended to, and written anew when more than half of it is of the past.
//!
//! It begins with [`FORMAT`] and a random key. Each entry is [`MARK`], its length, a checksum under
//! that key, the record's key, and its bytes; none: it is dropped. Reading goes on at the next mark
//! behind what is damaged, and the key keeps a caller from hiding an entry in his message for then.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use siphasher::sip::SipHasher13;

use super::{Key, Store};

const FORMAT: &[u8] = b"callring records 1\n";
const MARK: [u8; 4] = [0xc7, 0x11, 0x9e, 0x5a];
/// Bytes before the first entry, and before an entry's key.
const HEAD: usize = FORMAT.len() + 16;
const ENTRY_HEAD: usize = 16;
/// Longer than any record: what says more is damaged.
const ENTRY_MAX: usize = 4 << 20;
/// A file may be this much larger than twice its records.
const SLACK: u64 = 4 << 20;

/// The file `records` in a directory.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    /// Locked: two nodes would spoil each other's entries.
    dir: File,
    /// None until it is read or cleared.
    log: Option<Log>,
}

#[derive(Debug)]
struct Log {
    file: File,
    secret: [u8; 16],
    /// Where the entry of each record begins, and its length.
    places: BTreeMap<Key, (u64, usize)>,
    /// Bytes of those, and of the file.
    live: u64,
    end: u64,
}

fn open(path: &Path, anew: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).mode(0o600);
    options.truncate(anew).open(path)
}

/// The key and the bytes of the entry that begins here, if one does.
fn entry<'a>(secret: &[u8; 16], bytes: &'a [u8]) -> Option<(Key, &'a [u8])> {
    let (length, rest) = bytes.strip_prefix(&MARK)?.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let body = rest.get(..length).filter(|_| length <= ENTRY_MAX)?;
    let (key, record) = body.split_first_chunk()?;
    let is_whole = SipHasher13::new_with_key(secret).hash(body) == u64::from_le_bytes(*sum);
    is_whole.then_some((*key, record))
}

impl Log {
    /// An entry for a record of this length lies at the end.
    fn note(&mut self, key: Key, record: usize) {
        let length = ENTRY_HEAD + key.len() + record;
        let before = if record == 0 {
            self.places.remove(&key)
        } else {
            self.live += length as u64;
            self.places.insert(key, (self.end, length))
        };
        self.live -= before.map_or(0, |(_, length)| length as u64);
        self.end += length as u64;
    }

    fn empty(file: File, secret: [u8; 16]) -> Self {
        Self {
            file,
            secret,
            places: BTreeMap::new(),
            live: 0,
            end: HEAD as u64,
        }
    }
}

impl Disk {
    /// Makes the directory if there is none. Reads nothing yet.
    ///
    /// # Errors
    /// If it can't be written to, or another node has it.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory)?;
        let (dir, path) = (File::open(directory)?, directory.join("records"));
        dir.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another node keeps its records there"),
            TryLockError::Error(error) => error,
        })?;
        open(&path, false)?;
        let log = None;
        Ok(Self { path, dir, log })
    }

    /// Another file takes the place of this one, with the records of `old`.
    fn write_anew(&mut self, old: Option<Log>) -> io::Result<()> {
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| io::Error::other(error.to_string()))?;
        let fresh = self.path.with_extension("new");
        let secret = old.as_ref().map_or(secret, |old| old.secret);
        let mut log = Log::empty(open(&fresh, true)?, secret);
        let mut out = BufWriter::with_capacity(1 << 20, log.file.try_clone()?);
        out.write_all(&[FORMAT, &secret].concat())?;
        let mut bytes = Vec::new();
        if let Some(old) = &old {
            for (key, (at, length)) in &old.places {
                bytes.resize(*length, 0);
                old.file.read_exact_at(&mut bytes, *at)?;
                out.write_all(&bytes)?;
                log.note(*key, length - ENTRY_HEAD - key.len());
            }
        }
        out.flush()?;
        log.file.sync_data()?;
        std::fs::rename(&fresh, &self.path)?;
        self.dir.sync_all()?;
        self.log = Some(log);
        Ok(())
    }
}

impl Store for Disk {
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let (mut file, mut bytes) = (open(&self.path, false)?, Vec::new());
        file.read_to_end(&mut bytes)?;
        let path = self.path.display();
        let Some(secret) = bytes.strip_prefix(FORMAT).and_then(<[u8]>::first_chunk) else {
            if !bytes.is_empty() {
                tracing::warn!(%path, "the file is of another release, or damaged: it is not read");
            }
            return Ok(Vec::new());
        };
        let (mut log, mut damaged) = (Log::empty(file, *secret), 0);
        while let Some(rest) = bytes
            .get(log.end as usize..)
            .filter(|rest| !rest.is_empty())
        {
            match entry(secret, rest) {
                Some((key, record)) => log.note(key, record.len()),
                None => (log.end, damaged) = (log.end + 1, damaged + 1),
            }
        }
        if damaged > 0 {
            tracing::warn!(%path, bytes = damaged, "part of the file is damaged, and left out");
        }
        let record = |(key, (at, length)): (&Key, &(u64, usize))| {
            let entry = &bytes[*at as usize..][..*length];
            (*key, entry[ENTRY_HEAD + key.len()..].to_vec())
        };
        let all = log.places.iter().map(record).collect();
        self.log = Some(log);
        Ok(all)
    }

    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let log = self.log.take();
        let mut log = log.ok_or_else(|| io::Error::other("the file has not been read"))?;
        let (at, mut bytes) = (log.end, Vec::new());
        for (key, record) in changes {
            let body = [key, record.as_deref().unwrap_or_default()].concat();
            bytes.extend(MARK);
            let length = u32::try_from(body.len()).map_err(io::Error::other)?;
            bytes.extend(length.to_le_bytes());
            let sum = SipHasher13::new_with_key(&log.secret).hash(&body);
            bytes.extend(sum.to_le_bytes());
            bytes.extend(&body);
            log.note(*key, body.len() - key.len());
        }
        log.file.write_all_at(&bytes, at)?;
        log.file.sync_data()?;
        if log.end > 2 * log.live + SLACK {
            return self.write_anew(Some(log));
        }
        self.log = Some(log);
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        // First of all: a disk that is full has no room for another file.
        self.log = None;
        open(&self.path, true)?;
        self.write_anew(None)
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
            assert!(std::fs::metadata(&disk.path).unwrap().len() < 1_100_000 + SLACK);
        }
        let found = disk.list().unwrap();
        let is_last = |(key, record): &(Key, Vec<u8>)| key[0] != 39 && *record == [39; 10_000];
        assert!(found.len() == 49 && found.iter().all(is_last));
        std::fs::remove_dir_all(dir).unwrap();
    }

    /// Whichever byte is changed, and wherever the file ends: it costs that entry and no other.
    #[test]
    fn damage_costs_its_record() {
        let (dir, mut disk) = disk("damaged");
        let all: Vec<_> = (1..4).map(|key| ([key; 16], vec![key; 8])).collect();
        let changes = all.iter().map(|(key, record)| (*key, Some(record.clone())));
        disk.write(&changes.collect::<Vec<_>>()).unwrap();
        let whole = std::fs::read(&disk.path).unwrap();
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 0x40;
            let (mut others, mut before) = (all.clone(), all.clone());
            let hit = at.checked_sub(HEAD).map(|at| at / 40);
            others.drain(hit.map_or(0..3, |hit| hit..hit + 1));
            before.truncate(hit.unwrap_or(0));
            for (bytes, expected) in [(&changed[..], others), (&whole[..at], before)] {
                std::fs::write(&disk.path, bytes).unwrap();
                assert_eq!(disk.list().unwrap(), expected, "{at}");
            }
        }
        // What is written behind a torn end is found.
        disk.write(&[([9; 16], Some(vec![9]))]).unwrap();
        assert_eq!(disk.list().unwrap().len(), 3);
        std::fs::remove_dir_all(dir).unwrap();
    }
}

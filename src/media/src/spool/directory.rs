//! The files of a spool, and its limits. Everything here blocks.
//!
//! A copy is one file, named `KEY.SLOT` after its key and its first slot. It has a stored frame for
//! each slot from there on, so any part can be read without an index. Files are not synchronised to
//! the disk, because another member has the same audio.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use callring_runtime::util::locked;
use callring_stream::StoredFrame;
use rustix::io::Errno;

use super::{END_TOLERANCE, Extent, Outcome, Request, Response, piece_prefix, split_key};

const FRAME_BYTES: u64 = StoredFrame::BYTES as u64;
/// The spool leaves a twentieth of its file system free for the store, but at most this much.
const RESERVE_MAX: u64 = 1 << 30;
/// A copy that has not been written for this long is deleted.
const RETENTION: Duration = Duration::from_hours(7 * 24);
/// The most slots that one request reads: 20 s.
const READ_MAX: u64 = 1_000;
/// The number of deliveries that are remembered.
const DELIVERED_MAX: usize = 20_000;
const KEY_BYTES_MAX: usize = 100;

/// One file.
#[derive(Clone)]
struct Entry {
    slots: Range<u64>,
    /// Its size without the holes.
    bytes: u64,
    written_at: SystemTime,
    /// Whether the file cannot be read. It is then not listed, so that an upload uses another copy.
    is_damaged: bool,
}

/// What a spool has. Its lock is never held during IO.
#[derive(Default)]
pub(super) struct Index {
    copies: BTreeMap<String, Entry>,
    /// The slot up to which each of the latest keys has been delivered. A repeated upload then does
    /// not mistake the copies that are left for the whole recording.
    delivered: BTreeMap<String, u64>,
    /// The keys of `delivered`, oldest first.
    delivery_order: VecDeque<String>,
}

/// Returns the entries whose keys begin with `prefix`.
fn with_prefix<'a, T>(
    map: &'a BTreeMap<String, T>,
    prefix: &'a String,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    let from_prefix = map.range::<String, _>(prefix..);
    from_prefix.take_while(move |(key, _)| key.starts_with(prefix))
}

impl Index {
    pub(super) fn end_of(&self, key: &str) -> u64 {
        self.copies.get(key).map_or(0, |copy| copy.slots.end)
    }

    fn list(&self, prefixes: &[String]) -> Vec<Extent> {
        let mut extents = Vec::new();
        for prefix in prefixes {
            let readable = with_prefix(&self.copies, prefix).filter(|(_, copy)| !copy.is_damaged);
            extents.extend(readable.map(|(key, copy)| Extent {
                key: key.clone(),
                slots: copy.slots.clone(),
                is_delivered: false,
            }));
            extents.extend(
                with_prefix(&self.delivered, prefix).map(|(key, end)| Extent {
                    key: key.clone(),
                    slots: 0..*end,
                    is_delivered: true,
                }),
            );
        }
        extents
    }

    fn is_delivered(&self, key: &str, end: u64) -> bool {
        let delivered = self.delivered.get(split_key(key).0);
        delivered.is_some_and(|delivered| end <= delivered.saturating_add(END_TOLERANCE))
    }

    fn on_delivered(&mut self, key: &str, end: u64) {
        if self.delivered.insert(key.to_owned(), end).is_none() {
            self.delivery_order.push_back(key.to_owned());
        }
        if self.delivery_order.len() > DELIVERED_MAX
            && let Some(oldest) = self.delivery_order.pop_front()
        {
            self.delivered.remove(&oldest);
        }
    }
}

/// Fails unless the directory belongs to this user. In the directory for temporary files, another
/// user could have created it.
fn check_owner(path: &Path) -> io::Result<()> {
    let user = rustix::process::geteuid().as_raw();
    if fs::symlink_metadata(path)?.uid() == user || path.parent().is_some_and(is_private) {
        return Ok(());
    }
    Err(io::Error::other("it belongs to another user"))
}

/// Returns whether this directory is closed to other users' files.
fn is_private(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o002 == 0)
}

/// Creates the directory of a spool unless it exists.
fn prepare(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    check_owner(path)
}

/// Checks that a spool with `used` bytes may grow on a file system of this size.
fn check_space(used: u64, size: u64, free: u64) -> io::Result<()> {
    let reserve = (size / 20).min(RESERVE_MAX);
    let problem = if used > size / 2 {
        "undelivered recordings take half of the disk".to_owned()
    } else if free < reserve {
        format!("the disk has less than {} kB free", reserve / 1_000)
    } else {
        return Ok(());
    };
    Err(io::Error::new(ErrorKind::StorageFull, problem))
}

/// Checks that the spool at `path` may grow by `added` bytes beyond the `used` ones.
fn check_growth(path: &Path, used: u64, added: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(path)?;
    let [size, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks * disk.f_frsize);
    check_space(used + added, size, free.saturating_sub(added))
}

/// Returns the size of a file without its holes.
fn stored_bytes(metadata: &Metadata) -> u64 {
    metadata.len().min(metadata.blocks() * 512)
}

/// Creates the directory of a spool, and checks that a further file of this size fits into it.
pub(super) fn prepare_for_file(path: &Path, bytes: u64) -> io::Result<()> {
    prepare(path)?;
    // A file may be deleted while the directory is read.
    let files = fs::read_dir(path)?.filter_map(|file| file.ok()?.metadata().ok());
    check_growth(path, files.map(|file| stored_bytes(&file)).sum(), bytes)
}

/// Checks a key, which may come from another member and becomes the name of a file.
fn check_key(key: &str) -> io::Result<()> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if key.len() > KEY_BYTES_MAX || !key.bytes().all(is_valid) {
        return Err(ErrorKind::InvalidFilename.into());
    }
    Ok(())
}

/// Returns whether a read has failed because of its file, and would fail again.
fn is_damage(error: &io::Error) -> bool {
    let is_gone = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof);
    is_gone || Errno::from_io_error(error) == Some(Errno::IO)
}

pub(super) struct Directory {
    path: PathBuf,
    index: Arc<Mutex<Index>>,
    /// The bytes of all copies.
    used: u64,
}

impl Directory {
    /// Reads the copies that the directory has, if it exists.
    pub(super) fn open(path: PathBuf, index: Arc<Mutex<Index>>) -> Self {
        let mut directory = Self {
            path,
            index,
            used: 0,
        };
        if let Err(error) = directory.load()
            && error.kind() != ErrorKind::NotFound
        {
            let path = directory.path.display();
            tracing::warn!(%path, %error, "cannot read the spool of recordings");
        }
        directory
    }

    fn load(&mut self) -> io::Result<()> {
        check_owner(&self.path)?;
        for file in fs::read_dir(&self.path)? {
            let file = file?;
            let name = file.file_name();
            let parts = name.to_str().and_then(|name| name.split_once('.'));
            let Some((key, Ok(first))) = parts.map(|(key, slot)| (key, slot.parse::<u64>())) else {
                continue;
            };
            let Ok(metadata) = file.metadata() else {
                continue;
            };

            let copy = Entry {
                slots: first..first.saturating_add(metadata.len() / FRAME_BYTES),
                bytes: stored_bytes(&metadata),
                written_at: metadata.modified()?,
                is_damaged: false,
            };
            self.used += copy.bytes;
            locked(&self.index).copies.insert(key.to_owned(), copy);
        }
        Ok(())
    }

    fn file(&self, key: &str, copy: &Entry) -> PathBuf {
        self.path.join(format!("{key}.{}", copy.slots.start))
    }

    fn entry(&self, key: &str) -> Option<Entry> {
        locked(&self.index).copies.get(key).cloned()
    }

    pub(super) fn execute(&mut self, request: &Request) -> Outcome {
        let (verb, result) = match request {
            Request::Write { key, slot, frames } => ("write to", self.write(key, *slot, frames)),
            Request::Read { key, slots } => ("read from", self.read(key, slots)),
            Request::Delete { key, end } => ("delete from", self.delete(key, *end)),
            Request::List(prefixes) => {
                return Ok(Response::Listed(locked(&self.index).list(prefixes)));
            }
        };
        result.map_err(|error| format!("cannot {verb} {}: {error}", self.path.display()))
    }

    fn write(&mut self, key: &str, slot: u64, frames: &[u8]) -> io::Result<Response> {
        check_key(key)?;
        let end = slot.saturating_add(frames.len() as u64 / FRAME_BYTES);
        if locked(&self.index).is_delivered(key, end) {
            return Ok(Response::Done);
        }

        let mut copy = match self.entry(key) {
            Some(copy) => copy,
            None => {
                prepare(&self.path)?;
                Entry {
                    slots: slot..slot,
                    bytes: 0,
                    written_at: SystemTime::now(),
                    is_damaged: false,
                }
            }
        };
        check_growth(&self.path, self.used, frames.len() as u64)?;

        let offset = slot.checked_sub(copy.slots.start);
        let offset = offset.ok_or_else(|| io::Error::other("the audio precedes its file"))?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(self.file(key, &copy))?;
        let written = file.write_all_at(frames, offset.saturating_mul(FRAME_BYTES));

        // The file is listed even after an error, so that it is deleted with its recording.
        if written.is_ok() && !frames.is_empty() {
            let added = end.saturating_sub(slot.max(copy.slots.end)) * FRAME_BYTES;
            copy.slots.end = copy.slots.end.max(end);
            copy.bytes += added;
            copy.written_at = SystemTime::now();
            self.used += added;
        }
        locked(&self.index).copies.insert(key.to_owned(), copy);
        written.map(|()| Response::Done)
    }

    /// Returns a frame for each slot. Those that the copy does not span are missing frames.
    fn read(&self, key: &str, slots: &Range<u64>) -> io::Result<Response> {
        let copy = self.entry(key).ok_or(ErrorKind::NotFound)?;
        let count = slots.end.saturating_sub(slots.start).min(READ_MAX);
        let mut frames = vec![0; (count * FRAME_BYTES) as usize];

        let start = slots.start.max(copy.slots.start);
        let end = (slots.start + count).min(copy.slots.end);
        if start < end {
            let [from, to] = [start, end].map(|slot| ((slot - slots.start) * FRAME_BYTES) as usize);
            let offset = (start - copy.slots.start) * FRAME_BYTES;
            let file = File::open(self.file(key, &copy));
            let read = file.and_then(|file| file.read_exact_at(&mut frames[from..to], offset));
            if read.as_ref().is_err_and(is_damage)
                && let Some(copy) = locked(&self.index).copies.get_mut(key)
            {
                copy.is_damaged = true;
            }
            read?;
        }
        Ok(Response::Frames(frames.into()))
    }

    /// Keeps a copy that goes on beyond its delivery, as a room can in a partition.
    fn delete(&mut self, key: &str, end: u64) -> io::Result<Response> {
        check_key(key)?;
        let mut index = locked(&self.index);
        index.on_delivered(key, end);
        let prefix = piece_prefix(key);
        let pieces = with_prefix(&index.copies, &prefix).map(|(key, _)| key.clone());
        let mut keys = Vec::from_iter(pieces.chain([key.to_owned()]));
        keys.retain(|key| index.is_delivered(key, index.end_of(key)));
        drop(index);

        for key in keys {
            self.remove(&key)?;
        }
        Ok(Response::Done)
    }

    fn remove(&mut self, key: &str) -> io::Result<()> {
        let Some(copy) = self.entry(key) else {
            return Ok(());
        };
        match fs::remove_file(self.file(key, &copy)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.used -= copy.bytes;
        locked(&self.index).copies.remove(key);
        Ok(())
    }

    /// Deletes the copies that have not been delivered within [`RETENTION`].
    pub(super) fn sweep(&mut self) {
        let is_expired = |copy: &Entry| copy.written_at.elapsed().is_ok_and(|age| age > RETENTION);
        let index = locked(&self.index);
        let expired = index.copies.iter().filter(|(_, copy)| is_expired(copy));
        let keys = Vec::from_iter(expired.map(|(key, _)| key.clone()));
        drop(index);

        for recording in keys {
            match self.remove(&recording) {
                Ok(()) => {
                    tracing::warn!(recording, "deleted a recording after 7 days in the spool");
                }
                Err(error) => tracing::warn!(recording, %error, "cannot delete an old recording"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(test: &str) -> Directory {
        let name = format!("callring-spool-{test}-{}", std::process::id());
        Directory::open(std::env::temp_dir().join(name), Arc::default())
    }

    fn frames(count: usize) -> Vec<u8> {
        StoredFrame::of_pcmu(&vec![0x90; count * StoredFrame::SAMPLES])
    }

    fn present(directory: &Directory, slots: Range<u64>) -> Vec<bool> {
        let Ok(Response::Frames(read)) = directory.read("a", &slots) else {
            panic!("the copy is not readable");
        };
        let (frames, _) = read.as_chunks();
        Vec::from_iter(frames.iter().map(|frame| !StoredFrame(frame).is_missing()))
    }

    #[test]
    fn copy_keeps_its_slots_and_holes_over_a_restart() {
        let mut directory = open("restart");
        directory.write("a", 5, &frames(1)).unwrap();
        let mut directory = open("restart");
        directory.write("a", 7, &frames(1)).unwrap();
        assert_eq!(present(&directory, 4..9), [false, true, false, true, false]);

        directory.delete("a", 8).unwrap();
        assert_eq!(directory.used, 0);
        fs::remove_dir(&directory.path).unwrap();
    }

    #[test]
    fn late_write_is_dropped_unless_the_recording_goes_on() {
        let mut directory = open("late");
        directory.write("a", 0, &frames(2)).unwrap();
        directory.delete("a", 2).unwrap();
        directory.write("a", 2, &frames(1)).unwrap();
        assert!(directory.entry("a").is_none());

        directory.write("a", 2 + END_TOLERANCE, &frames(1)).unwrap();
        directory.delete("a", 2).unwrap();
        assert!(directory.entry("a").is_some());
        fs::remove_dir_all(&directory.path).unwrap();
    }

    #[test]
    fn only_expired_copies_are_swept() {
        let mut directory = open("sweep");
        for key in ["a", "b"] {
            directory.write(key, 0, &frames(1)).unwrap();
        }
        let old = File::open(directory.path.join("a.0")).unwrap();
        old.set_modified(SystemTime::now() - 2 * RETENTION).unwrap();

        let mut directory = open("sweep");
        directory.sweep();
        fs::remove_file(directory.path.join("b.0")).unwrap();
        fs::remove_dir(&directory.path).unwrap();
    }

    #[test]
    fn key_cannot_leave_the_directory() {
        let mut directory = open("key");
        assert!(directory.write("../a", 0, &[]).is_err());
        assert!(directory.read("../a", &(0..1)).is_err());
        assert!(directory.delete("../a", 0).is_err());
    }

    #[test]
    fn unreadable_copy_is_no_longer_listed() {
        let mut directory = open("damage");
        directory.write("a", 0, &frames(2)).unwrap();
        fs::remove_dir_all(&directory.path).unwrap();

        assert!(directory.read("a", &(0..2)).is_err());
        assert_eq!(locked(&directory.index).list(&["a".to_owned()]), []);
    }

    #[test]
    fn saved_file_must_fit_into_the_spool() {
        let path = open("saved").path;
        let refusal = prepare_for_file(&path, 1 << 60).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::StorageFull);
        fs::remove_dir(path).unwrap();
    }

    #[test]
    fn spool_takes_half_of_the_disk_and_leaves_a_reserve() {
        assert!(check_space(500, 1_000, 50).is_ok());
        assert!(check_space(501, 1_000, 499).is_err());
        assert!(check_space(0, 1_000, 49).is_err());
        assert!(check_space(0, 1 << 40, RESERVE_MAX).is_ok());
    }
}

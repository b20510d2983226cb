//! Reads or writes a body in a file, using only the threads of that file's directory.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::chunks::Chunks;
use crate::util::DirectoryThreads;

const CHUNK_BYTES: usize = 64 * 1024;
/// A flush may have to write the whole file. This is below the time of an upload's task.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(110);

/// Closing a file can wait for its file system too, so dropping this does that in the background.
pub struct OpenFile {
    /// It is `None` only during the drop.
    file: Option<File>,
    threads: DirectoryThreads,
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let file = self.file.take();
        self.threads.clone().clean_up(move || drop(file));
    }
}

impl OpenFile {
    pub const fn new(file: File, threads: DirectoryThreads) -> Self {
        let file = Some(file);
        Self { file, threads }
    }

    pub async fn open(path: PathBuf) -> io::Result<Self> {
        let threads = DirectoryThreads::of_file(&path);
        let open = threads
            .clone()
            .run(move || Ok(Self::new(File::open(path)?, threads)));
        open.await?
    }

    /// Creates a file with these permissions, or empties the one that exists.
    pub async fn create(path: PathBuf, mode: u32) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(mode);

        let threads = DirectoryThreads::of_file(&path);
        let create = threads
            .clone()
            .run(move || Ok(Self::new(options.open(path)?, threads)));
        create.await?
    }

    const fn file(&self) -> &File {
        self.file.as_ref().expect("it has not been dropped")
    }

    /// Runs an operation on one of the directory's threads, and returns the file with its result.
    async fn run<T: Send + 'static>(
        self,
        operation: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<(T, Self)> {
        let threads = self.threads.clone();
        threads
            .run(move || Ok((operation(self.file())?, self)))
            .await?
    }

    /// Reads the rest of the file.
    pub fn into_chunks(self) -> Chunks {
        let read = |file: &File| {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            Ok(Bytes::from(chunk))
        };
        let next = move |file: Self| async move {
            let (chunk, file) = file.run(read).await?;
            Ok((!chunk.is_empty()).then_some((chunk, file)))
        };
        stream::try_unfold(self, next).boxed()
    }

    /// Writes all chunks, and flushes them to the disk.
    pub async fn write(mut self, mut chunks: Chunks) -> io::Result<()> {
        while let Some(chunk) = chunks.try_next().await? {
            ((), self) = self.run(move |mut file| file.write_all(&chunk)).await?;
        }

        let threads = self.threads.clone();
        threads
            .run_within(FLUSH_TIMEOUT, move || self.file().sync_all())
            .await?
    }
}

//! An open file of a storage in a directory, which is used only on that directory's threads.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::chunks::Chunks;
use callring_runtime::util::DirectoryThreads;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

const CHUNK_BYTES: usize = 64 * 1024;
/// A flush may have to write the whole file. This is below the time of an upload's task.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(110);

/// Closing a file can wait for its file system too, so dropping this does that in the background.
pub(super) struct OpenFile {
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
    pub(super) const fn new(file: File, threads: DirectoryThreads) -> Self {
        let file = Some(file);
        Self { file, threads }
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
    pub(super) fn into_chunks(self) -> Chunks {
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
    pub(super) async fn write(mut self, mut chunks: Chunks) -> io::Result<()> {
        while let Some(chunk) = chunks.try_next().await? {
            ((), self) = self.run(move |mut file| file.write_all(&chunk)).await?;
        }

        let threads = self.threads.clone();
        threads
            .run_within(FLUSH_TIMEOUT, move || self.file().sync_all())
            .await?
    }
}

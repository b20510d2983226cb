//! Bodies that are too large for memory, as streams of chunks.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::time::timeout;

use crate::util::{DirectoryThreads, spawn_blocking};

/// The size of a chunk that is read from a pipe.
const CHUNK_BYTES: usize = 64 * 1024;
/// A response fails if its server sends nothing for this long.
const STALL_TIME: Duration = Duration::from_secs(60);

/// A stream of bytes, which ends at its first error.
pub type Chunks = BoxStream<'static, io::Result<Bytes>>;
type BlockingChunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// Returns the stream of one chunk.
pub fn of(bytes: impl Into<Bytes>) -> Chunks {
    stream::iter([Ok(bytes.into())]).boxed()
}

/// Turns an iterator that reads files into a stream. Each chunk is fetched on one of their
/// directory's threads when it is needed.
pub fn of_files(threads: DirectoryThreads, source: BlockingChunks) -> Chunks {
    let next = move |mut source: BlockingChunks| {
        let fetch = threads.clone().run(move || (source.next(), source));
        async move {
            let (chunk, source) = fetch.await?;
            Ok(chunk.transpose()?.map(|chunk| (chunk, source)))
        }
    };
    stream::try_unfold(source, next).boxed()
}

/// Reads a pipe.
pub fn of_reader(reader: Box<dyn Read + Send>) -> Chunks {
    let read = |mut reader: Box<dyn Read + Send>| {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let mut limited = (&mut reader).take(CHUNK_BYTES as u64);
        let length = limited.read_to_end(&mut chunk)?;
        Ok((length > 0).then(|| (chunk.into(), reader)))
    };
    let next = move |reader| async move { spawn_blocking(move || read(reader)).await? };
    stream::try_unfold(reader, next).boxed()
}

/// Writes all chunks to a pipe, and returns the writer.
pub async fn write<W: Write + Send + 'static>(mut chunks: Chunks, mut to: W) -> io::Result<W> {
    while let Some(chunk) = chunks.try_next().await? {
        to = spawn_blocking(move || to.write_all(&chunk).map(|()| to)).await??;
    }
    Ok(to)
}

/// Returns exactly `length` bytes after the first `skipped`. It fails if there are fewer.
pub fn section(chunks: Chunks, skipped: u64, length: u64) -> Chunks {
    stream::try_unfold((chunks, 0_u64), move |(mut chunks, consumed)| async move {
        if consumed >= skipped + length {
            return Ok(None);
        }
        let chunk = chunks
            .try_next()
            .await?
            .ok_or(io::ErrorKind::UnexpectedEof)?;

        let size = chunk.len() as u64;
        let offset = |position: u64| position.saturating_sub(consumed).min(size) as usize;
        let part = chunk.slice(offset(skipped)..offset(skipped + length));
        Ok(Some((part, (chunks, consumed + size))))
    })
    .boxed()
}

/// Reads up to `max` bytes into memory.
pub async fn collect(mut chunks: Chunks, max: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    while bytes.len() < max
        && let Some(chunk) = chunks.try_next().await?
    {
        bytes.extend_from_slice(&chunk[..chunk.len().min(max - bytes.len())]);
    }
    Ok(bytes.into())
}

pub(super) fn to_body(chunks: Chunks) -> UnsyncBoxBody<Bytes, io::Error> {
    StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()
}

/// Reads the body of a response, and keeps its `connection` until the end.
pub(super) fn of_body<C: Send + 'static>(body: Incoming, connection: C) -> Chunks {
    stream::try_unfold((body, connection), |(mut body, connection)| async move {
        let frame = timeout(STALL_TIME, body.frame()).await?;
        let frame = frame.transpose().map_err(io::Error::other)?;
        Ok(frame.map(|frame| (frame.into_data().unwrap_or_default(), (body, connection))))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn section_is_exact_across_chunks_or_fails() {
        let cut = |skipped, length| {
            let chunks = of("abc").chain(of("")).chain(of("defg")).boxed();
            collect(section(chunks, skipped, length), usize::MAX)
        };
        assert_eq!(cut(2, 3).await.unwrap(), "cde");
        assert_eq!(cut(4, 3).await.unwrap(), "efg");
        assert!(cut(4, 4).await.is_err());
    }
}

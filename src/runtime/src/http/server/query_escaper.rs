//! Escapes `<` and `>` in the target of a GET request, before the HTTP parser rejects them.
//!
//! Twilio documents its date filters as `DateCreated<=DATE`, and curl sends that as it is. A
//! request is recognised by its place: it is the first input of a connection, or the first after a
//! response. No body is changed, and neither is a pipelined request.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::util::Stream;

const REQUEST_START: &[u8] = b"GET /";

/// The place of the next input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// A request may begin.
    Start,
    RequestLine,
    Elsewhere,
}

pub(super) struct QueryEscaper {
    stream: Box<dyn Stream>,
    place: Place,
    /// Escaped input that has not been read yet.
    unread: Vec<u8>,
}

impl QueryEscaper {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            stream,
            place: Place::Start,
            unread: Vec::new(),
        }
    }

    /// Advances over new input. Returns true if that needs escapes, and has moved to `unread`.
    fn escape(&mut self, input: &[u8]) -> bool {
        let is_line = self.place == Place::RequestLine
            || (self.place == Place::Start && input.starts_with(REQUEST_START));
        self.place = Place::Elsewhere;
        if !is_line {
            return false;
        }

        let end = input.iter().position(|byte| *byte == b'\n');
        if end.is_none() {
            self.place = Place::RequestLine;
        }
        let (line, rest) = input.split_at(end.unwrap_or(input.len()));
        if !line.contains(&b'<') && !line.contains(&b'>') {
            return false;
        }

        for byte in line {
            match byte {
                b'<' => self.unread.extend(b"%3C"),
                b'>' => self.unread.extend(b"%3E"),
                _ => self.unread.push(*byte),
            }
        }
        self.unread.extend(rest);
        true
    }
}

impl AsyncRead for QueryEscaper {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let filled = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            if !self.escape(&buffer.filled()[filled..]) {
                return Poll::Ready(Ok(()));
            }
            buffer.set_filled(filled);
        }

        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(self.unread.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for QueryEscaper {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.place = Place::Start;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.place = Place::Start;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn only_the_line_of_a_get_request_is_escaped() {
        let (mut client, server) = duplex(1_024);
        let mut server = QueryEscaper::new(Box::new(server));
        for request in [
            &[
                ("GET /?a<=1", "GET /?a%3C=1"),
                ("&b> H\nX: <\n", "&b%3E H\nX: <\n"),
            ],
            &[("POST /< H\n\n", "POST /< H\n\n"), ("GET /<", "GET /<")],
            &[("GET /> H\n", "GET /%3E H\n"), ("GET /<", "GET /<")],
        ] {
            for (sent, expected) in request {
                client.write_all(sent.as_bytes()).await.unwrap();
                let mut received = vec![0; expected.len()];
                server.read_exact(&mut received).await.unwrap();
                assert_eq!(received, expected.as_bytes());
            }
            server.write_all(b"response").await.unwrap();
        }
    }
}

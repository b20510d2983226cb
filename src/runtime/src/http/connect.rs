//! Resolves a host and races TCP connection attempts to its permitted addresses.
//!
//! Each resolved address is checked against the destination policy, so a DNS name cannot bypass it.
//! Attempts start one after the other without waiting for the earlier ones to fail, and the first
//! to succeed is used.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::error::HttpError;
use super::url::{Origin, check_address};
use crate::dns::lookup_host;

/// The delay before another attempt starts in parallel (RFC 8305 5).
const STAGGER: Duration = Duration::from_millis(150);
/// The minimum number of attempts, reusing addresses if necessary. A server with a full listen
/// backlog drops the SYN, and the kernel would retransmit it only after a second.
const MIN_ATTEMPTS: usize = 3;

/// Connects to `origin`. Without `allow_plain`, an `http` origin must be on loopback.
pub(super) async fn connect(
    origin: &Origin,
    allow_plain: bool,
) -> Result<QuickAckStream, HttpError> {
    let found = lookup_host(&origin.host, origin.port)
        .await
        .map_err(|error| HttpError::Unreached(error.to_string()))?;

    let allow_remote = origin.secure || allow_plain;
    let mut last_error = HttpError::Unreached("the host name has no address".into());
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in found {
        match check_address(address.ip(), allow_remote) {
            Ok(()) => addresses.push(address),
            Err(reason) => last_error = HttpError::Unreached(reason.into()),
        }
    }

    // Attempts continue until one succeeds, or as many have failed as there are addresses.
    let count = addresses.len();
    let mut next = addresses.into_iter().cycle().take(count.max(MIN_ATTEMPTS));
    let mut attempts = JoinSet::new();
    let mut failures = 0;
    while failures < count {
        if let Some(address) = next.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        match timeout(STAGGER, attempts.join_next()).await {
            Ok(Some(Ok(Ok(stream)))) => {
                let _ = stream.set_nodelay(true); // failure only costs latency
                return Ok(QuickAckStream {
                    stream,
                    ack_pending: false,
                });
            }
            Ok(Some(Ok(Err(error)))) => {
                failures += 1;
                last_error = match error.kind() {
                    ErrorKind::ConnectionRefused => HttpError::Refused,
                    ErrorKind::ConnectionReset => HttpError::Reset(error.to_string()),
                    _ => HttpError::Unreached(error.to_string()),
                };
            }
            // No attempt is left, or one has panicked or been cancelled.
            Ok(None | Some(Err(_))) => break,
            // No attempt has ended in time, so the next iteration starts another.
            Err(_) => {}
        }
    }

    Err(last_error)
}

/// A TCP stream that sends an ACK for what it has read before waiting for more. Simple servers
/// write the head and body separately, and Nagle's algorithm holds the body until that ACK: 40 ms
/// on a reused connection.
pub(super) struct QuickAckStream {
    pub(super) stream: TcpStream,
    /// Whether the last read has returned data, whose ACK the kernel may be delaying.
    ack_pending: bool,
}

impl AsyncRead for QuickAckStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let had_read = std::mem::replace(&mut self.ack_pending, read.is_ready());
        if had_read && read.is_pending() {
            #[cfg(target_os = "linux")]
            let _ = self.stream.set_quickack(true);
        }
        read
    }
}

impl AsyncWrite for QuickAckStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

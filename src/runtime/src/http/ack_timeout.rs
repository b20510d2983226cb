//! Fails a TCP connection whose peer has stopped acknowledging. The option `TCP_USER_TIMEOUT` is
//! not used, because it would also fail the connection of a peer that is running but does not read.
//!
//! A failed host sends nothing, and the kernel would retransmit to it for minutes. A peer that is
//! merely slow still acknowledges window probes. This wrapper tells the two apart by reading
//! `TCP_INFO` when a read finds no data, and fails after two overdue checks in a row.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A TCP stream whose reads fail with [`io::ErrorKind::TimedOut`] once the peer has acknowledged
/// nothing for `limit`. It has no timer, so it must be polled and written to regularly.
pub(super) struct AckTimeout {
    stream: TcpStream,
    limit: Duration,
    checked_at: Instant,
    /// Whether the previous check found an acknowledgement overdue. One check is not enough,
    /// because it may fall between a window probe and its acknowledgement.
    was_overdue: bool,
}

/// Returns the time since the last acknowledgement, if a retransmission or a window probe is
/// unacknowledged.
#[cfg(target_os = "linux")]
fn unacknowledged_for(stream: &TcpStream) -> Option<Duration> {
    use nix::sys::socket::{getsockopt, sockopt::GetStruct};
    use nix::{getsockopt_impl, libc};

    /// The start of `struct tcp_info`, which ends with `tcpi_last_ack_recv`.
    type Prefix = [u8; 60];
    #[derive(Clone, Copy)]
    struct TcpInfo;
    getsockopt_impl!(
        TcpInfo,
        libc::IPPROTO_TCP,
        libc::TCP_INFO,
        Prefix,
        GetStruct<Prefix>
    );

    let info = getsockopt(stream, TcpInfo).ok()?;
    let [_state, _congestion, retransmits, probes, ..] = info;
    let ms = u32::from_ne_bytes(*info.last_chunk()?);
    (retransmits > 0 || probes > 0).then(|| Duration::from_millis(ms.into()))
}

#[cfg(not(target_os = "linux"))]
const fn unacknowledged_for(_: &TcpStream) -> Option<Duration> {
    None
}

impl AckTimeout {
    pub(super) fn new(stream: TcpStream, limit: Duration) -> Self {
        Self {
            stream,
            limit,
            checked_at: Instant::now(),
            was_overdue: false,
        }
    }
}

impl AsyncRead for AckTimeout {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending() && self.checked_at.elapsed() >= CHECK_INTERVAL {
            // The second check follows one interval later, so the first is due that much earlier.
            let limit = self.limit.saturating_sub(CHECK_INTERVAL);
            let is_overdue = unacknowledged_for(&self.stream).is_some_and(|time| time >= limit);
            let was_overdue = std::mem::replace(&mut self.was_overdue, is_overdue);
            self.checked_at = Instant::now();

            if was_overdue && is_overdue {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for AckTimeout {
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

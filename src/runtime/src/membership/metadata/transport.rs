//! A rate-limited transport for chitchat, the library that gossips the members' metadata. It sends
//! over the [`Fabric`], which holds the QUIC links to other nodes.
//!
//! chitchat passes typed envelopes to its transport, and only its own UDP socket can serialise
//! them. Each message therefore crosses a private pair of loopback sockets. One is chitchat's, and
//! serves as the codec. The other is a plain socket, where the encoded bytes are read for the
//! fabric to send, and where bytes from the fabric are written to be decoded.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use callring_proto::base::token_bucket::TokenBucket;
use chitchat::ChitchatEnvelope;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket};
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::timeout;

use super::Inbound;
use crate::quic::Fabric;
use crate::util::Clock;

/// The loopback socket pair is within this process, so a datagram that takes longer was dropped.
const PAIR_TIMEOUT: Duration = Duration::from_millis(100);
/// The rate limit and burst size for gossip. Each exchange lists every member, so with a thousand
/// members each would otherwise send 1.5 MB/s. Exchanges above the limit are skipped, which only
/// slows propagation. Clusters below about 150 members never reach it.
const BYTES_PER_SECOND: u32 = 256 * 1024;

/// Carries chitchat's messages over fabric links.
pub(super) struct FabricTransport {
    pub(super) fabric: Arc<Fabric>,
    pub(super) inbound: Inbound,
}

#[async_trait]
impl Transport for FabricTransport {
    async fn open(&self, _address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let codec = UdpSocket::open(loopback).await?;
        let raw = tokio::net::UdpSocket::bind(loopback).await?;
        // Accept datagrams only from the codec socket.
        raw.connect(codec.local_addr()?).await?;
        let raw_address = raw.local_addr()?;

        let clock = Clock::start();
        Ok(Box::new(FabricSocket {
            codec,
            raw,
            raw_address,
            inbound: self.inbound.clone().lock_owned().await,
            fabric: self.fabric.clone(),
            scratch: vec![0; usize::from(u16::MAX)],
            budget: TokenBucket::new(BYTES_PER_SECOND, BYTES_PER_SECOND),
            clock,
            decoding: None,
        }))
    }
}

struct FabricSocket {
    /// chitchat's own socket, which encodes and decodes envelopes.
    codec: UdpSocket,
    /// The other socket of the loopback pair, which reads and writes the encoded bytes.
    raw: tokio::net::UdpSocket,
    raw_address: SocketAddr,
    /// Messages from the fabric. The lock is held until this chitchat instance ends.
    inbound: OwnedMutexGuard<mpsc::Receiver<(SocketAddr, Bytes)>>,
    fabric: Arc<Fabric>,
    scratch: Vec<u8>,
    clock: Clock,
    budget: TokenBucket,
    /// The sender of the message being decoded. It is stored here because `recv` may be cancelled.
    decoding: Option<SocketAddr>,
}

#[async_trait]
impl Socket for FabricSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.fabric.address())
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        // Discard what an earlier send has left behind.
        while self.raw.try_recv(&mut self.scratch).is_ok() {}

        let outcome = self.codec.send(self.raw_address, envelope).await?;
        let Ok(received) = timeout(PAIR_TIMEOUT, self.raw.recv(&mut self.scratch)).await else {
            return Ok(outcome);
        };
        let length = received.context("private socket")?;

        if !self.budget.take_many(length, self.clock.now()) {
            tracing::debug!(%to, length, "metadata not sent: rate limit exceeded");
            return Ok(outcome);
        }
        let message = Bytes::copy_from_slice(self.scratch.get(..length).unwrap_or_default());
        self.fabric.send_metadata(to, message).await;
        Ok(outcome)
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            let from = match self.decoding {
                Some(from) => from,
                None => {
                    let Some((from, message)) = self.inbound.recv().await else {
                        // The fabric has closed, and this socket is about to be dropped.
                        return std::future::pending().await;
                    };
                    if self.raw.send(&message).await.is_err() {
                        continue;
                    }
                    self.decoding = Some(from);
                    from
                }
            };

            let decoded = timeout(PAIR_TIMEOUT, self.codec.recv()).await;
            self.decoding = None;
            match decoded {
                // Another process on this host sent to the codec socket.
                Ok(Ok(outcome)) if outcome.from_addr != self.raw_address => {
                    self.decoding = Some(from);
                }
                Ok(Ok(outcome)) => {
                    return Ok(RecvOutcome {
                        from_addr: from,
                        ..outcome
                    });
                }
                Ok(Err(error)) => return Err(error),
                // Not a chitchat message.
                Err(_) => tracing::debug!(%from, "cannot decode metadata"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::base::time::Instant;

    use super::*;

    // Offers messages of several sizes every millisecond for a minute. Gossip must stay within the
    // limit, and large messages must not be starved.
    #[test]
    fn gossip_stays_within_its_rate_limit() {
        for size in [200, 60_000, 400_000] {
            let mut now = Instant::START;
            let mut budget = TokenBucket::new(BYTES_PER_SECOND, BYTES_PER_SECOND);
            let mut sent = 0;
            for _ in 0..60_000 {
                if budget.take_many(size, now) {
                    sent += size.min(256 * 1024);
                }
                now += Duration::from_millis(1);
            }
            let share = 256 * 1024;
            let least = if size < 1_000 { 0 } else { share * 50 };
            assert!((least..=share * 61).contains(&sent), "{size}: {sent}");
        }
    }
}

//! The rtpengine ng protocol over UDP. TCP is not used because the engine accepts no long commands
//! there.
//!
//! Each command begins with a *cookie*, which the response repeats. The engine replays its response
//! for a cookie that it has seen, so retransmission is safe. A request registers its cookie, and
//! [`NgClient::listen`] hands each response to the requests that wait for that cookie.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_runtime::util::locked;
use serde_json::Value;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::bencode;

/// The initial retransmission timeout. It doubles, because each retransmission occupies an engine
/// thread until the command completes.
const RETRANSMIT: Duration = Duration::from_millis(250);
const RETRANSMIT_MAX: Duration = Duration::from_secs(2);
pub(crate) const DATAGRAM_MAX: usize = 65_507;

/// Binds a socket of the address family of `to`.
pub(crate) async fn socket(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((any, 0)).await
}

/// The engine's address, and a socket of that address family.
#[derive(Clone, Debug)]
struct Peer {
    address: SocketAddr,
    socket: Arc<UdpSocket>,
}

impl Peer {
    async fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = socket(address).await?.into();
        Ok(Self { address, socket })
    }
}

/// The ng protocol client for one engine.
#[derive(Debug)]
pub(crate) struct NgClient {
    /// It is replaced when the engine's host name resolves to another address.
    peer: watch::Sender<Peer>,
    /// The channel for the response to each pending cookie. Several requests may share a cookie.
    waiting: Mutex<HashMap<String, watch::Sender<Option<Value>>>>,
    /// The next cookie. It starts at random, so that no response to another process is replayed.
    next_cookie: AtomicU64,
    min_round_trip: Mutex<Option<Duration>>,
    /// The number of responses received, of any kind.
    pub(crate) responses: AtomicU64,
}

/// Removes a cookie from the pending table when the last request that waits for it is dropped.
struct PendingGuard<'a> {
    client: &'a NgClient,
    cookie: &'a str,
    response: watch::Receiver<Option<Value>>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut waiting = locked(&self.client.waiting);
        if waiting
            .get(self.cookie)
            .is_some_and(|sender| sender.receiver_count() == 1)
        {
            waiting.remove(self.cookie);
        }
    }
}

impl NgClient {
    pub(crate) async fn open(to: SocketAddr) -> io::Result<Self> {
        let first = getrandom::u64().map_err(|reason| io::Error::other(reason.to_string()))?;
        Ok(Self {
            peer: watch::Sender::new(Peer::open(to).await?),
            waiting: Mutex::default(),
            next_cookie: first.into(),
            min_round_trip: Mutex::default(),
            responses: AtomicU64::default(),
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.peer.borrow().address
    }

    pub(crate) async fn set_address(&self, to: SocketAddr) -> io::Result<()> {
        self.peer.send_replace(Peer::open(to).await?);
        *locked(&self.min_round_trip) = None;
        Ok(())
    }

    /// Returns the shortest time in which the engine has responded.
    pub(crate) fn min_round_trip(&self) -> Duration {
        locked(&self.min_round_trip).unwrap_or_default()
    }

    /// Returns an unused cookie.
    pub(crate) fn new_cookie(&self) -> String {
        format!("{:x}", self.next_cookie.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends a command and retransmits it until a response arrives.
    pub(crate) async fn request(&self, cookie: &str, command: &Value) -> Value {
        let sent_at = Instant::now();
        let response = self
            .exchange(cookie, &bencode::write(cookie, command))
            .await;

        if response["result"] == "ok" {
            let mut min = locked(&self.min_round_trip);
            let elapsed = sent_at.elapsed();
            *min = Some(min.unwrap_or(elapsed).min(elapsed));
        }
        response
    }

    /// Like `request`, for an encoded message.
    pub(crate) async fn exchange(&self, cookie: &str, message: &[u8]) -> Value {
        if message.len() > DATAGRAM_MAX {
            return serde_json::json!({"result": "error", "error-reason": "command too large"});
        }

        let response = locked(&self.waiting)
            .entry(cookie.to_owned())
            .or_default()
            .subscribe();
        let mut pending = PendingGuard {
            client: self,
            cookie,
            response,
        };

        let mut retransmit_after = RETRANSMIT;
        loop {
            // A send error is treated as packet loss.
            let peer = self.peer.borrow().clone();
            let _ = peer.socket.send_to(message, peer.address).await;
            if let Ok(Ok(response)) =
                timeout(retransmit_after, pending.response.wait_for(Option::is_some)).await
            {
                return response.clone().unwrap_or_default();
            }
            retransmit_after = RETRANSMIT_MAX.min(retransmit_after * 2);
        }
    }

    /// Dispatches responses to pending requests, for as long as it is polled.
    pub(crate) async fn listen(&self) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        let mut peer = self.peer.subscribe();
        loop {
            let Peer { address, socket } = peer.borrow_and_update().clone();
            let received = tokio::select! {
                received = socket.recv_from(&mut buffer) => received,
                _ = peer.changed() => continue,
            };
            let Ok((length, from)) = received else {
                sleep(RETRANSMIT).await;
                continue;
            };

            if from == address
                && let Some((cookie, response, _)) = bencode::read(&buffer[..length])
            {
                self.responses.fetch_add(1, Ordering::Relaxed);
                if let Some(pending) = locked(&self.waiting).get(cookie) {
                    pending.send_replace(Some(response));
                }
            }
        }
    }
}

//! A small SIP user agent for the tools and the tests. It handles thousands of calls on one UDP
//! socket or TCP connection and captures every message.
//!
//! [`Phone`] runs an [`Agent`], the sans-IO state machine, on a socket, with a reader thread. The
//! methods call a client transaction an *exchange*.
//!
//! Unlike a real user agent, it sends each request to the node that its caller names instead of to
//! the Contact, so that a test can choose the node. It sends no media.

mod transport;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use callring_proto::sip::Method;
use callring_proto::sip::digest::Login;
pub use callring_test_ua::{
    AckRule, AdoptedDialog, Agent, Call, CallNo, CallState, ClientTransaction, End, FinalResponse,
    Incoming, Outcome, Outgoing, T1, T2, TRANSACTION_TIMEOUT, TransactionNo,
};
use transport::{MessageReader, UaSocket};

use super::capture::{Capture, Direction, Packet};

/// The longest time that the reader thread blocks, and so the longest delay of a timer that is set
/// meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A user agent with its own socket and reader thread. Dropping it closes both.
#[derive(Debug)]
pub struct Phone {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    socket: UaSocket,
    local: SocketAddr,
    state: Mutex<State>,
    /// Notified whenever the reader thread has run the agent.
    changed: Condvar,
    /// Ends the reader thread.
    stop: AtomicBool,
}

#[derive(Debug)]
struct State {
    agent: Agent,
    capture: Capture,
}

impl Phone {
    /// Creates a UDP user agent on `local`. With port 0, the system chooses a port.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(local: SocketAddr) -> io::Result<Self> {
        Self::new(UaSocket::bind(local)?)
    }

    /// Creates a user agent with one TCP connection to the node at `to`. It does not reconnect.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn connect(to: SocketAddr) -> io::Result<Self> {
        Self::new(UaSocket::connect(to)?)
    }

    fn new(socket: UaSocket) -> io::Result<Self> {
        let addresses = socket.addresses()?;
        let local = addresses.local;
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let seed = format!("{:x}p{}", since.as_nanos(), local.port());

        let shared = Arc::new(Shared {
            socket,
            local,
            state: Mutex::new(State {
                agent: Agent::at(addresses, &seed),
                capture: Capture::new(),
            }),
            changed: Condvar::new(),
            stop: AtomicBool::new(false),
        });

        let reader = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("phone".into())
            .spawn(move || reader.run())?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Returns the local address.
    #[must_use]
    pub fn local(&self) -> SocketAddr {
        self.shared.local
    }

    /// Sends an INVITE for the user `answer` to the node at `to`.
    pub fn invite(&self, to: SocketAddr, ack: AckRule) -> (CallNo, TransactionNo) {
        self.invite_uri(&format!("sip:answer@{to}"), to, ack)
    }

    /// Sends an INVITE for `uri` via the node at `to`.
    pub fn invite_uri(&self, uri: &str, to: SocketAddr, ack: AckRule) -> (CallNo, TransactionNo) {
        self.drive(|agent, now| agent.invite(now, to, uri, ack))
    }

    /// Registers a user of `domain` with the node at `to`, and answers incoming calls from then on.
    pub fn register(&self, login: Login, domain: &str, to: SocketAddr) -> TransactionNo {
        self.drive(|agent, now| agent.register(now, to, login, domain))
    }

    /// Sets the RTP port for its SDP, which then also offers DTMF.
    pub fn set_rtp_port(&self, port: u16) {
        self.drive(|agent, _| agent.set_rtp_port(port));
    }

    /// Makes the user agent answer incoming calls.
    pub fn accept_calls(&self) {
        self.drive(|agent, _| agent.accept_calls());
    }

    /// Continues a dialog that another user agent on this address has set up.
    pub fn adopt(&self, dialog: AdoptedDialog) -> CallNo {
        self.drive(|agent, now| agent.adopt(now, dialog))
    }

    /// Sends an in-dialog request to the node at `to`.
    pub fn request(&self, call: CallNo, method: Method, to: SocketAddr) -> TransactionNo {
        self.drive(|agent, now| agent.request(now, call, method, to))
    }

    /// Sends the ACK for a call that was placed with [`AckRule::Wait`].
    pub fn ack(&self, call: CallNo, to: SocketAddr) {
        self.drive(|agent, _| agent.ack(call, to));
    }

    /// Redirects the retransmissions of pending requests from `dead` to `next`. Returns the number
    /// of requests affected.
    pub fn reroute(&self, dead: SocketAddr, next: SocketAddr) -> usize {
        self.drive(|agent, _| agent.reroute(dead, next))
    }

    /// Returns a snapshot of a call.
    #[must_use]
    pub fn call(&self, call: CallNo) -> Call {
        self.lock().agent.call(call).clone()
    }

    /// Returns a snapshot of a client transaction.
    #[must_use]
    pub fn exchange(&self, exchange: TransactionNo) -> ClientTransaction {
        self.lock().agent.exchange(exchange).clone()
    }

    /// Calls `look` with the agent's current state.
    pub fn look<T>(&self, look: impl FnOnce(&Agent) -> T) -> T {
        look(&self.lock().agent)
    }

    /// Waits up to `timeout` until `look` returns a value.
    pub fn wait<T>(
        &self,
        timeout: Duration,
        mut look: impl FnMut(&Agent) -> Option<T>,
    ) -> Option<T> {
        let until = Instant::now() + timeout;
        let mut state = self.lock();

        loop {
            if let Some(found) = look(&state.agent) {
                return Some(found);
            }
            let remaining = until.checked_duration_since(Instant::now())?;
            state = self
                .shared
                .changed
                .wait_timeout(state, remaining)
                .map_or_else(|poisoned| poisoned.into_inner().0, |(state, _)| state);
        }
    }

    /// Waits for a request's final response. Returns `None` if the transaction or `timeout` expires
    /// first.
    #[must_use]
    pub fn wait_final(&self, exchange: TransactionNo, timeout: Duration) -> Option<FinalResponse> {
        let outcome = self.wait(timeout, |agent| agent.exchange(exchange).outcome.clone());
        match outcome {
            Some(Outcome::Answered(answer)) => Some(*answer),
            Some(Outcome::TimedOut(_)) | None => None,
        }
    }

    /// Waits until a call has ended and returns how, or `None` after `timeout`.
    #[must_use]
    pub fn wait_end(&self, call: CallNo, timeout: Duration) -> Option<End> {
        self.wait(timeout, |agent| match agent.call(call).state {
            CallState::Ended(end) => Some(end),
            CallState::Calling | CallState::Ringing | CallState::Answered => None,
        })
    }

    /// Returns the messages sent and received so far.
    #[must_use]
    pub fn capture(&self) -> Capture {
        self.lock().capture.clone()
    }

    /// Returns the captured messages, without the first `start`.
    pub(super) fn packets_from(&self, start: usize) -> Vec<Packet> {
        self.lock().capture.packets[start..].to_vec()
    }

    /// Returns the origin of all timestamps of calls, requests and packets.
    #[must_use]
    pub fn epoch(&self) -> Instant {
        self.lock().capture.epoch
    }

    /// Calls `action` with the agent and the time, and sends the resulting messages.
    pub(super) fn drive<T>(&self, action: impl FnOnce(&mut Agent, Duration) -> T) -> T {
        let mut state = self.lock();
        let now = state.capture.epoch.elapsed();
        let result = action(&mut state.agent, now);
        self.shared.flush(&mut state);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.lock()
    }
}

impl Drop for Phone {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the reader panicked, the message has already been printed.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        callring_runtime::util::locked(&self.state)
    }

    /// The reader thread: passes messages and timers to the agent, until it is stopped or the TCP
    /// connection is lost.
    fn run(&self) {
        let mut reader = MessageReader::new();
        while !self.stop.load(Ordering::Relaxed) {
            let pause = {
                let state = self.lock();
                let now = state.capture.epoch.elapsed();
                let due = state.agent.deadline().map(|at| at.saturating_sub(now));
                due.unwrap_or(POLL_INTERVAL)
                    .clamp(Duration::from_millis(1), POLL_INTERVAL)
            };
            let received = reader.receive(&self.socket, pause);

            let mut state = self.lock();
            let now = state.capture.epoch.elapsed();
            let lost = received.is_err();
            for (source, bytes) in received.into_iter().flatten() {
                let call = state.agent.on_datagram(now, source, bytes.clone());
                state.capture.packets.push(Packet {
                    at: now,
                    direction: Direction::Received,
                    local: self.local,
                    remote: source,
                    bytes,
                    call,
                });
            }

            if lost {
                state.agent.on_lost(now);
            }
            state.agent.on_time(now);

            self.flush(&mut state);
            drop(state);
            self.changed.notify_all();

            if lost {
                return;
            }
        }
    }

    /// Sends and captures the agent's outgoing messages.
    fn flush(&self, state: &mut State) {
        while let Some(Outgoing { to, bytes, call }) = state.agent.poll_send() {
            self.socket.send(to, &bytes);
            state.capture.packets.push(Packet {
                at: state.capture.epoch.elapsed(),
                direction: Direction::Sent,
                local: self.local,
                remote: to,
                bytes,
                call,
            });
        }
    }
}

#[cfg(test)]
mod tests;

//! What a stream's task needs of the messages that it exchanges with a bot. Those have audio in a
//! [`Session`], and text in a [`Conversation`](super::conversation::Conversation). Times are in ms
//! on the stream's clock.

use std::net::SocketAddr;
use std::task::{Context, Poll};

use callring_apps::media_commands::{StreamPhase, StreamReport};
use callring_stream::{Output, Route, Session, Start};

use super::ticks::Ticks;

/// Which of its stream's connections one is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Continuity {
    First,
    /// It replaces one that was lost.
    Resumed,
}

pub(super) trait BotProtocol: Send {
    /// Returns the audio for the endpoint.
    fn output(&mut self) -> &mut Output;

    fn set_route(&mut self, route: Route);

    /// Handles a datagram. Returns false if its source is not in the route.
    fn on_packet(&mut self, source: SocketAddr, bytes: &[u8], now: u64) -> bool;

    /// Handles a digit from a SIP INFO request.
    fn on_digit(&mut self, digit: char);

    fn on_tick(&mut self, now: u64);

    /// Returns when the endpoint's latest packet arrived, if the stream gets its packets.
    fn last_packet_at(&self) -> Option<u64>;

    fn on_connected(&mut self, start: Start, continuity: Continuity, now: u64);

    /// Ends the connection. What is queued is played only if the end `is_normal`.
    fn on_disconnected(&mut self, is_normal: bool);

    /// Notes that the call has ended the stream.
    fn stop(&mut self);

    /// Handles a message from the bot, which may fill the queue up to `queue_max` bytes. The error
    /// is why it is ignored.
    fn on_message(&mut self, text: &str, queue_max: usize, now: u64) -> Result<(), String>;

    /// Returns the next message for the bot.
    fn poll_message(&mut self) -> Option<String>;

    /// Returns the size of what is queued for the endpoint.
    fn queued_bytes(&self) -> usize;

    /// Returns whether the endpoint has yet to get or to play something that is queued.
    fn is_playing(&mut self) -> bool {
        self.output().is_playing()
    }

    /// Advances its requests to other servers. It is ready when one has ended.
    fn poll_requests(&mut self, _context: &mut Context<'_>, _clock: &Ticks) -> Poll<()> {
        Poll::Pending
    }

    /// Adds what the call must store to `report`. Returns whether that has changed.
    fn update_report(&mut self, _report: &mut StreamReport) -> bool {
        false
    }

    /// Returns the stream's last phase, if a message has determined that.
    fn outcome(&self) -> Option<StreamPhase> {
        None
    }
}

impl BotProtocol for Session {
    fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    fn set_route(&mut self, route: Route) {
        self.set_route(route);
    }

    fn on_packet(&mut self, source: SocketAddr, bytes: &[u8], now: u64) -> bool {
        self.on_packet(source, bytes, now)
    }

    fn on_digit(&mut self, digit: char) {
        self.on_digit(digit);
    }

    fn on_tick(&mut self, now: u64) {
        self.on_tick(now);
    }

    fn last_packet_at(&self) -> Option<u64> {
        self.last_packet_at()
    }

    fn on_connected(&mut self, start: Start, _: Continuity, now: u64) {
        self.on_connected(start, now);
    }

    fn on_disconnected(&mut self, is_normal: bool) {
        self.on_disconnected(is_normal);
    }

    fn stop(&mut self) {
        self.stop();
    }

    fn on_message(&mut self, text: &str, queue_max: usize, _: u64) -> Result<(), String> {
        self.on_message(text, queue_max)
    }

    fn poll_message(&mut self) -> Option<String> {
        self.poll_message()
    }

    fn queued_bytes(&self) -> usize {
        self.queued_bytes()
    }
}

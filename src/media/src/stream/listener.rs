//! The RTP socket of a stream whose host analyses a leg's audio itself, and has no bot. The socket
//! is read at each tick, so that packets do not wake the thread.

use std::net::UdpSocket;
use std::sync::Arc;

use callring_apps::media_commands::Release;
use callring_stream::Route;

use super::host::{HostedStream, SharedState};
use super::reporter::Reporter;

/// The most packets that one tick reads, so that a flood cannot block the thread.
const PACKETS_MAX: usize = 256;
/// After a longer stall of this node, a socket may have dropped audio.
pub(super) const STALL_MAX_MS: u64 = 1_500;

pub(super) struct Listener {
    socket: UdpSocket,
    pub(super) route: Route,
    pub(super) reporter: Reporter,
    last_packet_at: u64,
}

impl Listener {
    pub(super) fn new(stream: &Arc<HostedStream>, socket: UdpSocket) -> Self {
        Self {
            socket,
            route: Route::default(),
            reporter: stream.reporter(stream.params.token),
            last_packet_at: 0,
        }
    }

    /// Applies the call's changes. Returns whether the source of the packets is known. Until then,
    /// they must wait in the socket.
    pub(super) fn update(&mut self, state: &mut SharedState, now: u64) -> Result<bool, Release> {
        if let Some(release) = state.release {
            return Err(release);
        }
        if let Some(route) = state.route.take() {
            self.route = route;
        }

        self.reporter
            .check_rtp(&mut state.report, self.last_packet_at, now);
        // The call's first update sets both the version and the route.
        Ok(state.version.is_some())
    }

    /// Passes each waiting packet of the leg to `on_packet`, with the payload type of its events.
    pub(super) fn receive(&mut self, now: u64, mut on_packet: impl FnMut(&[u8], u8)) {
        let mut packet = [0; 1_500];
        for _ in 0..PACKETS_MAX {
            let Ok((length, source)) = self.socket.recv_from(&mut packet) else {
                break;
            };
            if self.route.sources[0] == Some(source) {
                self.last_packet_at = now;
                self.reporter.state.on_rtp(now);
                on_packet(&packet[..length], self.route.event_payload_type);
            }
        }
    }
}

//! Buffers the datagrams and timers that foca produces, and defines the first byte of a datagram.

use std::net::SocketAddr;

use bytes::{BufMut as _, Bytes, BytesMut};
use callring_base::time::Duration;
use foca::Timer;

use super::identity::Identity;

/// The first byte of a datagram that holds a foca message.
pub(super) const KIND_SWIM: u8 = 1;
/// The first byte of a datagram that holds the identity of a leaving member.
pub(super) const KIND_LEAVING: u8 = 2;
/// The first byte of a datagram that lists the nodes that are Down.
pub(super) const KIND_ABSENTEES: u8 = 3;

/// Collects foca's outputs. Its notifications are ignored; see `Membership::sync_from_foca`.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) sends: Vec<(SocketAddr, Bytes)>,
    pub(super) timers: Vec<(Duration, Timer<Identity>)>,
}

impl foca::Runtime<Identity> for Outbox {
    fn notify(&mut self, _: foca::Notification<'_, Identity>) {}

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to.addr, datagram(KIND_SWIM, data)));
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        self.timers.push((after, timer));
    }
}

/// Builds a datagram from its kind and body.
pub(super) fn datagram(kind: u8, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(1 + body.len());
    bytes.put_u8(kind);
    bytes.put_slice(body);
    bytes.freeze()
}

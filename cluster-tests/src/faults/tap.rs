//! Captures the SIP messages that a node's host exchanges with the endpoints.
//!
//! With a virtual IP, an endpoint cannot know which node it has reached. The observer needs that to
//! decide whether both sides of a partition served a call.

use std::os::fd::OwnedFd;

use bytes::Bytes;
use callring_observer::Tap;
use rustix::net::{
    AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with, sockopt,
};

use crate::test_cluster::Switch;

/// The socket also receives the cluster's traffic, and must hold it while the test is not running.
const BUFFER_BYTES: usize = 8 << 20;

/// The state of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessState {
    Running,
    Paused,
    Dead,
}

/// A packet socket on one node's host.
#[derive(Debug)]
pub(super) struct NodeTap {
    node: usize,
    socket: OwnedFd,
    pub(super) state: ProcessState,
    /// The messages that wait in the socket of a paused node.
    unread: Vec<Bytes>,
}

impl NodeTap {
    pub(super) fn open(switch: &Switch, node: usize) -> Self {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let open = || {
            socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                flags,
                Some(eth::ALL),
            )
        };
        let socket = switch.host(node).enter(open).expect("a packet socket");
        sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES))
            .expect("a receive buffer");

        Self {
            node,
            socket,
            state: ProcessState::Running,
            unread: Vec::new(),
        }
    }

    /// Returns the messages that the node has sent or received since the last call.
    pub(super) fn read_new(&mut self) -> Vec<(Tap, Bytes)> {
        let received = Tap::NodeReceived(self.node);
        let mut messages = Vec::new();
        match self.state {
            ProcessState::Running => {
                messages.extend(self.unread.drain(..).map(|bytes| (received, bytes)));
            }
            ProcessState::Paused => {}
            ProcessState::Dead => self.unread.clear(),
        }

        let own = Switch::mac(Switch::address(self.node));
        let endpoints = Switch::mac(Switch::ENDPOINTS);
        let mut buffer = [0; 2048];
        while let Ok((length, _)) = recv(&self.socket, &mut buffer[..], RecvFlags::empty()) {
            let frame = &buffer[..length];
            let Some(payload) = udp_payload(frame) else {
                continue;
            };

            let to = &frame[..6];
            let from = &frame[6..12];
            if from == own && to == endpoints {
                messages.push((Tap::NodeSent(self.node), Bytes::copy_from_slice(payload)));
            } else if from == endpoints && to == own {
                let payload = Bytes::copy_from_slice(payload);
                match self.state {
                    ProcessState::Running => messages.push((received, payload)),
                    ProcessState::Paused => self.unread.push(payload),
                    ProcessState::Dead => {}
                }
            }
        }
        messages
    }
}

/// Returns the payload of an Ethernet frame with a UDP datagram in IPv4.
fn udp_payload(frame: &[u8]) -> Option<&[u8]> {
    let (ethernet, packet) = frame.split_at_checked(14)?;
    let is_udp = ethernet[12..] == [0x08, 0x00] && *packet.get(9)? == 17;
    if !is_udp {
        return None;
    }

    let ip_header = usize::from(packet.first()? & 0x0f) * 4;
    packet.get(ip_header + 8..)
}

//! Connections from test UAs. Written bytes are split at random points and reframed, as in the
//! runtime.

use std::fmt::Display;

use callring_proto::base::flow::{Connection, Flow, ShardPosition, TlsIdentity, Transport};
use callring_proto::base::rng;
use callring_proto::io::{FlowEnd, Input};
use callring_proto::sip::framing::{Framed, StreamFramer};
use rand::RngExt as _;

use crate::{CALLER, World, crlf, member, response};

/// Turns a UDP flow into that of the node's accepted connection with this number.
pub fn accepted_flow(udp: Flow, number: u64, transport: Transport, proven: TlsIdentity) -> Flow {
    let connection = Connection {
        transport,
        incarnation: member(0).incarnation,
        number: Connection::number(number, ShardPosition { index: 0, of: 1 }),
        local: "192.0.2.1:5060".parse().unwrap(),
        proxied: false,
        proven,
    };
    let connection = Some(connection.into());
    Flow { connection, ..udp }
}

/// A connection from [`CALLER`] to a node.
pub struct UaConnection {
    node: usize,
    pub flow: Flow,
    framer: StreamFramer,
    cuts: rng::Rng,
}

impl UaConnection {
    /// Connects over TCP. `seed` determines where the stream is split.
    pub fn tcp(world: &mut World, node: usize, seed: u8) -> Self {
        Self::open(world, node, seed, Transport::Tcp, TlsIdentity::default())
    }

    /// Connects with this transport and TLS identity.
    pub fn open(
        world: &mut World,
        node: usize,
        seed: u8,
        transport: Transport,
        identity: TlsIdentity,
    ) -> Self {
        let flow = accepted_flow(world.flow(node, CALLER), seed.into(), transport, identity);
        world.input(node, Input::ConnectionOpened(flow.clone()));

        Self {
            node,
            flow,
            framer: StreamFramer::new(world.now),
            cuts: rng::from_seed([seed; 32]),
        }
    }

    /// Writes to the connection and delivers each complete message.
    pub fn write(&mut self, world: &mut World, text: impl Display) {
        let text = crlf(text).replace("/UDP ", "/TCP ");
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            let (piece, later) = rest.split_at(self.cuts.random_range(1..=rest.len()));
            rest = later;
            self.framer.push(piece, world.now);

            while let Some(framed) = self.framer.poll().expect("well framed") {
                if let Framed::Message(bytes) = framed {
                    let flow = self.flow.clone();
                    world.input(self.node, Input::Sip { flow, bytes });
                }
            }
        }
    }

    /// Writes a response to the latest request that a node has sent.
    pub fn respond(&mut self, world: &mut World, status: u16, extra: &str) {
        let sent = world.sent.iter().rfind(|sent| sent.message.is_request());
        let bytes = response(&sent.expect("a request").message, status, extra, "");
        self.write(world, String::from_utf8_lossy(&bytes));
    }

    /// Closes the connection from the UA's side.
    pub fn close(&self, world: &mut World) {
        let flow = self.flow.clone();
        world.input(
            self.node,
            Input::ConnectionClosed {
                flow,
                cause: FlowEnd::Closed,
            },
        );
    }
}

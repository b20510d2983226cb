//! The sockets of a worker's user agents. A hundred of them share an IP address, as in an office.
//! Over UDP they also share a socket. Over TLS each has its own connection with a full handshake.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::base::time::Instant;
use callring_proto::sip::framing::{Framed, StreamFramer};
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::HOST;

const PHONES_PER_ADDRESS: usize = 100;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
/// The maximum number of sockets served per poll.
const EVENTS: usize = 256;

/// An event on a socket.
pub(super) enum SocketEvent {
    Message(Bytes),
    /// The connection of this user agent has closed.
    Closed(usize),
}

struct Connection {
    target: SocketAddr,
    stream: TcpStream,
    tls: ClientConnection,
    framer: StreamFramer,
}

impl Connection {
    fn flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            self.tls.write_tls(&mut self.stream)?;
        }
        Ok(())
    }

    /// Writes and reads until the socket fails or would block.
    fn serve(&mut self, events: &mut Vec<SocketEvent>) -> io::Result<()> {
        loop {
            self.flush()?;
            if self.tls.read_tls(&mut self.stream)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }

            let state = self.tls.process_new_packets().map_err(io::Error::other)?;
            let mut text = vec![0; state.plaintext_bytes_to_read()];
            self.tls.reader().read_exact(&mut text)?;
            self.framer.push(&text, Instant::START);

            while let Some(framed) = self.framer.poll().map_err(io::Error::other)? {
                if let Framed::Message(bytes) = framed {
                    events.push(SocketEvent::Message(bytes));
                }
            }
        }
    }
}

pub(super) struct Sockets {
    epoll: OwnedFd,
    tls: Option<Arc<ClientConfig>>,
    /// UDP sockets, by address index.
    udp: HashMap<usize, UdpSocket>,
    /// TLS connections, by user agent number.
    connections: HashMap<usize, Box<Connection>>,
}

fn tls_config(certificate: &Path) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_file(certificate).expect("a certificate");
    roots.add(root).expect("a certificate");
    #[expect(
        deprecated,
        reason = "it selects ring, which is the provider of the product"
    )]
    let config = ClientConfig::builder().with_root_certificates(roots);
    let mut config = config.with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    Arc::new(config)
}

impl Sockets {
    pub(super) fn new(certificate: Option<&Path>) -> io::Result<Self> {
        Ok(Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            tls: certificate.map(tls_config),
            udp: HashMap::new(),
            connections: HashMap::new(),
        })
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    fn bind(&self, kind: SocketType, address: usize) -> io::Result<OwnedFd> {
        let address = u32::try_from(address).map_err(io::Error::other)?;
        let host = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + address);
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::INET, kind, flags, None)?;
        rustix::net::bind(&socket, &SocketAddr::from((host, 0)))?;
        Ok(socket)
    }

    /// Opens a socket or connection from a user agent to `target`, unless it has one. Returns the
    /// transport and address for its Via.
    pub(super) fn open(
        &mut self,
        phone: usize,
        target: SocketAddr,
    ) -> io::Result<(&'static str, SocketAddr)> {
        let address = phone / PHONES_PER_ADDRESS;
        let token = |number: usize| EventData::new_u64(number as u64);
        let Some(config) = self.tls.clone() else {
            if !self.udp.contains_key(&address) {
                let socket = self.bind(SocketType::DGRAM, address)?;
                epoll::add(&self.epoll, &socket, token(address), EventFlags::IN)?;
                self.udp.insert(address, socket.into());
            }
            return Ok(("UDP", self.udp[&address].local_addr()?));
        };

        if self
            .connections
            .get(&phone)
            .map(|connection| connection.target)
            != Some(target)
        {
            let stream = TcpStream::from(self.bind(SocketType::STREAM, address)?);
            stream.set_nodelay(true)?;
            // The result arrives as an epoll event.
            let _ = rustix::net::connect(&stream, &target);
            let events = EventFlags::IN | EventFlags::OUT | EventFlags::ET;
            epoll::add(&self.epoll, &stream, token(phone), events)?;

            let name = HOST.try_into().map_err(io::Error::other)?;
            let connection = Connection {
                target,
                stream,
                tls: ClientConnection::new(config, name).map_err(io::Error::other)?,
                framer: StreamFramer::new(Instant::START),
            };
            self.connections.insert(phone, Box::new(connection));
        }
        Ok(("TLS", self.connections[&phone].stream.local_addr()?))
    }

    pub(super) fn close(&mut self, phone: usize) {
        self.connections.remove(&phone);
    }

    /// Sends a message and ignores errors: datagrams may be lost, and `poll` reports failed
    /// connections.
    pub(super) fn send(&mut self, phone: usize, target: SocketAddr, text: &str) {
        if let Some(connection) = self.connections.get_mut(&phone) {
            let written = connection.tls.writer().write_all(text.as_bytes());
            let _ = written.and_then(|()| connection.flush());
        } else if let Some(socket) = self.udp.get(&(phone / PHONES_PER_ADDRESS)) {
            let _ = socket.send_to(text.as_bytes(), target);
        }
    }

    /// Returns the pending events without blocking.
    pub(super) fn poll(&mut self) -> io::Result<Vec<SocketEvent>> {
        let mut events = Vec::with_capacity(EVENTS);
        let at_once = Timespec::default();
        epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&at_once))?;

        let mut received = Vec::new();
        let mut datagram = [0; 4_096];
        for event in events {
            let number = usize::try_from({ event.data }.u64()).map_err(io::Error::other)?;
            if let Some(socket) = self.udp.get(&number) {
                while let Ok(length) = socket.recv(&mut datagram) {
                    received.push(SocketEvent::Message(Bytes::copy_from_slice(
                        &datagram[..length],
                    )));
                }
            } else if let Some(connection) = self.connections.get_mut(&number) {
                let served = connection.serve(&mut received);
                if served.is_err_and(|error| error.kind() != ErrorKind::WouldBlock) {
                    self.close(number);
                    received.push(SocketEvent::Closed(number));
                }
            }
        }
        Ok(received)
    }
}

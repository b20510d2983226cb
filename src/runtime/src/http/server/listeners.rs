//! The sockets of one HTTP server: its configured address, and optionally a loopback address on
//! which local clients need no TLS, and some users no token.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use tokio::net::{TcpListener, TcpStream};

use super::client_uid::client_uid;

/// The first byte of a TLS handshake (RFC 8446 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// A request extension of a client on a loopback address: the ID of the user that owns its socket,
/// or why that is unknown.
#[derive(Clone, Debug)]
pub struct LocalUser(pub Result<u32, String>);

/// The address at which a server on a network also serves local clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loopback {
    pub address: SocketAddr,
}

/// The listening sockets of one HTTP server.
#[derive(Debug)]
pub struct Listeners {
    main: TcpListener,
    /// The settings for local clients, if they are served.
    loopback: Option<Loopback>,
    /// The socket for local clients. There is none if `main` is bound to a wildcard address with
    /// the same port, and thus receives those connections.
    loopback_socket: Option<TcpListener>,
}

/// An accepted connection, before its first byte is read.
pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) remote: SocketAddr,
    pub(super) via: Via,
}

/// The kind of address to which a client has connected.
pub(super) enum Via {
    Network,
    /// The configured address, which is on loopback.
    MainLoopback(LocalUser),
    /// The additional address for local clients.
    ExtraLoopback(LocalUser),
}

impl Loopback {
    /// Whether a connection from `remote` comes from this host and goes to this address.
    fn receives(&self, stream: &TcpStream, remote: SocketAddr) -> bool {
        let is_own_address = |local: SocketAddr| {
            SocketAddr::new(local.ip().to_canonical(), local.port()) == self.address
        };
        remote.ip().to_canonical().is_loopback() && stream.local_addr().is_ok_and(is_own_address)
    }
}

impl From<TcpListener> for Listeners {
    fn from(main: TcpListener) -> Self {
        Self {
            main,
            loopback: None,
            loopback_socket: None,
        }
    }
}

impl Listeners {
    /// Also serves local clients.
    pub async fn add_loopback(&mut self, loopback: Loopback) -> io::Result<()> {
        let address = loopback.address;
        let main = self.main.local_addr()?;
        let is_covered = main.ip().is_unspecified() && main.port() == address.port();

        self.loopback_socket = match TcpListener::bind(address).await {
            Err(error) if is_covered && error.kind() == io::ErrorKind::AddrInUse => None,
            bound => Some(bound?),
        };
        self.loopback = Some(loopback);
        Ok(())
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.main.local_addr()
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        let duplicate = |listener: &TcpListener| {
            TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
        };
        Ok(Self {
            loopback: self.loopback.clone(),
            loopback_socket: self.loopback_socket.as_ref().map(duplicate).transpose()?,
            main: duplicate(&self.main)?,
        })
    }

    /// Returns the next connection from either socket.
    pub(super) async fn accept(&self) -> io::Result<Accepted> {
        let (stream, remote) = match &self.loopback_socket {
            Some(loopback_socket) => tokio::select! {
                accepted = loopback_socket.accept() => accepted?,
                accepted = self.main.accept() => accepted?,
            },
            None => self.main.accept().await?,
        };

        let user = || LocalUser(client_uid(&stream).map_err(|error| error.to_string()));
        let via = match &self.loopback {
            Some(loopback) if loopback.receives(&stream, remote) => Via::ExtraLoopback(user()),
            _ if self.main.local_addr()?.ip().is_loopback() => Via::MainLoopback(user()),
            _ => Via::Network,
        };
        Ok(Accepted {
            stream,
            remote,
            via,
        })
    }
}

/// Waits for the client's first byte, and returns whether it begins something other than TLS.
pub(super) async fn is_plain(stream: &TcpStream) -> bool {
    let mut first = [0];
    matches!(stream.peek(&mut first).await, Ok(1)) && first != [TLS_HANDSHAKE]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_loopback_address_of_a_wildcard_has_local_clients() {
        let mut listeners = Listeners::from(TcpListener::bind("0.0.0.0:0").await.unwrap());
        let port = listeners.local_addr().unwrap().port();
        let at = |last| SocketAddr::from(([127, 0, 0, last], port));
        let loopback = Loopback { address: at(1) };
        listeners.add_loopback(loopback).await.unwrap();
        for (last, is_local) in [(1, true), (2, false)] {
            let _client = TcpStream::connect(at(last)).await.unwrap();
            let via = listeners.accept().await.unwrap().via;
            assert_eq!(matches!(via, Via::ExtraLoopback(_)), is_local);
        }
    }
}

//! The sockets of one HTTP server: its configured address, and optionally a loopback address on
//! which local clients need no TLS, and some users no token.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use tokio::net::{TcpListener, TcpStream};

use super::client_uid::client_uid;

/// The first byte of a TLS handshake (RFC 8446 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// A request extension: the client has connected to the loopback address without TLS.
#[derive(Clone, Debug)]
pub enum LocalClient {
    /// Its user needs no token.
    Trusted,
    /// It runs as another user, with this ID.
    OtherUser(u32),
    /// Its user could not be determined, for this reason.
    Unknown(String),
}

/// The users that need no token on the loopback address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustedUsers {
    All,
    /// Those with these user IDs.
    Only(Vec<u32>),
}

impl TrustedUsers {
    /// Root and the user of this process, both of which can read the token file.
    #[must_use]
    pub fn root_and_own() -> Self {
        Self::Only(vec![0, rustix::process::geteuid().as_raw()])
    }

    fn classify(&self, stream: &TcpStream) -> LocalClient {
        let Self::Only(trusted) = self else {
            return LocalClient::Trusted;
        };
        match client_uid(stream) {
            Ok(uid) if trusted.contains(&uid) => LocalClient::Trusted,
            Ok(uid) => LocalClient::OtherUser(uid),
            Err(error) => LocalClient::Unknown(error.to_string()),
        }
    }
}

/// The settings of the address for local clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loopback {
    pub address: SocketAddr,
    pub trusted: TrustedUsers,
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
    /// Set if the client has connected to the loopback address.
    pub(super) local: Option<LocalClient>,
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

        let local = match &self.loopback {
            Some(loopback) if loopback.receives(&stream, remote) => {
                Some(loopback.trusted.classify(&stream))
            }
            _ => None,
        };
        Ok(Accepted {
            stream,
            remote,
            local,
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
        let loopback = Loopback {
            address: at(1),
            trusted: TrustedUsers::All,
        };
        listeners.add_loopback(loopback).await.unwrap();
        for (last, is_local) in [(1, true), (2, false)] {
            let _client = TcpStream::connect(at(last)).await.unwrap();
            assert_eq!(listeners.accept().await.unwrap().local.is_some(), is_local);
        }
    }
}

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

#[derive(Debug)]
pub struct Listeners {
    main: TcpListener,
    /// The address for local clients, and its socket. There is no socket if `main` is bound to a
    /// wildcard address with the same port, and thus receives those connections.
    loopback: Option<(Loopback, Option<TcpListener>)>,
}

impl From<TcpListener> for Listeners {
    fn from(main: TcpListener) -> Self {
        Self {
            main,
            loopback: None,
        }
    }
}

impl Listeners {
    /// Also serves local clients.
    pub async fn add_loopback(&mut self, loopback: Loopback) -> io::Result<()> {
        let address = loopback.address;
        let main = self.main.local_addr()?;
        let is_covered = main.ip().is_unspecified() && main.port() == address.port();

        let own = match TcpListener::bind(address).await {
            Err(error) if is_covered && error.kind() == io::ErrorKind::AddrInUse => None,
            bound => Some(bound?),
        };
        self.loopback = Some((loopback, own));
        Ok(())
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.main.local_addr()
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        let duplicate = |listener: &TcpListener| {
            TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
        };
        let loopback = match &self.loopback {
            Some((loopback, own)) => {
                Some((loopback.clone(), own.as_ref().map(duplicate).transpose()?))
            }
            None => None,
        };
        let main = duplicate(&self.main)?;
        Ok(Self { main, loopback })
    }

    /// Returns the next connection, its source, and its client if that is a local one.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr, Option<LocalClient>)> {
        let (stream, remote) = match &self.loopback {
            Some((_, Some(own))) => tokio::select! {
                accepted = own.accept() => accepted?,
                accepted = self.main.accept() => accepted?,
            },
            _ => self.main.accept().await?,
        };

        let loopback = self.loopback.as_ref().filter(|(loopback, _)| {
            let is_target = |own: SocketAddr| {
                SocketAddr::new(own.ip().to_canonical(), own.port()) == loopback.address
            };
            remote.ip().to_canonical().is_loopback() && stream.local_addr().is_ok_and(is_target)
        });
        let local = loopback.map(|(loopback, _)| loopback.trusted.classify(&stream));
        Ok((stream, remote, local))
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
            assert_eq!(listeners.accept().await.unwrap().2.is_some(), is_local);
        }
    }
}

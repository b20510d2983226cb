//! A blocking connection to a Redis server or a Sentinel.
//!
//! The `redis` crate's own connection always asks DNS, and cannot verify a certificate's name at a
//! given address. This one uses the node's cache of host names, which outlasts a DNS outage.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use redis::{ConnectionLike, ErrorKind, Parser, RedisResult, Value};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::WRITE_TIMEOUT;
use crate::dns::start_lookup;

trait Transport: Read + Write + Send + Sync {}

impl<T: Read + Write + Send + Sync> Transport for T {}

/// It must be dropped after an error, because a reply may be left unread.
pub(super) struct Connection {
    transport: Box<dyn Transport>,
    parser: Parser,
    database: u16,
}

/// Connects to the first address of `host` that accepts.
fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let lookup = start_lookup(host, port).recv();
    let mut connected = Err(io::Error::other("the name has no address"));
    for address in lookup.map_err(io::Error::other)?? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, WRITE_TIMEOUT));
    }

    let stream = connected?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(WRITE_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    Ok(stream)
}

impl Connection {
    pub(super) fn open(host: &str, port: u16, tls: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        let stream = connect(host, port)?;
        let transport: Box<dyn Transport> = match tls {
            Some(config) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                let session = ClientConnection::new(config, name).map_err(io::Error::other)?;
                Box::new(StreamOwned::new(session, stream))
            }
            None => Box::new(stream),
        };

        Ok(Self {
            transport,
            parser: Parser::new(),
            database: 0,
        })
    }

    /// An empty `user` is the default user. A rejection is [`ErrorKind::AuthenticationFailed`].
    pub(super) fn authenticate(&mut self, user: &str, password: &str) -> RedisResult<()> {
        let named_user = Some(user).filter(|user| !user.is_empty());
        let reply = self.req_command(redis::cmd("AUTH").arg(named_user).arg(password))?;
        let Value::ServerError(error) = reply else {
            return Ok(());
        };

        // Redis before version 6 has no users.
        let details = error.details().unwrap_or_default();
        if named_user.is_some() && details.contains("wrong number of arguments") {
            return self.authenticate("", password);
        }
        let description = "Password authentication failed";
        Err((
            ErrorKind::AuthenticationFailed,
            description,
            error.to_string(),
        )
            .into())
    }

    pub(super) fn select(&mut self, database: u16) -> RedisResult<()> {
        if database != self.database {
            redis::cmd("SELECT").arg(database).exec(self)?;
            self.database = database;
        }
        Ok(())
    }

    fn send(&mut self, commands: &[u8]) -> io::Result<()> {
        self.transport.write_all(commands)?;
        self.transport.flush()
    }
}

impl ConnectionLike for Connection {
    fn req_packed_command(&mut self, command: &[u8]) -> RedisResult<Value> {
        self.send(command)?;
        self.parser.parse_value(&mut self.transport)
    }

    fn req_packed_commands(
        &mut self,
        commands: &[u8],
        skipped: usize,
        count: usize,
    ) -> RedisResult<Vec<Value>> {
        assert_eq!(skipped, 0, "the store uses no transactions");
        self.send(commands)?;
        let read = |_| self.parser.parse_value(&mut self.transport);
        (0..count).map(read).collect()
    }

    fn get_db(&self) -> i64 {
        self.database.into()
    }

    fn check_connection(&mut self) -> bool {
        redis::cmd("PING").exec(self).is_ok()
    }

    fn is_open(&self) -> bool {
        true
    }
}

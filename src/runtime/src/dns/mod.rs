//! DNS stub resolver. It checks `/etc/hosts`, then queries the servers in `/etc/resolv.conf`, with
//! the search list of that file.
//!
//! Caching is left to the sans-IO resolver in `callring_proto`, whose queries this module executes.
//! Queries never run on a shard's thread. Host names outside SIP are resolved by [`lookup_host`].

mod host_cache;
#[cfg(feature = "server")]
mod resolve;
mod search;
mod system_config;
mod wire;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::limits::DNS_QUERY_TIMEOUT;
use callring_proto::sip::resolve::{Question, Reply};
#[cfg(feature = "redis")]
pub(crate) use host_cache::start_lookup;
#[cfg(feature = "server")]
pub use host_cache::unanswered_hosts;
pub use host_cache::{lookup_host, lookup_host_and_port};
#[cfg(feature = "server")]
pub use resolve::resolve_uri;
use search::SearchList;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use wire::Query;

/// How long to wait for a response before also querying the next server. A single server is queried
/// again, in case a datagram was lost.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Attempts per query. The last one also gets a full [`RETRY_INTERVAL`].
const MAX_ATTEMPTS: usize = 4;

/// A DNS client and the servers that it queries.
#[derive(Clone, Debug, Default)]
pub struct Dns {
    /// If empty, the system's configuration is used.
    servers: Vec<SocketAddr>,
}

impl Dns {
    /// Uses the system's configuration. The files are read for each query, so changes need no
    /// restart.
    #[must_use]
    pub fn of_machine() -> Self {
        Self::default()
    }

    /// Uses only these servers and ignores the system's configuration.
    #[must_use]
    pub fn at(servers: Vec<SocketAddr>) -> Self {
        Self { servers }
    }

    /// Returns the servers in the order in which they are queried.
    #[must_use]
    pub fn servers(&self) -> Vec<SocketAddr> {
        match self.servers.is_empty() {
            true => system_config::servers(),
            false => self.servers.clone(),
        }
    }

    /// Resolves one query. Gives up when the sans-IO resolver's own query timeout has passed.
    pub async fn query(&self, query: &Question) -> Reply {
        let mut search = SearchList::default();
        if self.servers.is_empty() {
            if let Some(reply) = system_config::lookup_hosts(query) {
                return reply;
            }
            search = system_config::search_list();
        }

        let servers = &self.servers();
        let send = |question: Question| async move {
            query_servers(servers, &question)
                .await
                .unwrap_or(Reply::Failed)
        };
        timeout(DNS_QUERY_TIMEOUT, search.resolve(query, send))
            .await
            .unwrap_or(Reply::Failed)
    }
}

/// Queries the servers at staggered times and keeps all attempts open, because a slow server may be
/// the only one to respond. Returns `None` if all fail.
async fn query_servers(servers: &[SocketAddr], query: &Question) -> Option<Reply> {
    let mut attempts = JoinSet::new();
    let mut rotation = servers.iter().cycle();
    let mut attempts_started = 0;
    let mut start_another = true;

    loop {
        if start_another {
            attempts.spawn(query_server(*rotation.next()?, query.clone()));
            attempts_started += 1;
        }

        match timeout(RETRY_INTERVAL, attempts.join_next()).await {
            Ok(Some(Ok(Ok(reply)))) => return Some(reply),
            Ok(Some(failure)) => {
                let error = failure.map_err(io::Error::other).flatten();
                tracing::debug!(
                    target: "dns",
                    question = %query,
                    why = ?error,
                    "query to a DNS server failed"
                );
                // A failure starts another attempt only if a server has not been tried yet.
                start_another = attempts_started < servers.len();
            }
            // Every attempt has failed.
            Ok(None) => return None,
            // No response has arrived in time. The next attempt may go to the same server again.
            Err(_) => start_another = attempts_started < MAX_ATTEMPTS,
        }
    }
}

/// Queries one server. Each query has its own socket, so a spoofer must guess 32 bits: the port and
/// the query ID.
async fn query_server(server: SocketAddr, question: Question) -> io::Result<Reply> {
    let with_server = |error: io::Error| io::Error::new(error.kind(), format!("{server}: {error}"));
    let query = Query::new(&question)?;
    let reply = match query_udp(server, &query).await.map_err(with_server)? {
        Some(reply) => reply,
        None => query_tcp(server, &query).await.map_err(with_server)?,
    };
    Ok(reply)
}

/// Returns `None` if the response is truncated.
async fn query_udp(server: SocketAddr, query: &Query) -> io::Result<Option<Reply>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => ([0; 4], 0).into(),
        SocketAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(query.as_bytes()).await?;

    let mut buffer = vec![0; 4_096];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // A mismatched response may be spoofed, so keep waiting for the real one.
        if let Some(response) = query.match_response(&buffer[..length]) {
            return match response.is_truncated() {
                true => Ok(None),
                false => response.reply().map(Some),
            };
        }
    }
}

/// Repeats a query over TCP, where each message is preceded by its length (RFC 1035 4.2.2).
async fn query_tcp(server: SocketAddr, query: &Query) -> io::Result<Reply> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.as_bytes().len()).map_err(io::Error::other)?;
    let mut bytes = length.to_be_bytes().to_vec();
    bytes.extend_from_slice(query.as_bytes());
    stream.write_all(&bytes).await?;

    let length = stream.read_u16().await?;
    let mut response = vec![0; length.into()];
    stream.read_exact(&mut response).await?;
    query
        .match_response(&response)
        .ok_or_else(|| io::Error::other("the response does not match the query"))?
        .reply()
}

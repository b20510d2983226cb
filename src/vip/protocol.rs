//! The messages between a node and the `callring vip` on its host.
//!
//! The node sends a [`Report`] at a fixed interval, and gets a [`Candidate`] in reply. Each is a
//! line of JSON. The two processes can be of different releases, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// The time between two reports.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// The longest line, which is enough for a thousand members.
const LINE_BYTES_MAX: u64 = 128 * 1024;

/// Returns the name of the node's socket. It is in the abstract namespace, so it has the same scope
/// as the address, needs no directory, and disappears with the node.
pub(crate) fn socket_name(address: IpAddr) -> String {
    format!("\0callring-vip/{address}")
}

/// Returns whether a `callring vip` on this host is connected to the node that has `address`.
pub(crate) fn is_connected(address: IpAddr) -> bool {
    const CONNECTED: &str = "03";
    let name = socket_name(address).replace('\0', "@");
    std::fs::read_to_string("/proc/self/net/unix").is_ok_and(|table| {
        table.lines().any(|row| {
            let columns = Vec::from_iter(row.split_whitespace());
            matches!(columns[..], [.., CONNECTED, _inode, path] if path == name)
        })
    })
}

/// The reason why a node must not hold the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Unready {
    #[error("the node is draining or stopping")]
    Draining,
    #[error("the node is cut off from most members")]
    CutOff,
    #[error("a shard of the node does not respond")]
    UnresponsiveShard,
}

/// The state of a node and of its links to the other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) unready: Option<Unready>,
    /// The cluster's name; empty for a standalone node.
    pub(crate) cluster: String,
    /// The number of other members that may be running.
    pub(crate) other_members: usize,
    /// No other member responds.
    pub(crate) is_isolated: bool,
    /// A member that has not left the cluster does not respond.
    pub(crate) is_member_missing: bool,
    /// A member that responds, and that has the address without running `callring vip`.
    pub(crate) unmanaged_holder: Option<String>,
    /// The VRRP address of each other member that runs `callring vip`, by the member's name.
    pub(crate) peers: BTreeMap<String, IpAddr>,
    /// The cluster addresses of the members that the node has not met since it restarted.
    pub(crate) awaited: Vec<IpAddr>,
    /// The TCP ports on which the node accepts SIP at the virtual IP.
    pub(crate) tcp_ports: BTreeSet<u16>,
}

/// A host's part in the election of the holder. Members also exchange it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidate {
    /// The host's own address on the network of the virtual IP.
    pub(crate) vrrp_address: IpAddr,
    /// Whether the host would take the address if its holder released it now.
    pub(crate) is_eligible: bool,
}

/// Either end of the connection.
pub(crate) struct Connection {
    stream: BufReader<UnixStream>,
    /// The part of the next line that has arrived.
    line: Vec<u8>,
}

impl Connection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self {
            stream: BufReader::new(stream),
            line: Vec::new(),
        }
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> std::io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.stream.write_all(&line).await
    }

    /// Waits for the next message. No data is lost if the future is dropped.
    pub(crate) async fn receive<T: for<'a> Deserialize<'a>>(&mut self) -> std::io::Result<T> {
        let room = LINE_BYTES_MAX.saturating_sub(self.line.len() as u64);
        let mut limited = (&mut self.stream).take(room);
        limited.read_until(b'\n', &mut self.line).await?;

        let line = std::mem::take(&mut self.line);
        if !line.ends_with(b"\n") {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        Ok(serde_json::from_slice(&line)?)
    }
}

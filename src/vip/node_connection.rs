//! Follows the node: connects to its socket, and notices when it exits or stops reporting.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::protocol::{Candidate, Connection, REPORT_INTERVAL, Report, socket_name};

/// A node is unresponsive after this many report intervals without a report, which lets it stall
/// for 0.4 s. Intervals are counted instead of time, so that a stall of the host counts only once.
const MISSED_REPORTS_MAX: u32 = 10;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why there is no report.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoReport {
    #[error("the node is not running, is still starting, or has another [virtual_ip]")]
    NotRunning,
    #[error("the node does not respond")]
    Unresponsive,
    #[error("the node's report is invalid ({0}); restart `callring vip` after an upgrade")]
    Invalid(String),
    #[error("the node runs as user {uid}, but {} belongs to another user", key.display())]
    ForeignUser { uid: u32, key: PathBuf },
}

pub(super) struct NodeConnection {
    address: IpAddr,
    /// The private key of a node in a cluster.
    key: Option<PathBuf>,
    connection: Option<Connection>,
    /// Whether the last report has yet to get its reply.
    is_reply_due: bool,
}

impl NodeConnection {
    pub(super) const fn new(address: IpAddr, key: Option<PathBuf>) -> Self {
        Self {
            address,
            key,
            connection: None,
            is_reply_due: false,
        }
    }

    /// Replies to the last report with `candidate`, and waits up to half a second for the next.
    pub(super) async fn next_report(&mut self, candidate: Candidate) -> Result<Report, NoReport> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        if std::mem::take(&mut self.is_reply_due) {
            let Ok(Ok(())) = timeout(REPORT_INTERVAL, connection.send(&candidate)).await else {
                return Err(NoReport::NotRunning);
            };
        }

        let report = Self::receive(&mut connection).await;
        self.is_reply_due = report.is_ok();
        if matches!(report, Ok(_) | Err(NoReport::Unresponsive)) {
            self.connection = Some(connection);
        }
        report
    }

    async fn receive(connection: &mut Connection) -> Result<Report, NoReport> {
        for _ in 0..MISSED_REPORTS_MAX {
            match timeout(REPORT_INTERVAL, connection.receive()).await {
                Ok(Ok(report)) => return Ok(report),
                Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                    return Err(NoReport::Invalid(error.to_string()));
                }
                Ok(Err(_)) => return Err(NoReport::NotRunning),
                Err(_) => {}
            }
        }
        Err(NoReport::Unresponsive)
    }

    async fn connect(&self) -> Result<Connection, NoReport> {
        sleep(RECONNECT_INTERVAL).await;
        let stream = UnixStream::connect(socket_name(self.address)).await;
        let stream = stream.map_err(|_| NoReport::NotRunning)?;
        let peer = stream.peer_cred().map_err(|_| NoReport::NotRunning)?;

        // Any local user can bind the socket's name while the node is down.
        match &self.key {
            Some(key) if !may_read(key, peer.uid(), peer.gid()) => Err(NoReport::ForeignUser {
                uid: peer.uid(),
                key: key.clone(),
            }),
            _ => Ok(Connection::new(stream)),
        }
    }
}

/// Returns whether a user is root, or may read `file` as its owner or through its group.
fn may_read(file: &Path, uid: u32, gid: u32) -> bool {
    const GROUP_READ: u32 = 0o040;
    let is_permitted = |file: std::fs::Metadata| {
        file.uid() == uid || (file.gid() == gid && file.mode() & GROUP_READ != 0)
    };
    uid == 0 || std::fs::metadata(file).is_ok_and(is_permitted)
}

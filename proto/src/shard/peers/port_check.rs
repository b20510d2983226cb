//! Asks the runtime whether a server's port is closed.
//!
//! A silent server may be stalled or dead. A closed port shows that its process has gone, so its
//! calls need not wait for it. The core does no I/O, so the check is a task, whose outcome is the
//! address if its port is closed.

use std::net::SocketAddr;

use crate::io::Output;
use crate::shard::context::ShardContext;
use callring_app::PeerTable;
use callring_base::flow::Transport;
use callring_base::ids::CallId;
use callring_base::peer::{PORT_CHECK_TASK, TCP_PORT_CHECK_TASK};
use callring_base::task::{Task, TaskOrigin, TaskRun};

/// The key of the tasks that check a port. It cannot be that of a call, because no call's key has
/// the nonce 0.
pub(crate) const PORT_CHECKS: CallId = CallId {
    position: 0x706f_7274,
    nonce: 0,
};

/// Returns the task that checks the port at which a server is pinged.
fn port_check(peers: &PeerTable, server: SocketAddr) -> Task {
    let pinged = peers
        .all()
        .flat_map(|peer| peer.addresses)
        .map(|peer_target| peer_target.target);
    let mut targets = pinged.filter(|target| target.address == server).peekable();
    let is_stream =
        targets.peek().is_some() && targets.all(|target| target.transport != Transport::Udp);

    let name = if is_stream {
        TCP_PORT_CHECK_TASK
    } else {
        PORT_CHECK_TASK
    };
    Task::new(name, server.to_string())
}

pub(crate) fn check_port(cx: &mut ShardContext, address: SocketAddr) {
    cx.outbox.push(Output::Task(TaskRun {
        key: PORT_CHECKS,
        number: 0,
        epoch: 0,
        task: port_check(&cx.peers, address),
        origin: TaskOrigin::Shard,
    }));
}

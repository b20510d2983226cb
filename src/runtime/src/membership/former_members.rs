//! Remembers the other members over a restart, so that a node that restarts while it is cut off
//! still knows that it lacks the majority (PROTOCOL.md rule 39).
//!
//! The file is a JSON array of [`FormerMember`]. It is rewritten whenever that list changes.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::{FormerMember, MemberInfo, View};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::quic::port_check::is_closed_at_host;
use crate::util::{JoinSetExt as _, spawn, spawn_blocking};

/// The members of this node's previous run, and the file for its next.
#[derive(Default)]
pub(crate) struct FormerMembers {
    /// See [`View::awaited`].
    awaited: Vec<FormerMember>,
    /// What the file is to contain.
    saved: watch::Sender<Vec<FormerMember>>,
}

impl FormerMembers {
    /// Reads the file, and starts the task that writes it.
    pub(crate) fn open(path: &Path) -> Self {
        let awaited = read(path).unwrap_or_else(|error| {
            tracing::warn!(
                file = %path.display(),
                %error,
                "cannot read the list of members; this node starts as if it never had any"
            );
            Vec::new()
        });

        let (saved, changes) = watch::channel(awaited.clone());
        spawn(write_changes(path.to_owned(), changes));
        Self { awaited, saved }
    }

    pub(crate) fn awaited(&self) -> &[FormerMember] {
        &self.awaited
    }

    /// Stops waiting for the members whose port is closed.
    pub(crate) async fn drop_stopped(&mut self) {
        let mut checks = JoinSet::new();
        for member in &self.awaited {
            let (node, address) = (member.id.node, member.cluster_addr);
            checks.spawn_boxed(async move { is_closed_at_host(address).await.then_some(node) });
        }

        for node in checks.join_all().await.into_iter().flatten() {
            self.forget(node);
        }
    }

    /// Stops waiting for a node. Returns whether it was awaited.
    pub(crate) fn forget(&mut self, node: NodeId) -> bool {
        let before = self.awaited.len();
        self.awaited.retain(|member| member.id.node != node);
        self.awaited.len() < before
    }

    /// Updates the awaited members and the file.
    pub(crate) fn on_view(&mut self, view: &View) {
        self.awaited
            .retain(|member| view.node(member.id.node).is_none());

        // One of two members needs no majority.
        let present = view.live().count().max(1);
        let total = present + self.awaited.len();
        if total <= 2 || present * 2 > total {
            self.awaited.clear();
        }

        // A member that is down only in this view may be on the other side of a partition.
        let members: Vec<FormerMember> = view
            .members()
            .iter()
            .filter(|info| info.id.node != view.me.node && !view.is_finally_gone(info.id))
            .map(former_member)
            .chain(self.awaited.iter().cloned())
            .collect();
        if *self.saved.borrow() != members {
            self.saved.send_replace(members);
        }
    }
}

fn former_member(info: &MemberInfo) -> FormerMember {
    FormerMember {
        id: info.id,
        name: info.name.to_string(),
        cluster_addr: info.cluster_addr,
        shared_ips: info.meta.shared_ips.clone(),
    }
}

fn read(path: &Path) -> io::Result<Vec<FormerMember>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Replaces the file atomically.
fn write(path: &Path, members: &[FormerMember]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }

    let temporary = path.with_added_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(members)?)?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

/// Writes each new list, until the sender is dropped. Only the first of several failures is logged.
async fn write_changes(path: PathBuf, mut changes: watch::Receiver<Vec<FormerMember>>) {
    let mut is_failing = false;
    while changes.changed().await.is_ok() {
        let members = changes.borrow_and_update().clone();
        let file = path.clone();
        let written = spawn_blocking(move || write(&file, &members)).await;
        let written = written.map_err(io::Error::other).flatten();

        if let Err(error) = &written
            && !is_failing
        {
            tracing::warn!(
                file = %path.display(),
                %error,
                "cannot save the list of members, so this node would serve alone if it restarted \
                 while cut off; set CALLRING_STATE to a writable directory"
            );
        }
        is_failing = written.is_err();
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::cluster::view::MemberState;
    use callring_testkit::{member, member_info};

    use super::*;

    /// Returns the view of member 0 in a cluster of `count` live members.
    fn view(count: usize) -> View {
        let members = (0..count).map(|index| member_info(index, MemberState::Alive));
        View::new(1, member(0), members.collect())
    }

    /// Returns the state after a restart of a member of a cluster of `count`.
    fn restarted(count: usize) -> FormerMembers {
        let mut before = FormerMembers::default();
        before.on_view(&view(count));

        let mut after = FormerMembers {
            awaited: before.saved.borrow().clone(),
            ..FormerMembers::default()
        };
        after.on_view(&view(1));
        after
    }

    #[test]
    fn members_are_awaited_until_there_is_a_majority() {
        let mut members = restarted(5);
        members.on_view(&view(2));
        assert_eq!(members.awaited().len(), 3);
        assert_eq!(members.saved.borrow().len(), 4, "for a second restart");

        members.on_view(&view(3));
        assert_eq!(members.awaited(), []);
    }

    #[test]
    fn one_of_two_awaits_no_member() {
        assert_eq!(restarted(2).awaited(), []);

        let mut members = restarted(3);
        assert_eq!(members.awaited().len(), 2);
        assert!(members.forget(member(1).node));
        members.on_view(&view(1));
        assert_eq!(members.awaited(), []);
    }
}

//! Sends requests to the spool of any member, and serves those of other members.
//!
//! Audio is read in small requests, of which a node has only a few open. It therefore takes little
//! of the link between two members, which also carries the replication of calls.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::extension::with_prefix;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::{Role, View};
use callring_runtime::util::{locked, spawn};
use callring_webhooks::RemoteApps;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::{Outcome, Request, Spool};

/// The prefix of a [`Request`] among the requests between members.
const REQUEST_PREFIX: &[u8] = b"\0spool1";
/// The most reads that this node has open at other members.
const READS_MAX: usize = 4;
/// The number of members that are asked to store a recording.
const CANDIDATES_MAX: usize = 8;
/// The most deletions that wait for their member. A copy whose deletion is dropped expires.
const DELETIONS_MAX: usize = 20_000;
const DELETION_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether all members that may own a call can spool and upload its recordings.
pub(crate) fn can_all_spool(view: &View) -> bool {
    let mut members = view
        .live()
        .filter(|member| member.meta.role == Role::Member);
    !members.any(|member| member.meta.is_release_0_1())
}

/// Returns the members that may have a copy of any recording, including those that are down.
pub(crate) fn spooling_members(view: &View) -> Vec<NodeId> {
    let members = view.members().iter();
    let spooling =
        members.filter(|member| member.meta.role == Role::Member && !member.meta.is_release_0_1());
    Vec::from_iter(spooling.map(|member| member.id.node))
}

/// Returns the members that are asked to store a recording at this ring position, in order. They
/// are spread over zones, and every member finds the same ones.
pub(crate) fn candidates(view: &View, position: u64) -> Vec<NodeId> {
    let places = view.places(position, CANDIDATES_MAX);
    let mut members = Vec::from_iter(places.iter().map(|member| member.node));
    members.retain(|id| {
        view.node(*id)
            .is_some_and(|member| !member.meta.is_release_0_1())
    });
    if !members.contains(&view.me.node) {
        members.push(view.me.node);
    }
    members
}

/// The spools of all members, as this member reaches them.
pub(crate) struct Spools {
    pub(crate) local: Spool,
    apps: Arc<RemoteApps>,
    reads: Semaphore,
    /// The deletions that their members have not confirmed, oldest first. `None` while no task
    /// repeats them.
    deletions: Mutex<Option<VecDeque<(NodeId, Request)>>>,
}

impl Spools {
    pub(crate) fn new(path: PathBuf, apps: Arc<RemoteApps>) -> Self {
        Self {
            local: Spool::new(path),
            apps,
            reads: Semaphore::const_new(READS_MAX),
            deletions: Mutex::default(),
        }
    }

    pub(crate) fn view(&self) -> Result<Arc<View>, String> {
        Ok(self.apps.node().ok_or("the node is starting")?.view())
    }

    /// Serves another member's request. Returns `None` if it is for another subsystem.
    pub(crate) fn serve(
        self: &Arc<Self>,
        request: &[u8],
    ) -> Option<impl Future<Output = Bytes> + use<>> {
        let request = postcard::from_bytes(request.strip_prefix(REQUEST_PREFIX)?);
        let spools = self.clone();
        Some(async move {
            let outcome = match request {
                Ok(request) => spools.local.execute(request).await,
                Err(error) => Err(format!("cannot parse the request: {error}")),
            };
            let response = postcard::to_vec(&outcome).expect("writing to a Vec cannot fail");
            response.into()
        })
    }

    /// Sends a request to a member, which may be this one. An error names the member.
    pub(crate) async fn execute(&self, member: NodeId, request: Request) -> Outcome {
        let node = self.apps.node().ok_or("the node is starting")?;
        let view = node.view();
        let outcome = if member == view.me.node {
            self.local.execute(request).await
        } else if view.node(member).is_some_and(|info| info.state.is_live()) {
            let _permit = match request {
                Request::Read { .. } => self.reads.acquire().await.ok(),
                _ => None,
            };
            let request = with_prefix(REQUEST_PREFIX, &request);
            match node.query_member(member, request.into()).await {
                Ok(response) => postcard::from_bytes(&response)
                    .unwrap_or_else(|error| Err(format!("cannot parse the response: {error}"))),
                Err(error) => Err(error.to_string()),
            }
        } else {
            Err("it is not running".to_owned())
        };
        outcome.map_err(|error| format!("member {}: {error}", view.name(member)))
    }

    /// Deletes a member's copy that has been delivered up to the slot `end`. If the member does not
    /// confirm that, it is repeated in the background.
    pub(crate) async fn delete(self: &Arc<Self>, member: NodeId, key: String, end: u64) {
        let request = Request::Delete { key, end };
        if self.execute(member, request.clone()).await.is_err() {
            self.queue_deletion(member, request);
        }
    }

    pub(super) fn queue_deletion(self: &Arc<Self>, member: NodeId, request: Request) {
        let mut deletions = locked(&self.deletions);
        let waiting = deletions.get_or_insert_with(|| {
            spawn(self.clone().repeat_deletions());
            VecDeque::new()
        });
        if waiting.len() >= DELETIONS_MAX {
            waiting.pop_front();
        }
        waiting.push_back((member, request));
    }

    async fn repeat_deletions(self: Arc<Self>) {
        loop {
            sleep(DELETION_INTERVAL).await;
            let due = {
                let mut deletions = locked(&self.deletions);
                deletions.take_if(|waiting| waiting.is_empty());
                let Some(waiting) = &mut *deletions else {
                    return;
                };
                std::mem::take(waiting)
            };

            // Each member is given only one chance to fail in a round.
            let mut failed = Vec::new();
            for (member, request) in due {
                if !failed.contains(&member) && self.execute(member, request.clone()).await.is_err()
                {
                    failed.push(member);
                }
                if failed.contains(&member) {
                    self.queue_deletion(member, request);
                }
            }
        }
    }
}

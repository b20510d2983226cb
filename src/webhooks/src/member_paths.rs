//! Sends requests about streams, rooms and workers to a member: on the direct link or, if that has
//! failed, through a third member, the *witness*. PROTOCOL.md rule 35 does the same for calls.
//!
//! When a request fails or its response is late, a *search* pings the member on several paths at
//! once, and the first to respond becomes the path. The request itself is sent twice only if its
//! path changes while it is open.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::NodeId;
use callring_runtime::node::Node;
use callring_runtime::quic::FabricError;
use callring_runtime::util::{JoinSetExt as _, locked, spawn};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The prefix of a request to a witness. The ID of the destination follows it.
const FORWARD: &[u8] = b"\0forward1";
/// The prefix of a request from a witness, and of its response. In a request, the ID of the origin
/// follows it.
const FORWARDED: &[u8] = b"\0forwarded1";
/// A search starts when a response is this late, and this long after the previous search.
const SEARCH_AFTER: Duration = Duration::from_millis(100);
/// The ping on the direct link is sent this long before the others.
const DIRECT_LEAD: Duration = Duration::from_millis(25);
/// The most witnesses that one search asks.
const WITNESSES_MAX: usize = 3;

/// A request on an indirect path. An empty one is a ping.
pub enum Indirect {
    /// This member is the witness, and must forward the request to the member with this ID.
    To(NodeId, Bytes),
    /// A witness has forwarded a request from the member with this ID.
    From(NodeId, Bytes),
}

impl Indirect {
    pub fn decode(request: &Bytes) -> Option<Self> {
        let split = |prefix: &[u8]| {
            let (member, rest) = request.strip_prefix(prefix)?.split_first_chunk()?;
            Some((NodeId(u64::from_be_bytes(*member)), request.slice_ref(rest)))
        };
        match split(FORWARD) {
            Some((to, request)) => Some(Self::To(to, request)),
            None => split(FORWARDED).map(|(origin, request)| Self::From(origin, request)),
        }
    }

    /// Encodes the response to [`Self::From`].
    pub fn response(body: &[u8]) -> Bytes {
        [FORWARDED, body].concat().into()
    }
}

fn encode(prefix: &[u8], member: NodeId, request: &[u8]) -> Bytes {
    [prefix, &member.0.to_be_bytes(), request].concat().into()
}

/// Serves [`Indirect::To`]. The response is empty if the destination has sent none.
pub async fn forward(node: Node, origin: NodeId, to: NodeId, request: Bytes) -> Bytes {
    let request = encode(FORWARDED, origin, &request);
    node.query_member(to, request)
        .await
        .unwrap_or_else(|error| {
            tracing::debug!(?to, %error, "cannot forward a member's request");
            Bytes::new()
        })
}

async fn send(
    node: &Node,
    to: NodeId,
    witness: Option<NodeId>,
    request: Bytes,
) -> Result<Bytes, FabricError> {
    let Some(witness) = witness else {
        return node.query_member(to, request).await;
    };

    // If the witness cannot forward the request, its response lacks the prefix.
    let response = node
        .query_member(witness, encode(FORWARD, to, &request))
        .await?;
    let body = response
        .strip_prefix(FORWARDED)
        .ok_or(FabricError::NoLink)?;
    Ok(response.slice_ref(body))
}

#[derive(Default)]
struct Path {
    /// The member that forwards requests, or `None` for the direct link.
    witness: Option<NodeId>,
    is_searching: bool,
}

/// Pings a member directly and through witnesses, and selects the path of the first response.
async fn search(node: Node, to: NodeId, path: watch::Sender<Path>) {
    let view = node.view();
    let current = path.borrow().witness;
    let members = view.live().map(|member| member.id.node);
    let mut witnesses = Vec::from_iter(members.filter(|id| ![to, view.me.node].contains(id)));
    let shuffle = getrandom::u64().unwrap_or_default();
    // The current witness comes first, and the others follow in random order.
    witnesses.sort_by_key(|id| (Some(*id) != current, id.0 ^ shuffle));
    witnesses.truncate(WITNESSES_MAX);

    let mut pings = JoinSet::new();
    for witness in witnesses.into_iter().map(Some).chain([None]) {
        let node = node.clone();
        let (delay, ping) = match witness {
            None => (Duration::ZERO, encode(FORWARDED, view.me.node, &[])),
            // Other witnesses are pinged later than the current one, so that a path that works is
            // kept. Each change of path repeats the open requests.
            Some(_) if current.is_some() && witness != current => (SEARCH_AFTER, Bytes::new()),
            Some(_) => (DIRECT_LEAD, Bytes::new()),
        };
        pings.spawn_boxed(async move {
            sleep(delay).await;
            send(&node, to, witness, ping).await.map(|_| witness)
        });
    }

    while let Some(ping) = pings.join_next().await {
        let Ok(Ok(witness)) = ping else { continue };
        if witness != current {
            let through = witness.map(|id| view.name(id).to_string());
            tracing::debug!(member = %view.name(to), through, "the path to a member has changed");
            path.send_modify(|path| path.witness = witness);
        }
        break;
    }
    drop(pings);

    sleep(SEARCH_AFTER).await;
    path.send_modify(|path| path.is_searching = false);
}

/// Starts a search unless one is running.
fn start_search(node: &Node, to: NodeId, path: &watch::Sender<Path>) {
    let is_new_search = path.send_if_modified(|path| {
        let was_idle = !path.is_searching;
        path.is_searching = true;
        was_idle
    });
    if is_new_search {
        spawn(search(node.clone(), to, path.clone()));
    }
}

/// The path to each member of the view.
#[derive(Default)]
pub struct MemberPaths(Mutex<HashMap<NodeId, watch::Sender<Path>>>);

impl MemberPaths {
    fn path(&self, node: &Node, to: NodeId) -> watch::Sender<Path> {
        let mut paths = locked(&self.0);
        if !paths.contains_key(&to) {
            let view = node.view();
            paths.retain(|member, _| view.node(*member).is_some());
        }
        paths.entry(to).or_default().clone()
    }

    /// Sends a request on the current path. After an error, a retry may find another path.
    pub async fn query(
        &self,
        node: &Node,
        to: NodeId,
        request: Bytes,
    ) -> Result<Bytes, FabricError> {
        let path = self.path(node, to);
        let mut changes = path.subscribe();
        loop {
            let witness = changes.borrow().witness;
            let is_replaced = |path: &Path| path.witness != witness;
            let searches = async {
                loop {
                    sleep(SEARCH_AFTER).await;
                    start_search(node, to, &path);
                }
            };

            let result = tokio::select! {
                biased;
                result = send(node, to, witness, request.clone()) => result,
                _ = changes.wait_for(is_replaced) => continue,
                result = searches => result,
            };

            // A search also finds out that the direct link is back.
            if result.is_err() || witness.is_some() {
                start_search(node, to, &path);
            }
            return result;
        }
    }
}

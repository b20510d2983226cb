//! Finds the host of a room: the first member, in an order that all compute alike, that accepts it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::conference::{Exit, ROOM_FULL, RoomKey, Rooms, host_rank};
use callring_apps::media_commands::StreamPhase;
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::Role;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::host::{Join, RoomReply, RoomRequest, is_draining};
use crate::media::stream::Streams;
use crate::media::stream::client::{
    CANDIDATES_MAX, StreamHandle, hosting_service, report_refusal, request,
};
use crate::media::stream::host::{HostReply, HostRequest};
use crate::node::Node;
use crate::util::JoinSetExt as _;

/// The interval at which a host checks that it is still the preferred one.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often in that interval it checks whether it is draining.
const DRAIN_CHECKS: u32 = 5;
/// A room moves to a member that has just appeared after this time, by which all know that member.
const MOVE_AFTER: Duration = Duration::from_secs(1);
/// The time in which the participants of a lost host reach the next.
const RESUME_TIME: Duration = Duration::from_secs(3);
/// How often an exit waits that long for a member that does not respond.
const EXIT_WAITS_MAX: usize = 5;

/// Returns the members that may host a room in order, each with whether it is draining.
fn candidates(node: &Node, name: (&str, &str)) -> Vec<(NodeId, bool)> {
    let view = node.view();
    let members = view
        .live()
        .filter(|one| one.known && one.meta.role == Role::Member);
    let mut hosts = Vec::from_iter(members.map(|one| (one.id.node, one.meta.draining)));
    hosts.sort_by_cached_key(|(host, is_draining)| (*is_draining, host_rank(name, *host)));
    hosts.truncate(CANDIDATES_MAX);
    if hosts.iter().all(|(host, _)| *host != view.me.node) {
        hosts.push((view.me.node, true));
    }
    hosts
}

/// Sends a request to all members. A reply is `None` if its member has not responded.
pub(super) async fn ask_all(
    streams: &Arc<Streams>,
    question: RoomRequest,
) -> Vec<(String, Option<HostReply>)> {
    let (question, mut replies) = (Arc::new(HostRequest::Room(question)), JoinSet::new());
    if let Some(view) = streams.apps.node().map(Node::view) {
        for host in view.live().map(|one| one.id.node) {
            let (streams, question, name) = (
                streams.clone(),
                question.clone(),
                view.name(host).to_string(),
            );
            replies.spawn_boxed(async move {
                // A change of path repeats a request, so the path is found before a prompt is sent.
                if matches!(*question, HostRequest::Room(RoomRequest::Play(..))) {
                    request(&streams, host, &HostRequest::Check(Vec::new())).await;
                }
                (name, request(&streams, host, &question).await)
            });
        }
    }
    replies.join_all().await
}

/// Seats a participant at the room's host, and keeps the seat `kept` if that is there. Returns the
/// address at which the engine reaches it, or the phase of a leg that the room rejects.
pub(in crate::media::stream) async fn join(
    streams: &Streams,
    join: Join,
    kept: Option<StreamHandle>,
) -> Result<Result<(StreamHandle, SocketAddr), StreamPhase>, String> {
    let found = streams.apps.app(&join.new.app).zip(streams.apps.node());
    let (app, node) = found.ok_or("this node does not have the application")?;
    let (mut error, began) = ("no member responds".to_owned(), Instant::now());
    for (host, is_draining) in candidates(node, (&join.new.app, &join.participant.room)) {
        let token = kept.filter(|one| one.host == host).map(|one| one.token);
        let question = HostRequest::Room(RoomRequest::Join(
            Box::new(join.clone()),
            token,
            is_draining,
        ));
        match request(streams, host, &question).await {
            Some(HostReply::Room(RoomReply::Seated(token, address))) => {
                app.errors.succeeded(&hosting_service(app), began);
                return Ok(Ok((StreamHandle { host, token }, address)));
            }
            Some(HostReply::Room(RoomReply::Full)) => ROOM_FULL.clone_into(&mut error),
            Some(HostReply::Refused(reason)) => error = reason,
            _ => {}
        }
        if let Some(phase) = Rooms::phase_after(&error) {
            return Ok(Err(phase));
        }
    }
    Err(report_refusal(app, join.new.call, &error))
}

/// Returns whether a member before this one has the room, or `None` if none would accept it.
async fn probe(streams: &Streams, node: &Node, (app, name, _): &RoomKey) -> Option<bool> {
    let all = candidates(node, (app, name)).into_iter();
    for (host, is_draining) in all.take_while(|(host, _)| *host != node.member_id().node) {
        let question =
            HostRequest::Room(RoomRequest::Probe((app.clone(), name.clone()), is_draining));
        if let Some(HostReply::Room(RoomReply::Accepts(has_room))) =
            request(streams, host, &question).await
        {
            return Some(has_room);
        }
    }
    None
}

/// Makes the participants of a room at this member move whenever a member before it would accept.
pub(super) async fn rebalance(streams: Arc<Streams>, key: RoomKey) -> Infallible {
    let mut since = None;
    loop {
        // The calls that a drain hands over move at once, so the others must follow as soon.
        for _ in 0..DRAIN_CHECKS {
            sleep(CHECK_INTERVAL / DRAIN_CHECKS).await;
            if streams.apps.node().is_some_and(is_draining) {
                break;
            }
        }
        let Some(node) = streams.apps.node() else {
            continue;
        };
        let found = probe(&streams, node, &key).await;
        since = found.map(|_| since.unwrap_or_else(Instant::now));
        if since.is_some_and(|at| {
            found == Some(true) || is_draining(node) || at.elapsed() >= MOVE_AFTER
        }) {
            streams.rooms.with(|rooms, now| {
                if let Some(room) = rooms.get(&key).filter(|room| room.is_open()) {
                    room.request_move(now);
                }
            });
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Runs the task [`LEAVE_ROOM`](callring_apps::conference::LEAVE_ROOM).
pub(in crate::media) async fn leave(
    streams: Arc<Streams>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let exit: Exit = postcard::from_bytes(&run.task.payload)?;
    let node = streams.apps.node().ok_or("the node is starting")?;
    if exit.ends {
        ask_all(
            &streams,
            RoomRequest::End((exit.app.clone(), exit.room.clone()), exit.state.id),
        )
        .await;
    }
    let question = HostRequest::Room(RoomRequest::Leave(run.key, exit.clone()));
    for waits in 0..=EXIT_WAITS_MAX {
        let mut is_complete = true;
        for (host, _) in candidates(node, (&exit.app, &exit.room)) {
            match request(&streams, host, &question).await {
                Some(HostReply::Room(RoomReply::Outcome(Some(ids)))) => {
                    return Ok(postcard::to_stdvec(&ids)?);
                }
                reply => is_complete &= reply.is_some(),
            }
        }
        if waits > 0 && is_complete || waits == EXIT_WAITS_MAX {
            break;
        }
        sleep(RESUME_TIME).await;
    }
    // No member has the room any more.
    let ids = Vec::from_iter(Some(exit.state.id).filter(|id| *id != 0));
    Ok(postcard::to_stdvec(&ids)?)
}

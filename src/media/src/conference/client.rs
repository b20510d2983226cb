//! Finds the host of a conference room, for the calls that enter or leave the room.
//!
//! No member keeps a directory of rooms. Instead, all members rank the possible hosts of a room
//! alike, and the host is the first that *serves* it, which means that calls have lately used its
//! seats there. A room that no member serves goes to the first that accepts it.
//!
//! A room can end up at two members, as after a partition. [`rebalance`] then moves the
//! participants to the member that ranks first.
//!
//! An *exit* is the report that a leg has left. The room's host replies whether the room has ended
//! with it, and [`leave`] returns that to the call.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::conference::{Exit, JoinError, ROOM_FULL, RoomKey, host_rank};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::cluster::view::Role;
use callring_runtime::node::Node;
use callring_runtime::util::{JoinSetExt as _, spawn};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::host::{Join, Presence, RoomReply, RoomRequest, is_draining};
use crate::stream::Streams;
use crate::stream::client::{
    CANDIDATES_MAX, Placement, StreamHandle, hosting_service, report_refusal, request,
};
use crate::stream::host::{HostReply, HostRequest};

/// The interval at which a host checks whether a room must move.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often within [`CHECK_INTERVAL`] a host checks whether it is draining.
const DRAIN_CHECKS: u32 = 5;
/// The time in which the participants of a lost host reach the next.
const RESUME_TIME: Duration = Duration::from_secs(3);
/// How often an exit waits for [`RESUME_TIME`] while a member does not respond.
const EXIT_WAITS_MAX: usize = 5;

/// A member that may host a room.
#[derive(Clone, Copy)]
struct Candidate {
    host: NodeId,
    /// Whether it gets the room only if no other member accepts it.
    is_draining: bool,
}

/// Returns the members that may host a room, in order.
fn candidates(node: &Node, app: &str, room: &str) -> Vec<Candidate> {
    let view = node.view();
    // `known` means that the member's `meta` comes from its current incarnation.
    let members = view
        .live()
        .filter(|member| member.known && member.meta.role == Role::Member);
    let mut hosts = Vec::from_iter(members.map(|member| Candidate {
        host: member.id.node,
        is_draining: member.meta.draining,
    }));
    hosts.sort_by_cached_key(|candidate| {
        (
            candidate.is_draining,
            host_rank((app, room), candidate.host),
        )
    });
    hosts.truncate(CANDIDATES_MAX);

    // This member is always a candidate. Marking it as draining makes it the last resort.
    if hosts.iter().all(|candidate| candidate.host != view.me.node) {
        hosts.push(Candidate {
            host: view.me.node,
            is_draining: true,
        });
    }
    hosts
}

/// Asks a member whether it has a room. Returns `None` if it would not accept the room.
/// A member that is draining accepts only if the `candidate` is marked as draining too.
async fn probe(streams: &Streams, candidate: Candidate, app: &str, room: &str) -> Option<Presence> {
    let Candidate { host, is_draining } = candidate;
    let name = (app.to_owned(), room.to_owned());

    let message = HostRequest::Room(RoomRequest::Locate(name, is_draining));
    match request(streams, host, &message).await? {
        HostReply::Room(RoomReply::Located(presence)) => Some(presence),
        _ => None,
    }
}

/// Returns the index of the member that a participant asks first: the first that serves the room,
/// or else the host of the seat that the leg already has (`current_seat`), or else the first of
/// all.
async fn preferred_index(
    streams: &Streams,
    candidates: &[Candidate],
    join: &Join,
    current_seat: Option<StreamHandle>,
) -> usize {
    // All candidates are asked at once. No reply is awaited from a member that ranks after the
    // room's host.
    let start_probe = |candidate: &Candidate| {
        let (sender, reply) = oneshot::channel();
        let app = join.new.app.clone();
        let room = join.participant.room.clone();
        if let Some(streams) = streams.weak_self.upgrade() {
            let candidate = *candidate;
            spawn(async move {
                let _ = sender.send(probe(&streams, candidate, &app, &room).await);
            });
        }
        reply
    };
    let replies = Vec::from_iter(candidates.iter().map(start_probe));

    let mut preferred_index = 0;
    for (index, reply) in replies.into_iter().enumerate() {
        let Ok(Some(presence)) = reply.await else {
            continue;
        };

        let is_served = presence == Presence::Served;
        let has_current_seat = current_seat.is_some_and(|seat| seat.host == candidates[index].host);
        if is_served || has_current_seat {
            preferred_index = index;
        }
        if is_served {
            break;
        }
    }
    preferred_index
}

/// Sends a request to all live members, and returns each member's name with its reply. A reply is
/// `None` if its member has not responded.
pub(super) async fn request_all(
    streams: &Arc<Streams>,
    message: RoomRequest,
) -> Vec<(String, Option<HostReply>)> {
    let message = Arc::new(HostRequest::Room(message));
    let mut replies = JoinSet::new();
    if let Some(view) = streams.apps.node().map(Node::view) {
        for host in view.live().map(|member| member.id.node) {
            let streams = streams.clone();
            let message = message.clone();
            let name = view.name(host).to_string();
            replies.spawn_boxed(async move {
                // An open request is sent again if its path changes, as when a failed link is
                // bypassed through a third member. A request that must not be repeated is therefore
                // preceded by a harmless one, which finds the path.
                let must_not_repeat = matches!(
                    *message,
                    HostRequest::Room(RoomRequest::Play(..) | RoomRequest::Record(..))
                );
                if must_not_repeat {
                    request(&streams, host, &HostRequest::Check(Vec::new())).await;
                }
                (name, request(&streams, host, &message).await)
            });
        }
    }

    replies.join_all().await
}

/// Seats a participant at the room's host. `current_seat` is the seat that the leg already has,
/// which is reused if it is at that host.
pub(crate) async fn join(
    streams: &Streams,
    join: Join,
    current_seat: Option<StreamHandle>,
) -> Result<Placement, String> {
    let found = streams.apps.app(&join.new.app).zip(streams.apps.node());
    let (app, node) = found.ok_or("this node does not have the application")?;
    let mut error = "no member responds".to_owned();
    let began = Instant::now();

    let all = candidates(node, &join.new.app, &join.participant.room);
    // The members that are not draining form the first group, and the others the second.
    for group in all.chunk_by(|left, right| left.is_draining == right.is_draining) {
        // The preferred member moves to the front, and the others keep their order.
        let first = preferred_index(streams, group, &join, current_seat).await;
        let mut order = group.to_vec();
        order[..=first].rotate_right(1);

        for Candidate { host, is_draining } in order {
            let token = current_seat
                .filter(|seat| seat.host == host)
                .map(|seat| seat.token);
            let seat = Box::new(join.clone());
            let message = HostRequest::Room(match join.participant.ringing {
                Some(_) => RoomRequest::JoinRinging(seat, token, is_draining),
                None => RoomRequest::Join(seat, token, is_draining),
            });

            match request(streams, host, &message).await {
                Some(HostReply::Room(RoomReply::Seated(token, address))) => {
                    app.errors.succeeded(&hosting_service(app), began);
                    let handle = StreamHandle { host, token };
                    return Ok(Placement::Hosted { handle, address });
                }
                Some(HostReply::Room(RoomReply::Full)) => ROOM_FULL.clone_into(&mut error),
                Some(HostReply::Refused(reason)) => error = reason,
                _ => {}
            }

            // If the room itself has rejected the leg, no other member is asked.
            if let Some(rejection) = JoinError::parse(&error) {
                return Ok(Placement::Declined(rejection.phase()));
            }
        }
    }

    Err(report_refusal(app, join.new.call, &error))
}

/// Returns whether the room must leave this member. That is the case if a member that ranks earlier
/// serves the room too. It is also the case if this member is draining, and one that is not
/// draining would accept the room.
async fn must_move(streams: &Streams, node: &Node, app: &str, room: &str) -> bool {
    let all = candidates(node, app, room);
    let me = node.member_id().node;
    let Some(own_rank) = all.iter().position(|candidate| candidate.host == me) else {
        return false;
    };

    for candidate in &all[..own_rank] {
        let can_take_over = all[own_rank].is_draining && !candidate.is_draining;
        let presence = probe(streams, *candidate, app, room).await;
        if presence.is_some_and(|presence| can_take_over || presence == Presence::Served) {
            return true;
        }
    }

    false
}

/// Signals the calls of a room at this member whenever the room must move.
pub(super) async fn rebalance(streams: Arc<Streams>, key: RoomKey) -> Infallible {
    loop {
        // A drain of this member cuts this wait short. The calls that the drain hands over move
        // their seats to another host at once, so the room's other calls must follow without delay.
        for _ in 0..DRAIN_CHECKS {
            sleep(CHECK_INTERVAL / DRAIN_CHECKS).await;
            if streams.apps.node().is_some_and(is_draining) {
                break;
            }
        }

        let Some(node) = streams.apps.node() else {
            continue;
        };
        let (app, name, _) = &key;
        if must_move(&streams, node, app, name).await {
            streams.rooms.with_rooms(|rooms, now| {
                if let Some(room) = rooms.get(&key).filter(|room| room.is_open()) {
                    room.request_move(now);
                }
            });
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// The effect of an exit on its room.
enum ExitOutcome {
    /// No member that was asked knows the effect.
    Unknown,
    Continues,
    /// The room has ended with the exit. It has several IDs if several conferences have merged into
    /// it.
    Ended(Vec<u64>),
}

impl ExitOutcome {
    /// Interprets the IDs in a [`RoomReply::Outcome`].
    fn from_ids(ids: Vec<u64>) -> Self {
        if ids.is_empty() {
            Self::Continues
        } else {
            Self::Ended(ids)
        }
    }
}

/// What the members know of the effect of an exit.
struct ExitReplies {
    outcome: ExitOutcome,
    /// Whether all that were asked have responded.
    is_complete: bool,
}

/// Reports an exit to the members in order, until one serves the room and knows the outcome. The
/// first reply is not enough, because a previous host may still have an outdated copy of the room
/// and may rank before the present host. A member whose copy is [`Presence::Stale`] is asked only
/// if `trusts_stale` is true.
async fn report_exit(
    streams: &Streams,
    node: &Node,
    call: CallId,
    exit: &Exit,
    trusts_stale: bool,
) -> ExitReplies {
    let message = HostRequest::Room(RoomRequest::Leave(call, exit.clone()));
    let mut outcome = ExitOutcome::Unknown;
    let mut is_complete = true;
    for Candidate { host, .. } in candidates(node, &exit.app, &exit.room) {
        // A member that has just begun to drain must reply too, so the candidate is marked as
        // draining.
        let candidate = Candidate {
            host,
            is_draining: true,
        };
        let presence = probe(streams, candidate, &exit.app, &exit.room).await;
        if presence == Some(Presence::Stale) && !trusts_stale {
            continue;
        }

        match request(streams, host, &message).await {
            Some(HostReply::Room(RoomReply::Outcome(Some(ids)))) => {
                if presence == Some(Presence::Served) {
                    outcome = ExitOutcome::from_ids(ids);
                    break;
                }
                // A reply that the room has ended takes precedence over one that it continues.
                if !matches!(outcome, ExitOutcome::Ended(_)) {
                    outcome = ExitOutcome::from_ids(ids);
                }
            }
            reply => is_complete &= reply.is_some(),
        }
    }

    ExitReplies {
        outcome,
        is_complete,
    }
}

/// Runs the task [`LEAVE_ROOM`](callring_apps::conference::LEAVE_ROOM). Its result is the room's
/// IDs if the room has ended with the exit, and otherwise an empty list.
pub(crate) async fn leave(streams: Arc<Streams>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
    let exit: Exit = postcard::from_bytes(&run.task.payload)?;
    let node = streams.apps.node().ok_or("the node is starting")?;
    let name = (exit.app.clone(), exit.room.clone());

    // This leg's exit ends the room for all participants.
    if exit.ends {
        request_all(&streams, RoomRequest::End(name.clone(), exit.state.id)).await;
    }

    // If no member knows the outcome, the room may be moving, so its next host is awaited.
    for waits in 0..=EXIT_WAITS_MAX {
        let has_waited = waits > 0;
        let replies = report_exit(&streams, node, run.key, &exit, has_waited).await;
        match replies.outcome {
            ExitOutcome::Ended(ids) => return Ok(postcard::to_stdvec(&ids)?),
            ExitOutcome::Continues => return Ok(postcard::to_stdvec(&Vec::<u64>::new())?),
            ExitOutcome::Unknown => {}
        }

        if (has_waited && replies.is_complete) || waits == EXIT_WAITS_MAX {
            break;
        }
        sleep(RESUME_TIME).await;
    }

    // No member has a participant of the room any more.
    request_all(&streams, RoomRequest::EndRinging(name, exit.state.id)).await;
    let ids = match exit.state.id {
        0 => Vec::new(),
        id => vec![id],
    };
    Ok(postcard::to_stdvec(&ids)?)
}

//! Finds the host of a conference room, for the calls that enter or leave the room.
//!
//! No member keeps a directory of rooms. Instead, all members rank the possible hosts of a room
//! alike, and the host is the first that *serves* it, which means that calls have lately used its
//! seats there. A room that no member serves goes to the first that accepts it.
//!
//! A draining member keeps the rooms that it serves, and accepts no others. The rooms that it still
//! has when it stops go to the member that started last.
//!
//! A room can end up at two members, as after a partition. [`rebalance`] then moves the
//! participants to the member that ranks first.
//!
//! An *exit* is the report that a leg has left. The room's host replies whether the room has ended
//! with it, and [`leave`] returns that to the call.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::conference::{Exit, JoinError, ROOM_FULL, RoomKey, host_rank};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::NodeId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{Role, View};
use callring_runtime::node::Node;
use callring_runtime::util::{JoinSetExt as _, spawn};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::host::{DespiteDrain, Join, Presence, ReportedExit, RoomReply, RoomRequest};
use crate::stream::Streams;
use crate::stream::client::{
    CANDIDATES_MAX, Placement, StreamHandle, hosting_service, is_stopping, newest_first,
    report_refusal, request,
};
use crate::stream::host::{HostReply, HostRequest};

/// The interval at which a host checks whether a room must move.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which the participants of a lost host reach the next.
const RESUME_TIME: Duration = Duration::from_secs(3);
/// How often an exit waits for [`RESUME_TIME`] while a member does not respond.
const EXIT_WAITS_MAX: usize = 5;

/// How readily a member is given a room. The variants are in the order of preference.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    Available,
    /// It keeps a room that it serves, and gets another only if no available member accepts that.
    Draining,
    /// It is this member, which the others do not ask for the room.
    LastResort,
}

/// A member that may host a room.
#[derive(Clone, Copy)]
struct Candidate {
    host: NodeId,
    availability: Availability,
}

/// Returns the members that may host a room, in order.
fn candidates(view: &View, app: &str, room: &str) -> Vec<Candidate> {
    let mut all = Vec::new();
    for availability in [Availability::Available, Availability::Draining] {
        // `known` means that the member's `meta` comes from its current incarnation.
        let members = view
            .live()
            .filter(|member| member.known && member.meta.role == Role::Member)
            .filter(|member| member.meta.draining == (availability == Availability::Draining));
        let mut hosts = Vec::from_iter(members.map(|member| member.id.node));
        hosts.sort_by_cached_key(|host| host_rank((app, room), *host));
        hosts.truncate(CANDIDATES_MAX);
        all.extend(
            hosts
                .into_iter()
                .map(|host| Candidate { host, availability }),
        );
    }

    if all.iter().all(|candidate| candidate.host != view.me.node) {
        all.push(Candidate {
            host: view.me.node,
            availability: Availability::LastResort,
        });
    }
    all
}

fn has_available(candidates: &[Candidate]) -> bool {
    candidates
        .iter()
        .any(|candidate| candidate.availability == Availability::Available)
}

/// Asks a member whether it has a room. Returns `None` if it would not accept the room.
async fn probe(
    streams: &Streams,
    host: NodeId,
    app: &str,
    room: &str,
    despite_drain: DespiteDrain,
) -> Option<Presence> {
    let name = (app.to_owned(), room.to_owned());

    let message = HostRequest::Room(RoomRequest::Locate(name, despite_drain));
    match request(streams, host, &message).await? {
        HostReply::Room(RoomReply::Located(presence)) => Some(presence),
        _ => None,
    }
}

/// Returns the first member that serves the room, or else the host of the seat that the leg already
/// has (`current_seat`) if that would accept the room.
async fn present_host(
    streams: &Streams,
    candidates: &[Candidate],
    join: &Join,
    current_seat: Option<StreamHandle>,
    despite_drain: DespiteDrain,
) -> Option<NodeId> {
    // All candidates are asked at once. No reply is awaited from a member that ranks after the
    // room's host.
    let start_probe = |candidate: &Candidate| {
        let (sender, reply) = oneshot::channel();
        let host = candidate.host;
        let app = join.new.app.clone();
        let room = join.participant.room.clone();
        if let Some(streams) = streams.weak_self.upgrade() {
            spawn(async move {
                let _ = sender.send(probe(&streams, host, &app, &room, despite_drain).await);
            });
        }
        (host, reply)
    };
    let replies = Vec::from_iter(candidates.iter().map(start_probe));

    let mut seat_host = None;
    for (host, reply) in replies {
        let Ok(Some(presence)) = reply.await else {
            continue;
        };

        if presence == Presence::Served {
            return Some(host);
        }
        if current_seat.is_some_and(|seat| seat.host == host) {
            seat_host = Some(host);
        }
    }
    seat_host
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
    let app = streams.apps.app(&join.new.app);
    let found = app.as_ref().zip(streams.apps.node());
    let (app, node) = found.ok_or("this node does not have the application")?;
    let mut error = "no member responds".to_owned();
    let began = Instant::now();

    let all = candidates(&node.view(), &join.new.app, &join.participant.room);
    // In the first round, a draining member takes part only with a room that it serves. The second
    // round is for a room that no available member has accepted.
    let rounds: &[DespiteDrain] = if has_available(&all) {
        &[false, true]
    } else {
        &[true]
    };
    for &despite_drain in rounds {
        let excluded = if despite_drain {
            Availability::Available
        } else {
            Availability::LastResort
        };
        let mut group = all.clone();
        group.retain(|candidate| candidate.availability != excluded);
        let present = present_host(streams, &group, &join, current_seat, despite_drain).await;

        let view = node.view();
        if current_seat.is_some_and(|seat| is_stopping(&view, seat.host)) {
            group.dyn_sort_by_key(|candidate| view.node(candidate.host).map(newest_first));
        }
        let others = group
            .into_iter()
            .filter(|candidate| despite_drain || candidate.availability == Availability::Available)
            .map(|candidate| candidate.host)
            .filter(|host| Some(*host) != present);
        let order = Vec::from_iter(present.into_iter().chain(others));

        for host in order {
            let token = current_seat
                .filter(|seat| seat.host == host)
                .map(|seat| seat.token);
            let seat = Box::new(join.clone());
            let message = HostRequest::Room(match join.participant.ringing {
                Some(_) => RoomRequest::JoinRinging(seat, token, despite_drain),
                None => RoomRequest::Join(seat, token, despite_drain),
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
/// serves the room too. It is also the case if this member is about to exit or is only the last
/// resort, and an available member would accept the room.
async fn must_move(streams: &Streams, node: &Node, app: &str, room: &str) -> bool {
    let all = candidates(&node.view(), app, room);
    let me = node.member_id().node;
    let Some(own_rank) = all.iter().position(|candidate| candidate.host == me) else {
        return false;
    };
    let gives_up =
        streams.rooms.is_evacuating() || all[own_rank].availability == Availability::LastResort;

    // The members are asked as in the first round of a join, or the calls might not move.
    let despite_drain = !has_available(&all);

    for candidate in &all[..own_rank] {
        let can_take_over = gives_up && candidate.availability == Availability::Available;
        let presence = probe(streams, candidate.host, app, room, despite_drain).await;
        if presence.is_some_and(|presence| can_take_over || presence == Presence::Served) {
            return true;
        }
    }

    false
}

/// Signals the calls of a room at this member whenever the room must move.
pub(super) async fn rebalance(streams: Arc<Streams>, key: RoomKey) -> ! {
    let mut evacuation = streams.rooms.evacuation.subscribe();
    loop {
        // The start of an evacuation cuts this wait short. From then on, any step moves a seat to
        // another host, so the room's other seats must follow without delay.
        let _ = timeout(CHECK_INTERVAL, evacuation.changed()).await;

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
    run: &TaskRun,
    exit: &Exit,
    trusts_stale: bool,
) -> ExitReplies {
    let reported = ReportedExit {
        exit: exit.clone(),
        epoch: Some(run.epoch),
    };
    let message = HostRequest::Room(RoomRequest::Leave(run.key, reported));
    let mut outcome = ExitOutcome::Unknown;
    let mut is_complete = true;
    for Candidate { host, .. } in candidates(&node.view(), &exit.app, &exit.room) {
        // A draining member must reply too.
        let despite_drain = true;
        let presence = probe(streams, host, &exit.app, &exit.room, despite_drain).await;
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
        let replies = report_exit(&streams, node, &run, &exit, has_waited).await;
        match replies.outcome {
            ExitOutcome::Ended(ids) => return Ok(postcard::to_vec(&ids)?),
            ExitOutcome::Continues => return Ok(postcard::to_vec(&Vec::<u64>::new())?),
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
    Ok(postcard::to_vec(&ids)?)
}

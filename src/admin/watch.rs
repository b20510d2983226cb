//! `GET /v1/watch`: streams a snapshot of the cluster every second as server-sent events. Members
//! are queried once for all clients, and not at all if there are none.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::cluster::view::{MemberState, View};
use callring_runtime::util::wall;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use super::service::AdminHandler;

const INTERVAL: Duration = Duration::from_secs(1);
const CHANGES_MAX: usize = 100;

/// An entry of the timeline.
#[derive(Serialize)]
struct Change {
    /// The Unix time at which this node noticed the change.
    at_ms: u64,
    member: String,
    /// The member's new state, `draining`, or `back` after a restart.
    state: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct MemberStatus {
    incarnation: u32,
    state: &'static str,
}

/// The recent membership changes since this node started, for an operator who opens the page after
/// an incident.
#[derive(Default)]
struct Timeline {
    /// Each member in the last recorded view, by name.
    last_seen: BTreeMap<String, MemberStatus>,
    /// The changes, newest first.
    changes: VecDeque<Change>,
}

impl Timeline {
    /// Adds a change for each member whose status differs from that in the last recorded view.
    fn record(&mut self, view: &View) {
        let before = std::mem::take(&mut self.last_seen);
        for member in view.members() {
            let state = match member.state {
                MemberState::Alive if member.meta.draining => "draining",
                state => super::convert::state_of(state).as_str(),
            };
            let name = member.name.to_string();
            let incarnation = member.id.incarnation.number;
            let status = MemberStatus { incarnation, state };
            self.last_seen.insert(name.clone(), status);

            let state = match before.get(&name) {
                Some(previous) if *previous == status => continue,
                // The member has restarted.
                Some(previous) if previous.incarnation != incarnation && state == "alive" => "back",
                _ => state,
            };
            self.changes.push_front(Change {
                at_ms: unix_ms(),
                member: name,
                state,
            });
        }

        self.changes.truncate(CHANGES_MAX);
    }
}

fn unix_ms() -> u64 {
    u64::try_from(wall().as_millis()).unwrap_or(u64::MAX)
}

/// Updates the timeline and sends snapshots to the watchers, until the future is dropped.
pub(super) async fn run(handler: &AdminHandler) {
    let mut timeline = Timeline::default();
    loop {
        let view = handler.fan_out.node_api.view();
        timeline.record(&view);

        if !handler.watchers.active().is_empty() {
            let snapshot = snapshot(handler, &timeline).await;
            for watcher in &*handler.watchers.active() {
                // A slow client skips a snapshot.
                let _ = watcher.snapshots.try_send(snapshot.clone());
            }
        }

        sleep(INTERVAL).await;
    }
}

/// Queries the members, and returns one server-sent event with everything that the web UI shows.
async fn snapshot(handler: &AdminHandler, timeline: &Timeline) -> Bytes {
    let at_ms = unix_ms();
    let (replies, media) = tokio::join!(
        handler.fan_out.summaries(),
        callring_media::admin::list(handler)
    );

    let mut counts = BTreeMap::new();
    for (node, report) in &replies.by_node {
        let count = json!({
            "sent_bytes": report.sent_bytes,
            "takeovers": report.summary.takeovers_total,
            "handed_over": report.summary.handed_over_total,
            "gate_hold_us": report.summary.gate_hold,
        });
        counts.insert(replies.view.name(*node), count);
    }

    let snapshot = json!({
        "at_ms": at_ms,
        "members": handler.members_of(&replies),
        "counts": counts,
        "ring": handler.ring(None).shares,
        "engines": media.engines,
        "timeline": timeline.changes,
        "peers": replies.peers(),
        "status": handler.status_of(&replies),
        "incomplete": !replies.is_complete(),
        "virtual_ips": replies.virtual_ips(),
    });
    format!("data: {snapshot}\n\n").into()
}

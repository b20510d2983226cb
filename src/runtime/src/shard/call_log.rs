//! Logs one line for each ended call and each membership change.
//!
//! A separate task writes the call lines, so shards never wait for logging.

use std::sync::Arc;
use std::time::Instant;

use callring_proto::base::escape::Escaped;
use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::CallEnd;
use tokio::sync::{mpsc, oneshot};

use crate::util::{BatchPacer, spawn};

/// The capacity of the queue of ended calls, for each shard. Entries that do not fit are dropped
/// and counted.
const QUEUE_MAX: usize = 4_096;

/// An entry of the queue.
#[derive(Debug)]
struct Entry {
    end: Box<CallEnd>,
    /// The number of entries that were dropped just before this one.
    dropped_before: u64,
}

/// A shard's handle to the call log writer. All shards share one, and thus its wake-ups.
#[derive(Clone, Debug)]
pub(crate) struct CallLog {
    ends: mpsc::Sender<Entry>,
    /// The number of entries dropped since the last one that was queued.
    dropped: u64,
    /// Dropping the last of these makes the writer flush the remaining entries immediately.
    _open: Arc<oneshot::Sender<()>>,
}

impl CallLog {
    /// Starts the writer on the current runtime. Returns `None` if call logging is disabled.
    pub(crate) fn open(shards: u16) -> Option<Self> {
        if !tracing::enabled!(target: "callring::calls", tracing::Level::INFO) {
            return None;
        }

        let (ends, mut waiting) = mpsc::channel::<Entry>(QUEUE_MAX * usize::from(shards));
        let (open, mut closed) = oneshot::channel::<()>();
        spawn(async move {
            let mut batch = Vec::new();
            let mut is_open = true;
            let mut pacer = BatchPacer::default();
            while waiting.recv_many(&mut batch, QUEUE_MAX).await > 0 {
                let pause = pacer.pause_after(batch.len(), Instant::now());
                for Entry {
                    end,
                    dropped_before,
                } in batch.drain(..)
                {
                    if dropped_before > 0 {
                        tracing::warn!(
                            left_out = dropped_before,
                            "calls ended faster than they could be logged; some log lines are \
                             missing"
                        );
                    }
                    log_call_end(&end);
                }

                if is_open && let Some(pause) = pause {
                    is_open = tokio::time::timeout(pause, &mut closed).await.is_err();
                }
            }
        });

        Some(Self {
            ends,
            dropped: 0,
            _open: Arc::new(open),
        })
    }

    /// Queues an ended call for logging.
    pub(crate) fn push(&mut self, end: Box<CallEnd>) {
        match self.ends.try_send(Entry {
            end,
            dropped_before: self.dropped,
        }) {
            Ok(()) => self.dropped = 0,
            Err(_) => self.dropped += 1,
        }
    }
}

fn log_call_end(end: &CallEnd) {
    macro_rules! log_end {
        ($target:literal, $text:literal) => {
            tracing::info!(
                target: $target,
                key = %end.key,
                call_id = %Escaped(&end.call_id),
                from = %Escaped(&end.from),
                to = %Escaped(&end.to),
                user = end.user.as_deref(),
                status = end.status,
                reason = %end.outcome.reason.code(),
                ended_by = %end.outcome.ended_by.code(),
                why = end.outcome.reason.text(),
                duration_ms = u64::try_from(end.duration.as_millis()).unwrap_or(u64::MAX),
                owner = %end.owner,
                takeovers = end.takeovers,
                app = %Escaped(&end.app),
                source = %end.source,
                destination = end.destination.map(tracing::field::display),
                $text
            )
        };
    }

    match end.status {
        // Unauthenticated sources can cause any number of these, so they have their own log target,
        // which may be rate-limited.
        401 | 403 | 407 => log_end!("callring::refused", "call refused"),
        _ => log_end!("callring::calls", "call ended"),
    }
}

/// Logs the membership changes between two views.
pub(crate) fn log_member_changes(old: &View, new: &View) {
    for (member, state) in changes(old, new) {
        let live = new.live().count();
        tracing::info!(target: "callring::members", member, is = state, live, "member changed");
    }
}

/// Returns the name and new state of each member that changed.
fn changes<'a>(old: &View, new: &'a View) -> Vec<(&'a str, &'static str)> {
    let mut found = Vec::new();
    for member in new.members() {
        let before = old.member(member.id);
        // This node's own state is not logged.
        let is_unchanged = before.is_some_and(|before| before.state == member.state);
        if !is_unchanged && member.id != new.me {
            let state = match member.state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
                MemberState::Left => "left",
            };
            found.push((&*member.name, state));
        }

        let was_draining = before.is_some_and(|before| before.meta.draining);
        if member.meta.draining != was_draining && member.state.is_live() {
            let state = if was_draining {
                "taking calls again"
            } else {
                "draining"
            };
            found.push((&*member.name, state));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
    use callring_proto::cluster::view::{MemberInfo, Metadata};

    use super::*;

    fn view(members: &[(&str, u64, MemberState, bool)]) -> View {
        let id = |name: &str, number| MemberId {
            node: NodeId::of(name),
            incarnation: Incarnation { number, boot: 1 },
        };
        let info = |&(name, number, state, draining): &(&str, u64, MemberState, bool)| MemberInfo {
            id: id(name, number.try_into().unwrap()),
            name: name.into(),
            state,
            cluster_addr: ([10, 0, 0, 1], 7060).into(),
            meta: Metadata {
                draining,
                ..Metadata::default()
            },
            known: true,
        };
        View::new(1, id("me", 1), members.iter().map(info).collect())
    }

    /// Each change of state or draining flag is reported once. A new incarnation counts as a new
    /// member.
    #[test]
    fn member_changes_are_reported_once() {
        use MemberState::{Alive, Down, Left, Suspect};
        let me = ("me", 1, Alive, false);
        let old = view(&[
            me,
            ("a", 1, Alive, false),
            ("b", 1, Alive, true),
            ("c", 1, Alive, false),
        ]);
        assert_eq!(
            changes(&view(&[]), &old).len(),
            4,
            "three came, one of them draining"
        );
        assert_eq!(changes(&old, &old), []);
        let new = view(&[
            ("me", 1, Alive, true),
            ("a", 1, Suspect, false),
            ("b", 1, Left, true),
            ("c", 2, Alive, false),
            ("d", 1, Down, false),
        ]);
        let mut reported = changes(&old, &new);
        reported.sort_unstable();
        let expected = [
            ("a", "suspect"),
            ("b", "left"),
            ("c", "alive"),
            ("d", "down"),
            ("me", "draining"),
        ];
        assert_eq!(reported, expected);
    }
}

//! Room for the runs of one taker of events, so that a slow or dead one harms no other. What finds
//! none waits in its record. Must not know how a question travels.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use callring_proto::base::ids::CallId;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::health::History;
use super::{locked, millis};
use crate::apps::remote::errands::Verdict;

/// Of the runs that a node has room for, those of all lanes together. No lane has more than are
/// still free, so there is always some left for the next.
pub(super) const RUNS_MAX: usize = 3_072;
/// Events that found no room come again so far apart, for each time costs a record;
const RETURN_GAP: Duration = Duration::from_millis(1);
/// not sooner and not later than this.
const RETURN: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(15)];

pub(super) struct Lane {
    /// For questions under way.
    pub(super) places: Semaphore,
    max_asked: usize,
    inside: Mutex<Inside>,
}

#[derive(Default)]
struct Inside {
    /// A run ends when its sender is dropped.
    runs: HashMap<CallId, oneshot::Sender<()>>,
    /// Of events between two runs, by their `id`. Without it one is tried a few times more.
    histories: HashMap<String, History>,
    last_return: Option<Instant>,
}

/// A run's room; its drop gives it back.
pub(super) struct Stay<'a> {
    lane: &'a Lane,
    call: CallId,
    /// Ends when the call has begun another run: this one must not ask after that one.
    pub(super) replaced: oneshot::Receiver<()>,
    _room: SemaphorePermit<'a>,
}

impl Lane {
    pub(super) fn new(max_asked: usize) -> Self {
        Self {
            places: Semaphore::new(max_asked),
            max_asked,
            inside: Mutex::default(),
        }
    }

    /// `is_new`: the application has not heard of this call.
    pub(super) fn enter<'a>(
        &'a self,
        call: CallId,
        is_new: bool,
        room: &'a Semaphore,
    ) -> Result<Stay<'a>, Verdict> {
        let mut inside = locked(&self.inside);
        inside.runs.remove(&call);
        let (count, free) = (inside.runs.len(), room.available_permits());
        let fits = count < free && !(is_new && count >= 2 * self.max_asked);
        match room.try_acquire() {
            Ok(_room) if fits => {
                let (end, replaced) = oneshot::channel();
                inside.runs.insert(call, end);
                Ok(Stay {
                    lane: self,
                    call,
                    replaced,
                    _room,
                })
            }
            _ if is_new => Err(Verdict::Overloaded),
            _ => {
                let now = Instant::now();
                let next = inside.last_return.unwrap_or(now) + RETURN_GAP;
                let pause = (next - now).clamp(RETURN[0], RETURN[1]);
                inside.last_return = Some(now + pause);
                Err(Verdict::Later(millis(pause)))
            }
        }
    }

    pub(super) fn recall(&self, id: &str) -> History {
        locked(&self.inside)
            .histories
            .remove(id)
            .unwrap_or_default()
    }

    pub(super) fn remember(&self, id: &str, history: History) {
        let histories = &mut locked(&self.inside).histories;
        if histories.len() >= RUNS_MAX {
            histories.clear(); // most are of calls that have gone elsewhere
        }
        histories.insert(id.to_owned(), history);
    }

    /// Questions under way, and runs that wait.
    pub(super) fn load(&self) -> (usize, usize) {
        let asked = self.max_asked - self.places.available_permits();
        (asked, locked(&self.inside).runs.len().saturating_sub(asked))
    }
}

impl Drop for Stay<'_> {
    fn drop(&mut self) {
        self.replaced.close();
        let runs = &mut locked(&self.lane.inside).runs;
        if runs.get(&self.call).is_some_and(oneshot::Sender::is_closed) {
            runs.remove(&self.call);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(nonce: u64) -> CallId {
        CallId { position: 0, nonce }
    }

    #[test]
    fn dead_applications_leave_room_for_others() {
        let (room, lanes) = (Semaphore::new(RUNS_MAX), [256; 4].map(Lane::new));
        let stays = [(0, true), (1, false), (2, false), (3, true)].map(|(at, is_new)| {
            let all = (0..10_000).flat_map(|nonce| lanes[at].enter(call(nonce), is_new, &room));
            all.collect::<Vec<_>>()
        });
        assert_eq!(stays.map(|all| all.len()), [512, 1_280, 640, 320]);
        assert_eq!(
            (room.available_permits(), lanes[1].load()),
            (RUNS_MAX, (0, 0))
        );
    }

    #[test]
    fn a_call_has_one_run() {
        let (room, lane) = (Semaphore::new(RUNS_MAX), Lane::new(1));
        let [mut old, mut new] = [1, 1].map(|one| lane.enter(call(one), false, &room).unwrap());
        assert_eq!(
            old.replaced.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        );
        drop(old);
        assert_eq!(
            new.replaced.try_recv(),
            Err(oneshot::error::TryRecvError::Empty)
        );
    }
}

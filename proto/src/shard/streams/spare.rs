//! Connections to peers that allow only one (`connect = "one"`): when it is another member's turn
//! to have it, ours is closed as soon as nothing is open on it.

use super::Streams;
use crate::io::Output;
use crate::shard::ground::Ground;
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

/// From one look at such a connection to the next.
const LOOK: Duration = Duration::from_secs(1);

/// Those that stand, and when each is looked at.
#[derive(Debug, Default)]
pub(super) struct Singles(Vec<(Flow, Instant)>);

impl Singles {
    pub(super) fn opened(&mut self, ground: &Ground, flow: &Flow, now: Instant) {
        if ground.is_single(flow) {
            self.0.push((flow.clone(), now + LOOK));
        }
    }

    pub(super) fn ended(&mut self, flow: &Flow) {
        self.0.retain(|(one, _)| one.id() != flow.id());
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.iter().map(|(_, due)| *due).min()
    }
}

impl Streams {
    /// Closes those that are another member's to have.
    pub(in crate::shard) fn close_spare(&mut self, ground: &mut Ground, now: Instant) {
        for (flow, due) in self.singles.0.iter_mut().filter(|(_, due)| *due <= now) {
            *due = now + LOOK;
            let kept = ground.kept_line(flow, None);
            let mut open = self.exchanges.values().filter(|one| one.is_open());
            if kept.is_some_and(|kept| kept.ingress != flow.ingress)
                && !open.any(|one| one.flow.id() == flow.id())
            {
                let (flow, quietly) = (flow.clone(), false);
                ground.output(Output::Close { flow, quietly });
            }
        }
    }
}

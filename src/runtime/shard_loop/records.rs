//! A shard's records on their way to the store. While that is slow they stay where they are, and
//! only their keys are noted: nothing grows beyond the calls that there are.

use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use callring_proto::base::time::Instant;
use callring_proto::io::Output;
use callring_proto::wire::Record;
use tokio::sync::oneshot;

use super::{Loop, Machine};
use crate::runtime::scribe::{Page, change};

/// So long a change waits for others, which one flush then serves.
const GATHER: Duration = Duration::from_millis(50);
/// Calls that are looked at in one turn, and the pause before more.
const LOOKS: usize = 1_024;
const PAUSE: Duration = Duration::from_millis(2);

/// What a shard is told of its store.
#[derive(Debug)]
pub(crate) enum Records {
    /// This is the way to it. True: outputs wait for it.
    To(SyncSender<Page>, bool),
    /// It had these, and somebody waits until they are taken.
    Found(Vec<Record>, oneshot::Sender<()>),
    /// It has lost all.
    Again,
}

pub(super) struct Keeper {
    way: SyncSender<Page>,
    /// Outputs of this turn, where they wait for the store.
    pub(super) held: Option<Vec<Output>>,
    /// What there was no room for.
    unsent: Option<Page>,
    /// It was given something that nobody has waited for.
    is_behind: bool,
    next: Instant,
}

impl Records {
    pub(super) fn tell(
        self,
        machine: &mut impl Machine,
        keeper: &mut Option<Keeper>,
        now: Instant,
    ) {
        let Some(shard) = machine.shard() else { return };
        match self {
            Self::To(way, waits) => {
                shard.store_all();
                *keeper = Some(Keeper {
                    way,
                    held: waits.then(Vec::new),
                    unsent: None,
                    is_behind: false,
                    next: now,
                });
            }
            Self::Found(records, _taken) => {
                for record in records {
                    shard.restore(record, now);
                }
            }
            Self::Again => {
                shard.store_all();
                keeper.iter_mut().for_each(|keeper| keeper.unsent = None);
            }
        }
    }
}

impl<M: Machine> Loop<M> {
    /// When the store is to be given something.
    pub(super) fn store_due(&mut self) -> Option<Instant> {
        let keeper = self.keeper.as_ref()?;
        let any = keeper.unsent.is_some() || self.machine.shard()?.has_unstored();
        any.then_some(keeper.next)
    }

    /// Gives the store what is due, and lets out what has waited for it.
    pub(super) async fn store(&mut self) {
        let (Some(keeper), Some(shard)) = (&mut self.keeper, self.machine.shard()) else {
            return;
        };
        let now = self.clock.now();
        let waits = keeper.held.as_ref().is_some_and(|held| !held.is_empty());
        let mut page = |most| {
            let changes = shard.take_unstored(most, now).into_iter().map(change);
            Page(changes.collect(), None)
        };
        if waits {
            let mut all = keeper.unsent.take().map(|page| page.0).unwrap_or_default();
            all.extend(page(usize::MAX).0);
            if !all.is_empty() || keeper.is_behind {
                let (waiter, written) = oneshot::channel();
                // Either fails only where nothing more will be written.
                let _ = keeper.way.send(Page(all, Some(waiter)));
                let _ = written.await;
                keeper.is_behind = false;
            }
            for output in keeper.held.replace(Vec::new()).unwrap_or_default() {
                self.carry_out(output);
            }
            self.flush();
        } else if now >= keeper.next {
            let page = keeper.unsent.take().unwrap_or_else(|| page(LOOKS));
            keeper.is_behind |= !page.0.is_empty();
            if !page.0.is_empty()
                && let Err(TrySendError::Full(page)) = keeper.way.try_send(page)
            {
                keeper.unsent = Some(page);
            }
            let is_more = keeper.unsent.is_none() && shard.has_unstored();
            keeper.next = now + if is_more { PAUSE } else { GATHER };
        }
    }
}

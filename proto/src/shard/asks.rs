//! Who asks from outside and waits for an outcome: what has become of a signal, whether a call has
//! begun. Every ask is answered once, and in time.
//!
//! May touch its own list, what leaves, and what the cluster room still brings. Knows no call.

use std::collections::BTreeMap;

use super::ground::Ground;
use crate::io::{Answer, Output};
use callring_base::ids::CallId;
use callring_base::refused::{BeginError, SignalError};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{Message, SignalAnswer};

/// How long a signal may look for its call, and a call of ours for members to hold its record.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// What somebody waits for the outcome of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// A signal to this call.
    Signal(CallId),
    /// A call that begins.
    Begin,
    /// An order for this call.
    Order(CallId),
}

/// Those that wait, by their numbers, and until when.
#[derive(Debug, Default)]
pub(super) struct Asks(BTreeMap<u64, (Asked, Instant)>);

impl Asks {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(|(_, until)| *until).min()
    }

    pub(super) fn wait_for(&mut self, ask: u64, asked: Asked, now: Instant) {
        self.0.insert(ask, (asked, now + ASK_TIMEOUT));
    }

    /// Tells whoever still waits.
    pub(super) fn answer(&mut self, ground: &mut Ground, ask: u64, answer: Answer) {
        let Some((asked, _)) = self.0.remove(&ask) else {
            return;
        };
        if let Asked::Signal(key) | Asked::Order(key) = asked {
            // It need not be brought again: to an heir it would be another one.
            let asked_here = (ground.me(), ground.shard(), ask);
            ground.cluster.answered(key, |brought| match brought {
                Message::Signal {
                    asker, shard, ask, ..
                } => (*asker, *shard, *ask) == asked_here,
                Message::Sip { .. } => false,
            });
        }
        ground.output(Output::Answer { ask, answer });
    }

    /// What has become of a signal of ours.
    pub(super) fn on_signal_answer(&mut self, ground: &mut Ground, answer: SignalAnswer) {
        if let Some(&(Asked::Order(key), _)) = self.0.get(&answer.ask) {
            let begun = super::once::outcome(answer.refusal).map(|new| (key, new));
            return self.answer(ground, answer.ask, Answer::BegunOnce(begun));
        }
        let taken = answer
            .refusal
            .map_or(Ok(()), |text| Err(SignalError::said(text)));
        self.answer(ground, answer.ask, Answer::Signal(taken));
    }

    /// Nobody waits for ever.
    pub(super) fn answer_late(&mut self, ground: &mut Ground, now: Instant) {
        let late = self.0.iter().filter(|(_, (_, until))| *until <= now);
        let late: Vec<_> = late.map(|(ask, (asked, _))| (*ask, *asked)).collect();
        for (ask, asked) in late {
            let answer = match asked {
                Asked::Signal(_) => Answer::Signal(Err(SignalError::NoOwner)),
                Asked::Order(_) => Answer::BegunOnce(Err(BeginError::Unsure)),
                Asked::Begin => Answer::Begun(Err(BeginError::Unsure)),
            };
            self.answer(ground, ask, answer);
        }
    }
}

//! The effects that the shard has yet to poll.

use std::collections::VecDeque;

use super::topology::MemberShard;
use crate::effect::Effect;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::{Address, Frame};
use callring_base::ids::CallId;
use callring_base::time::Instant;

/// An effect that has not been polled.
#[derive(Debug)]
struct QueuedEffect<H> {
    effect: Effect<H>,
    /// For a delivery, when its message reached this member.
    received_at: Option<Instant>,
}

/// The pending effects of one shard, oldest first.
#[derive(Debug)]
pub(crate) struct EffectQueue<H> {
    /// The index of this shard, which is the source address of its frames.
    shard: u16,
    effects: VecDeque<QueuedEffect<H>>,
    /// If the effect that was polled last is a delivery, when its message reached this member.
    pub(crate) received_at: Option<Instant>,
}

impl<H> EffectQueue<H> {
    pub(super) fn new(shard: u16) -> Self {
        Self {
            shard,
            effects: VecDeque::new(),
            received_at: None,
        }
    }

    pub(crate) fn push(&mut self, effect: Effect<H>) {
        self.effects.push_back(QueuedEffect {
            effect,
            received_at: None,
        });
    }

    /// Delivers a message to a call that this member owns.
    pub(crate) fn deliver(&mut self, key: CallId, routed: RoutedMessage) {
        let RoutedMessage { message, since, .. } = routed;
        self.effects.push_back(QueuedEffect {
            effect: Effect::Deliver { key, message },
            received_at: Some(since),
        });
    }

    /// Takes back the deliveries to `call` that have not been polled. Messages that do not fit the
    /// returned queue are counted in `dropped`.
    ///
    /// The call's released outputs are dropped like held ones, because the shard would execute them
    /// with the former state under the next ballot.
    pub(crate) fn recall(&mut self, call: CallId, dropped: &mut u64) -> MessageQueue {
        let mut recalled = MessageQueue::default();
        for queued in std::mem::take(&mut self.effects) {
            match (queued.effect, queued.received_at) {
                (Effect::Deliver { key, message }, Some(since)) if key == call => {
                    if !recalled.push(RoutedMessage::local(message, since)) {
                        *dropped += 1;
                    }
                }
                (Effect::Release { key, output, .. }, _) if key == call => {
                    self.push(Effect::Drop { key, output });
                }
                (effect, received_at) => {
                    self.effects.push_back(QueuedEffect {
                        effect,
                        received_at,
                    });
                }
            }
        }
        recalled
    }

    pub(crate) fn poll(&mut self) -> Option<Effect<H>> {
        let queued = self.effects.pop_front()?;
        self.received_at = queued.received_at;
        Some(queued.effect)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }

    /// Returns the address of a frame from this shard.
    pub(crate) fn address(&self, to: MemberShard) -> Address {
        Address {
            from_shard: self.shard,
            to_shard: to.shard,
        }
    }

    /// Sends a frame, even if this member is isolated.
    pub(super) fn send(&mut self, to: MemberShard, frame: Frame) {
        self.push(Effect::Frame {
            to: to.member,
            address: self.address(to),
            frame,
        });
    }
}

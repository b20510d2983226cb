//! The effects that the shard has yet to poll.

use std::collections::VecDeque;

use super::topology::MemberShard;
use crate::effect::Effect;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::{Address, Frame};
use callring_base::ids::CallId;
use callring_base::time::Instant;

/// The pending effects of one shard, oldest first.
#[derive(Debug)]
pub(crate) struct EffectQueue<H> {
    shard: u16,
    /// The effects. A delivery has the time at which its message reached this member.
    effects: VecDeque<(Effect<H>, Option<Instant>)>,
    /// That time for the effect that was polled last.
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
        self.effects.push_back((effect, None));
    }

    /// Delivers a message to a call that this member owns.
    pub(crate) fn deliver(&mut self, key: CallId, routed: RoutedMessage) {
        let RoutedMessage { message, since, .. } = routed;
        let effect = Effect::Deliver { key, message };
        self.effects.push_back((effect, Some(since)));
    }

    /// Takes back the deliveries to a call that have not been polled. Those that do not fit the
    /// queue are counted in `dropped`. Its released outputs are dropped like held ones, because the
    /// shard would execute them with the former state under the next ballot.
    pub(crate) fn recall(&mut self, call: CallId, dropped: &mut u64) -> MessageQueue {
        let mut recalled = MessageQueue::default();
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                (Effect::Deliver { key, message }, Some(since)) if key == call => {
                    if !recalled.push(RoutedMessage::local(message, since)) {
                        *dropped += 1;
                    }
                }
                (Effect::Release { key, output, .. }, _) if key == call => {
                    self.push(Effect::Drop { key, output });
                }
                other => self.effects.push_back(other),
            }
        }
        recalled
    }

    pub(crate) fn poll(&mut self) -> Option<Effect<H>> {
        let (effect, received_at) = self.effects.pop_front()?;
        self.received_at = received_at;
        Some(effect)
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

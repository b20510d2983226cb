//! The effects that the shard has yet to poll.

use std::collections::VecDeque;

use super::topology::MemberShard;
use crate::effect::Effect;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::{Address, Frame};
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

/// When a message reached this member.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: Instant,
    /// The milliseconds for which it had waited at other members by then.
    waited_ms: u32,
}

/// An effect that has not been polled.
#[derive(Debug)]
struct QueuedEffect<HeldOutput> {
    effect: Effect<HeldOutput>,
    /// For a delivery, the arrival of its message.
    arrival: Option<Arrival>,
}

/// The pending effects of one shard, oldest first.
#[derive(Debug)]
pub(crate) struct EffectQueue<HeldOutput> {
    /// The index of this shard, which is the source address of its frames.
    shard: u16,
    effects: VecDeque<QueuedEffect<HeldOutput>>,
    /// If the effect that was polled last is a delivery, the arrival of its message.
    arrival: Option<Arrival>,
}

impl<HeldOutput> EffectQueue<HeldOutput> {
    pub(super) fn new(shard: u16) -> Self {
        Self {
            shard,
            effects: VecDeque::new(),
            arrival: None,
        }
    }

    pub(crate) fn push(&mut self, effect: Effect<HeldOutput>) {
        self.effects.push_back(QueuedEffect {
            effect,
            arrival: None,
        });
    }

    /// Delivers a message to a call that this member owns.
    pub(crate) fn deliver(&mut self, key: CallId, routed: RoutedMessage) {
        let arrival = Arrival {
            at: routed.since,
            waited_ms: routed.waited_ms,
        };
        let message = routed.message;
        self.effects.push_back(QueuedEffect {
            effect: Effect::Deliver { key, message },
            arrival: Some(arrival),
        });
    }

    /// Takes back the deliveries to `call` that have not been polled. Messages that do not fit the
    /// returned queue are counted in `dropped`.
    ///
    /// The call's outputs that are released but not polled are dropped too. The caller is replacing
    /// the call's state, and the shard would otherwise execute outputs of the former state.
    pub(crate) fn recall(&mut self, call: CallId, dropped: &mut u64) -> MessageQueue {
        let mut recalled = MessageQueue::default();
        for queued in std::mem::take(&mut self.effects) {
            match (queued.effect, queued.arrival) {
                (Effect::Deliver { key, message }, Some(arrival)) if key == call => {
                    let routed = RoutedMessage {
                        waited_ms: arrival.waited_ms,
                        ..RoutedMessage::local(message, arrival.at)
                    };
                    if !recalled.push(routed) {
                        *dropped += 1;
                    }
                }
                (Effect::Release { key, output, .. }, _) if key == call => {
                    self.push(Effect::Drop { key, output });
                }
                (effect, arrival) => {
                    self.effects.push_back(QueuedEffect { effect, arrival });
                }
            }
        }
        recalled
    }

    pub(crate) fn poll(&mut self) -> Option<Effect<HeldOutput>> {
        let queued = self.effects.pop_front()?;
        self.arrival = queued.arrival;
        Some(queued.effect)
    }

    /// See [`crate::Cluster::delivery_wait`].
    pub(crate) fn delivery_wait(&self, now: Instant) -> Duration {
        self.arrival.map_or(Duration::ZERO, |arrival| {
            now.since(arrival.at) + Duration::from_millis(arrival.waited_ms.into())
        })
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

    /// Sends a frame on the direct link. Unlike `ClusterContext::send_shard`, it does so even if
    /// this member is isolated (PROTOCOL.md rule 26).
    pub(super) fn send(&mut self, to: MemberShard, frame: Frame) {
        self.push(Effect::Frame {
            to: to.member,
            address: self.address(to),
            frame,
        });
    }
}

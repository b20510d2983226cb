//! A leg's only output: its ordered effects, and a flag that marks its snapshot as out of date.
//!
//! A message either leaves at once ([`Outbox::send`]) or waits at the [gate](crate::effect) until
//! the state that it depends on is replicated ([`Outbox::queue`]). The component that queues a
//! message also chooses its [`Class`], which determines how long it waits.

use bytes::Bytes;

use crate::effect::{Class, Effect, Event, Outgoing, OutgoingKind};
use crate::method::Method;
use crate::transaction::Action;
use callring_base::flow::Flow;

/// The effects that a leg has produced and that have not been drained yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    effects: Vec<Effect>,
    /// The leg's state has changed since [`Outbox::take_changed`] was last called.
    changed: bool,
}

impl Outbox {
    /// Sends at once, bypassing the gate. For retransmissions and messages that reveal no state.
    pub(super) fn send(&mut self, flow: Flow, bytes: Bytes) {
        self.effects.push(Effect::Send { flow, bytes });
    }

    /// Sends the messages among a state machine's actions. The caller handles failures.
    pub(super) fn send_actions(&mut self, flow: &Flow, actions: Vec<Action>) {
        for action in actions {
            if let Action::Send(bytes) = action {
                self.send(flow.clone(), bytes);
            }
        }
    }

    /// Submits an output to the gate (output commit). It returns through `Leg::emit` when released.
    pub(super) fn queue(&mut self, class: Class, kind: OutgoingKind) {
        self.effects.push(Effect::Ready(Outgoing { class, kind }));
    }

    /// Delivers an event to the application.
    pub(super) fn report(&mut self, event: Event) {
        self.effects.push(Effect::Event(Box::new(event)));
    }

    /// Reports that the application's request labelled `mark` will get no response.
    pub(super) fn report_timeout(&mut self, mark: u32, method: Method) {
        self.report(Event::Response {
            mark,
            method,
            message: None,
        });
    }

    /// Marks the leg's snapshot as out of date.
    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }

    pub(super) fn mark_changed_if(&mut self, differs: bool) {
        self.changed |= differs;
    }

    /// Discards all pending effects.
    pub(super) fn clear(&mut self) {
        self.effects.clear();
    }

    pub(super) fn is_drained(&self) -> bool {
        self.effects.is_empty() && !self.changed
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }
}

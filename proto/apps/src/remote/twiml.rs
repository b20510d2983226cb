//! What only the calls of a TwiML application have: a limit on which parties may transfer, and the
//! field `twiml` of a response, with the interpreter's callbacks, notes and warnings.

use callring_app::{Callee, Command, Source};

use super::commands::TwimlOutput;
use super::context::EventContext;
use super::legs::Legs;
use super::outbox::Outbox;
use crate::dialler::internal::is_internal_leg;

/// The bytes of the callbacks that may wait in a call's record.
const CALLBACK_BYTES_MAX: usize = 24 * 1024;

impl TwimlOutput {
    pub(super) fn apply(self, legs: &mut Legs<'_>, callbacks: &mut Outbox<String>) {
        for note in self.notes {
            legs.call.push_command(Command::Note(note));
        }
        for warning in self.warnings {
            legs.warn(&warning, "a TwiML application has a fault");
        }
        for callback in self.callbacks {
            match callbacks.bytes() < CALLBACK_BYTES_MAX {
                true => callbacks.push_encoded(callback),
                false => legs.warn("24 KiB of callbacks are waiting", "a callback is dropped"),
            }
        }
    }
}

impl EventContext<'_> {
    /// Returns whether a party may transfer the call. A TwiML application gets no request about the
    /// new leg, so only its agents and the parties in `refer_from` may.
    pub(super) fn may_refer(&mut self, at: usize) -> bool {
        let is_listed = |name: &str| self.refer_from.iter().any(|listed| listed == name);
        if !self.is_twiml || is_listed("*") {
            return true;
        }

        let party = &self.state.parties[at];
        if party
            .leg
            .is_some_and(|leg| is_internal_leg(&self.call, leg))
        {
            return false; // Only the other call knows which party that is.
        }
        let Some(leg) = party.leg.filter(|_| !party.cdr.incoming) else {
            return party.cdr.peer.as_deref().is_some_and(is_listed);
        };
        let call = self.call.at(leg);
        let source = call.source();

        if let Some(callee) = Callee::of(&party.cdr.to) {
            // A user with a peer of its own is a gateway or a PBX, which leads to outside parties.
            let peer_of = |user| self.router.peer_from(Source { user, ..source });
            let peer_of_any_user = peer_of(Some(""));
            let peer = peer_of(Some(callee.user));
            return peer == peer_of_any_user || peer.is_some_and(is_listed);
        }

        let peer = party.cdr.peer.as_deref().or(source.peer);
        match peer.or_else(|| self.router.peer_at(source.address)) {
            Some(peer) => is_listed(peer),
            // A route can lead to a trunk that is not a peer.
            None => !party.ext.is_dialled_by_number,
        }
    }
}

//! Applies the field `twiml` of a response, with which the node's TwiML interpreter queues its
//! callbacks and explains what it has done.

use callring_app::Command;

use super::commands::TwimlOutput;
use super::legs::Legs;
use super::outbox::Outbox;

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

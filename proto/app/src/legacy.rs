//! The names that methods of [`Call`] had in earlier releases.

use callring_base::error::SignalRejection;
use callring_base::ids::CallId;

use crate::call::{Call, CallContext, Command};
use crate::peer_table::PeerLimitExceeded;

impl<'a, S> Call<'a, S> {
    #[doc(hidden)]
    #[deprecated(note = "use `random`")]
    #[must_use]
    pub fn draw(&self, salt: u64) -> u64 {
        self.random(salt)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_looped_back`")]
    #[must_use]
    pub fn came_back(&self) -> bool {
        self.is_looped_back()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `count_for_peer`")]
    pub fn enter(&mut self, peer: &str) -> Result<(), PeerLimitExceeded> {
        self.count_for_peer(peer)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `context`")]
    #[must_use]
    pub fn scene(&self) -> CallContext<'a> {
        self.context()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `push_command`")]
    pub fn tell(&mut self, command: Command) {
        self.push_command(command);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `cancel_request`")]
    pub fn take_back(&mut self, mark: u32) {
        self.cancel_request(mark);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `call_of_dialog`")]
    #[must_use]
    pub fn of_dialog(&self, call_id: &str, tag: &str) -> Option<CallId> {
        self.call_of_dialog(call_id, tag)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `look_up_bindings`")]
    pub fn find_phones(&mut self, user: &str) {
        self.look_up_bindings(user);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reject_signal`")]
    pub fn refuse_signal(&mut self, reason: SignalRejection) {
        self.reject_signal(reason);
    }
}

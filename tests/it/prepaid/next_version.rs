//! The prepaid example with a higher `STATE_VERSION`, for the test of a mixed cluster.

#[path = "../../../examples/prepaid/app.rs"]
mod app;

use callring::apps::B2bua;
use callring::apps::b2bua::{BridgedCall, Hooks};
use callring::{Event, Message, Program};

use crate::app::{Prepaid, Session};

struct NextVersion(Prepaid);

impl Hooks for NextVersion {
    type State = Session;
    const STATE_VERSION: u16 = Prepaid::STATE_VERSION + 1;

    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn upgrade(_: u16, state: &[u8]) -> Option<Session> {
        postcard::from_bytes(state).ok()
    }

    fn on_invite(&self, call: &mut BridgedCall<'_, Session>, invite: &Message) {
        self.0.on_invite(call, invite);
    }

    fn on_event(&self, call: &mut BridgedCall<'_, Session>, event: Event) {
        self.0.on_event(call, event);
    }

    fn on_end(&self, call: &mut BridgedCall<'_, Session>) {
        self.0.on_end(call);
    }
}

fn main() -> std::process::ExitCode {
    Program::new("prepaid", "next").run(|prepaid| Ok(B2bua::with_hooks(NextVersion(prepaid))))
}

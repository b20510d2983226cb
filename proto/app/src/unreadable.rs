//! The stand-in for an application whose state this node cannot read (PROTOCOL.md rule 40).

use std::any::Any;

use bytes::Bytes;
use callring_base::app_version::AppVersion;
use callring_base::reason::{EndedBy, Outcome, Reason};
use callring_base::{error::BoxError, ids::CallId, peer::PeerRules, task::TaskId};
use callring_sip::effect::LegId;
use callring_sip::leg::{Dial, Reply};

use crate::call::{CallContext, Command};
use crate::erased::{AnyApp, AppStateError};
use crate::event::Event;

/// Takes the place of one call's application, and hangs up if it is made to run the call. It writes
/// the state back unchanged, so the call's record stays valid for a member that can read it.
#[derive(Debug)]
pub struct UnreadableApp {
    /// The application that wrote the state.
    pub written_by: AppVersion,
    /// The encoded state.
    pub state: Vec<u8>,
}

impl UnreadableApp {
    /// The outcome of a call that is ended because no member can read it.
    pub const OUTCOME: Outcome = Reason::UnreadableState.by(EndedBy::Callring);

    fn refusal(&self) -> BoxError {
        format!("application {} does not run on this node", self.written_by).into()
    }
}

impl AnyApp for UnreadableApp {
    fn name(&self) -> &str {
        &self.written_by.name
    }

    fn event_packages(&self) -> &'static [&'static str] {
        &[]
    }

    fn forwards_invites(&self) -> bool {
        false
    }

    fn lingers(&self) -> bool {
        false
    }

    fn check_originate(&self, _: &[u8]) -> Result<(), BoxError> {
        Err(self.refusal())
    }

    fn payload(&self, _: CallId, _: &(dyn Any + Send), _: TaskId) -> Bytes {
        Bytes::new()
    }

    fn version(&self, _: &(dyn Any + Send)) -> Option<String> {
        None
    }

    fn peers(&self) -> Vec<PeerRules> {
        Vec::new()
    }

    fn state_version(&self) -> u16 {
        self.written_by.version
    }

    fn fresh(&self) -> Box<dyn Any + Send> {
        Box::new(())
    }

    fn begin(&self, _: &[u8]) -> Result<(Dial, Box<dyn Any + Send>), BoxError> {
        Err(self.refusal())
    }

    fn decode(&self, _: u16, _: &[u8]) -> Result<Box<dyn Any + Send>, AppStateError> {
        Ok(self.fresh())
    }

    fn encode(&self, _: &(dyn Any + Send)) -> Vec<u8> {
        self.state.clone()
    }

    fn describe(&self, _: &(dyn Any + Send)) -> String {
        format!("(unreadable state of {})", self.written_by)
    }

    fn on_event(
        &self,
        context: CallContext<'_>,
        _: &mut (dyn Any + Send),
        commands: &mut Vec<(LegId, Command)>,
        event: Event,
    ) {
        let leg = context.leg;
        match event {
            Event::Adopted => {
                commands.push((leg, Command::Explain(None, Self::OUTCOME)));
                commands.push((leg, Command::HangUpAll));
            }
            Event::Request { id, .. } => {
                commands.push((leg, Command::Respond(id, Reply::new(500))));
            }
            _ => {}
        }
    }
}

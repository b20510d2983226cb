//! Lends the parts of a leg to the shard. A part's public methods involve no other part.
//!
//! Applications see a [`Leg`] too and have no use for its parts, so the documentation omits them.

use crate::leg::{
    ClientTransactions, DialState, FlowRecovery, Leg, Refresher, ServerTransactions, Subscriptions,
};

#[doc(hidden)]
impl Leg {
    /// The transactions of our requests.
    #[must_use]
    pub fn clients(&self) -> &ClientTransactions {
        &self.clients
    }

    /// As [`Leg::clients`].
    pub fn clients_mut(&mut self) -> &mut ClientTransactions {
        &mut self.clients
    }

    /// The transactions of the peer's requests.
    #[must_use]
    pub fn servers(&self) -> &ServerTransactions {
        &self.servers
    }

    /// The state of the initial INVITE, if the leg is outgoing.
    #[must_use]
    pub fn dial_state(&self) -> Option<&DialState> {
        self.dialing.as_ref()
    }

    /// As [`Leg::dial_state`].
    pub fn dial_state_mut(&mut self) -> Option<&mut DialState> {
        self.dialing.as_mut()
    }

    /// The state of the peer's connection, if it is lost.
    #[must_use]
    pub fn recovery(&self) -> &FlowRecovery {
        &self.recovery
    }

    /// As [`Leg::recovery`].
    pub fn recovery_mut(&mut self) -> &mut FlowRecovery {
        &mut self.recovery
    }

    /// The next refresh and the session timer, unless the leg has ended.
    #[must_use]
    pub fn refresher(&self) -> Option<&Refresher> {
        self.lifecycle.refresher()
    }

    /// The leg's subscriptions.
    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// As `Leg::subscriptions`.
    pub fn subscriptions_mut(&mut self) -> &mut Subscriptions {
        &mut self.subscriptions
    }
}

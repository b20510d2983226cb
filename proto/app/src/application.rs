//! The [`App`] trait, which every call-handling application implements.
//!
//! A call runs on one *member* of the cluster, its *owner*. The call's state is replicated to other
//! members as its *record*, so that one of them can take the call over. A *leg* is one SIP dialog
//! of the call. In the names of this API, an *order* is a request to originate a call.

use std::fmt::Debug;

use bytes::Bytes;
use callring_base::{error::BoxError, ids::CallId, peer::PeerRules, task::TaskId};
use callring_queues::{ListedAgents, Ticket, WaitingDial};
use callring_sip::leg::Dial;
use serde::{Serialize, de::DeserializeOwned};

use crate::{call::Call, event::Event, inactivity::MediaEndpoint, peer_table::PeerTable};

/// A call-handling application. A node has one instance of it; all mutable state belongs in the
/// calls' [`App::State`].
pub trait App: Send + Sync + 'static {
    /// The per-call state. It is serialised into the call's replicated record, so keep it small.
    /// The call ends if the state exceeds 64 KiB or the application panics.
    type State: Serialize + DeserializeOwned + Default + Debug + Send + 'static;

    /// The version of the state's serialised layout. Increase it whenever `State` changes, and
    /// convert the state of calls in progress in [`App::upgrade`]. A call with a higher version
    /// stays with the members that support that version.
    const STATE_VERSION: u16 = 1;

    /// Whether the application forwards INVITEs to another UA. If true, callring does not reject an
    /// INVITE for an unsupported body or required extension (RFC 3261 8.2.2.3, 8.2.3).
    const FORWARDS_INVITES: bool = false;

    /// Whether the application forwards event notifications to another UA. If true, it receives
    /// in-dialog NOTIFY and SUBSCRIBE requests of any event package, which otherwise get 489. It
    /// also receives the NOTIFYs for a REFER that arrive after the leg has ended.
    const FORWARDS_EVENTS: bool = false;

    /// Whether a call outlives its last leg for as long as it has a timer or a task. Tasks are
    /// durable without this; set it to receive their outcomes after the last leg has ended.
    ///
    /// Such a call is still replicated and taken over, receives call-level events and may dial
    /// again. An external hang-up ends its legs and delivers [`super::Signal::HANG_UP`] as
    /// [`Event::Signal`]; the application should then cancel its timers.
    const LINGERS: bool = false;

    /// Returns the name that identifies the application in records and on the command line.
    fn name(&self) -> &'static str;

    /// Returns the event packages that accept an out-of-dialog SUBSCRIBE (RFC 6665). Each
    /// subscription is a separate call that ends with the subscription. Its first event is the
    /// SUBSCRIBE, which the application must respond to.
    fn event_packages(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the peers: the trunks and other configured endpoints whose calls are counted
    /// cluster-wide, and whose addresses are monitored with OPTIONS. It is called once and must
    /// return the same on every member.
    fn peers(&self) -> Vec<PeerRules> {
        Vec::new()
    }

    /// Converts the postcard-encoded state of an earlier version. Returns `None` if that version
    /// cannot be converted.
    #[must_use]
    fn upgrade(version: u16, state: &[u8]) -> Option<Self::State> {
        let _ = (version, state);
        None
    }

    /// Originates a call for a request passed to `Node::originate`. Returns the initial INVITE and
    /// the call's state. The INVITE's outcome arrives as events on the first leg.
    ///
    /// # Errors
    /// The reason for rejecting the request. The requester receives it as
    /// [`super::OriginateError::Rejected`].
    fn begin(&self, order: &[u8]) -> Result<(Dial, Self::State), BoxError> {
        let _ = order;
        Err(format!("application {} cannot originate calls", self.name()).into())
    }

    /// Validates an idempotent originate request (`Node::originate_once`). If it is accepted, a new
    /// call without a leg receives it as [`Event::Originate`]. Only called for an application that
    /// [lingers](App::LINGERS).
    ///
    /// # Errors
    /// As for [`App::begin`].
    fn check_originate(&self, order: &[u8]) -> Result<(), BoxError> {
        let _ = order;
        let name = self.name();
        Err(format!("application {name} does not accept originate requests").into())
    }

    /// Builds the payload of a task created with [`super::Task::of_state`], each time the task
    /// starts to run. `state` may be newer than the replicas' state, so replace the task whenever
    /// the part of the state that determines the payload changes.
    fn payload(&self, key: CallId, state: &Self::State, id: TaskId) -> Bytes {
        let _ = (key, state, id);
        Bytes::new()
    }

    /// Returns the application-defined version to show for the call in call listings, if any. Only
    /// called for an application that [lingers](App::LINGERS).
    fn version(&self, state: &Self::State) -> Option<String> {
        let _ = state;
        None
    }

    /// Called on the surviving state when a call has had two owners, as during a network partition,
    /// and their records are merged. The other owner may have changed external services, such as a
    /// media relay, so discard what `state` assumes about them.
    #[doc(hidden)]
    fn on_reconciled(&self, state: &mut Self::State) {
        let _ = state;
    }

    /// Returns the leg whose media a media engine knows as `endpoint`. callring probes that leg if
    /// its media stops.
    #[doc(hidden)]
    fn leg_of_media(&self, state: &Self::State, endpoint: MediaEndpoint) -> Option<crate::LegId> {
        let _ = (state, endpoint);
        None
    }

    /// Returns the targets that the application would dial if the outgoing leg `leg` were lost. If
    /// the result is not `None`, callring probes the server at the leg's remote end, and ends the
    /// leg if the probe fails.
    fn redial_targets<'s>(
        &self,
        state: &'s Self::State,
        leg: crate::LegId,
    ) -> Option<&'s [String]> {
        let _ = (state, leg);
        None
    }

    /// Returns the call's tickets in queues. Only called for an application that
    /// [lingers](App::LINGERS).
    #[doc(hidden)]
    fn tickets(&self, state: &Self::State) -> Vec<Ticket> {
        let _ = state;
        Vec::new()
    }

    /// Returns the call's first dial, while that waits for a trunk.
    #[doc(hidden)]
    fn waiting_dial(&self, state: &Self::State) -> Option<WaitingDial> {
        let _ = state;
        None
    }

    /// Returns the queue that the application's configuration defines.
    #[doc(hidden)]
    fn configured_queue(&self) -> Option<&ListedAgents> {
        None
    }

    /// Returns the trunks of which the call of a valid originate request would wait for one. The
    /// list is empty if a target without limits would spare it the wait.
    #[doc(hidden)]
    fn awaited_trunks(&self, order: &[u8], peers: &PeerTable) -> Vec<String> {
        let _ = (order, peers);
        Vec::new()
    }

    /// Handles one event of a call. Commands issued through `call` are executed after it returns.
    fn on_event(&self, call: &mut Call<'_, Self::State>, event: Event);
}

//! Webhook applications, written in any language. Each event of a call is sent to an external
//! program, which responds with its new state and a list of commands. `docs/applications.md`
//! specifies the protocol.
//!
//! Commands and events only change the desired state. After each event, `EventContext::reconcile`
//! compares the desired state with the actual one and takes the next step. A member that takes the
//! call over therefore needs no history. HTTP, the media engine and the wall clock are reached only
//! through tasks.
//!
//! The submodules work on each `Party` and its streams. A party has a
//! [line](crate::media_commands::LineId) to the media engine, which the call changes in
//! [steps](crate::media_commands::MediaStep).

mod arguments;
pub(crate) mod callbacks;
pub(crate) mod caller_identity;
mod commands;
mod conference;
mod conference_command;
mod context;
mod conversation_command;
mod delivery;
mod detect_argument;
pub(crate) mod dialing;
mod digit_relay;
mod display_name;
mod early_media;
mod enqueue_command;
pub(crate) mod events;
mod execution;
mod fallback;
mod filler;
pub(crate) mod final_update;
mod hangup_guard;
mod inbox;
mod ivr;
mod legs;
mod machine_detection;
mod media_control;
pub(crate) mod negotiation;
pub(crate) mod open_streams;
pub(crate) mod outbox;
mod pacing;
pub(crate) mod party;
pub(crate) mod party_stream;
mod passwords;
mod peer_profile;
mod prompt_loads;
mod queue;
mod queue_order;
mod queue_taker;
pub(crate) mod queue_ticket;
mod recognition;
mod recording_pause;
mod redial;
mod referral;
mod referral_outcome;
mod referral_target;
mod replacement;
mod routed;
pub(crate) mod settings;
mod setup;
pub(crate) mod shared;
pub(crate) mod signal_ids;
pub(crate) mod speech_input;
pub(crate) mod spooled_recordings;
pub(crate) mod state;
mod stream_end;
mod stream_end_cause;
mod streams;
pub mod task_payloads;
mod tickets;
mod transcriptions;
mod twiml;
pub(crate) mod uploads;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use callring_app::inactivity::MediaEndpoint;
use callring_app::queues::{ListedAgents, Ticket, WaitingDial};
use callring_app::{App, BoxError, Call, Event, LegId, PeerRules, PeerTable, TaskId};
use callring_base::ids::CallId;
pub use commands::check_commands;
use context::EventContext;
pub use enqueue_command::{agent_of, check_queue_name};
pub use passwords::hide_passwords;
pub use settings::Settings;
use settings::TargetAuthor;
use state::OwnerChange;
pub use state::{CallSnapshot, State};
use task_payloads::{
    CALLBACK_TASK, EXIT_TASK, RECORDING_TASK, SIGNAL_TASK, STORAGE_TASK, TRANSCRIPTION_TASK,
};

use crate::common::ms;
use crate::routing::Router;

/// An application whose calls are controlled by an external program.
#[derive(Clone)]
pub struct Remote {
    settings: Settings,
    /// `settings` with the opposite `media`. See [`Self::settings_for`].
    opposite_settings: Settings,
    cuts_prompts: bool,
    connects_first: bool,
    is_twiml: bool,
    has_recogniser: bool,
    retries_errors: bool,
    refer_from: Vec<String>,
    configured_queue: Option<ListedAgents>,
    router: Arc<dyn Router>,
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl Remote {
    /// Creates the application. `router` only identifies peers and users: its routes are not used.
    #[must_use]
    pub fn new(settings: Settings, router: Arc<dyn Router>) -> Self {
        Self {
            opposite_settings: Settings {
                media: !settings.media,
                ..settings.clone()
            },
            settings,
            cuts_prompts: false,
            connects_first: false,
            is_twiml: false,
            has_recogniser: false,
            retries_errors: true,
            refer_from: Vec::new(),
            configured_queue: None,
            router,
        }
    }

    /// Sets the default of `cut_prompt` in `dial` commands.
    #[must_use]
    pub fn cut_prompts(self, cuts_prompts: bool) -> Self {
        Self {
            cuts_prompts,
            ..self
        }
    }

    /// Sets the default of `connect_first` in `stream` commands.
    #[must_use]
    pub fn connect_first(self, connects_first: bool) -> Self {
        Self {
            connects_first,
            ..self
        }
    }

    /// Sets whether the node's TwiML interpreter responds to the events.
    #[doc(hidden)]
    #[must_use]
    pub fn twiml(self, is_twiml: bool) -> Self {
        Self { is_twiml, ..self }
    }

    /// Sets whether the nodes can recognise speech.
    #[doc(hidden)]
    #[must_use]
    pub fn recogniser(self, has_recogniser: bool) -> Self {
        Self {
            has_recogniser,
            ..self
        }
    }

    /// Sets whether an event is sent again after an invalid response.
    #[doc(hidden)]
    #[must_use]
    pub fn retry_errors(self, retries_errors: bool) -> Self {
        Self {
            retries_errors,
            ..self
        }
    }

    /// Sets the peers whose parties may transfer a TwiML call. `*` stands for every party.
    #[doc(hidden)]
    #[must_use]
    pub fn refer_from(self, refer_from: Vec<String>) -> Self {
        Self { refer_from, ..self }
    }

    /// Sets the queue that the configuration defines, with its agents.
    #[doc(hidden)]
    #[must_use]
    pub fn listed_agents(self, configured_queue: Option<ListedAgents>) -> Self {
        Self {
            configured_queue,
            ..self
        }
    }

    /// Parses an originate request, and replaces its `route:` targets.
    fn routed_request(&self, order: &[u8]) -> Result<commands::OriginateRequest, String> {
        let mut request = commands::OriginateRequest::parse(order)?;
        let app = self.settings.name;
        routed::expand(&mut request.dial, app, None, &*self.router, 0)?;
        Ok(request)
    }

    /// Returns the settings of a call. It keeps the path of its audio if this node has gained its
    /// first media engine or lost its last one since, or differs in that from the previous owner.
    fn settings_for(&self, state: &State) -> &Settings {
        match state.uses_engine() {
            Some(uses_engine) if uses_engine != self.settings.media => &self.opposite_settings,
            _ => &self.settings,
        }
    }
}

impl App for Remote {
    type State = State;

    const LINGERS: bool = true;

    fn on_reconciled(&self, state: &mut State) {
        state.engine.skip_steps();
        state.restart_speech(OwnerChange::Heal);
        state.revise_tickets();
    }

    fn name(&self) -> &'static str {
        self.settings.name
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.router.peers()
    }

    fn version(&self, state: &State) -> Option<String> {
        state.app.version.clone()
    }

    fn leg_of_media(&self, state: &State, endpoint: MediaEndpoint) -> Option<LegId> {
        let MediaEndpoint::Line(line) = endpoint else {
            return None;
        };
        state.parties[state.parties.by_line(line)?].leg
    }

    fn redial_targets<'s>(&self, state: &'s State, leg: LegId) -> Option<&'s [String]> {
        let party = &state.parties[state.parties.by_leg(leg)?];
        Some(party.redial.as_ref()?.schedule.remaining_targets())
    }

    fn check_originate(&self, order: &[u8]) -> Result<(), BoxError> {
        let request = self.routed_request(order)?;
        for to in &request.dial.to.0 {
            self.settings
                .target(to, TargetAuthor::Application)
                .check(&*self.router)
                .map_err(|denial| format!("to: {to} {denial}"))?;
        }

        Ok(())
    }

    fn awaited_trunks(&self, order: &[u8], peers: &PeerTable) -> Vec<String> {
        match self.routed_request(order) {
            Ok(request) if request.wait > 0 && !request.dial.is_emergency => {
                let trunks = pacing::trunks(&request.dial.to.0, &*self.router, peers);
                Option::from_iter(trunks).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    fn tickets(&self, state: &State) -> Vec<Ticket> {
        state.tickets()
    }

    fn waiting_dial(&self, state: &State) -> Option<WaitingDial> {
        let mut parties = state.parties.iter();
        parties.find_map(|party| pacing::waiting_dial(party, &self.settings))
    }

    fn configured_queue(&self) -> Option<&ListedAgents> {
        self.configured_queue.as_ref()
    }

    fn payload(&self, key: CallId, state: &State, id: TaskId) -> Bytes {
        match id {
            SIGNAL_TASK => state.signals.first(),
            CALLBACK_TASK | STORAGE_TASK => state.callbacks.payload(id),
            TRANSCRIPTION_TASK => state.transcriptions.first(),
            EXIT_TASK => state.exits.first(),
            RECORDING_TASK => state.uploads.first(),
            _ => {
                let extra = self.is_twiml.then(|| twiml::event_fields(state));
                let call = delivery::EventCall {
                    key,
                    event_number: state.cdr.events,
                    parties: &state.parties,
                    state: &state.app,
                    extra: extra.as_deref().unwrap_or_default(),
                };
                state
                    .events
                    .payload(self.settings.name, &call)
                    .unwrap_or_default()
            }
        }
    }

    fn on_event(&self, call: &mut Call<'_, State>, event: Event) {
        // The state is moved into the context, so the context gets a call handle with `()` as its
        // state.
        let stateless = &mut ();
        let settings = self.settings_for(call.state);
        let mut context = EventContext {
            state: std::mem::take(call.state),
            now: ms(call.age()),
            settings,
            cuts_prompts: self.cuts_prompts,
            connects_first: self.connects_first,
            is_twiml: self.is_twiml,
            has_recogniser: self.has_recogniser,
            retries_errors: self.retries_errors,
            refer_from: &self.refer_from,
            router: &*self.router,
            call: call.with_state(stateless),
        };

        context.run(event);
        *call.state = context.state;
    }
}

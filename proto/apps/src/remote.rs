//! Applications in any language: each event of a call is a question to a program elsewhere, which
//! answers with its new state and what is to be done. `docs/applications.md` is what they go by.
//!
//! Commands and events only change what is wanted. After each event `Turn::settle` compares that
//! with what stands and takes the next step, so an heir needs no history. It knows no HTTP, no
//! engine and no time of day: those are tasks.
//!
//! | file | what |
//! |---|---|
//! | `settings` | what its calls go by |
//! | `errands` | what is done for a call outside the core |
//! | `commands`, `events` | the vocabulary: what an application says, and what it hears |
//! | `state`, `party` | what lies in the record; of one named leg |
//! | `inbox` | events that wait, in order and bounded |
//! | `outbox` | words to other calls and recordings, until they are taken |
//! | `asking` | one question at a time; silence, and the fallback |
//! | `obey` | an answer is checked, and done |
//! | `legs` | what phones say: calls come, requests, ends |
//! | `dialing` | legs of our own, target after target |
//! | `referred` | a phone's transfer button |
//! | `talk` | offers and answers |
//! | `engine` | the next step at the media engine |
//! | `prompts` | playing, collecting keys, recording |
//! | `life` | signals, orders, deadlines, the end |

mod asking;
mod commands;
mod dialing;
mod engine;
pub mod errands;
mod events;
mod inbox;
mod legs;
mod life;
mod obey;
mod outbox;
mod party;
mod prompts;
mod referred;
mod settings;
mod state;
mod talk;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_app::{App, BoxError, Call, Event, Method, PeerRules, TaskId};
use callring_base::ids::CallId;
pub use commands::check_commands;
pub use settings::Settings;
pub use state::State;

use super::b2bua::Router;

/// The tasks of a call, one of each at a time. Those from `WAKE` on wake phones.
const ASK: TaskId = 1;
const WORK: TaskId = 2;
const TELL: TaskId = 3;
const DELIVER: TaskId = 4;
const WAKE: TaskId = 5;

/// Milliseconds; as a moment, since the call began.
type Ms = u64;

fn ms(span: Duration) -> Ms {
    Ms::try_from(span.as_millis()).unwrap_or(Ms::MAX)
}

/// Whether `deadline` has come; it is cleared then.
fn is_due(deadline: &mut Option<Ms>, now: Ms) -> bool {
    deadline.take_if(|at| *at <= now).is_some()
}

/// The calls of one remote application.
#[derive(Clone)]
pub struct Remote {
    settings: Settings,
    router: Arc<dyn Router>,
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl Remote {
    /// `router` says who is which peer; it is not asked for routes.
    #[must_use]
    pub fn new(settings: Settings, router: Arc<dyn Router>) -> Self {
        Self { settings, router }
    }
}

/// One call during one event.
struct Turn<'a, 'c> {
    call: &'a mut Call<'c, State>,
    /// Taken out of `call` meanwhile, so that both can be borrowed.
    state: State,
    settings: &'a Settings,
    router: &'a dyn Router,
    now: Ms,
}

impl Turn<'_, '_> {
    fn hear(&mut self, event: Event) {
        match event {
            Event::Request {
                id,
                message,
                initial: true,
            } => self.on_incoming(id, &message),
            Event::Request { id, message, .. } => self.on_request(id, &message),
            Event::Ack { message } => self.on_ack(&message),
            Event::Redescribed { message } => self.on_redescribed(&message),
            Event::Progress { mark: 0, message } => self.on_progress(&message),
            Event::Response {
                mark: 0,
                method: Method::Invite,
                message,
            } => self.on_dialled(message.as_ref()),
            Event::Response { mark, message, .. } => self.on_response(mark, message.as_ref()),
            Event::Ended { cause, .. } => self.on_ended(cause),
            Event::Phones {
                user,
                phones,
                is_user,
            } => self.on_phones(&user, &phones, is_user),
            Event::Task { id, outcome } => match id {
                ASK => self.on_asked(outcome),
                WORK => self.on_worked(outcome),
                TELL => self.state.tellings.on_outcome(&outcome, self.now),
                DELIVER => self.state.deliveries.on_outcome(&outcome, self.now),
                _ => {}
            },
            Event::Timer(_) => self.on_time(),
            Event::Signal(body) => self.on_signal(&body),
            Event::Ordered(order) => self.on_order(&order),
            Event::Adopted => self.on_adopted(),
            _ => {}
        }
    }

    /// Takes the next steps towards what is wanted.
    fn settle(&mut self) {
        self.settle_closing();
        self.settle_dials();
        self.settle_talks();
        self.settle_requests();
        self.ask_next();
        self.settle_prompts();
        self.settle_engine();
        self.ask_next();
        self.settle_life();
    }
}

impl App for Remote {
    type State = State;

    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        self.settings.name
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.router.peers()
    }

    fn version(&self, state: &State) -> Option<String> {
        state.version.clone()
    }

    fn check_order(&self, order: &[u8]) -> Result<(), BoxError> {
        let order = commands::Order::read(order)?;
        match order
            .dial
            .to
            .0
            .iter()
            .find(|to| !self.settings.may_dial(to))
        {
            Some(to) => Err(format!("to: {to} matches no pattern of dial_to").into()),
            None => Ok(()),
        }
    }

    fn payload(&self, key: CallId, state: &State, id: TaskId) -> Bytes {
        match id {
            TELL => state.tellings.first(),
            DELIVER => state.deliveries.first(),
            _ => asking::question(&self.settings, key, state).unwrap_or_default(),
        }
    }

    fn on_event(&self, call: &mut Call<'_, State>, event: Event) {
        let mut turn = Turn {
            state: std::mem::take(call.state),
            now: ms(call.age()),
            settings: &self.settings,
            router: &*self.router,
            call,
        };
        turn.hear(event);
        turn.settle();
        *turn.call.state = turn.state;
    }
}

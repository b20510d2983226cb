//! Handles one event of a webhook application's call: dispatches it to the part that it concerns,
//! accepts or rejects the application's responses, and then reconciles every part.
//!
//! To *reconcile* is to compare what the state requests with what has been done, and to take the
//! next step. Events for the application wait in an inbox, and only one at a time is in flight.
//!
//! The core keeps a call without legs alive while it has a timer or a task. This module ensures
//! that the call has a timer or a task exactly as long as work is outstanding. Normally the call
//! sends its last event, `over`, when it has no party and no timer left. If it is still without a
//! leg after `legless_s`, it is *closed*, which ends its parties and timers. If its work is
//! unfinished one delivery timeout later, it is discarded.

use std::time::Duration;

use bytes::Bytes;
use callring_app::agent::read_order;
use callring_app::internal_dialog::joins_call;
use callring_app::{
    Call, Command as CoreCommand, EndCause, Event, Message, Method, Reply, RequestId, Signal,
    SignalRejection, Task, TaskId, TaskOutcome, TimerId,
};
use callring_base::sort::DynSort as _;
use callring_sip::leg::ALLOW;
use serde_json::Value;

use super::arguments::BODY_MAX;
use super::commands::{AppResponse, OriginateRequest, ResponseError, Verb};
use super::delivery::{InFlightEvent, InvalidResponseAction, start_delivery};
use super::dialing::Dialing;
use super::events::{AppEvent, StoredEvent};
use super::inbox::InboxEntry;
use super::legs::{APP_FAILED, Legs};
use super::media_control::MediaControl;
use super::open_streams::OpenStreams;
use super::party::{Party, PartyId, PartyOutline};
use super::settings::Settings;
use super::setup::LegSetup;
use super::state::{OwnerChange, State};
use super::task_payloads::{
    CALLBACK_TASK, CONNECT_TASK, DeliveryOutcome, EVENT_TASK, EXIT_TASK, LOAD_TASK, MEDIA_TASK,
    RECORDING_TASK, REFRESH_EVENT, REFRESH_TASK, RemoteSignal, SEND_SIGNAL, SIGNAL_TASK,
    STORAGE_TASK, TRANSCRIPTION_TASK, push_task,
};
use super::uploads::Uploads;
use super::{
    conference, pacing, prompt_loads, queue, queue_order, queue_taker, redial, replacement,
    streams, transcriptions,
};
use crate::common::{Ms, clear_if_due, ms, unavailable};
use crate::media::commands::{
    DELIVER_RECORDING, MediaEvent, RECORDER_LINE, RecordingDelivery, StreamSignal,
};
use crate::media::conference::{LEAVE_ROOM, ParticipantSignal};
use crate::media::profile::drops_encryption;
use crate::routing::Router;
use crate::routing::dialler::forking::{UserBindings, log_push_failure};
use crate::routing::dialog_lookup::LookupSignal;

/// Fires at the earliest deadline in the state.
const DEADLINE_TIMER: TimerId = 1;
/// Long enough to read and upload an hour of audio.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(2);
/// An upload also gets the time that it needs at this multiple of real time.
const UPLOAD_SPEED_MIN: u64 = 20;
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(15);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The size limit of a signal's ID, in bytes.
const SIGNAL_ID_MAX: usize = 128;
/// The size limit for the reason why a response is invalid.
const REASON_MAX: usize = 400;

/// Returns the time limit for one attempt at the upload with this payload.
fn upload_timeout(payload: &[u8]) -> Duration {
    let delivery = RecordingDelivery::decode_with_source(payload);
    let length_ms = delivery.map_or(0, |(_, source)| source.length_ms);
    UPLOAD_TIMEOUT + Duration::from_millis(length_ms / UPLOAD_SPEED_MIN)
}

/// Everything needed to handle one event of one call.
pub(super) struct EventContext<'a> {
    pub(super) call: Call<'a, ()>,
    /// Moved out of the call for the duration of the event, so that its parts can be lent out.
    pub(super) state: State,
    pub(super) settings: &'a Settings,
    /// The default of `cut_prompt` in `dial` commands.
    pub(super) cuts_prompts: bool,
    /// The default of `connect_first` in `stream` commands.
    pub(super) connects_first: bool,
    /// Whether the node's TwiML interpreter responds to the events.
    pub(super) is_twiml: bool,
    /// Whether the nodes can recognise speech.
    pub(super) has_recogniser: bool,
    /// Whether an event is sent again after an invalid response.
    pub(super) retries_errors: bool,
    /// The peers whose parties may transfer a call like users. `*` stands for every party.
    pub(super) refer_from: &'a [String],
    pub(super) router: &'a dyn Router,
    /// The age of the call.
    pub(super) now: Ms,
}

/// The event that is being sent, and the state of the legs that it reports.
struct DeliveryView {
    event_number: u32,
    legs: Vec<PartyOutline>,
}

impl EventContext<'_> {
    /// Lends out the state in disjoint parts.
    fn split_state(&mut self) -> (LegSetup<'_>, Uploads<'_>, &mut OpenStreams) {
        let state = &mut self.state;
        let legs = Legs {
            call: self.call.at(self.call.leg()),
            parties: &mut state.parties,
            events: &mut state.events,
            recordings: &mut state.recordings,
            exits: &mut state.exits,
            final_updates: &mut state.final_updates,
            cdr: &mut state.cdr,
            numbers: &mut state.numbers,
            settings: self.settings,
            is_twiml: self.is_twiml,
            router: self.router,
            now: self.now,
        };
        let setup = LegSetup {
            legs,
            origin: &mut state.origin,
            engine: &mut state.engine,
        };

        let uploads = Uploads {
            outbox: &mut state.uploads,
            transcriptions: &mut state.transcriptions,
            open: &mut state.open_recordings,
            spooled: &mut state.spooled_recordings,
        };

        (setup, uploads, &mut state.streams)
    }

    pub(super) fn setup(&mut self) -> LegSetup<'_> {
        let (setup, ..) = self.split_state();
        setup
    }

    pub(super) fn legs(&mut self) -> Legs<'_> {
        self.setup().legs
    }

    fn media(&mut self) -> MediaControl<'_> {
        let (LegSetup { legs, engine, .. }, uploads, streams) = self.split_state();
        MediaControl {
            legs,
            engine,
            uploads,
            streams,
        }
    }

    fn warn_if_unencrypted(&mut self, event: &Event) {
        let leg = self.call.context().legs.leg(self.call.leg());
        if self.settings.media && leg.is_some_and(|leg| drops_encryption(leg.dialog(), event)) {
            let message = "an endpoint turned off media encryption on its leg";
            self.legs()
                .warn("its SDP has no key and no fingerprint", message);
        }
    }

    /// Returns what the application is being sent, if an event is being delivered.
    fn delivery_view(&self) -> Option<DeliveryView> {
        self.state.events.is_delivering().then(|| DeliveryView {
            event_number: self.state.cdr.events,
            legs: self.state.parties.outline(),
        })
    }

    /// Handles the event, and takes the steps that follow from it.
    pub(super) fn run(&mut self, event: Event) {
        let before = self.delivery_view();
        self.state.last_event_at = self.now;
        self.handle_event(event);
        self.reconcile();

        // The delivery task repeats a body that lists the legs as they were when the task started.
        // If the legs have changed since, end that run of the task before its next attempt. The
        // next run builds a new body.
        if let Some(before) = before
            && let Some(after) = self.delivery_view()
            && after.event_number == before.event_number
            && after.legs != before.legs
        {
            let task = Task::new(REFRESH_EVENT, self.settings.name);
            self.call.run_task(REFRESH_TASK, task);
        }
    }

    fn handle_event(&mut self, event: Event) {
        if super::peer_profile::refuse_plain_rtp(&mut self.legs(), &event) {
            return;
        }
        self.warn_if_unencrypted(&event);

        let party = self.state.parties.by_leg(self.call.leg());
        match event {
            Event::Request {
                id,
                message,
                initial,
            } => match party {
                _ if initial && joins_call(&message, &self.call.dialog().flow) => {
                    if !queue_taker::on_invite(&mut self.setup(), id, &message) {
                        replacement::on_invite(&mut self.setup(), id, &message);
                    }
                }
                _ if initial => self.setup().on_incoming(id, &message),
                Some(party_id) => self.on_request(party_id, id, &message),
                None => self.call.respond(id, Reply::new(200)), // From a fork that still rings.
            },
            Event::Ack { message } => {
                if let Some(party_id) = party {
                    self.legs().on_ack(party_id, &message);
                }
            }
            // The UA has changed its SDP in an exchange that the core has completed itself.
            Event::SdpChanged { message } => {
                if let Some(party_id) = party {
                    self.legs().on_sdp_answer(party_id, message.sdp());
                }
            }
            // A mark is a number that is attached to a request and returned with its responses.
            // Mark 0 stands for the initial INVITE of an outgoing leg.
            Event::Progress { mark: 0, message } => self.setup().on_progress(&message),
            Event::Response {
                mark,
                method,
                message,
            } => match party {
                _ if mark == 0 && method == Method::Invite => {
                    self.setup().on_final_response(message.as_ref());
                }
                Some(party_id) => self.legs().on_response(party_id, mark, message.as_ref()),
                None => {}
            },
            Event::Ended { cause, message } => match party {
                Some(party_id) => {
                    let is_redialled =
                        cause == EndCause::Lost && redial::try_start(&mut self.legs(), party_id);
                    if !is_redialled {
                        self.legs().on_ended(party_id, cause, message.as_ref());
                    }
                }
                None => self.setup().on_fork_ended(cause),
            },
            // The result of a lookup of a registered user's bindings.
            Event::Bindings {
                user,
                phones,
                is_user,
            } => {
                let lookup = UserBindings {
                    user: &user,
                    user_exists: is_user,
                    bindings: &phones,
                };
                self.setup().on_bindings(lookup);
            }
            Event::Task { id, outcome } => self.on_task(id, outcome),
            Event::Shared { outcome, .. } => {
                if let Some(event) = self.state.shared.finish(outcome) {
                    self.state.events.inbox.push(InboxEntry::Event(event));
                }
            }
            Event::Timer(_) => self.on_timer(),
            Event::Signal(body) => self.on_signal(&body),
            Event::Originate(order) => self.on_ordered(&order),
            Event::Adopted => self.on_adopted(),
            _ => {}
        }
    }

    /// Starts a call that was originated through the API. `order` is the JSON of that request.
    fn on_ordered(&mut self, order: &[u8]) {
        // The request was validated before the call was created.
        let Ok(request) = OriginateRequest::parse(order) else {
            return;
        };
        self.state.app.apply(request.update);

        // Give the TwiML interpreter an event at once, so that it reports the call before any
        // target responds.
        if self.is_twiml {
            self.state.note_password();
            let start = InboxEntry::Timer("start".to_owned());
            self.state.events.inbox.push(start);
        }
        let party_id = self.dial(request.dial);
        pacing::start(&mut self.legs(), party_id, request.wait);
    }

    fn on_task(&mut self, id: TaskId, outcome: TaskOutcome) {
        match id {
            EVENT_TASK => self.on_delivery_result(outcome),
            MEDIA_TASK => {
                if let Some(offer) = self.media().on_step_ended(outcome) {
                    self.setup().invite(offer.line, offer.sdp.into());
                }
            }
            SIGNAL_TASK => self.state.signals.on_outcome(&outcome, self.now),
            RECORDING_TASK => self.state.uploads.on_outcome(&outcome, self.now),
            CALLBACK_TASK | STORAGE_TASK => self.state.callbacks.on_outcome(id, &outcome, self.now),
            TRANSCRIPTION_TASK => transcriptions::on_outcome(&mut self.state, &outcome, self.now),
            LOAD_TASK => {
                let loads = std::mem::take(&mut self.state.loads);
                prompt_loads::on_outcome(&mut self.legs(), &loads, outcome);
            }
            CONNECT_TASK => streams::on_connected(&mut self.legs(), outcome),
            EXIT_TASK => {
                let (mut setup, uploads, _) = self.split_state();
                conference::on_exit(&mut setup.legs, uploads.outbox, &outcome);
            }
            REFRESH_TASK => {}
            _ => self.on_push_result(id, outcome),
        }
    }

    /// Handles the end of a push notification's task. The task's ID identifies the party and the
    /// push request.
    fn on_push_result(&mut self, id: TaskId, outcome: TaskOutcome) {
        let Err(reason) = outcome else {
            return;
        };

        log_push_failure(self.call.id(), &reason);

        for party in self.state.parties.iter_mut() {
            if let Some(dialing) = &mut party.dialing
                && let Some(number) = id.checked_sub(push_task(party.number))
            {
                dialing.on_push_failed(number);
            }
        }
    }

    /// Handles a takeover of the call by this member. The application gets no event for a takeover,
    /// and the core restarts the tasks.
    fn on_adopted(&mut self) {
        self.legs().on_adopted();
        for party_id in self.state.parties.ids() {
            if self.state.parties[party_id].leg.is_some() {
                self.legs().name_media(party_id);
            }
        }
        self.repeat_lookups();
        if let Some(in_flight) = &mut self.state.events.in_flight {
            in_flight.on_adopted();
        }

        self.state.parties.on_legs_sent();
        self.state.streams.invalidate();
        self.state.restart_speech(OwnerChange::Takeover);
        self.state.revise_tickets();
        self.state.engine.needs_attend = !self.state.engine.is_idle();
    }

    /// Takes the next steps towards the desired state.
    fn reconcile(&mut self) {
        // End whatever the application starts in a closed call, before any SIP message is sent.
        if self.state.lifecycle.is_closed {
            self.state.timers.clear();
            for party_id in self.state.parties.ids() {
                self.legs().hang_up(party_id);
            }
        }

        self.setup().reconcile();
        queue::reconcile(&mut self.legs());
        self.legs().reconcile_sdp();
        self.legs().reconcile_requests();
        // Deliver before the media is reconciled, because a digit that is taken from the inbox can
        // stop a prompt. Deliver again afterwards, for the events that the media has queued.
        self.deliver_next();
        self.reconcile_idle_parties();
        self.media().reconcile_prompts();
        self.media().reconcile();

        let loads = std::mem::take(&mut self.state.loads);
        self.state.loads = prompt_loads::reconcile(&mut self.legs(), &loads);

        self.deliver_next();
        self.reconcile_lifecycle();
    }

    fn on_request(&mut self, party_id: PartyId, id: RequestId, request: &Message) {
        let reply = match request.method() {
            Method::Update if request.sdp().is_empty() => Reply::new(200),
            Method::Invite | Method::Update | Method::Prack => {
                return self.legs().on_offer(party_id, id);
            }
            Method::Options => Reply::new(200),
            Method::Info | Method::Message => self.legs().on_info_or_message(party_id, request),
            Method::Notify => self.legs().on_notify(party_id, request),
            Method::Refer => return self.on_refer(party_id, id, request),
            _ => Reply::new(405).header("Allow", ALLOW),
        };
        self.call.respond(id, reply);
    }

    /// Dispatches a signal by the format of its body.
    fn on_signal(&mut self, body: &[u8]) {
        if body == Signal::HANG_UP {
            self.state.lifecycle.is_closed = true;
        } else if let Some(order) = read_order(body) {
            queue_order::on_order(&mut self.setup(), order);
        } else if let Ok(event) = serde_json::from_slice::<MediaEvent>(body) {
            self.on_media_event(&event);
        } else if let Ok(signal) = serde_json::from_slice::<StreamSignal>(body) {
            let is_accepted = match signal.media_stream {
                (RECORDER_LINE, _) => self.state.spooled_recordings.invalidate(),
                _ => self.state.streams.on_signal(signal),
            };
            if !is_accepted {
                self.call.reject_signal(SignalRejection::Forbidden);
            }
        } else if let Ok(signal) = serde_json::from_slice::<LookupSignal>(body) {
            self.on_lookup_signal(signal);
        } else if let Ok(signal) = serde_json::from_slice::<ParticipantSignal>(body) {
            if !conference::on_signal(&mut self.legs(), &signal) {
                self.call.reject_signal(SignalRejection::Forbidden);
            }
        } else if let Ok(signal) = serde_json::from_slice::<RemoteSignal>(body) {
            if signal.app != self.settings.name || signal.signal_id.len() > SIGNAL_ID_MAX {
                return self.call.reject_signal(SignalRejection::Forbidden);
            }
            self.queue_signal(Some(&signal.signal_id), &signal.body);
        } else {
            // An operator's signal, from `callring signal`.
            let body = serde_json::from_slice(body)
                .unwrap_or_else(|_| String::from_utf8_lossy(body).into());
            self.queue_signal(None, &body);
        }
    }

    /// Queues a `signal` event, or rejects the signal. A signal with an ID is queued only once,
    /// however often it arrives.
    fn queue_signal(&mut self, signal_id: Option<&str>, body: &Value) {
        let entry = InboxEntry::Event(AppEvent::Signal { signal_id, body }.to_stored());
        let is_repeated = signal_id.is_some_and(|id| self.state.events.inbox.has_seen(id));
        if !is_repeated && let Some(rejection) = self.reject_update(body) {
            return self.call.reject_signal(rejection);
        }

        let inbox = &mut self.state.events.inbox;
        let queued_before = inbox.len();
        let is_accepted = if body.to_string().len() > BODY_MAX {
            false
        } else if self.state.lifecycle.is_over {
            // No event may follow `over`, but a repeated signal has already been accepted.
            is_repeated
        } else if let Some(id) = signal_id {
            inbox.try_push_once(id, entry, self.now)
        } else {
            inbox.try_push(entry)
        };

        if !is_accepted {
            self.call.reject_signal(SignalRejection::Full);
        } else if inbox.len() > queued_before {
            self.interrupt_request(body);
        }
    }

    fn on_media_event(&mut self, event: &MediaEvent) {
        match *event {
            MediaEvent::Lost {} => self.state.engine.needs_move = !self.state.engine.is_idle(),
            MediaEvent::Key(line, digit, mark) => {
                if let Some(party_id) = self.state.parties.by_line(line)
                    && self.state.events.inbox.record_digit(mark)
                {
                    self.on_digit(party_id, digit);
                }
            }
        }
    }

    /// Handles a DTMF digit that the media engine has detected. A bot receives digits in the RTP. A
    /// conference room does not, so the digit is also queued on the party's stream to its room.
    fn on_digit(&mut self, party_id: PartyId, digit: char) {
        let party = &mut self.state.parties[party_id];
        if party.room().is_some()
            && !party.hides_digits()
            && let Some(room_stream) = &mut party.main_stream
        {
            room_stream.push_digit(digit);
        }

        self.legs().on_rtp_digit(party_id, digit);
        if !self.legs().ivr().on_digit(party_id, digit, None) {
            self.state.cdr.digits_dropped += 1;
        }
    }

    fn queue_due_timers(&mut self) {
        let mut due: Vec<(String, Ms)> = self
            .state
            .timers
            .extract_if(.., |_, deadline| *deadline <= self.now)
            .collect();
        due.dyn_sort_by_key(|(_, deadline)| *deadline);

        for (name, _) in due {
            self.state.events.inbox.push(InboxEntry::Timer(name));
        }
    }

    /// Processes expired deadlines. Deadlines are tested here rather than after every event,
    /// because the core delays timers while this member has no majority, and the deadlines must be
    /// delayed too.
    fn on_timer(&mut self) {
        self.queue_due_timers();

        let state = &mut self.state;
        let now = self.now;
        // Once a delay is cleared, `reconcile` starts the work that has waited for it.
        clear_if_due(&mut state.engine.not_before, now);
        clear_if_due(&mut state.signals.not_before, now);
        clear_if_due(&mut state.uploads.not_before, now);
        clear_if_due(&mut state.exits.not_before, now);
        state.callbacks.on_timer(now);
        clear_if_due(&mut state.transcriptions.not_before, now);

        let mut legs = self.legs();
        for party_id in legs.parties.ids() {
            clear_if_due(&mut legs.parties[party_id].sdp.not_before, now);
            legs.with_dialing(party_id, Dialing::on_timer);
            legs.ivr().on_timer(party_id);
            queue::on_timer(&mut legs, party_id);
            legs.warn_of_waiting_callee(party_id);
            legs.complete_requests(party_id, None, |request| request.until <= now);
        }

        self.on_referral_timer();
        self.on_delivery_timer();

        // A call without legs is closed at its first deadline, and discarded at its second.
        let lifecycle = &mut self.state.lifecycle;
        if clear_if_due(&mut lifecycle.until, now) {
            if lifecycle.is_closed {
                self.give_up();
            } else {
                // Allow one more attempt, to deliver `over`.
                lifecycle.is_closed = true;
                lifecycle.until = Some(now + ms(self.settings.timeout));
            }
        }
    }

    /// Discards an ended call whose work is unfinished. It remains only to save the recordings that
    /// it could not upload, which nobody could read in a spool.
    fn give_up(&mut self) {
        let decode = |payload: &Bytes| RecordingDelivery::decode_with_source(payload).ok();
        let uploads = Vec::from_iter(self.state.uploads.iter().filter_map(decode));
        if uploads.iter().any(|(_, source)| source.is_abandoned) {
            let recordings = uploads.len();
            tracing::warn!(key = ?self.call.id(), recordings, "cannot save undelivered recordings");
            return self.discard();
        }

        self.log_cdr();
        self.discard();
        let state = &mut self.state;
        for (delivery, mut source) in uploads {
            source.is_abandoned = true;
            let payload = delivery.encode(&source);
            *state.lifecycle.until.get_or_insert(self.now) += ms(upload_timeout(&payload));
            state.lifecycle.is_closed = true;
            state.uploads.push_encoded(payload);
        }
    }

    /// Logs the CDR of an ended call whose events cannot be delivered.
    fn log_cdr(&self) {
        let state = &self.state;
        tracing::warn!(
            key = ?self.call.id(),
            app = self.settings.name,
            events = state.events.inbox.len() + state.events.in_flight.iter().len(),
            recordings = state.uploads.len(),
            callbacks = state.callbacks.len(),
            cdr = %state.final_cdr().to_json(),
            "the application did not accept all events and recordings of an ended call within \
             legless_s; logging its CDR here"
        );
    }

    /// Discards the state and cancels all tasks, so that the call ends.
    fn discard(&mut self) {
        self.state = State::default();
        for task in EVENT_TASK..=STORAGE_TASK {
            self.call.cancel_task(task);
        }
    }

    /// Starts the tasks that are due, ends a call that has nothing left, and sets the call's timer.
    fn reconcile_lifecycle(&mut self) {
        self.state.events.inbox.older_ids.expire(self.now);
        self.start_tasks_with_events();
        self.finish_if_idle();
        self.start_outgoing_tasks();
        self.update_legless_deadline();

        let transcription = transcriptions::deadline(&self.state, self.now);
        match self.state.deadline().into_iter().chain(transcription).min() {
            Some(deadline) => {
                let after = Duration::from_millis(deadline.saturating_sub(self.now));
                self.call.set_timer(DEADLINE_TIMER, after);
            }
            None => self.call.cancel_timer(DEADLINE_TIMER),
        }
    }

    /// Starts the tasks whose results become events, and which therefore precede `over`.
    fn start_tasks_with_events(&mut self) {
        let state = &mut self.state;

        // At most one `shared` event waits in the inbox, because its value may be large.
        if !state.shared.is_empty() && state.events.inbox.events("shared").next().is_none() {
            state.shared.start(&mut self.call, self.settings.name);
        }
        if state.final_updates.is_empty() && state.exits.try_start() {
            let task = Task::of_state(LEAVE_ROOM).timeout(EXIT_TIMEOUT);
            self.call.run_task(EXIT_TASK, task);
        }
        transcriptions::start_next(state, &mut self.call, self.now);
    }

    /// Delivers `over` once the call has no party, no timer and no source of further events.
    fn finish_if_idle(&mut self) {
        let state = &self.state;
        let has_tasks = !state.engine.is_idle()
            || !state.shared.is_empty()
            || state.exits.len() > 0
            || transcriptions::precedes_over(state);
        let is_busy = state.events.in_flight.is_some() || has_tasks;
        let is_empty = state.parties.is_empty() && state.timers.is_empty();
        if is_busy || !is_empty || state.lifecycle.is_over {
            return;
        }

        // A call that was rejected on arrival has had no event, so the application gets no `over`.
        if state.cdr.events > 0 {
            let cdr = &state.final_cdr().to_json();
            self.deliver(AppEvent::Over { cdr }.to_stored());
        }
        self.state.lifecycle.is_over = true;
    }

    /// Starts the next signal, upload and callback. These may continue after `over`.
    fn start_outgoing_tasks(&mut self) {
        let state = &mut self.state;

        if state.signals.try_start() {
            let task = Task::of_state(SEND_SIGNAL).timeout(SIGNAL_TIMEOUT);
            self.call.run_task(SIGNAL_TASK, task);
        }
        if state.uploads.try_start() {
            let timeout = upload_timeout(&state.uploads.first());
            let task = Task::of_state(DELIVER_RECORDING).timeout(timeout);
            self.call.run_task(RECORDING_TASK, task);
        }
        self.start_callbacks();

        // An outage can keep these tasks for as long as `legless_s`.
        let state = &self.state;
        if state.lifecycle.is_over && (state.uploads.len() > 0 || state.callbacks.is_failing()) {
            self.call.push_command(CoreCommand::ReleaseCdr);
        }
    }

    /// Limits how long a call without legs continues, unless it has nothing left to send.
    fn update_legless_deadline(&mut self) {
        let state = &mut self.state;
        let queued = state.signals.len()
            + state.uploads.len()
            + state.callbacks.len()
            + state.transcriptions.len();
        let is_finished =
            state.lifecycle.is_over && state.events.in_flight.is_none() && queued == 0;
        // A leg that is only being dialled does not count. Otherwise an application that keeps
        // calling back an endpoint which never answers would keep the call alive for ever.
        let has_leg = state.parties.iter().any(|party| party.leg.is_some());

        if has_leg || is_finished || state.waits_for_trunk() {
            state.lifecycle.until = None;
        } else {
            state
                .lifecycle
                .until
                .get_or_insert(self.now + ms(self.settings.legless));
        }
    }

    /// Puts the next event of the inbox in flight, unless one is in flight already.
    fn deliver_next(&mut self) {
        while self.state.events.in_flight.is_none()
            && let Some(entry) = self.state.events.inbox.pop()
        {
            if let Some(event) = self.legs().ivr().take_event(entry) {
                self.deliver(event);
            }
        }
    }

    /// Puts `event` in flight, and starts the task that sends it to the application.
    fn deliver(&mut self, mut event: StoredEvent) {
        // `incoming` is put in flight while the INVITE is being handled, so the call's current
        // dialog is still the caller's.
        if event.kind() == "incoming" {
            event.add_source(self.call.dialog().flow.remote);
        }

        let State { events, cdr, .. } = &mut self.state;
        events.put_in_flight(event, &self.call, cdr, self.settings);
        start_delivery(&mut self.call, &mut self.state.parties, self.settings);
    }

    fn on_delivery_result(&mut self, outcome: TaskOutcome) {
        self.call.cancel_task(REFRESH_TASK);
        // Once the call is over, the event in flight is `over` itself.
        let is_last = self.state.lifecycle.is_over;
        let state = &mut self.state;
        let is_unanswered = state.parties.iter().all(Party::is_unanswered_caller);
        let events = &mut state.events;

        match events.on_result(outcome, is_unanswered, &mut state.cdr, self.now) {
            Some(DeliveryOutcome::Answered(_)) if is_last => events.in_flight = None,
            Some(DeliveryOutcome::Answered(text)) => self.on_app_response(&text),
            // `Bug` is a permanent rejection by the application, here of `over`. That event carries
            // the CDR, so it is retried unless `retry_errors` is off.
            Some(DeliveryOutcome::Bug(reason)) if is_last && self.retries_errors => {
                self.retry_or_skip_event(&reason);
            }
            Some(DeliveryOutcome::Bug(reason)) => self.skip_and_fall_back(&reason),
            Some(DeliveryOutcome::Overloaded) => {
                self.call.explain_end(APP_FAILED);
                self.legs().reject(unavailable());
                self.discard();
            }
            Some(DeliveryOutcome::Later(_)) | None => {}
        }
    }

    /// Validates the application's response to the event in flight, and executes its commands.
    fn on_app_response(&mut self, text: &str) {
        let mut response = match AppResponse::parse(text, self.is_twiml) {
            Ok(response) => response,
            Err(ResponseError::Invalid(reason)) => return self.on_invalid_response(&reason),
            Err(ResponseError::NotAnObject) => {
                let reason = "the response is not a JSON object";
                self.report_invalid(reason);
                return self.skip_and_fall_back(reason);
            }
        };

        let Some(in_flight) = &self.state.events.in_flight else {
            return;
        };

        if in_flight.is_after_fallback {
            // The fallback has changed the legs, so only commands that do not concern them still
            // apply.
            response.commands.retain(|command| {
                matches!(
                    command.verb,
                    Verb::Timer(_) | Verb::Tell { .. } | Verb::Shared(_)
                )
            });
        }

        let party = in_flight.event.party;
        if let Err(reason) = self.state.check_commands(&mut response.commands) {
            return self.on_invalid_response(&reason);
        }

        self.state.events.in_fallback = false;
        self.state.app.apply(response.update);
        if self.is_twiml {
            self.apply_twiml(response.twiml, &mut response.commands);
        }

        self.before_response(&response.commands);
        self.execute_response(response.commands, party);
        // The TwiML interpreter sets a timer of 0 s to get an event with which it can continue.
        // Such timers are queued at once, because the core would delay the call's timer while this
        // member has no majority.
        if self.is_twiml {
            self.queue_due_timers();
        }

        self.state.events.in_flight = None;
    }

    /// Reports an invalid response to the node, which adds the URL and the start of the body.
    fn report_invalid(&mut self, reason: &str) {
        let reason = self.state.events.mask(reason);
        self.call.push_command(CoreCommand::InvalidResponse(reason));
    }

    /// Reports an invalid response. Then retries the event, or skips it if retries are turned off.
    fn on_invalid_response(&mut self, reason: &str) {
        let reason = &reason[..reason.floor_char_boundary(REASON_MAX)];
        self.report_invalid(reason);
        if self.retries_errors {
            self.retry_or_skip_event(reason);
        } else {
            self.skip_and_fall_back(reason);
        }
    }

    /// Discards an invalid response and schedules a retry of the event. After too many invalid
    /// responses, an event other than `over` is skipped instead.
    fn retry_or_skip_event(&mut self, reason: &str) {
        let Some(in_flight) = &mut self.state.events.in_flight else {
            return;
        };

        let reason = &reason[..reason.floor_char_boundary(REASON_MAX)];
        let may_skip = !self.state.lifecycle.is_over;
        match in_flight.on_invalid(reason, may_skip, self.now) {
            InvalidResponseAction::Skip => self.skip_and_fall_back(reason),
            InvalidResponseAction::LogAndRetry => {
                let message = "the application's response is invalid; sending the event again";
                self.legs().warn_in_log_only(reason, message);
            }
            InvalidResponseAction::Retry => {}
        }
    }

    /// Skips the event in flight, and runs the fallback.
    fn skip_and_fall_back(&mut self, reason: &str) {
        let message = "an event was skipped";
        self.legs().warn(reason, message);
        self.on_event_skipped();
        self.state.events.in_flight = None;
    }

    /// Acts on the expired deadlines of the event in flight.
    fn on_delivery_timer(&mut self) {
        let Some(in_flight) = &mut self.state.events.in_flight else {
            return;
        };

        let has_parties = self.state.parties.iter().any(Party::is_live);
        let mut expired = in_flight.on_timer(has_parties, self.settings, self.now);

        if expired.slow {
            self.legs().ring();
        }

        if expired.fallback && self.on_event_timed_out() {
            let message = "the call switches to its fallback";
            self.legs().warn("no response within patience_s", message);
            let in_flight = self.state.events.in_flight.as_mut();
            expired.resend |= in_flight.is_some_and(InFlightEvent::on_fallback);
        }

        if expired.resend {
            start_delivery(&mut self.call, &mut self.state.parties, self.settings);
        }
    }
}

//! Runs applications that were written for Twilio's voice API (docs/twiml.md).
//!
//! callring's own interface for remote applications (docs/applications.md) sends each *event* of a
//! call, such as `answered`, as JSON together with the application's `state`. The response has the
//! next state and a list of *commands*, such as `play` or `dial`.
//!
//! An [`Interpreter`] computes that response from TwiML documents. It reads its place in the
//! documents from the event's state. It does no IO and has no clock: its caller sends at most one
//! [`Request`] per event, so the call's replicated record has the result of each request before the
//! next is sent.
//!
//! A *room* is callring's conference, and a *call key* is its 128-bit identifier for a call. A
//! *shared record* is a named value that all calls of the application can read and write.

mod announcement;
mod background;
mod coaching;
mod conference;
mod conference_callbacks;
mod conference_end;
mod conversation;
mod cookies;
mod destination;
mod detection;
mod dial;
mod dial_queue;
mod document;
mod enqueue;
mod form;
mod gather;
mod interpreter;
mod numbers;
mod outbound;
mod prompts;
mod recording;
mod requests;
mod resource;
mod session;
mod sid;
mod stream;
mod transcription;
mod update;
mod vocabulary;
mod webhook;

pub use announcement::{Announcement, Prompt};
pub use document::DOCUMENT_MAX;
pub use enqueue::{QUEUE_SIZE_DEFAULT, check_queue_name};
pub use form::{Form, Invalid};
pub use interpreter::{Interpreter, Settings};
pub use numbers::{NumberingPlan, PhoneNumber, plain_number};
pub use outbound::{new_call, new_participant};
pub use recording::new_recording;
pub use resource::{CallState, QueuedLeg, complete_resource};
pub use sid::{
    EARLY_LEGS_MAX, RecordingName, Track, call_sid, conference_sid, is_shortened, is_sid,
    late_leg_number, leg_name, leg_number, queue_sid, recorded_leg_numbers, recording_prefix,
    recording_sid, room_name, transcription_sid,
};
pub use update::{RecordingUpdate, Update, check_update};
pub use webhook::{API_VERSION, Effect, Params, Queued, Reply, Request, Target, date, parse_date};

//! Runs applications that were written for Twilio's voice API (docs/twiml.md).
//!
//! An [`Interpreter`] handles one event of a webhook application's call. It takes the position in
//! the documents from that event's state, and returns the next state with ordinary commands. It
//! does no IO and has no clock: its driver makes at most one [`Request`] per event, so the record
//! has the result of each request before the next is sent.

mod conference;
mod cookies;
mod dial;
mod document;
mod input;
mod interpreter;
mod prompts;
mod rest;
mod session;
mod sid;
mod stream;
mod vocabulary;
mod webhook;

pub use document::DOCUMENT_MAX;
pub use interpreter::{Interpreter, Settings};
pub use rest::{
    Form, call_resources, check_update, new_call, participant_form, participant_resource,
};
pub use sid::{
    LEGS_MAX, RecordingName, call_sid, conference_sid, leg_name, leg_number, recording_prefix,
    recording_sid,
};
pub use webhook::{API_VERSION, Effect, Params, Queued, Reply, Request, Target, date};

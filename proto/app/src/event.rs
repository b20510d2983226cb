//! The events that an application receives.

use bytes::Bytes;
use callring_base::task::{TaskError, TaskId, TaskOutcome};
use callring_sip::effect::{EndCause, RequestId};
use callring_sip::registrar::Binding;
use callring_sip::{Message, Method};

use crate::call::TimerId;
use crate::shared_record::{FUNCTION, SharedRecord, decode_outcome};
#[cfg(doc)]
use crate::{App, Apps, Call};

/// An event of a call, delivered to [`App::on_event`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A request from the remote UA. Respond to it with [`Call::respond`].
    Request {
        /// Identifies the request when responding.
        id: RequestId,
        /// The request as received.
        message: Message,
        /// Whether the request creates the call: an INVITE, or a SUBSCRIBE to one of
        /// [`App::event_packages`].
        initial: bool,
    },
    /// The ACK for our 2xx arrived.
    Ack {
        /// The ACK as received.
        message: Message,
    },
    /// A provisional response, other than 100, to an INVITE that we sent. Reliable provisional
    /// responses are delivered once and in order, and callring sends their PRACK (RFC 3262 4).
    Progress {
        /// The mark passed to [`Call::request_marked`], or 0.
        mark: u32,
        /// The response.
        message: Message,
    },
    /// The final response to a request that we sent. callring itself responds to a 401 or 407 for
    /// which [`Apps::logins`] has credentials; if those are rejected, the application receives
    /// a 500.
    Response {
        /// The mark passed to [`Call::request_marked`], or 0.
        mark: u32,
        /// The request's method.
        method: Method,
        /// The response, or `None` if the transaction timed out.
        message: Option<Message>,
    },
    /// The remote UA cancelled this re-INVITE. callring has already responded with 487.
    Cancelled(RequestId),
    /// The remote UA changed its SDP in the response to a target refresh that callring sent, or
    /// answered in a PRACK the offer in our reliable provisional response.
    SdpChanged {
        /// The message that carries the new SDP.
        message: Message,
    },
    /// A user's bindings, as requested with [`Call::look_up_bindings`].
    ///
    /// The event repeats whenever one of the user's UAs registers while the request is in force. It
    /// also arrives unrequested while callring recovers the lost connection of one of the call's
    /// UAs; that needs no action.
    Bindings {
        /// The address-of-record, as it was requested.
        user: String,
        /// The bindings, most preferred first.
        phones: Vec<Binding>,
        /// Whether the user has credentials here. Only such a user can register.
        is_user: bool,
    },
    /// A timer set with [`Call::set_timer`] expired. Each timer fires once, on the call's owner at
    /// that time.
    Timer(TimerId),
    /// A message from outside the call, such as one from [`Call::signal`]. It may have been sent
    /// through any node.
    Signal(Bytes),
    /// The originate request that created this call, which has no leg yet. See
    /// [`App::check_originate`].
    Originate(Bytes),
    /// The outcome of a task started with [`Call::run_task`]. It is delivered once, on the call's
    /// owner at that time, unless the call has ended.
    Task {
        /// The id passed to `run_task`.
        id: TaskId,
        /// The function's result, or why there is none.
        outcome: TaskOutcome,
    },
    /// The outcome of an operation on [`Call::shared`], or the loss of a lock.
    Shared {
        /// The id passed to the operation.
        id: TaskId,
        /// The record after the operation. After [`TaskError::TimedOut`], a write may or may not
        /// have been applied.
        outcome: Result<SharedRecord, TaskError>,
    },
    /// This node has taken the call over. Its timers keep running. Pending in-dialog requests are
    /// rejected unless the application responds to them or calls [`Call::keep`].
    Adopted,
    /// The leg has ended; this is its last event. The call ends with its last leg, unless its
    /// application [lingers](App::LINGERS).
    Ended {
        /// Why the leg ended.
        cause: EndCause,
        /// The remote UA's BYE or CANCEL, if that ended the leg.
        message: Option<Message>,
    },
}

impl Event {
    /// Builds the event that delivers the outcome of a task that ran `function`. An operation on a
    /// shared record is also a task, and its outcome becomes [`Event::Shared`].
    #[doc(hidden)]
    pub fn of_task(id: TaskId, function: &str, outcome: TaskOutcome) -> Self {
        if function != FUNCTION {
            return Self::Task { id, outcome };
        }

        let outcome = decode_outcome(outcome);
        Self::Shared { id, outcome }
    }
}

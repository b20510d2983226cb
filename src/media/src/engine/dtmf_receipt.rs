//! Keeps a member without the majority from acting on a DTMF digit that the majority handles.
//!
//! The engine reports each digit to all members, also to those that a partition has cut off. If
//! such a member passed the digit to the call as a signal, it could take over a call that still
//! runs on the majority's side. The two sides cannot ask each other, but both reach the engine.
//!
//! A member with the majority therefore leaves a *receipt* at the engine: it sends a `ping` whose
//! cookie (transaction ID) names the digit. The engine caches responses by cookie, so it replays
//! the `pong` to any later command with that cookie. A member without the majority waits for
//! [`RECEIPT_TIME`], sends another command with the cookie, and signals the call itself only if it
//! gets no `pong`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{DigitMark, MediaEvent};
use callring_proto::app::{Signal, SignalError};
use callring_proto::base::ids::CallId;
use callring_runtime::node::Node;
use callring_runtime::util::spawn;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::Engine;

/// A member without the majority rejects a signal within this time.
const REJECTION_TIME: Duration = Duration::from_millis(100);
/// The time after a digit's arrival within which the majority is expected to leave its receipt. It
/// also limits the wait for the engine's response.
const RECEIPT_TIME: Duration = Duration::from_millis(500);

/// The receipt for one digit.
pub(crate) struct Receipt {
    engine: Arc<Engine>,
    call: CallId,
    pub(crate) mark: DigitMark,
    /// Whether this member has left the receipt. A `pong` then proves nothing about other members.
    is_left_by_this_member: bool,
}

impl Receipt {
    pub(crate) const fn new(engine: Arc<Engine>, call: CallId, mark: DigitMark) -> Self {
        Self {
            engine,
            call,
            mark,
            is_left_by_this_member: false,
        }
    }

    /// Sends a command with the digit's cookie, and returns whether the response is a `pong`.
    fn gets_pong(&self, command: Value) -> impl Future<Output = bool> + use<> {
        let engine = self.engine.clone();
        let cookie = format!("{}-dtmf-{:x}", self.call, self.mark);
        async move {
            let response = timeout(RECEIPT_TIME, engine.ng.request(&cookie, &command)).await;
            response.is_ok_and(|response| response["result"] == "pong")
        }
    }

    /// Leaves the receipt at the engine, unless this member has already done so.
    fn leave_at_engine(&mut self) {
        if !self.is_left_by_this_member {
            self.is_left_by_this_member = true;
            spawn(self.gets_pong(json!({"command": "ping"})));
        }
    }

    /// Makes one attempt to signal a digit of this `age` to its call. It also succeeds if the
    /// majority handles the digit.
    pub(crate) async fn signal(
        &mut self,
        node: &Node,
        digit: &MediaEvent,
        age: Duration,
    ) -> Result<(), SignalError> {
        let body = digit.signal_body();
        // The node sends a signal with this prefix only if it reaches a majority.
        let mut signal = pin!(node.signal(self.call, [Signal::WITH_MAJORITY, &body].concat()));

        match timeout(REJECTION_TIME, &mut signal).await {
            // This member lacks the majority, and the majority has had time to leave a receipt.
            Ok(Err(SignalError::NoOwner)) if age >= RECEIPT_TIME => {}
            Ok(Err(error @ (SignalError::NoOwner | SignalError::NoCall))) => return Err(error),
            Ok(result) => {
                self.leave_at_engine();
                return result;
            }
            // The signal was not rejected in time, so this member has the majority. The signal may
            // be waiting for a takeover, which must not delay the receipt.
            Err(_) => {
                self.leave_at_engine();
                return signal.await;
            }
        }

        // The engine responds to this command with `pong` only if it replays a receipt.
        if !self.is_left_by_this_member
            && self.gets_pong(json!({"command": "list", "limit": 1})).await
        {
            return Ok(());
        }
        node.signal(self.call, body).await
    }
}

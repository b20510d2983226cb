//! Keeps a member without the majority from acting on a DTMF digit that the majority handles.
//!
//! The engine reports each digit to all members, so a digit does not show that its call needs this
//! member. During a partition, the engine is also the only thing that both sides reach.
//!
//! A member with the majority therefore leaves a *receipt* at the engine: it sends a `ping` whose
//! cookie names the digit. The engine caches responses by cookie, so it replays the `pong` to any
//! later command with that cookie. A member without the majority waits for [`RECEIPT_TIME`], sends
//! another command with the cookie, and signals the call itself only if it gets no `pong`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{DigitMark, MediaEvent};
use callring_proto::app::{Signal, SignalError};
use callring_proto::base::ids::CallId;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::Engine;
use crate::node::Node;
use crate::util::spawn;

/// A member without the majority rejects a signal within this time.
const REJECTION_TIME: Duration = Duration::from_millis(100);
/// The majority has left its receipt for a digit of this age.
const RECEIPT_TIME: Duration = Duration::from_millis(500);

/// The receipt for one digit.
pub(super) struct Receipt {
    engine: Arc<Engine>,
    call: CallId,
    pub(super) mark: DigitMark,
    /// Whether this member has left the receipt. A `pong` then proves nothing about other members.
    is_own: bool,
}

impl Receipt {
    pub(super) const fn new(engine: Arc<Engine>, call: CallId, mark: DigitMark) -> Self {
        Self {
            engine,
            call,
            mark,
            is_own: false,
        }
    }

    /// Sends a command with the digit's cookie, and returns whether the response is a `pong`.
    fn exchange(&self, command: Value) -> impl Future<Output = bool> + use<> {
        let engine = self.engine.clone();
        let cookie = format!("{}-dtmf-{:x}", self.call, self.mark);
        async move {
            let response = timeout(RECEIPT_TIME, engine.ng.request(&cookie, &command)).await;
            response.is_ok_and(|response| response["result"] == "pong")
        }
    }

    /// Leaves the receipt at the engine, unless this member has already done so.
    fn leave(&mut self) {
        if !self.is_own {
            self.is_own = true;
            spawn(self.exchange(json!({"command": "ping"})));
        }
    }

    /// Makes one attempt to signal a digit of this `age` to its call. It also succeeds if the
    /// majority handles the digit.
    pub(super) async fn signal(
        &mut self,
        node: &Node,
        digit: &MediaEvent,
        age: Duration,
    ) -> Result<(), SignalError> {
        let body = digit.signal_body();
        let mut signal = pin!(node.signal(self.call, [Signal::WITH_MAJORITY, &body].concat()));

        match timeout(REJECTION_TIME, &mut signal).await {
            // This member lacks the majority, and the majority has had time to leave a receipt.
            Ok(Err(SignalError::NoOwner)) if age >= RECEIPT_TIME => {}
            Ok(Err(error @ (SignalError::NoOwner | SignalError::NoCall))) => return Err(error),
            Ok(result) => {
                self.leave();
                return result;
            }
            // The receipt must not wait for a takeover.
            Err(_) => {
                self.leave();
                return signal.await;
            }
        }

        // The engine responds to this command with `pong` only if it replays a receipt.
        if !self.is_own && self.exchange(json!({"command": "list", "limit": 1})).await {
            return Ok(());
        }
        node.signal(self.call, body).await
    }
}

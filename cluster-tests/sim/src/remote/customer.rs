//! One customer of the remote application. It calls or has a call originated, sends DTMF while its
//! call is signalled, hangs up and is called back. At the end its actions are compared with the
//! application's state.

use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::shard::originate_once;
use callring_proto::sip::locator::Sealer;
use callring_proto::sip::{Message, Method};
use callring_test_ua::{AckRule, Agent, Call, CallNo, CallState, End};
use serde_json::json;

use super::application::ReceivedEvent;

/// The name of the remote application.
pub(crate) const APP: &str = "menu";
/// Per-call limits: DTMF digits, signals and attempts at control requests.
const DIGITS_MAX: u32 = 9;
const SIGNALS: u32 = 2;
const ATTEMPTS_MAX: u32 = 60;

#[derive(Debug)]
pub(super) struct Customer {
    pub(super) address: SocketAddr,
    pub(super) agent: Agent,
    pub(super) is_originated: bool,
    /// The earliest time at which the customer hangs up.
    hangs_up_at: Instant,
    pub(super) key: Option<CallId>,
    /// How often the originate request was reported to have created a new call.
    creations: u32,
    /// The number of accepted signals.
    pub(super) signals: u32,
    attempts: u32,
}

/// Whether the application sent its INFO in this dialog. Other dialogs were lost with their owner
/// while ringing.
fn is_greeted(call: &Call) -> bool {
    call.incoming_with(&Method::Info).next().is_some()
}

/// Replaces the agent's fixed DTMF digit with the last digit of the request's CSeq.
pub(super) fn with_digit(request: &Message) -> Bytes {
    let key = format!("Signal={}", request.cseq_number() % 10);
    String::from_utf8_lossy(request.bytes())
        .replace("Signal=5", &key)
        .into()
}

impl Customer {
    pub(super) fn new(index: usize, address: SocketAddr, hangs_up_at: Instant) -> Self {
        let mut agent = Agent::new(address, &format!("call-{index}"));
        agent.accept_calls();
        Self {
            address,
            agent,
            is_originated: index.is_multiple_of(3),
            hangs_up_at,
            key: None,
            creations: 0,
            signals: 0,
            attempts: 0,
        }
    }

    /// Returns the dialog in which the customer sends DTMF.
    fn first(&self) -> Option<(CallNo, &Call)> {
        let mut calls = (0..).map(CallNo).zip(self.agent.calls());
        calls.find(|(_, call)| call.user != "back" && (!self.is_originated || is_greeted(call)))
    }

    /// Whether the customer's BYE got a 200.
    pub(super) fn has_left(&self) -> bool {
        self.first()
            .is_some_and(|(_, call)| call.state == CallState::Ended(End::Local))
    }

    /// Takes the next step through `node`. Returns the control request to send, if any.
    pub(super) fn step(
        &mut self,
        sealer: &Sealer,
        node: SocketAddr,
        now: Instant,
    ) -> Option<ControlRequest> {
        let clock: Duration = now.since(Instant::START);
        let may_retry = self.attempts < ATTEMPTS_MAX;
        if self.is_originated && self.key.is_none() {
            self.attempts += 1;
            return may_retry.then(|| self.originate_request(sealer));
        }

        if !self.is_originated && self.agent.calls().is_empty() {
            self.agent
                .invite(clock, node, "sip:menu@example.com", AckRule::Source);
        }

        let (no, call) = self
            .first()
            .filter(|(_, call)| call.state == CallState::Answered)?;
        let key = sealer
            .open_tag(call.call_id.as_bytes(), call.remote_tag.as_ref()?)?
            .call;
        let signals = may_retry && self.signals < SIGNALS;
        let method = match now >= self.hangs_up_at && !signals {
            true => Some(Method::Bye),
            false => (call.cseq < DIGITS_MAX).then_some(Method::Info),
        };

        let is_idle = self
            .agent
            .exchanges()
            .iter()
            .all(|request| request.outcome.is_some());
        if is_idle && let Some(method) = method {
            self.agent.request(clock, no, method, node);
        }

        self.key = Some(key);
        self.attempts += u32::from(signals);
        let signal = json!({"app": APP, "signal_id": self.signals.to_string(), "body": {}});
        let body = signal.to_string().into();
        signals.then_some(ControlRequest::Signal { key, body })
    }

    pub(super) fn originate_request(&self, sealer: &Sealer) -> ControlRequest {
        let ua = format!("sip:first@{}", self.address);
        let request = json!({"to": [ua], "as": "caller", "state": {"phone": ua}});
        originate_once(sealer, APP, &ua, request.to_string().into())
    }

    /// Handles the response to a control request that was sent when `signals` signals had been
    /// accepted.
    pub(super) fn on_control_response(&mut self, signals: u32, response: &ControlResponse) {
        match response {
            ControlResponse::OriginatedOnce(Ok((key, new))) => {
                self.key = Some(*key);
                self.creations += u32::from(*new);
            }
            ControlResponse::Signal(Ok(())) => self.signals = self.signals.max(signals + 1),
            _ => {}
        }
    }

    /// Returns a dialog that got the application's INFO and is still established.
    pub(super) fn open_dialog(&self) -> Option<&Call> {
        self.agent
            .calls()
            .iter()
            .find(|call| is_greeted(call) && call.state == CallState::Answered)
    }

    /// Describes where the application's last event differs from the customer's own history.
    pub(super) fn compare(&self, last: &ReceivedEvent) -> Vec<String> {
        let requests = self.agent.exchanges().iter();
        let digits = requests
            .filter(|request| request.method == Method::Info && request.status() == Some(200));
        let greeted = self.agent.calls().iter().filter(|call| is_greeted(call));
        let words = |words: &[&str]| Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
        let called = &["first", "back"][usize::from(!self.is_originated)..];
        let digits = digits.map(|request| request.cseq.to_string()).collect();
        let signals = (0..SIGNALS).map(|id| id.to_string()).collect();
        let calls = greeted.map(|call| call.user.clone()).collect();
        let pairs = [
            ("keys", last.details("digits"), digits),
            ("signals", last.details("signal"), signals),
            ("ends", last.details("left"), words(&["caller", "back"])),
            ("timers", last.details("timer"), words(&["back"])),
            ("calls", calls, words(called)),
        ];
        let mismatches = pairs.into_iter().filter(|(_, found, due)| found != due);
        let mismatches =
            mismatches.map(|(label, found, due)| format!("{label} are {found:?}, not {due:?}"));
        mismatches
            .chain((self.creations > 1).then(|| "its order was new twice".to_owned()))
            .collect()
    }
}

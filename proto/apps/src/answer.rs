//! The `answer` application: a UAS that rings, answers with SDP, counts in-dialog requests and can
//! hang up after a set time. It sends no media.
//!
//! The call's duration can also come from a webhook, which a durable task queries when the call is
//! answered, or from the signal `{"hangup_after_s": 30}`, which counts from its arrival.
//!
//! Subscribers to message-summary (RFC 3842) are notified of the number of waiting messages. It is
//! zero until a signal sets it.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use callring_app::{
    App, Call, Event, Message, Method, Reply, RequestId, Task, TaskId, TaskOutcome, TimerId,
};
use callring_sip::sdp::{Direction, Media};
use serde::{Deserialize, Serialize};

use crate::common::{check_limits, header_uri};
use crate::routing::{DialPlan, Router as _};

/// The settings of an `[app]` of kind `answer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerOptions {
    /// The delay between the INVITE and the 180. Zero rings immediately.
    pub ring_after: Duration,
    /// The delay between the 180 and the 200. Zero sends both together.
    pub ring: Duration,
    /// The delay between the 200 and our BYE. With `None`, only the remote UA ends the call.
    pub hang_up_after: Option<Duration>,
    /// A webhook that is queried when a call is answered. Its response overrides `hang_up_after`.
    pub hang_up_url: Option<String>,
    /// The connection address in the SDP.
    pub media_address: IpAddr,
}

impl Default for AnswerOptions {
    fn default() -> Self {
        Self {
            ring_after: Duration::ZERO,
            ring: Duration::ZERO,
            hang_up_after: None,
            hang_up_url: None,
            media_address: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

/// A UAS that answers every call and sends no media.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    options: AnswerOptions,
    peers: DialPlan,
}

/// The per-call state of `Answer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Re-INVITEs answered.
    pub invites: u32,
    /// INFO requests answered.
    pub infos: u32,
    /// UPDATE requests answered.
    pub updates: u32,
    /// OPTIONS requests answered.
    pub options: u32,
    /// The number of times the call changed owner.
    pub adoptions: u32,
    /// The waiting messages, if this is a subscription.
    pub messages: Messages,
}

/// The counts of waiting voice messages (RFC 3842 5.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Messages {
    /// The number of new messages.
    #[serde(default)]
    pub new: u32,
    /// The number of old messages.
    #[serde(default)]
    pub old: u32,
}

impl Messages {
    /// Returns the message-summary body for a NOTIFY.
    fn summary(self) -> String {
        let Self { new, old } = self;
        let waiting = if new > 0 { "yes" } else { "no" };
        format!("Messages-Waiting: {waiting}\r\nVoice-Message: {new}/{old}\r\n")
    }
}

/// The signal `{"messages":{"new":2,"old":8}}`.
#[derive(Deserialize)]
struct MessagesSignal {
    messages: Messages,
}

/// The discard port (RFC 863), where no media is expected.
const DISCARD: u16 = 9;

const RING: TimerId = 1;
const HANG_UP: TimerId = 2;
const ANSWER: TimerId = 3;
/// The task that queries the webhook for the call's duration.
const DURATION_TASK: TaskId = 1;
/// The timeout of that query.
const DURATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The remaining call duration, from a signal or a webhook response.
#[derive(Deserialize)]
struct CallDuration {
    hangup_after_s: u32,
}

impl Answer {
    /// Creates the application with `options`.
    #[must_use]
    pub fn new(options: AnswerOptions) -> Self {
        Self {
            options,
            peers: DialPlan::default(),
        }
    }

    /// Counts calls against the limits of the peers in this dial plan. Another application must
    /// have declared those peers.
    #[must_use]
    #[doc(hidden)]
    pub fn with_peers(mut self, peers: DialPlan) -> Self {
        self.peers = peers;
        self
    }

    /// Returns an inactive stream at the configured address.
    fn media(&self) -> Media {
        Media::at((self.options.media_address, DISCARD))
            .codecs([])
            .direction(Direction::Inactive)
    }

    fn ring(&self, call: &mut Call<'_, State>, id: RequestId, message: &Message) {
        call.respond(id, Reply::new(180));
        if self.options.ring.is_zero() {
            self.answer(call, id, message);
        } else {
            call.set_timer(ANSWER, self.options.ring);
        }
    }

    fn answer(&self, call: &mut Call<'_, State>, id: RequestId, message: &Message) {
        if let Some(after) = self.options.hang_up_after {
            call.set_timer(HANG_UP, after);
        }
        if let Some(url) = &self.options.hang_up_url {
            call.run_task(DURATION_TASK, duration_query(url, message));
        }

        call.respond(id, Reply::accept(message, &self.media()));
    }

    fn on_request(
        &self,
        call: &mut Call<'_, State>,
        id: RequestId,
        message: &Message,
        initial: bool,
    ) {
        let accept = || Reply::accept(message, &self.media());
        match message.method() {
            Method::Subscribe => {
                call.respond(id, Reply::new(200));
                publish(call);
            }
            Method::Invite if initial => {
                // The peer is needed only to count this call against its limits.
                let peer = self.peers.caller(message, call.source());
                if let Some(rejection) = check_limits(call, peer) {
                    return call.respond(id, rejection);
                }

                if self.options.ring_after.is_zero() {
                    self.ring(call, id, message);
                } else {
                    call.set_timer(RING, self.options.ring_after);
                }
            }
            Method::Invite => {
                call.state.invites += 1;
                call.respond(id, accept());
            }
            Method::Update => {
                call.state.updates += 1;
                call.respond(id, accept());
            }
            Method::Info => {
                call.state.infos += 1;
                call.respond(id, Reply::new(200));
            }
            Method::Options => {
                call.state.options += 1;
                call.respond(id, Reply::new(200));
            }
            Method::Message | Method::Refer => call.respond(id, accept()),
            _ => call.respond(id, Reply::new(405)),
        }
    }
}

fn publish(call: &mut Call<'_, State>) {
    let summary = call.state.messages.summary();
    call.publish("application/simple-message-summary", summary);
}

fn duration_query(url: &str, invite: &Message) -> Task {
    let body = serde_json::json!({
        "call_id": invite.call_id(),
        "from": header_uri(invite, "From"),
        "to": header_uri(invite, "To"),
    });
    Task::post(url, &body)
        .timeout(DURATION_TIMEOUT)
        .best_effort()
}

/// Restarts the hang-up timer with the duration in `body`. Returns false if `body` has none.
fn apply_duration(call: &mut Call<'_, State>, body: &[u8]) -> bool {
    let duration = serde_json::from_slice::<CallDuration>(body);
    if let Ok(CallDuration { hangup_after_s }) = duration {
        call.set_timer(HANG_UP, Duration::from_secs(hangup_after_s.into()));
    }
    duration.is_ok()
}

fn on_duration_response(call: &mut Call<'_, State>, outcome: TaskOutcome) {
    let reason = match outcome {
        Ok(body) if apply_duration(call, &body) => return,
        Ok(_) => "the response has no valid hangup_after_s".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        key = ?call.id(),
        why = reason,
        "the webhook returned no call duration; the call continues unchanged"
    );
}

fn on_signal(call: &mut Call<'_, State>, body: &[u8]) {
    if apply_duration(call, body) {
        return;
    }
    if let Ok(signal) = serde_json::from_slice::<MessagesSignal>(body) {
        call.state.messages = signal.messages;
        publish(call);
    }
}

impl App for Answer {
    type State = State;

    const STATE_VERSION: u16 = 2;

    fn name(&self) -> &'static str {
        "answer"
    }

    fn event_packages(&self) -> &'static [&'static str] {
        &["message-summary"]
    }

    fn on_event(&self, call: &mut Call<'_, State>, event: Event) {
        match event {
            Event::Request {
                id,
                message,
                initial,
            } => self.on_request(call, id, &message, initial),
            Event::Timer(RING) => {
                if let Some((id, message)) = call.open_invite() {
                    self.ring(call, id, &message);
                }
            }
            Event::Timer(ANSWER) => {
                if let Some((id, message)) = call.open_invite() {
                    self.answer(call, id, &message);
                }
            }
            Event::Timer(HANG_UP) => call.hang_up(),
            Event::Signal(body) => on_signal(call, &body),
            Event::Task {
                id: DURATION_TASK,
                outcome,
            } => on_duration_response(call, outcome),
            Event::Adopted => call.state.adoptions += 1,
            Event::Ended { .. } => {
                call.cancel_timer(RING);
                call.cancel_timer(ANSWER);
                call.cancel_timer(HANG_UP);
            }
            _ => {}
        }
    }
}

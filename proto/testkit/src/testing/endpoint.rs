//! A test's handles on a caller or a callee, and on their requests.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{InDialogRequest, Message, Method, Reply};
use callring_proto::base::ids::CallId;
use callring_proto::sip::HeaderName;
use callring_test_ua::{CallState, End, TransactionNo};

use super::flow::describe;
use super::handle::Handle;
use super::leg::{INVITE, sdp_body};
use super::simulation::Simulation;

/// The user agent at the far end of one leg, over UDP.
///
/// By itself, it retransmits its messages, acknowledges responses to its INVITEs, and accepts a
/// CANCEL and every request in its dialog, such as a BYE or a session refresh.
#[derive(Debug)]
pub struct Endpoint {
    handle: Handle,
    leg: usize,
}

/// The methods of a caller.
impl Endpoint {
    pub(super) fn new(handle: &Handle, leg: usize) -> Self {
        let handle = handle.clone();
        Self { handle, leg }
    }

    /// Waits for a provisional or final response with this status to the caller's INVITE. The test
    /// fails if the INVITE ends with another.
    #[track_caller]
    pub fn expect_response(&self, status: u16) -> Message {
        self.handle.act("expect_response", |simulation| {
            self.require_caller(simulation)?;
            self.wait_for_status(simulation, status)
        })
    }

    /// Cancels the caller's INVITE once that has had a provisional response, and waits for the 487.
    #[track_caller]
    pub fn cancel(&self) {
        self.handle.act("cancel", |simulation| {
            self.require_caller(simulation)?;
            simulation.wait_for("a response to the INVITE", |simulation| {
                simulation.legs[self.leg].received.first().map(drop)
            })?;

            let now = simulation.now();
            simulation.legs[self.leg].agent.cancel(now, INVITE);
            self.wait_for_status(simulation, 487)
        });
    }

    fn require_caller(&self, simulation: &Simulation) -> Result<(), String> {
        match simulation.legs[self.leg].invite {
            None => Ok(()),
            Some(_) => Err("this endpoint is a callee".to_owned()),
        }
    }

    fn wait_for_status(&self, simulation: &mut Simulation, status: u16) -> Result<Message, String> {
        simulation.wait_for(&format!("a {status} to the INVITE"), |simulation| {
            let leg = &mut simulation.legs[self.leg];
            let is_expected = |response: &Message| {
                response.status() == Some(status) && *response.method() == Method::Invite
            };
            if status < 200
                && let Some(response) = leg.take(is_expected)
            {
                return Some(Ok(response));
            }

            Some(leg.response(INVITE)?.and_then(|response| {
                if is_expected(&response) {
                    return Ok(response);
                }
                Err(format!(
                    "expected {status}, but got {}",
                    describe(&response)
                ))
            }))
        })?
    }
}

/// The methods of a callee.
impl Endpoint {
    /// Returns the INVITE that the callee has received.
    #[must_use]
    #[track_caller]
    pub fn invite(&self) -> Message {
        self.handle
            .query("invite", |simulation| self.received_invite(simulation))
    }

    /// Responds to the INVITE with 180.
    #[track_caller]
    pub fn ring(&self) {
        self.send_reply("ring", Reply::new(180));
    }

    /// Responds to the INVITE with 200 and SDP, and waits for the ACK.
    #[track_caller]
    pub fn answer(&self) {
        self.send_reply("answer", Reply::new(200));
    }

    /// Responds to the INVITE with a status from 300 to 699, and waits for the ACK.
    #[track_caller]
    pub fn reject(&self, status: u16) {
        self.send_reply("reject", Reply::new(status));
    }

    /// Responds to the INVITE with the status, header fields and body of `reply`, and waits for the
    /// ACK of a final response. A 2xx without a body gets SDP.
    #[track_caller]
    pub fn respond(&self, reply: Reply) {
        self.send_reply("respond", reply);
    }

    fn received_invite(&self, simulation: &Simulation) -> Result<Message, String> {
        let invite = simulation.legs[self.leg].invite.clone();
        invite.ok_or_else(|| "this endpoint is a caller".to_owned())
    }

    #[track_caller]
    fn send_reply(&self, action: &'static str, reply: Reply) {
        self.handle.act(action, |simulation| {
            let cseq = self.received_invite(simulation)?.cseq_number();
            let now = simulation.now();
            let leg = &mut simulation.legs[self.leg];
            if leg.call().state != CallState::Ringing {
                return Err("the INVITE has been cancelled, or has a final response".to_owned());
            }

            let is_final = reply.status >= 200;
            leg.respond(reply, now);
            simulation.wait_for("the ACK", |simulation| {
                (!is_final || simulation.legs[self.leg].call().has_ack(cseq)).then_some(())
            })
        });
    }
}

/// The methods of both.
impl Endpoint {
    /// Sends a request in the dialog, without waiting for its response.
    #[track_caller]
    pub fn send(&self, request: InDialogRequest) -> Transaction {
        let sent = self
            .handle
            .act("send", |simulation| self.start(simulation, request));
        let handle = self.handle.clone();
        Transaction { handle, sent }
    }

    /// Sends a DTMF digit in an INFO, and returns the final response.
    #[track_caller]
    pub fn dtmf(&self, digit: char) -> Message {
        let body = format!("Signal={digit}\r\nDuration=160\r\n");
        let body = ("application/dtmf-relay".to_owned(), body.into());
        self.handle.act("dtmf", |simulation| {
            self.exchange(simulation, Method::Info, Some(body))
        })
    }

    /// Sends a re-INVITE with this offer, and returns the final response.
    #[track_caller]
    pub fn reinvite(&self, sdp: impl Into<Bytes>) -> Message {
        let body = sdp_body(sdp.into());
        self.handle.act("reinvite", |simulation| {
            self.exchange(simulation, Method::Invite, Some(body))
        })
    }

    /// Sends a BYE, and waits for its 200.
    #[track_caller]
    pub fn hang_up(&self) {
        self.handle.act("hang_up", |simulation| {
            let response = self.exchange(simulation, Method::Bye, None)?;
            match response.status() {
                Some(200) => Ok(()),
                _ => Err(format!("expected 200, but got {}", describe(&response))),
            }
        });
    }

    /// Waits for the next request with this method, to which the endpoint has then responded. A
    /// new owner may repeat a request that was pending, with a new CSeq.
    #[track_caller]
    pub fn expect_request(&self, method: Method) -> Message {
        self.handle.act("expect_request", |simulation| {
            simulation.wait_for(&format!("a request {method}"), |simulation| {
                simulation.legs[self.leg]
                    .take(|message| message.is_request() && *message.method() == method)
            })
        })
    }

    /// Waits until the cluster ends the leg, and returns its BYE or CANCEL.
    #[track_caller]
    pub fn expect_hang_up(&self) -> Message {
        self.handle.act("expect_hang_up", |simulation| {
            simulation.wait_for("a BYE or CANCEL", |simulation| {
                let received = &simulation.legs[self.leg].received;
                let mut messages = received.iter().map(|received| &received.message);
                let hang_up = messages.find(|message| {
                    message.is_request() && matches!(message.method(), Method::Bye | Method::Cancel)
                });
                hang_up.cloned()
            })
        })
    }

    /// Returns whether the call has been answered and has not ended.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.handle
            .read(|simulation| simulation.legs[self.leg].call().state == CallState::Answered)
    }

    /// Returns the time from the answer to the end of the leg, or until now. It is zero without an
    /// answer.
    #[must_use]
    pub fn duration(&self) -> Duration {
        self.handle.read(|simulation| {
            let leg = &simulation.legs[self.leg];
            let end = leg.ended_at.unwrap_or(simulation.now());
            leg.call()
                .answered
                .map_or(Duration::ZERO, |(at, _)| end - at)
        })
    }

    /// Returns the messages that the endpoint has received, without retransmissions.
    #[must_use]
    pub fn received(&self) -> Vec<Message> {
        self.handle.read(|simulation| {
            let received = simulation.legs[self.leg].received.iter();
            received.map(|received| received.message.clone()).collect()
        })
    }

    /// Returns the key of the call that this leg belongs to.
    #[must_use]
    #[track_caller]
    pub fn key(&self) -> CallId {
        self.handle.query("key", |simulation| {
            let key = simulation.key_of(self.leg);
            key.ok_or_else(|| "the INVITE has started no call".to_owned())
        })
    }

    fn start(
        &self,
        simulation: &mut Simulation,
        request: InDialogRequest,
    ) -> Result<SentRequest, String> {
        if matches!(request.method, Method::Ack | Method::Cancel) {
            return Err(format!("{} is not an in-dialog request", request.method));
        }

        let now = simulation.now();
        let leg = &mut simulation.legs[self.leg];
        match leg.call().state {
            CallState::Ringing | CallState::Answered => {}
            CallState::Calling => return Err("the leg has no dialog yet".to_owned()),
            CallState::Ended(End::Remote) => return Err("the cluster has hung up".to_owned()),
            CallState::Ended(_) => return Err("the leg has ended".to_owned()),
        }

        Ok(SentRequest {
            leg: self.leg,
            transaction: leg.send(request.clone(), now),
            request,
            kills: simulation.recovered_kills(),
        })
    }

    fn exchange(
        &self,
        simulation: &mut Simulation,
        method: Method,
        body: Option<(String, Bytes)>,
    ) -> Result<Message, String> {
        let request = InDialogRequest {
            method,
            headers: Vec::new(),
            body,
        };
        self.start(simulation, request)?.wait(simulation)
    }
}

impl From<&Endpoint> for CallId {
    #[track_caller]
    fn from(endpoint: &Endpoint) -> Self {
        endpoint.key()
    }
}

/// A request that an [`Endpoint`] has sent.
#[derive(Debug)]
pub struct Transaction {
    handle: Handle,
    sent: SentRequest,
}

impl Transaction {
    /// Waits for the final response.
    ///
    /// A new owner rejects a pending request that the application does not keep, with 491 or with
    /// 500 and Retry-After. The endpoint then sends it again, and this returns the new response.
    #[track_caller]
    pub fn response(self) -> Message {
        self.handle
            .act("response", |simulation| self.sent.wait(simulation))
    }
}

#[derive(Debug)]
struct SentRequest {
    leg: usize,
    transaction: TransactionNo,
    request: InDialogRequest,
    /// The number of kills from which the cluster had recovered when the request was sent.
    kills: usize,
}

impl SentRequest {
    fn wait(mut self, simulation: &mut Simulation) -> Result<Message, String> {
        let what = format!("the response to the {}", self.request.method);
        loop {
            let response = simulation.wait_for(&what, |simulation| {
                simulation.legs[self.leg].response(self.transaction)
            })??;

            let is_temporary = match response.status() {
                Some(491) => true,
                Some(500) => response.header(HeaderName::RetryAfter).is_some(),
                _ => false,
            };
            if !is_temporary || simulation.kills == self.kills {
                return Ok(response);
            }

            simulation.settle();
            let now = simulation.now();
            self.transaction = simulation.legs[self.leg].send(self.request.clone(), now);
            self.kills = simulation.kills;
        }
    }
}

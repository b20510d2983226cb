//! The simulated callee of a B2BUA call: a strict single-dialog UAS. It rings, answers or declines,
//! handles in-dialog requests, may hang up, and reports protocol violations.

use bytes::Bytes;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};
use callring_test_ua::Content;
use rand::RngExt as _;

use super::sequence::RemoteSequence;
use crate::invariants::Invariant;
use crate::random::random_ms;
use crate::ua::{DialogState, Timeout, Ua, UaContext};

const SDP: &[u8] = b"v=0\r\no=b 1 1 IN IP4 192.0.2.2\r\ns=-\r\n\
    c=IN IP4 192.0.2.2\r\nt=0 0\r\nm=audio 6000 RTP/AVP 0\r\n";

#[derive(Clone, Copy)]
enum CalleeAction {
    Ring,
    Answer,
    Decline,
    HangUp,
}

/// How a callee behaves, and what it must tolerate.
#[derive(Clone, Copy)]
pub(super) struct CalleeOptions {
    /// Whether it hangs up some time after answering.
    pub(super) hangs_up: bool,
    /// Whether datagrams can be lost.
    pub(super) lossy: bool,
}

/// One dialog of a callee.
pub(super) struct Callee {
    /// The index of the caller.
    pub(super) caller: usize,
    pub(super) ua: Ua,
    /// When the dialog ended.
    pub(super) ended_at: Option<Instant>,
    /// The scheduled actions, latest first.
    schedule: Vec<(Instant, CalleeAction)>,
    remote: RemoteSequence,
    /// Whether datagrams can be lost, so that a request may arrive after its successor.
    lossy: bool,
}

impl Callee {
    /// Creates the callee whose UA has just received an INVITE.
    pub(super) fn new(
        caller: usize,
        ua: Ua,
        options: CalleeOptions,
        cx: &mut UaContext<'_>,
    ) -> Self {
        let now = cx.now;
        let rng = &mut *cx.rng;
        let duration = options.hangs_up.then(|| random_ms(rng, 100..12_000));
        let rings = now + random_ms(rng, 0..50);
        let decides = rings + random_ms(rng, 0..1_500);
        let mut schedule = vec![(rings, CalleeAction::Ring)];
        match rng.random_range(0..20) {
            0 => {} // Never answers.
            1 => schedule.push((decides, CalleeAction::Decline)),
            _ => schedule.push((decides, CalleeAction::Answer)),
        }

        schedule.extend(duration.map(|duration| (decides + duration, CalleeAction::HangUp)));
        schedule.reverse();
        Self {
            caller,
            ended_at: None,
            remote: RemoteSequence::new(ua.call().remote_cseq.unwrap_or(0), now),
            ua,
            schedule,
            lossy: options.lossy,
        }
    }

    /// Whether the dialog has ended and nothing is left to retransmit.
    pub(super) fn is_done(&self) -> bool {
        self.ua.state() == DialogState::Terminated && self.ua.is_idle()
    }

    /// Describes the violation if the dialog is still open at the end of the run.
    pub(super) fn check_terminated(&self) -> Option<&'static str> {
        match self.ua.state() {
            DialogState::Early => Some("the callee is left Ringing"),
            DialogState::Established => Some("the callee is left Established"),
            DialogState::Terminated => None,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ua
            .next_deadline(self.schedule.last().map(|(at, _)| *at))
    }

    fn terminate(&mut self, cx: &UaContext<'_>) {
        self.ua.terminate(cx);
        self.ended_at.get_or_insert(cx.now);
        self.schedule.clear();
    }

    /// Runs the due actions and retransmissions.
    pub(super) fn on_timer(&mut self, cx: &mut UaContext<'_>) {
        while let Some((_, action)) = self.schedule.pop_if(|(at, _)| *at <= cx.now) {
            match action {
                CalleeAction::Ring => {
                    self.ua.respond(180, &Content::default(), cx);
                    // RFC 3261 13.3.1.1: the 180 may be lost, so it is repeated every minute.
                    if self.schedule.is_empty() {
                        self.schedule
                            .push((cx.now + Duration::from_mins(1), action));
                    }
                }
                CalleeAction::Answer => self.ua.respond(200, &Content::sdp(Some(SDP.into())), cx),
                CalleeAction::Decline => self.reject(486, cx),
                // RFC 3261 15: no BYE before the ACK.
                CalleeAction::HangUp if self.ua.awaits_ack() => {
                    let later = cx.now + Duration::from_millis(200);
                    self.schedule.push((later, action));
                }
                CalleeAction::HangUp => self.hang_up(cx),
            }
        }

        for timeout in self.ua.on_timer(cx) {
            match timeout {
                Timeout::Response(_) => self.hang_up(cx), // RFC 3261 13.3.1.4
                Timeout::Request(_) => self.terminate(cx),
            }
        }
    }

    fn reject(&mut self, status: u16, cx: &UaContext<'_>) {
        if self.ua.state() == DialogState::Early {
            self.ua.respond(status, &Content::default(), cx);
            self.terminate(cx);
        }
    }

    fn hang_up(&mut self, cx: &mut UaContext<'_>) {
        if self.ua.state() == DialogState::Established && !self.ua.is_pending(&Method::Bye) {
            self.ua.send(Method::Bye, &Content::default(), cx);
        }
    }

    /// Handles a message from a node.
    pub(super) fn on_message(&mut self, message: &Message, from: usize, cx: &mut UaContext<'_>) {
        let method = message.method();
        if let Some(status) = message.status() {
            // The callee's only request is a BYE.
            if self.ua.on_response(message, cx).is_some() && status >= 200 {
                self.terminate(cx);
            }
        } else if self.ua.on_request(message, from, cx) && *method != Method::Ack {
            let status = self.process_request(message, cx);
            let has_sdp =
                status == 200 && (*method == Method::Invite || !message.body().is_empty());
            let content = Content::sdp(has_sdp.then_some(Bytes::from_static(SDP)));
            self.ua.reply(message, from, status, &content, cx);
        }
    }

    /// Checks and applies a request, and returns the status of its response.
    fn process_request(&mut self, request: &Message, cx: &mut UaContext<'_>) -> u16 {
        let method = request.method();
        let state = self.ua.state();
        if *method == Method::Cancel {
            self.reject(487, cx);
            return 200;
        }
        if request.to_tag() != Some(&self.ua.call().local_tag) {
            cx.report(
                Invariant::OneTag,
                format!("the callee's tag changed in {method}"),
            );
            return 481;
        }

        let is_new = self.remote.is_new(request);
        if is_new && self.lossy && request.cseq_number() <= self.remote.highest {
            return 500; // RFC 3261 12.2.2
        }

        // The order matters only while established, since a second BYE may arrive after the end.
        if is_new
            && let Some(violation) = self.remote.record(request, cx.now)
            && state == DialogState::Established
        {
            cx.report(
                Invariant::RealTimeOrder,
                format!("{violation} at the callee"),
            );
        }

        if *method == Method::Bye {
            self.reject(487, cx); // RFC 3261 15.1.2, if it is still ringing
            self.terminate(cx);
        } else if state == DialogState::Terminated {
            return 481;
        }
        200
    }
}

//! A test call to one target, from the INVITE to the BYE or CANCEL.
//!
//! The steps are [`CallAttempt::dial`], [`CallAttempt::wait_for_answer`],
//! [`CallAttempt::run_script`], [`CallAttempt::check_audio`] and [`CallAttempt::hang_up`]. The user
//! agent runs on its own threads, so each step that waits polls its state.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use callring_proto::base::flow::Transport;
use callring_proto::sip::resolve::Target;
use callring_proto::sip::{Method, NameAddr};
use callring_test_ua::Invitation;

use super::CallFailure::{self, Failed, Unavailable};
use super::progress::{CallProgress, summary};
use super::script::Action;
use super::{ABORT_TIMEOUT, TestCall, addressing};
use crate::tools::phone::{
    AckRule, Agent, Call, CallState, End, FinalResponse, Outcome, Phone, TransactionNo,
};
use crate::tools::rtp_ua::{CALL, Caller, host_towards};
use crate::tools::tones::AudioClass;

/// The caller sends silence, apart from the files that it plays.
const NO_TONE_HZ: u32 = 0;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a target has for its first response, if there is another target.
const TARGET_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct CallAttempt<'a> {
    test: &'a TestCall<'a>,
    target: Target,
    /// The user agent, which has only this call.
    caller: Caller,
    invite: TransactionNo,
    /// What has been logged so far.
    progress: CallProgress,
}

impl<'a> CallAttempt<'a> {
    /// Opens the sockets and sends the INVITE.
    pub(super) fn dial(test: &'a TestCall<'a>, target: Target) -> io::Result<Self> {
        let Target { transport, address } = target;
        let phone = match transport {
            Transport::Udp => Phone::bind((host_towards(address)?, 0).into())?,
            _ => Phone::connect(address)?,
        };
        let caller = Caller::with_phone(phone, NO_TONE_HZ, &test.args.codecs)?;

        let invitation = Invitation {
            media: caller.media().clone(),
            ..test.invitation.clone()
        };
        let invite = caller
            .phone()
            .drive(|agent, now| agent.dial(now, address, invitation));
        test.log(&format!(
            "INVITE to {address} over {}, Call-ID {}",
            transport.uri_name(),
            caller.phone().call(CALL).call_id
        ));

        Ok(Self {
            test,
            target,
            caller,
            invite,
            progress: CallProgress::default(),
        })
    }

    /// Returns the time of the answer. `has_next` is true if another target can be tried.
    pub(super) fn wait_for_answer(&mut self, has_next: bool) -> Result<Instant, CallFailure> {
        loop {
            let call = self.poll();
            if let Some((at, _)) = call.answered {
                let negotiated = self.caller.media().agreed(&call.description);
                negotiated
                    .map_err(|error| Failed(format!("the answer has no usable SDP: {error}")))?;
                return Ok(self.phone().epoch() + at);
            }
            self.test.check_interrupt()?;

            let invite = self.phone().exchange(self.invite);
            let is_overdue = self.test.is_answer_overdue();
            let should_try_next = has_next && self.phone().epoch().elapsed() > TARGET_TIMEOUT;
            match &invite.outcome {
                // The call is reported as answered at the next poll.
                Some(Outcome::Answered(response)) if response.status < 300 => {}
                Some(Outcome::Answered(response)) => return Err(self.rejection(response)),
                Some(Outcome::TimedOut(_)) => return Err(Unavailable(self.transport_failure())),
                None if self.is_disconnected() => return Err(Failed(self.transport_failure())),
                None if invite.provisional.is_empty() && (is_overdue || should_try_next) => {
                    return Err(Unavailable(self.transport_failure()));
                }
                None if is_overdue => {
                    let timeout = self.test.args.timeout;
                    return Err(Failed(format!("not answered within {timeout} s")));
                }
                None => {}
            }
        }
    }

    fn rejection(&self, response: &FinalResponse) -> CallFailure {
        let text = format!("rejected with {}", summary(&response.message));
        let has_credentials = self.test.args.user.is_some();
        match response.status {
            503 => Unavailable(text),
            401 | 407 if has_credentials => {
                Failed(text + "; check --user, --from and the password")
            }
            401 | 407 => Failed(text + "; give --user and a password"),
            _ => Failed(text),
        }
    }

    fn transport_failure(&self) -> String {
        if self.is_disconnected() {
            format!("the connection to {} was closed", self.target.address)
        } else {
            format!("no response from {}", self.target.address)
        }
    }

    /// Sends the digits and files. Returns when the callee hangs up or the call's time is over.
    pub(super) fn run_script(&mut self, answered: Instant) -> Result<(), CallFailure> {
        let TestCall { script, args, .. } = self.test;
        let mut steps = script.steps.iter().peekable();
        loop {
            // A callee may close the connection right after its BYE, so read this first.
            let is_disconnected = self.is_disconnected();
            let call = self.poll();
            let elapsed = answered.elapsed();
            self.test.check_interrupt()?;

            if call.state != CallState::Answered {
                if steps.peek().is_none() && elapsed >= script.earliest_end {
                    return Ok(());
                }
                return Err(Failed(format!(
                    "the callee hung up after {:.1} s, but the call had to last {:.1} s",
                    elapsed.as_secs_f64(),
                    script.earliest_end.as_secs_f64()
                )));
            }
            if is_disconnected {
                return Err(Failed(self.transport_failure()));
            }

            while let Some(step) = steps.next_if(|step| step.at <= elapsed) {
                self.send(&step.action)?;
            }
            if elapsed >= script.duration {
                if args.expect_hangup {
                    let seconds = script.duration.as_secs_f64();
                    return Err(Failed(format!(
                        "the callee did not hang up within {seconds:.1} s"
                    )));
                }
                return Ok(());
            }
        }
    }

    fn send(&self, action: &Action) -> Result<(), CallFailure> {
        let Some(remote) = self.caller.remote().filter(|remote| remote.accepts_audio) else {
            return Err(Failed(
                "cannot send digits or a file: the stream is on hold or inactive".into(),
            ));
        };

        match action {
            Action::Digit(_) if remote.dtmf_payload_type.is_none() => {
                return Err(Failed(
                    "cannot send digits: the callee's SDP has no telephone-event".into(),
                ));
            }
            Action::Digit(digit) => {
                self.caller.press(*digit);
                // The digit may be part of a PIN.
                self.test.log("sending a digit");
            }
            Action::Play { path, samples } => {
                self.caller.play(samples);
                self.test.log(&format!("playing {path}"));
            }
        }
        Ok(())
    }

    /// Reports the audio since the answer, and fails if there was none or it had too long a gap.
    pub(super) fn check_audio(&self, answered: Instant) -> Result<(), CallFailure> {
        let mut audio = Duration::ZERO;
        let mut silence = Duration::ZERO;
        let mut gap = Duration::ZERO;
        for (class, duration) in self.caller.heard(answered) {
            match class {
                AudioClass::Note(_) | AudioClass::Sound => audio += duration,
                AudioClass::Silence => silence += duration,
                AudioClass::Gap => gap = gap.max(duration),
            }
        }

        let gap = gap.as_millis();
        self.test.log(&format!(
            "received {:.1} s of audio and {:.1} s of silence; longest gap {gap} ms",
            audio.as_secs_f64(),
            silence.as_secs_f64()
        ));

        if audio.is_zero() && !self.test.args.allow_silence {
            let received = if silence.is_zero() {
                "no RTP"
            } else {
                "only silence"
            };
            return Err(Failed(format!(
                "no audio: {received} arrived after the answer"
            )));
        }
        match self.test.args.max_gap {
            Some(max) if gap > max.into() => Err(Failed(format!(
                "no RTP arrived for {gap} ms, and --max-gap is {max}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns all received audio, including early media, as a WAV file.
    pub(super) fn wav(&self) -> Vec<u8> {
        self.caller.wav()
    }

    /// Ends the call with CANCEL or BYE, or with both if the answer crosses the CANCEL.
    pub(super) fn hang_up(&mut self) -> Result<(), CallFailure> {
        let began = Instant::now();
        // The index of the INVITE that has been cancelled. A challenge causes a second INVITE.
        let mut cancelled = None;
        while !self.is_disconnected() {
            let call = self.poll();
            match call.state {
                CallState::Ended(_) => break,
                CallState::Answered => return self.bye(call),
                _ if began.elapsed() > ABORT_TIMEOUT => {
                    return Err(Failed("the INVITE got no final response".into()));
                }
                _ => {}
            }

            // A CANCEL waits for a provisional response (RFC 3261 9.1).
            let proceeding = self.phone().look(|agent| {
                agent.exchanges().iter().position(|request| {
                    request.method == Method::Invite
                        && request.outcome.is_none()
                        && !request.provisional.is_empty()
                })
            });
            if let Some(invite) = proceeding
                && cancelled != proceeding
            {
                cancelled = proceeding;
                self.phone()
                    .drive(|agent, now| agent.cancel(now, TransactionNo(invite)));
                self.test.log(&format!("CANCEL to {}", self.target.address));
            }
        }
        Ok(())
    }

    /// Sends the BYE, and waits until the call has ended.
    fn bye(&mut self, mut call: Call) -> Result<(), CallFailure> {
        let to = self.next_hop(&call);
        let bye = self.phone().request(CALL, Method::Bye, to);
        self.test.log(&format!("BYE to {to}"));

        loop {
            let request = self.phone().exchange(bye);
            let before = std::mem::replace(&mut call, self.poll());
            if matches!(call.state, CallState::Ended(End::Local | End::Remote)) {
                return Ok(());
            }

            match request.outcome {
                Some(Outcome::Answered(response)) => {
                    let response = summary(&response.message);
                    return Err(Failed(format!("the BYE was rejected with {response}")));
                }
                Some(Outcome::TimedOut(_)) => {
                    return Err(Failed(format!(
                        "no response to the BYE from {}",
                        request.to
                    )));
                }
                None if self.is_disconnected() && self.phone().exchange(bye).outcome.is_none() => {
                    return Err(Failed(self.transport_failure()));
                }
                // The dialog's remote target has changed, for example because another node has
                // taken the call over. Retransmissions of the BYE go to the new target.
                None if call.target != before.target => {
                    self.phone().reroute(request.to, self.next_hop(&call));
                }
                None => {}
            }
        }
    }

    /// Waits briefly, logs new events, acknowledges the answer, and returns the call's state.
    fn poll(&mut self) -> Call {
        std::thread::sleep(POLL_INTERVAL);
        let call = self.phone().call(CALL);
        if call.was_answered() && call.ack == AckRule::Wait {
            self.phone().ack(CALL, self.next_hop(&call));
        }

        for line in self.progress.poll(&self.caller) {
            self.test.log(&line);
        }
        call
    }

    /// Returns the address of the first route, or else of the Contact (RFC 3261 12.2.1.1). If the
    /// socket cannot send there, the request goes where the INVITE went.
    fn next_hop(&self, call: &Call) -> SocketAddr {
        let invite_target = self.target;
        if invite_target.transport != Transport::Udp {
            return invite_target.address;
        }

        let route = call
            .routes
            .first()
            .and_then(|route| NameAddr::parse(route).ok());
        let uri = route.map_or(call.target.as_str(), |route| route.uri.as_str());
        // A URI that does not resolve has no targets, and the fallback below applies.
        let mut targets = addressing::resolve(uri).unwrap_or_default();
        targets.retain(|target| {
            target.transport == invite_target.transport
                && target.address.is_ipv4() == invite_target.address.is_ipv4()
        });

        // Of several servers with one name, prefer the one that sent the latest request or answer.
        let latest = call
            .incoming
            .last()
            .map_or(invite_target.address, |request| request.source);
        let preferred = targets.iter().find(|target| target.address == latest);
        preferred
            .or(targets.first())
            .unwrap_or(&invite_target)
            .address
    }

    fn is_disconnected(&self) -> bool {
        self.phone().look(Agent::lost).is_some()
    }

    fn phone(&self) -> &Phone {
        self.caller.phone()
    }
}

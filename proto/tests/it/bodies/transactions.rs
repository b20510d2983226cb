//! Fuzz driver for one transaction state machine: requests, responses, ACKs, transport errors, time
//! and takeovers.
//!
//! It checks that an early timeout changes nothing, that a snapshot restores the same machine, that
//! a server sends one final response, that a failure is reported once, and that an idle machine
//! terminates.

use bytes::Bytes;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::transaction::Action;
use callring_proto::sip::transaction::client_invite::{self, ClientInvite};
use callring_proto::sip::transaction::client_non_invite::ClientNonInvite;
use callring_proto::sip::transaction::server_invite::ServerInvite;
use callring_proto::sip::transaction::server_non_invite::ServerNonInvite;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::history::Choices;

/// The longest that a transaction may outlive its last event: 64*T1 plus the final wait (RFC 3261
/// 17).
const END: Duration = Duration::from_secs(32 + 32);

/// The status codes to choose from.
const STATUSES: [u16; 6] = [100, 180, 200, 202, 404, 503];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Machine {
    InviteServer(ServerInvite),
    OtherServer(ServerNonInvite),
    InviteClient(ClientInvite),
    OtherClient(ClientNonInvite),
}

fn round_trip<I: Serialize + DeserializeOwned>(snapshot: &I) -> I {
    let bytes = postcard::to_vec(snapshot).expect("plain data");
    postcard::from_bytes(&bytes).expect("valid input")
}

impl Machine {
    fn new(choices: &mut Choices<'_>, now: Instant, actions: &mut Vec<Action>) -> Self {
        let request = Bytes::from_static(b"request");
        let trying = Bytes::from_static(b"100");
        let reliable = choices.flag();
        match choices.below(4) {
            0 => Self::InviteServer(ServerInvite::new(reliable, trying, now, actions)),
            1 => Self::OtherServer(ServerNonInvite::new(reliable, now)),
            2 => Self::InviteClient(ClientInvite::new(reliable, request, now, actions)),
            _ => Self::OtherClient(ClientNonInvite::new(reliable, request, now, actions)),
        }
    }

    fn is_server(&self) -> bool {
        matches!(self, Self::InviteServer(_) | Self::OtherServer(_))
    }

    fn is_terminated(&self) -> bool {
        match self {
            Self::InviteServer(one) => one.is_terminated(),
            Self::OtherServer(one) => one.is_terminated(),
            Self::InviteClient(one) => one.is_terminated(),
            Self::OtherClient(one) => one.is_terminated(),
        }
    }

    /// Whether the machine waits for a final response without any timer (RFC 3261 17.1.1.2).
    fn is_ringing(&self) -> bool {
        match self {
            Self::InviteClient(one) => matches!(one.state(), client_invite::State::Proceeding),
            Self::InviteServer(one) => !one.is_answered(),
            _ => false,
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        match self {
            Self::InviteServer(one) => one.next_deadline(),
            Self::OtherServer(one) => one.next_deadline(),
            Self::InviteClient(one) => one.next_deadline(),
            Self::OtherClient(one) => one.next_deadline(),
        }
    }

    fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match self {
            Self::InviteServer(one) => one.on_timeout(now, actions),
            Self::OtherServer(one) => one.on_timeout(now, actions),
            Self::InviteClient(one) => one.on_timeout(now, actions),
            Self::OtherClient(one) => one.on_timeout(now, actions),
        }
    }

    fn on_transport_error(&mut self, actions: &mut Vec<Action>) {
        match self {
            Self::InviteServer(one) => one.on_transport_error(actions),
            Self::OtherServer(one) => one.on_transport_error(actions),
            Self::InviteClient(one) => one.on_transport_error(actions),
            Self::OtherClient(one) => one.on_transport_error(actions),
        }
    }

    /// Delivers a retransmission or ACK to a server, or a response to a client.
    fn receive(&mut self, status: u16, ack: bool, now: Instant, actions: &mut Vec<Action>) {
        match self {
            Self::InviteServer(one) if ack => one.on_ack(now, actions),
            Self::InviteServer(one) => one.on_request(actions),
            Self::OtherServer(one) => one.on_request(actions),
            Self::InviteClient(one) => {
                one.on_response(status, || Bytes::from_static(b"ack"), now, actions);
            }
            Self::OtherClient(one) => one.on_response(status, now, actions),
        }
    }

    /// Responds as the transaction user.
    fn respond(&mut self, status: u16, now: Instant, actions: &mut Vec<Action>) {
        let bytes = Bytes::from(status.to_string());
        match self {
            Self::InviteServer(one) => match status {
                100..=199 => one.provisional(bytes, actions),
                200..=299 => one.success(bytes, now, actions),
                _ => one.failure(bytes, now, actions),
            },
            Self::OtherServer(one) if status < 200 => one.provisional(bytes, actions),
            Self::OtherServer(one) => one.answer(bytes, now, actions),
            Self::InviteClient(_) | Self::OtherClient(_) => {}
        }
    }

    /// The machine as a successor would restore it.
    fn taken_over(&self, written: Instant) -> Self {
        match self {
            Self::InviteServer(one) => {
                let snapshot = round_trip(&one.snapshot(written));
                Self::InviteServer(ServerInvite::restore(&snapshot, written))
            }
            Self::OtherServer(one) => {
                let snapshot = round_trip(&one.snapshot(written));
                Self::OtherServer(ServerNonInvite::restore(&snapshot, written))
            }
            Self::InviteClient(one) => {
                let snapshot = round_trip(&one.snapshot(written));
                Self::InviteClient(ClientInvite::restore(&snapshot, written))
            }
            Self::OtherClient(one) => {
                let snapshot = round_trip(&one.snapshot(written));
                Self::OtherClient(ClientNonInvite::restore(&snapshot, written))
            }
        }
    }
}

/// A state machine and its outputs so far.
pub(crate) struct Transaction<'a> {
    machine: Machine,
    now: Instant,
    choices: Choices<'a>,
    /// The final response that a server has sent.
    last: Option<Bytes>,
    failed: bool,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(mut choices: Choices<'a>) -> Self {
        let now = Instant::from_nanos(1_000_000_000);
        let mut actions = Vec::new();
        let machine = Machine::new(&mut choices, now, &mut actions);
        let mut transaction = Self {
            machine,
            now,
            choices,
            last: None,
            failed: false,
        };
        transaction.check(false, &actions);
        transaction
    }

    pub(crate) fn has_input(&self) -> bool {
        self.choices.has_input()
    }

    fn check(&mut self, was_over: bool, actions: &[Action]) {
        assert!(!was_over || actions.is_empty(), "{actions:?} after its end");
        let ends = actions
            .iter()
            .filter(|action| **action == Action::Terminated);
        let over = self.machine.is_terminated();
        let invite = matches!(self.machine, Machine::InviteServer(_));
        assert_eq!(ends.count(), usize::from(over && !was_over), "{actions:?}");
        for action in actions {
            match action {
                Action::Send(bytes) if self.machine.is_server() => {
                    let last = self.last.get_or_insert_with(|| bytes.clone());
                    let (before, after) = (last.first(), bytes.first());
                    let provisional = before == Some(&b'1');
                    // The transaction user retransmits the 2xx, and may send a different one (RFC
                    // 6026 7.1).
                    let passes = before == Some(&b'2') && after == before && invite;
                    let same = last == bytes;
                    assert!(provisional || passes || same, "{last:?}, then {bytes:?}");
                    *last = bytes.clone();
                }
                Action::Send(_) => {}
                Action::Failed(_) => {
                    assert!(!self.failed, "reported twice");
                    self.failed = true;
                }
                Action::Deliver | Action::Terminated => {}
            }
        }
        assert_eq!(
            over,
            self.machine.next_deadline().is_none() && !self.machine.is_ringing()
        );
    }

    fn run(&mut self, event: impl FnOnce(&mut Machine, Instant, &mut Vec<Action>)) {
        let over = self.machine.is_terminated();
        let mut actions = Vec::new();
        event(&mut self.machine, self.now, &mut actions);
        self.check(over, &actions);
    }

    pub(crate) fn step(&mut self) {
        let (status, flag) = (STATUSES[self.choices.below(6)], self.choices.flag());
        match self.choices.below(8) {
            0 | 1 => self
                .run(|transaction, now, actions| transaction.receive(status, flag, now, actions)),
            2 | 3 => {
                self.run(|transaction, now, actions| transaction.respond(status, now, actions));
            }
            4 => self.run(|transaction, _, actions| transaction.on_transport_error(actions)),
            5 => self.advance_to_deadline(),
            6 => {
                self.now += Duration::from_millis([1, 499, 5_000, 33_000][self.choices.below(4)]);
                self.run(Machine::on_timeout);
            }
            _ => {
                // Records round to milliseconds, so only a second round trip is exact.
                let successor = self.machine.taken_over(self.now);
                assert_eq!(successor.taken_over(self.now), successor);
                self.machine = successor;
            }
        }
    }

    /// Advances to the next deadline and checks that nothing fires early.
    fn advance_to_deadline(&mut self) {
        let Some(at) = self.machine.next_deadline() else {
            return;
        };
        if at > self.now {
            let before = self.machine.clone();
            let mut actions = Vec::new();
            let early = at - Duration::from_nanos(1);
            self.machine.on_timeout(early, &mut actions);
            assert_eq!((&before, actions), (&self.machine, Vec::new()));
        }
        self.now = self.now.max(at);
        self.run(Machine::on_timeout);
    }

    /// Checks that the machine terminates without further input.
    pub(crate) fn finish(mut self) {
        if self.machine.is_ringing() {
            self.run(|transaction, now, actions| {
                transaction.respond(404, now, actions);
                transaction.receive(404, false, now, actions);
            });
        }
        let until = self.now + END;
        while !self.machine.is_terminated() {
            self.advance_to_deadline();
            assert!(self.now <= until, "{:?} goes on", self.machine);
        }
    }
}

//! A registered user agent for `demo --phones`, with the history of its registrations and its call.

use std::sync::Arc;
use std::time::{Duration, Instant};

use callring_proto::base::sort::DynSort as _;
use callring_proto::sip::digest::{Hash, Login};

use super::steps::TIMEOUT;
use super::timeline;
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::phone::{Agent, Call, CallNo, ClientTransaction, Phone, TransactionNo};

/// The SIP domain of all users.
pub(super) const DOMAIN: &str = "example.com";

/// The user agent of one user.
pub(super) struct RegisteredUa {
    pub(super) user: String,
    /// Its registrations, oldest first.
    pub(super) registrations: Vec<UaRegistration>,
    /// The call to this user, once the caller has placed it.
    pub(super) called: Option<PlacedCall>,
    /// True once it has answered the call and received the BYE.
    pub(super) reached: bool,
}

/// One registration of a user agent with one node.
pub(super) struct UaRegistration {
    node: usize,
    /// The user agent, which has its own TCP connection or shares a UDP socket.
    pub(super) phone: Arc<Phone>,
    pub(super) register: TransactionNo,
}

/// A call to a registered user agent, from the caller's side.
pub(super) struct PlacedCall {
    pub(super) call: CallNo,
    pub(super) invite: TransactionNo,
    pub(super) bye: Option<TransactionNo>,
    /// The node to which the caller sends its requests.
    pub(super) node: usize,
}

/// Returns the user's line for the htdigest file.
pub(super) fn htdigest_line(user: &str) -> String {
    let secret = Hash::Md5.secret(user, DOMAIN, &password(user));
    format!("{user}:{DOMAIN}:{secret}\n")
}

fn password(user: &str) -> String {
    format!("the word of {user}")
}

impl UaRegistration {
    /// Registers `user` with a node, over the `shared` UDP socket if given, or else over a new TCP
    /// connection.
    pub(super) fn begin(
        user: &str,
        cluster: &Cluster,
        node: usize,
        shared: Option<&Arc<Phone>>,
    ) -> Result<Self, ToolError> {
        // `registration::configure_users` lists the UDP listener first, and then the TCP listener.
        let listeners = &cluster.node(node).ready().sip;
        let udp = listeners[0];
        let tcp = listeners[1];
        let (phone, to) = match shared {
            Some(phone) => (Arc::clone(phone), udp),
            None => (Arc::new(Phone::connect(tcp)?), tcp),
        };

        let register = phone.register(Login::new(user, &password(user))?, DOMAIN, to);
        Ok(Self {
            node,
            phone,
            register,
        })
    }

    /// Waits for the REGISTER to complete and returns its transaction.
    pub(super) fn await_response(&self) -> ClientTransaction {
        let _ = self.phone.wait_final(self.register, TIMEOUT);
        self.phone.exchange(self.register)
    }
}

impl RegisteredUa {
    /// Returns the address-of-record.
    pub(super) fn uri(&self) -> String {
        format!("sip:{}@{DOMAIN}", self.user)
    }

    /// Returns the user agent of the latest registration.
    pub(super) fn latest_ua(&self) -> &Phone {
        &self.registrations[self.registrations.len() - 1].phone
    }

    /// Waits for an answered call that satisfies `is_wanted`.
    pub(super) fn answered_call(
        &self,
        until: Instant,
        is_wanted: impl Fn(&Call) -> bool,
    ) -> Option<Call> {
        let timeout = until.saturating_duration_since(Instant::now());
        self.latest_ua().wait(timeout, |agent| {
            agent
                .calls()
                .iter()
                .rev()
                .find(|call| call.user == self.user && call.was_answered())
                .filter(|call| is_wanted(call))
                .cloned()
        })
    }

    /// Returns the timeline of this user's events, with times relative to the kill.
    pub(super) fn timeline(
        &self,
        cluster: &Cluster,
        caller: &Phone,
        victim: usize,
        killed: Instant,
    ) -> Vec<String> {
        let name = |node: usize| cluster.node(node).name();
        let mut events = EventLog(vec![(killed, format!("{} is killed", name(victim)))]);

        for (registration, verb) in self
            .registrations
            .iter()
            .zip(["registers", "registers again"])
        {
            let text = format!("{} {verb} with {}", self.user, name(registration.node));
            events.note_request(&registration.phone, registration.register, text, "it");
            let lost = registration.phone.look(Agent::lost);
            events.note(&registration.phone, lost, "its connection is lost".into());
        }

        if let Some(called) = &self.called {
            let text = format!(
                "a caller dials {} through {}",
                self.uri(),
                name(called.node)
            );
            events.note_request(caller, called.invite, text, "the caller");

            let answered = self
                .answered_call(Instant::now(), |_| true)
                .and_then(|call| call.answered)
                .map(|(at, _)| at);
            let text = format!("{} rings and answers", self.user);
            events.note(self.latest_ua(), answered, text);
            if let Some(bye) = called.bye {
                events.note_request(caller, bye, "the caller hangs up".into(), "the caller");
            }
        }

        events.lines(killed)
    }
}

/// The timestamped events of both the caller and the callee.
struct EventLog(Vec<(Instant, String)>);

impl EventLog {
    /// Records an event if it has happened. `at` is relative to the epoch of `phone`.
    fn note(&mut self, phone: &Phone, at: Option<Duration>, text: String) {
        if let Some(at) = at {
            self.0.push((phone.epoch() + at, text));
        }
    }

    /// Records a request and the response that its `sender` received.
    fn note_request(&mut self, phone: &Phone, request: TransactionNo, text: String, sender: &str) {
        let exchange = phone.exchange(request);
        self.note(phone, Some(exchange.sent_at), text);
        if let Some((status, took)) = exchange.status().zip(exchange.took()) {
            let text = format!("{sender} receives {status}");
            self.note(phone, Some(exchange.sent_at + took), text);
        }
    }

    fn lines(mut self, killed: Instant) -> Vec<String> {
        self.0.dyn_sort_by_key(|(at, _)| *at);
        let first = self.0.first().map_or(killed, |(at, _)| *at);
        let since = |at: Instant| at.saturating_duration_since(first);
        let moments = self.0.into_iter().map(|(at, text)| (since(at), text));
        timeline::format_events(moments, since(killed))
    }
}

//! The observer: collects events, groups legs into calls and runs the checks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use callring_sip::{Message, Method};

use crate::call::Call;
use crate::checks::{self, Bindings, Judge};
use crate::event::{Event, Tap};
use crate::faults::Faults;
use crate::leg::Leg;
use crate::report::{Check, Report};
use crate::wire::{Entry, Finding, Listener, Listeners, Path, Sender};

/// What the observer needs to know about the workload.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Derives a name from an initial INVITE. Legs with the same name belong to one call. By
    /// default no leg has a name.
    pub call_name: fn(&Message) -> Option<String>,
    /// Whether the nodes write CDRs, and the test records them.
    pub cdrs: bool,
    /// Whether the application relays each INFO to the other leg with its body unchanged.
    pub relays_info: bool,
    /// Whether an audio stream lasts until its call ends.
    pub streams_until_hangup: bool,
    /// Whether the cluster redials a callee that fails, so that the caller must stay connected.
    pub redials: bool,
    /// Whether several callees ring at once. Their INVITEs may then leave until the cluster has
    /// acknowledged an answer.
    pub forks: bool,
    /// Whether only one of three nodes fails at a time, and the address follows their readiness.
    /// The exemptions for partitions do not apply then.
    pub is_one_fault: bool,
    /// If true, no exemption applies, except to the setup of a call. A test sets this if it injects
    /// its faults at times at which no documented limit is reached, and reorders no messages.
    pub is_strict: bool,
    /// Whether the cluster may send initial requests to the endpoints.
    pub has_callees: bool,
    /// Whether the application ends calls by itself, without an [`Event::HangupRequested`].
    pub application_hangs_up: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            call_name: |_| None,
            cdrs: false,
            relays_info: false,
            streams_until_hangup: false,
            redials: false,
            forks: false,
            is_one_fault: false,
            is_strict: false,
            has_callees: true,
            application_hangs_up: false,
        }
    }
}

/// Names a call after the user in its From header.
#[must_use]
pub fn by_from_user(invite: &Message) -> Option<String> {
    invite.from().ok()?.uri.user_text()
}

/// Names a call after the user in its To header.
#[must_use]
pub fn by_to_user(invite: &Message) -> Option<String> {
    invite.to().ok()?.uri.user_text()
}

/// Collects the events of one run. It keeps each message that was sent.
#[derive(Debug, Default)]
pub struct Observer {
    settings: Settings,
    legs: Vec<Leg>,
    by_call_id: HashMap<String, usize>,
    /// For each leg, an earlier leg of the same call, or itself.
    parents: Vec<usize>,
    by_name: HashMap<String, usize>,
    /// The leg of each open bot connection, and its index in that leg.
    connections: HashMap<u64, (usize, usize)>,
    faults: Faults,
    statuses: Vec<(Duration, bool)>,
    /// Whether the test reports the messages that nodes receive.
    taps_nodes: bool,
    /// Whether the test reports the messages that nodes send, and not only their arrival.
    taps_senders: bool,
    listeners: Listeners,
    /// The findings for datagrams that belong to no leg.
    invalid_datagrams: Vec<Finding>,
}

impl Observer {
    /// Creates an observer without events.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    /// Creates an observer that also checks the addresses of the messages that are recorded with
    /// [`Observer::record_datagram`]. `listeners` has every listener that may send one.
    #[must_use]
    pub fn with_listeners(settings: Settings, listeners: Vec<Listener>) -> Self {
        Self {
            listeners: Listeners(listeners),
            ..Self::new(settings)
        }
    }

    /// Records an event. The messages of a leg must be recorded in chronological order, and so must
    /// the faults.
    pub fn record(&mut self, at: Duration, event: Event) {
        match event {
            Event::Sip { tap, bytes } => self.record_bytes(at, tap, None, bytes),
            Event::Link { call_id, other } => {
                let (leg, other) = (self.index_of(&call_id), self.index_of(&other));
                self.link(leg, other);
            }
            Event::IndependentLegs { call_id } => self.leg(&call_id).is_independent = true,
            Event::Cdr(cdr) => self.leg(&cdr.call_id.clone()).cdrs.push((at, cdr)),
            Event::BotConnected {
                call_id,
                connection,
            } => {
                let leg = self.index_of(&call_id);
                let connections = &mut self.legs[leg].connections;
                self.connections
                    .insert(connection, (leg, connections.len()));
                connections.push((at, None));
            }
            Event::BotDisconnected { connection } => {
                if let Some((leg, index)) = self.connections.remove(&connection) {
                    self.legs[leg].connections[index].1 = Some(at);
                }
            }
            Event::BotDisplaced { call_id } => self.leg(&call_id).displacements.push(at),
            Event::HangupRequested { call_id } => {
                self.leg(&call_id).hangup_requested.get_or_insert(at);
            }
            Event::EndpointFailed { call_id } => {
                self.leg(&call_id).failures.push(at);
            }
            Event::FaultBegan { id, fault } => self.faults.begin(at, id, fault),
            Event::FaultEnded { id } => self.faults.end(at, id),
            Event::Status { ok } => self.statuses.push((at, ok)),
        }
    }

    /// Like [`Event::Sip`], for a datagram whose addresses are known.
    pub fn record_datagram(&mut self, at: Duration, tap: Tap, path: Path, bytes: Bytes) {
        if is_from_cluster(tap) && self.listeners.at(path.node).is_none() {
            let text = format!("{} is no listener of the cluster", path.node);
            let finding = Finding::of_datagram(Check::UnknownSource, at, text);
            self.invalid_datagrams.push(finding);
            return;
        }

        self.record_bytes(at, tap, Some(path), bytes);
    }

    fn record_bytes(&mut self, at: Duration, tap: Tap, path: Option<Path>, bytes: Bytes) {
        let is_keep_alive = bytes.iter().all(|byte| b"\r\n".contains(byte));
        if is_keep_alive {
            return;
        }

        match Message::parse(bytes) {
            Ok(message) => self.record_parsed(at, tap, path, &message),
            Err(error) if is_from_cluster(tap) => {
                let finding = Finding::of_datagram(Check::NotSip, at, error.to_string());
                self.invalid_datagrams.push(finding);
            }
            Err(_) => {}
        }
    }

    /// Records a message that is already parsed.
    pub fn record_message(&mut self, at: Duration, tap: Tap, message: &Message) {
        self.record_parsed(at, tap, None, message);
    }

    fn record_parsed(&mut self, at: Duration, tap: Tap, path: Option<Path>, message: &Message) {
        self.taps_nodes |= matches!(tap, Tap::NodeReceived(_));
        self.taps_senders |= matches!(tap, Tap::NodeSent(_));
        if let Tap::NodeReceived(node) | Tap::EndpointReceived(Some(node)) = tap {
            self.faults.on_contact(node);
        }

        let leg = self.index_of(message.call_id());
        self.legs[leg].record(at, tap, message);
        self.trace(leg, at, tap, path, message);

        let is_invite = message.is_request() && *message.method() == Method::Invite;
        if is_invite
            && message.to_tag().is_none()
            && let Some(name) = (self.settings.call_name)(message)
        {
            let first = *self.by_name.entry(name).or_insert(leg);
            self.link(leg, first);
        }
    }

    /// Adds a transmission to the trace of its leg, at the first tap that it passes.
    fn trace(&mut self, leg: usize, at: Duration, tap: Tap, path: Option<Path>, message: &Message) {
        let (sender, node) = match tap {
            Tap::EndpointSent => (Sender::Endpoint, None),
            Tap::NodeSent(node) => (Sender::Cluster, Some(node)),
            Tap::EndpointReceived(node) if !self.taps_senders => (Sender::Cluster, node),
            Tap::EndpointReceived(_) | Tap::NodeReceived(_) => return,
        };

        let leg = &mut self.legs[leg];
        let is_setup_response = sender == Sender::Cluster && leg.is_setup_response(message);
        leg.findings.take();
        leg.trace.has_send_order = self.taps_senders;
        leg.trace.entries.push(Entry {
            at,
            sender,
            node,
            path,
            message: message.clone(),
            is_setup_response,
        });
    }

    /// Runs all checks. `listed` has a Call-ID of each call that the cluster shows at `now`. A test
    /// can call this repeatedly until [`Report::undecided`] is 0, which takes at most
    /// [`RECOVERY_TIME`](crate::RECOVERY_TIME) after the last fault and the last request.
    pub fn finish(&self, now: Duration, listed: &[String]) -> Report {
        let listed: HashSet<&str> = listed.iter().map(String::as_str).collect();
        let bindings = Bindings::new(&self.legs);
        let mut groups: BTreeMap<usize, Vec<&Leg>> = BTreeMap::new();
        for (index, leg) in self.legs.iter().enumerate() {
            groups.entry(self.root(index)).or_default().push(leg);
        }

        let mut judge = Judge::new(
            &self.settings,
            &self.faults,
            &self.listeners,
            self.taps_nodes,
            now,
        );
        for legs in groups.into_values() {
            let Some(call) = Call::new(legs.clone(), now) else {
                for leg in legs {
                    checks::check_leg_without_call(&mut judge, leg);
                }
                continue;
            };

            let is_listed = call.legs.iter().any(|leg| listed.contains(&*leg.call_id));
            checks::check_call(&mut judge, &call, &bindings, is_listed);
        }
        checks::check_datagrams(&mut judge, &self.invalid_datagrams);
        checks::check_statuses(&mut judge, &self.statuses);
        judge.into_report()
    }

    /// The messages, CDRs and faults of the call with this leg, one per line.
    #[must_use]
    pub fn history(&self, now: Duration, call_id: &str) -> Option<String> {
        let root = self.root(*self.by_call_id.get(call_id)?);
        let legs = (0..self.legs.len()).filter(|leg| self.root(*leg) == root);
        let call = Call::new(legs.map(|leg| &self.legs[leg]).collect(), now)?;
        Some(call.history(&self.faults))
    }

    fn index_of(&mut self, call_id: &str) -> usize {
        if let Some(index) = self.by_call_id.get(call_id) {
            return *index;
        }
        let index = self.legs.len();
        self.by_call_id.insert(call_id.to_owned(), index);
        self.parents.push(index);
        self.legs.push(Leg::default());
        call_id.clone_into(&mut self.legs[index].call_id);
        index
    }

    fn leg(&mut self, call_id: &str) -> &mut Leg {
        let index = self.index_of(call_id);
        &mut self.legs[index]
    }

    /// The first leg of the call that `leg` belongs to.
    fn root(&self, mut leg: usize) -> usize {
        while self.parents[leg] != leg {
            leg = self.parents[leg];
        }
        leg
    }

    fn link(&mut self, leg: usize, other: usize) {
        let (leg, other) = (self.root(leg), self.root(other));
        self.parents[leg.max(other)] = leg.min(other);
    }
}

const fn is_from_cluster(tap: Tap) -> bool {
    matches!(tap, Tap::NodeSent(_) | Tap::EndpointReceived(_))
}

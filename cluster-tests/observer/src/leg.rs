//! The messages of one Call-ID, grouped into transactions.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use callring_sip::{HeaderName, Message, Method};

use crate::event::{Cdr, Tap};
use crate::wire::{Finding, Trace};

/// Timers B, F and H (RFC 3261 17).
pub(crate) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(32);

/// The transmissions of one message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transmissions {
    /// When the message was first observed at any tap.
    pub(crate) sent: Duration,
    /// When it first reached its destination.
    pub(crate) received: Option<Duration>,
    /// The first node that sent or received it.
    pub(crate) node: Option<usize>,
    /// The last such node.
    pub(crate) last_node: Option<usize>,
}

impl Transmissions {
    const fn new(sent: Duration) -> Self {
        Self {
            sent,
            received: None,
            node: None,
            last_node: None,
        }
    }

    fn record(&mut self, at: Duration, tap: Tap) {
        self.node = self.node.or(node_of(tap));
        self.last_node = node_of(tap).or(self.last_node);
        if is_arrival(tap) {
            self.received.get_or_insert(at);
        }
    }
}

/// A final response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) to_tag: String,
    pub(crate) has_retry_after: bool,
    /// The lifetime that a 2xx to a REGISTER grants.
    pub(crate) expires: Option<u32>,
    pub(crate) times: Transmissions,
    /// When each copy arrived.
    pub(crate) arrivals: Vec<Duration>,
}

impl Response {
    pub(crate) const fn is_success(&self) -> bool {
        self.status < 300
    }
}

/// A request and its responses. An ACK is a transaction of its own.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) from_endpoint: bool,
    pub(crate) method: Method,
    pub(crate) cseq: u32,
    /// Whether it is an INVITE without a To tag.
    pub(crate) is_initial: bool,
    /// The tag of the cluster's side of the dialog. It is empty if the request has none.
    pub(crate) cluster_tag: String,
    /// The user in the To header of an initial INVITE or a REGISTER.
    pub(crate) to_user: Option<String>,
    pub(crate) body_hash: u64,
    /// Whether the last transmission of the request or of a response has not arrived.
    pub(crate) is_last_copy_lost: bool,
    /// Whether the last response that was sent before the timeout has not arrived.
    pub(crate) is_response_lost: bool,
    pub(crate) request: Transmissions,
    /// The latest arrival of the request before any final response was sent.
    pub(crate) last_received: Option<Duration>,
    /// How often the request arrived.
    pub(crate) arrivals: u32,
    /// When the first provisional response arrived.
    pub(crate) provisional: Option<Duration>,
    /// The distinct final responses, in the order in which they were sent.
    pub(crate) responses: Vec<Response>,
}

impl Transaction {
    fn new(at: Duration, from_endpoint: bool, request: &Message) -> Self {
        let method = request.method().clone();
        let is_initial = method == Method::Invite && request.to_tag().is_none();
        let cluster_tag = match from_endpoint {
            true => request.to_tag(),
            false => request.from_tag(),
        };
        let names_user = is_initial || method == Method::Register;
        let mut hasher = DefaultHasher::new();
        request.body().hash(&mut hasher);
        Self {
            from_endpoint,
            method,
            cseq: request.cseq_number(),
            is_initial,
            cluster_tag: cluster_tag.unwrap_or_default().to_owned(),
            to_user: names_user.then(|| crate::by_to_user(request)).flatten(),
            body_hash: hasher.finish(),
            request: Transmissions::new(at),
            last_received: None,
            arrivals: 0,
            is_last_copy_lost: false,
            is_response_lost: false,
            provisional: None,
            responses: Vec::new(),
        }
    }

    /// The first final response that the endpoint received or sent, and the time of that.
    pub(crate) fn outcome(&self) -> Option<(Duration, &Response)> {
        let observed = self.responses.iter().filter_map(|response| {
            let at = match self.from_endpoint {
                true => response.times.received?,
                false => response.times.sent,
            };
            Some((at, response))
        });
        observed.min_by_key(|(at, _)| *at)
    }

    /// The time of the outcome if it is a 2xx.
    pub(crate) fn succeeded(&self) -> Option<Duration> {
        let (at, response) = self.outcome()?;
        response.is_success().then_some(at)
    }

    /// The time and status with which an endpoint's request ended by `now`. A timeout has the
    /// status 408 (RFC 3261 8.1.3.1). An initial INVITE with a provisional response has no timeout.
    pub(crate) fn result(&self, now: Duration) -> Option<(Duration, u16)> {
        let in_time = |at: &Duration| *at < self.request.sent + TRANSACTION_TIMEOUT;
        let limit = match (&self.method, self.provisional.filter(in_time)) {
            (Method::Invite, Some(_)) if self.is_initial => Duration::MAX,
            (Method::Invite, Some(_)) => self.request.sent + 2 * TRANSACTION_TIMEOUT,
            _ => self.request.sent + TRANSACTION_TIMEOUT,
        };
        match self.outcome() {
            Some((at, response)) if at <= limit => Some((at, response.status)),
            _ => (limit <= now).then_some((limit, 408)),
        }
    }

    fn record_response(&mut self, at: Duration, tap: Tap, status: u16, message: &Message) {
        self.is_last_copy_lost = !is_arrival(tap);
        if self.result(at).is_none() {
            self.is_response_lost = !is_arrival(tap);
        }
        if status < 200 {
            if is_arrival(tap) {
                self.provisional.get_or_insert(at);
            }
            return;
        }
        let to_tag = message.to_tag().unwrap_or_default();
        let is_same = |known: &Response| known.status == status && known.to_tag == to_tag;
        let index = self.responses.iter().position(is_same).unwrap_or_else(|| {
            self.responses.push(Response {
                status,
                to_tag: to_tag.to_owned(),
                has_retry_after: message.header_named("Retry-After").is_some(),
                expires: granted_lifetime(message),
                times: Transmissions::new(at),
                arrivals: Vec::new(),
            });
            self.responses.len() - 1
        });
        let response = &mut self.responses[index];
        response.times.record(at, tap);
        response.arrivals.extend(is_arrival(tap).then_some(at));
    }
}

/// One observation of a message, kept for histories.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(crate) at: Duration,
    pub(crate) tap: Tap,
    pub(crate) transaction: usize,
    pub(crate) status: Option<u16>,
}

/// Everything that was observed for one Call-ID.
#[derive(Debug, Default)]
pub(crate) struct Leg {
    pub(crate) call_id: String,
    pub(crate) transactions: Vec<Transaction>,
    /// The indexes of the transactions by sender, branch and method.
    by_branch: HashMap<(bool, String, Method), usize>,
    pub(crate) log: Vec<LogEntry>,
    pub(crate) trace: Trace,
    /// The rules that `trace` breaks. They are computed on demand, and reset by the next message.
    pub(crate) findings: OnceCell<Vec<Finding>>,
    pub(crate) cdrs: Vec<(Duration, Cdr)>,
    /// When each bot connection was opened and closed.
    pub(crate) connections: Vec<(Duration, Option<Duration>)>,
    /// When the bot closed the connection of the current host for that of a former one.
    pub(crate) displacements: Vec<Duration>,
    pub(crate) hangup_requested: Option<Duration>,
    /// When the endpoint failed or became unreachable.
    pub(crate) failures: Vec<Duration>,
    pub(crate) is_independent: bool,
}

impl Leg {
    pub(crate) fn record(&mut self, at: Duration, tap: Tap, message: &Message) {
        let sent_by_endpoint = matches!(tap, Tap::EndpointSent | Tap::NodeReceived(_));
        let from_endpoint = sent_by_endpoint == message.is_request();
        let branch = message.branch().unwrap_or_default().to_owned();
        let key = (from_endpoint, branch, message.method().clone());
        let index = if let Some(status) = message.status() {
            let Some(&index) = self.by_branch.get(&key) else {
                return;
            };
            self.transactions[index].record_response(at, tap, status, message);
            index
        } else {
            let index = *self.by_branch.entry(key).or_insert_with(|| {
                let transaction = Transaction::new(at, from_endpoint, message);
                self.transactions.push(transaction);
                self.transactions.len() - 1
            });
            let transaction = &mut self.transactions[index];
            transaction.request.record(at, tap);
            transaction.is_last_copy_lost = !is_arrival(tap);
            if is_arrival(tap) {
                transaction.arrivals += 1;
                if transaction.responses.is_empty() {
                    transaction.last_received = Some(at);
                }
            }
            index
        };
        self.log.push(LogEntry {
            at,
            tap,
            transaction: index,
            status: message.status(),
        });
    }

    /// Whether `message` is a response to an endpoint's initial INVITE or CANCEL.
    pub(crate) fn is_setup_response(&self, message: &Message) -> bool {
        if message.is_request() {
            return false;
        }

        let branch = message.branch().unwrap_or_default().to_owned();
        let index = self
            .by_branch
            .get(&(true, branch, message.method().clone()));
        index.is_some_and(|index| {
            let transaction = &self.transactions[*index];
            transaction.is_initial || transaction.method == Method::Cancel
        })
    }

    /// When which node exchanged a message with the endpoint.
    pub(crate) fn contacts(&self) -> impl Iterator<Item = (Duration, usize)> {
        let arrivals = self.log.iter().filter(|entry| is_arrival(entry.tap));
        arrivals.filter_map(|entry| Some((entry.at, node_of(entry.tap)?)))
    }
}

const fn is_arrival(tap: Tap) -> bool {
    matches!(tap, Tap::NodeReceived(_) | Tap::EndpointReceived(_))
}

const fn node_of(tap: Tap) -> Option<usize> {
    match tap {
        Tap::EndpointSent => None,
        Tap::NodeReceived(node) | Tap::NodeSent(node) => Some(node),
        Tap::EndpointReceived(node) => node,
    }
}

/// The longest lifetime among the bindings in a response to a REGISTER (RFC 3261 10.3).
fn granted_lifetime(response: &Message) -> Option<u32> {
    if *response.method() != Method::Register {
        return None;
    }
    let lifetimes = response.values(HeaderName::Contact).filter_map(|contact| {
        let (_, rest) = contact.rsplit_once(";expires=")?;
        rest.split(';').next()?.trim().parse().ok()
    });
    lifetimes.max()
}

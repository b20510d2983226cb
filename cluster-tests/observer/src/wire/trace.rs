//! The messages of one Call-ID, in the order in which they were sent.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use callring_sip::{Message, Method};

use super::Finding;
use crate::report::Check;

/// The two addresses of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    /// The endpoint's address.
    pub endpoint: SocketAddr,
    /// The address of the node that it was sent to or came from.
    pub node: SocketAddr,
}

/// The side that sent a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Sender {
    Endpoint,
    Cluster,
}

impl Sender {
    pub(super) const BOTH: [Self; 2] = [Self::Endpoint, Self::Cluster];

    pub(super) const fn other(self) -> Self {
        match self {
            Self::Endpoint => Self::Cluster,
            Self::Cluster => Self::Endpoint,
        }
    }
}

/// Identifies a transaction. An ACK has a key of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TransactionKey<'a> {
    client: Sender,
    branch: &'a str,
    method: &'a Method,
}

/// One transmission of a message.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) at: Duration,
    pub(crate) sender: Sender,
    /// The index of the node that sent it, if that is known.
    pub(crate) node: Option<usize>,
    pub(crate) path: Option<Path>,
    pub(crate) message: Message,
    /// Whether it is a response to an initial INVITE or a CANCEL.
    pub(crate) is_setup_response: bool,
}

impl Entry {
    /// Whether this is a request of `sender`, including ACK and CANCEL.
    pub(super) fn is_request_of(&self, sender: Sender) -> bool {
        self.sender == sender && self.message.is_request()
    }

    /// Whether this is a request outside a dialog. It may create one.
    pub(super) fn is_initial_request(&self) -> bool {
        self.message.is_request()
            && self.message.to_tag().is_none()
            && !matches!(self.message.method(), Method::Ack | Method::Cancel)
    }

    /// The status code, if this is a response of `sender`.
    pub(super) fn status_of(&self, sender: Sender) -> Option<u16> {
        if self.sender == sender {
            self.message.status()
        } else {
            None
        }
    }

    /// Identifies the node that sent the message, by whichever of its index and address is known.
    pub(super) fn source(&self) -> (Option<usize>, Option<SocketAddr>) {
        (self.node, self.path.map(|path| path.node))
    }

    /// The side that sent the transaction's request.
    fn client(&self) -> Sender {
        if self.message.is_request() {
            self.sender
        } else {
            self.sender.other()
        }
    }

    pub(super) fn transaction(&self) -> TransactionKey<'_> {
        TransactionKey {
            client: self.client(),
            branch: self.message.branch().unwrap_or_default(),
            method: self.message.method(),
        }
    }

    /// The tag of one side of the dialog.
    pub(super) fn tag_of(&self, side: Sender) -> Option<&str> {
        if self.client() == side {
            self.message.from_tag()
        } else {
            self.message.to_tag()
        }
    }

    /// Reports that this message breaks a rule. `problem` completes a sentence about it.
    pub(super) fn finding(&self, check: Check, problem: impl fmt::Display) -> Finding {
        let method = self.message.method();
        let is_request = self.message.is_request();
        Finding {
            check,
            at: self.at,
            text: format!("{self} {problem}"),
            request: is_request.then(|| method.clone()),
            is_setup_response: self.is_setup_response,
            is_stale_rejection: false,
        }
    }
}

/// Shows a label such as `200 to BYE 3` or `INFO 2`.
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.sender == Sender::Endpoint {
            write!(f, "the endpoint's ")?;
        }
        if let Some(status) = self.message.status() {
            write!(f, "{status} to ")?;
        }
        let method = self.message.method();
        write!(f, "{method} {}", self.message.cseq_number())
    }
}

/// All transmissions with one Call-ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trace {
    pub(crate) entries: Vec<Entry>,
    /// If false, the cluster's messages are in the order of their arrival, and lost ones are
    /// missing.
    pub(crate) has_send_order: bool,
}

impl Trace {
    /// The messages of one side.
    pub(super) fn sent_by(&self, sender: Sender) -> impl Iterator<Item = &Entry> {
        self.entries
            .iter()
            .filter(move |entry| entry.sender == sender)
    }

    /// The messages of one side, without retransmissions.
    pub(super) fn new_messages(&self, sender: Sender) -> impl Iterator<Item = &Entry> {
        let mut seen = HashSet::new();
        self.sent_by(sender).filter(move |entry| {
            let message = &entry.message;
            // Provisional responses with one status code can differ, as in their RSeq.
            let is_provisional = message.status().is_some_and(|status| status < 200);
            let content = is_provisional.then(|| message.bytes());
            seen.insert((entry.transaction(), message.status(), content))
        })
    }

    /// The requests of one side, without retransmissions.
    pub(super) fn new_requests(&self, sender: Sender) -> impl Iterator<Item = &Entry> {
        self.new_messages(sender)
            .filter(|entry| entry.message.is_request())
    }

    /// The requests and responses of each transaction.
    pub(super) fn transactions(&self) -> HashMap<TransactionKey<'_>, Vec<&Entry>> {
        let mut transactions: HashMap<_, Vec<_>> = HashMap::new();
        for entry in &self.entries {
            let key = entry.transaction();
            transactions.entry(key).or_default().push(entry);
        }
        transactions
    }

    /// The first request outside a dialog. Without one, the dialog began before the observation.
    pub(super) fn initial_request(&self) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.is_initial_request())
    }
}

//! Checks that Contact and Via sent-by name the listener that sent the message (`SIP.md` S1.1).

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use callring_sip::{Host, Message, Method};

use super::Finding;
use super::trace::Sender::Cluster;
use super::trace::{Entry, Trace};
use crate::report::Check;

/// A node's SIP listener, as seen on the wire.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The node's name, for reports.
    pub node: String,
    /// The address that its datagrams come from.
    pub address: SocketAddr,
    /// The `host:port` in its Contact and Via.
    pub advertised: String,
    /// When it stopped. From then on, another node may send on its behalf.
    pub down: Option<Duration>,
}

impl Listener {
    fn is_down(&self, at: Duration) -> bool {
        self.down.is_some_and(|down| at >= down)
    }

    fn advertises(&self, host: Host<'_>, port: Option<u16>) -> bool {
        let named = format!("{}:{}", host.as_str(), port.unwrap_or(5060));
        named.eq_ignore_ascii_case(&self.advertised)
            || (port.is_none() && host.as_str().eq_ignore_ascii_case(&self.advertised))
    }
}

/// The listeners of a cluster. An address that is reused counts as its first listener's.
#[derive(Debug, Default)]
pub(crate) struct Listeners(pub(crate) Vec<Listener>);

impl Listeners {
    pub(crate) fn at(&self, address: SocketAddr) -> Option<&Listener> {
        self.0.iter().find(|listener| listener.address == address)
    }

    pub(super) fn was_down(&self, address: SocketAddr, at: Duration) -> bool {
        self.at(address)
            .is_some_and(|listener| listener.is_down(at))
    }
}

pub(super) fn check(trace: &Trace, listeners: &Listeners, findings: &mut Vec<Finding>) {
    let transactions = trace.transactions();
    let mut seen = HashSet::new();

    for entry in trace.sent_by(Cluster) {
        let requests: Vec<&Entry> = transactions[&entry.transaction()]
            .iter()
            .copied()
            .filter(|other| other.message.is_request())
            .collect();

        // A retransmission is byte-identical, whichever node sends it. If a request predates the
        // observation, so does its first response.
        let is_first_copy = seen.insert(entry.message.bytes());
        if is_first_copy && !requests.is_empty() {
            check_contact(listeners, &requests, entry, findings);
        }
        if entry.message.is_request() {
            check_sent_by(listeners, entry, findings);
        }
    }
}

/// `requests` are the transmissions of the request of the entry's transaction.
fn check_contact(
    listeners: &Listeners,
    requests: &[&Entry],
    entry: &Entry,
    findings: &mut Vec<Finding>,
) {
    let Some(contact) = entry.message.contact() else {
        if needs_contact(&entry.message) {
            findings.push(entry.finding(Check::ContactWrong, "has no Contact"));
        }
        return;
    };
    let Some(source) = entry.path.and_then(|path| listeners.at(path.node)) else {
        return;
    };

    let is_named = |listener: &Listener| listener.advertises(contact.uri.host, contact.uri.port);
    let is_redirect = entry.message.status().is_some_and(|status| status >= 300);
    if is_redirect || is_named(source) {
        return;
    }

    // If the request also went through a node that has died, the response is built for the owner's
    // own listener. The node that received the retransmission sends it unchanged.
    let has_lost_ingress = !entry.message.is_request()
        && requests
            .iter()
            .filter_map(|request| request.path)
            .any(|path| listeners.was_down(path.node, entry.at));
    let names_live_node = listeners
        .0
        .iter()
        .any(|listener| !listener.is_down(entry.at) && is_named(listener));
    if has_lost_ingress && names_live_node {
        return;
    }

    let problem = format!(
        "came from {} ({}) and names {}",
        source.node,
        source.advertised,
        contact.uri.as_str()
    );
    findings.push(entry.finding(Check::ContactWrong, problem));
}

/// Whether the message must have a Contact (RFC 3261 8.1.1.8 and 12.1.1; RFC 3311 5.1 and 5.2).
fn needs_contact(message: &Message) -> bool {
    let refreshes_target = matches!(message.method(), Method::Invite | Method::Update);
    refreshes_target
        && message
            .status()
            .is_none_or(|status| (200..300).contains(&status))
}

fn check_sent_by(listeners: &Listeners, entry: &Entry, findings: &mut Vec<Finding>) {
    let Some(source) = entry.path.and_then(|path| listeners.at(path.node)) else {
        return;
    };

    // S4: a successor cannot know whether the previous owner, dead or handed over, sent its BYE and
    // ACKs, so it retransmits them unchanged.
    let may_be_inherited = matches!(entry.message.method(), Method::Bye | Method::Ack);
    let is_right = entry.message.top_via().is_ok_and(|via| {
        let is_named = |listener: &Listener| listener.advertises(via.host, via.port);
        is_named(source) || (may_be_inherited && listeners.0.iter().any(is_named))
    });
    if !is_right {
        let problem = format!(
            "came from {} ({}) and has another sent-by",
            source.node, source.advertised
        );
        findings.push(entry.finding(Check::SentByWrong, problem));
    }
}

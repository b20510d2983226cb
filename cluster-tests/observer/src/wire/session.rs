//! Checks session negotiation: every SDP offer is answered, only supported methods and extensions
//! are used, and rejections carry their required header fields (RFC 3261 8.2.2.3, 13.2.1, 20, 21;
//! RFC 3264 5, 6; RFC 3262 3).

use std::collections::{BTreeSet, HashMap};

use callring_sip::{HeaderName, Method};

use super::Finding;
use super::trace::Sender::{self, Cluster, Endpoint};
use super::trace::{Entry, Trace};
use crate::report::Check;

/// The header field that each status code requires (RFC 3261 20 and 21.4, RFC 4028 6, RFC 6665
/// 8.3.2).
const REQUIRED: [(u16, HeaderName); 12] = [
    (300, HeaderName::Contact),
    (301, HeaderName::Contact),
    (302, HeaderName::Contact),
    (305, HeaderName::Contact),
    (401, HeaderName::WwwAuthenticate),
    (405, HeaderName::Allow),
    (407, HeaderName::ProxyAuthenticate),
    (415, HeaderName::Accept),
    (420, HeaderName::Unsupported),
    (421, HeaderName::Require),
    (422, HeaderName::MinSe),
    (423, HeaderName::MinExpires),
];

pub(super) fn check(trace: &Trace, findings: &mut Vec<Finding>) {
    for entry in trace.sent_by(Cluster) {
        check_required_field(entry, findings);
    }
    check_capabilities(trace, findings);

    let transactions = trace.transactions();
    for sender in Sender::BOTH {
        let mut acks = HashMap::new();
        for request in trace.new_requests(sender) {
            if *request.message.method() == Method::Ack {
                acks.entry(request.message.cseq_number()).or_insert(request);
            }
        }

        for request in trace.new_requests(sender) {
            if *request.message.method() == Method::Invite {
                let ack = acks.get(&request.message.cseq_number()).copied();
                let transaction = &transactions[&request.transaction()];
                findings.extend(check_offer_answer(request, transaction, ack));
            }
        }
    }
}

fn check_required_field(entry: &Entry, findings: &mut Vec<Finding>) {
    for (status, name) in REQUIRED {
        if entry.message.status() == Some(status) && entry.message.header(name).is_none() {
            let problem = format!("has no {}", name.as_str());
            findings.push(entry.finding(Check::FieldMissing, problem));
        }
    }

    let message = &entry.message;
    if message.status() == Some(503) && message.header(HeaderName::RetryAfter).is_none() {
        findings.push(entry.finding(Check::RetryAfterMissing, "has no Retry-After"));
    }
}

/// Checks each method against the endpoint's latest Allow, and each Require tag against its
/// Supported and Require. Without an Allow, any method is accepted.
fn check_capabilities(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut allowed: Vec<&str> = Vec::new();
    let mut supported: BTreeSet<&str> = BTreeSet::new();

    for entry in &trace.entries {
        let message = &entry.message;
        if entry.sender == Endpoint {
            if message.values(HeaderName::Allow).next().is_some() {
                allowed = message.values(HeaderName::Allow).collect();
            }
            supported.extend(message.values(HeaderName::Supported));
            supported.extend(message.require());
            continue;
        }

        let method = message.method();
        // Every user agent of calls supports these methods (RFC 3261 11, 13.1).
        let is_mandatory = matches!(
            method,
            Method::Ack | Method::Bye | Method::Cancel | Method::Invite | Method::Options
        );
        let is_allowed = is_mandatory || allowed.is_empty() || allowed.contains(&method.as_str());
        if message.is_request() && !is_allowed {
            let problem = format!("is not among the allowed methods {allowed:?}");
            findings.push(entry.finding(Check::NotAllowed, problem));
        }

        for tag in message.require().filter(|tag| !supported.contains(tag)) {
            let problem = format!("requires {tag}, but the endpoint supports {supported:?}");
            findings.push(entry.finding(Check::NotAllowed, problem));
        }
    }
}

/// Checks that the cluster has answered the endpoint's offer by the time an INVITE is complete.
fn check_offer_answer(
    invite: &Entry,
    transaction: &[&Entry],
    ack: Option<&Entry>,
) -> Option<Finding> {
    let is_success = |entry: &Entry| matches!(entry.message.status(), Some(200..300));
    let is_reliable = |entry: &Entry| {
        matches!(entry.message.status(), Some(101..200))
            && entry.message.require().any(|tag| tag == "100rel")
    };

    let success = transaction.iter().find(|entry| is_success(entry))?;
    let response_with_sdp = transaction
        .iter()
        .copied()
        .find(|entry| (is_success(entry) || is_reliable(entry)) && media_lines(entry).is_some());

    let (offered, answered) = match (invite.sender, media_lines(invite)) {
        (Endpoint, Some(offered)) => (offered, response_with_sdp.and_then(media_lines)),
        (Cluster, None) => {
            // An offer in a provisional response is answered in its PRACK.
            let offer = response_with_sdp.filter(|response| is_success(response))?;
            (media_lines(offer)?, media_lines(ack?))
        }
        _ => return None,
    };
    if answered == Some(offered) {
        return None;
    }

    let problem = format!("leaves an offer of {offered} media lines with the answer {answered:?}");
    Some(success.finding(Check::AnswerMissing, problem))
}

/// The number of media lines in the message's SDP, or `None` if it has no SDP.
fn media_lines(entry: &Entry) -> Option<usize> {
    let body = String::from_utf8_lossy(entry.message.body());
    let lines = body.lines().filter(|line| line.starts_with("m="));
    body.contains("v=0").then(|| lines.count())
}

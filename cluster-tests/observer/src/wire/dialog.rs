//! Checks tags, retransmissions, ACK and BYE (RFC 3261 8.2.6.2, 12.2, 13.2.2.4, 15).

use std::collections::{HashMap, HashSet};

use callring_sip::Method;

use super::Finding;
use super::trace::Sender::{self, Cluster, Endpoint};
use super::trace::{Entry, Trace};
use crate::faults::FABRIC_DELAY;
use crate::report::Check;

pub(super) fn check(trace: &Trace, findings: &mut Vec<Finding>) {
    check_cluster_tag(trace, findings);
    check_endpoint_tag(trace, findings);
    for sender in Sender::BOTH {
        check_retransmissions(trace, sender, findings);
        check_acks(trace, sender, findings);
    }
    check_termination(trace, findings);
}

/// Checks that the cluster keeps the tag of its first message that has one.
fn check_cluster_tag(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut last_tag = None;
    let mut has_final_response = false;
    let mut latest_initial = None;
    let mut earlier_initials = HashSet::new();

    for entry in &trace.entries {
        let transaction = entry.transaction();
        if entry.sender == Endpoint {
            // A new request outside a dialog, such as the answer to a challenge, starts afresh.
            let is_new =
                latest_initial != Some(transaction) && !earlier_initials.contains(&transaction);
            if entry.is_initial_request() && is_new {
                earlier_initials.extend(latest_initial.replace(transaction));
                last_tag = None;
                has_final_response = false;
            }
            continue;
        }
        if earlier_initials.contains(&transaction) {
            continue;
        }

        // A CANCEL that arrives after the final response may match no transaction (RFC 3261 9.2).
        let is_cancel = *entry.message.method() == Method::Cancel;
        let status = entry.message.status();
        if is_cancel && status.is_some() && has_final_response {
            continue;
        }
        has_final_response |= !is_cancel && status.is_some_and(|status| status >= 200);

        let Some(tag) = entry.tag_of(Cluster) else {
            continue;
        };
        if let Some(previous) = last_tag.replace(tag)
            && previous != tag
        {
            let problem = format!("has the tag {tag} instead of {previous}");
            findings.push(entry.finding(Check::TagChanged, problem));
        }
    }
}

/// Checks that the cluster addresses the endpoint with a tag that the endpoint has chosen. An
/// endpoint that forks has several.
fn check_endpoint_tag(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut chosen = HashSet::new();
    for entry in &trace.entries {
        let Some(tag) = entry.tag_of(Endpoint) else {
            continue;
        };

        let is_new = chosen.insert(tag.to_ascii_lowercase());
        if is_new && entry.sender == Cluster && chosen.len() > 1 {
            let problem = format!("has the tag {tag}, which the endpoint has not chosen");
            findings.push(entry.finding(Check::TagChanged, problem));
        }
    }
}

fn check_retransmissions(trace: &Trace, sender: Sender, findings: &mut Vec<Finding>) {
    let mut first_copies = HashMap::new();
    let mut has_cancelled = false;
    // A provisional response for a leg that has ended gets a CANCEL that is built from the response
    // alone. Such a CANCEL is no copy of the leg's own.
    let mut has_rung_late = false;

    for entry in &trace.entries {
        has_rung_late |= has_cancelled && matches!(entry.status_of(Endpoint), Some(101..=199));
        if !entry.is_request_of(sender) {
            continue;
        }

        if sender == Cluster && *entry.message.method() == Method::Cancel {
            has_cancelled = true;
            if has_rung_late {
                continue;
            }
        }

        // A node that lacks the leg builds its own ACK or CANCEL from a response.
        let is_per_node =
            sender == Cluster && matches!(entry.message.method(), Method::Ack | Method::Cancel);
        let key = (entry.transaction(), is_per_node.then(|| entry.source()));

        let first = first_copies.entry(key).or_insert(entry);
        if first.message.bytes() != entry.message.bytes() {
            let problem = "differs from its first transmission";
            findings.push(entry.finding(Check::RetransmissionDiffers, problem));
        }
    }
}

fn check_acks(trace: &Trace, sender: Sender, findings: &mut Vec<Finding>) {
    if sender == Endpoint && trace.initial_request().is_none() {
        return;
    }

    let mut invites = HashSet::new();
    for request in trace.new_requests(sender) {
        let cseq = request.message.cseq_number();
        match request.message.method() {
            Method::Invite => _ = invites.insert(cseq),
            Method::Ack if !invites.contains(&cseq) => {
                findings.push(request.finding(Check::AckCSeqWrong, "acknowledges no INVITE"));
            }
            _ => {}
        }
    }
}

/// Checks that the cluster sends no new request in a dialog in which a BYE has been answered.
fn check_termination(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut ends = HashMap::new();
    let mut transactions = HashSet::new();
    for entry in &trace.entries {
        let method = entry.message.method();
        let dialog = Sender::BOTH.map(|side| entry.tag_of(side));

        if let Some(status) = entry.message.status() {
            let is_final = match entry.sender {
                Cluster => (200..300).contains(&status),
                // The BYE is repeated with credentials after a challenge.
                Endpoint => status >= 200 && !matches!(status, 401 | 407),
            };
            if *method == Method::Bye && is_final {
                ends.entry(dialog).or_insert(entry);
            }
            continue;
        }

        let is_new = entry.sender == Cluster && transactions.insert(entry.transaction());
        let follows = |end: &&Entry| !may_be_overtaken(trace, entry, end);
        if !is_new || !ends.get(&dialog).is_some_and(follows) {
            continue;
        }
        let check = match method {
            Method::Ack | Method::Cancel => continue,
            Method::Bye => Check::SecondBye,
            _ => Check::RequestAfterEnd,
        };
        findings.push(entry.finding(check, "follows a BYE that was answered"));
    }
}

/// Whether the owner may have sent `request` before the cluster's `response`, although it has
/// arrived later. A request leaves through the node that the endpoint last sent to (`SIP.md` S6),
/// and the owner cannot recall it while that node is slow.
fn may_be_overtaken(trace: &Trace, request: &Entry, response: &Entry) -> bool {
    !trace.has_send_order
        && response.sender == Cluster
        && request.source() != response.source()
        && request.at <= response.at + FABRIC_DELAY
}

/// Reports the cluster's requests if the endpoint has sent none with this Call-ID.
pub(super) fn check_unsolicited(trace: &Trace, findings: &mut Vec<Finding>) {
    if trace.new_requests(Endpoint).next().is_some() {
        return;
    }

    for request in trace.new_requests(Cluster) {
        // A node that has lost the others probes for contact (`PROTOCOL.md` rule 36).
        let is_probe = *request.message.method() == Method::Options && request.is_initial_request();
        if !is_probe {
            findings.push(request.finding(Check::Stray, "belongs to no dialog"));
        }
    }
}

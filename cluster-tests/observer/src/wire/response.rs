//! Checks the cluster's responses: copied header fields, source and destination, and one final
//! response per transaction (RFC 3261 8.2.6, 17.2, 18.2; RFC 3581 4).

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use callring_sip::{HeaderName, Message, Method};

use super::trace::Sender::{Cluster, Endpoint};
use super::trace::{Entry, Trace};
use super::{Finding, Listeners};
use crate::event::Fault;
use crate::faults::Faults;
use crate::report::Check;

/// How long a non-INVITE client transaction lasts after its final response (RFC 3261 17.1.2.2).
const TIMER_K: Duration = Duration::from_secs(5);

pub(super) fn check(
    trace: &Trace,
    listeners: &Listeners,
    faults: &Faults,
    findings: &mut Vec<Finding>,
) {
    // Without the setup, a request may have come from an earlier user agent on this address.
    let has_setup = trace.initial_request().is_some();
    let mut requests: HashMap<_, Vec<&Entry>> = HashMap::new();
    let mut has_call_ended = false;
    let mut first_finals = HashMap::new();
    // The transactions whose final response has come from more than one node or process.
    let mut moved = HashSet::new();

    for entry in &trace.entries {
        if entry.is_request_of(Endpoint) {
            requests.entry(entry.transaction()).or_default().push(entry);
        }
        let Some(status) = entry.status_of(Cluster) else {
            continue;
        };

        has_call_ended |= *entry.message.method() == Method::Bye;
        if status > 100 && entry.message.to_tag().is_none() {
            findings.push(entry.finding(Check::ToTagMissing, "has no To tag"));
        }

        let copies = requests.get(&entry.transaction());
        if let Some(copies) = copies {
            check_path(listeners, copies, entry, findings);
            check_copied_fields(&copies[0].message, entry, findings);
            check_rport(copies[0], entry, findings);
        } else if has_setup {
            findings.push(entry.finding(Check::Stray, "responds to no request"));
        }

        if status >= 200 {
            let first = *first_finals.entry(entry.transaction()).or_insert(entry);
            let began = copies.map_or(first.at, |copies| copies[0].at);
            // A response names the node that received its request, unless that node has failed.
            let has_lost_node = match entry.path {
                Some(path) => {
                    !listeners.was_down(path.node, began) && listeners.was_down(path.node, entry.at)
                }
                None => faults.affecting(began, entry.at).next().is_some(),
            };
            if has_lost_node || entry.source() != first.source() {
                moved.insert(entry.transaction());
            }

            let is_late_cancel = has_call_ended && *entry.message.method() == Method::Cancel;
            let is_same = if is_late_cancel {
                // An ended call keeps no tag for a CANCEL, whose response no dialog depends on.
                first.message.status() == Some(status)
            } else if is_stateless(&first.message) {
                first.message.status() == Some(status)
                    && first.message.to_tag() == entry.message.to_tag()
            } else if moved.contains(&entry.transaction()) {
                is_same_but_for_contact(&first.message, &entry.message)
            } else {
                first.message.bytes() == entry.message.bytes()
            };
            if !is_same {
                let problem = format!("differs from the earlier {first}");
                let mut finding = entry.finding(Check::FinalResponseDiffers, problem);
                finding.is_stale_rejection = status >= 400
                    && *entry.message.method() != Method::Invite
                    && (entry.source() != first.source() || follows_pause(faults, first, entry))
                    && entry.at > first.at + TIMER_K;
                findings.push(finding);
            }
        }
    }
}

/// Whether a node was paused at the `first` response, and has just resumed at the `later` one. It
/// may then have returned its copy of the request to the node that had forwarded it.
fn follows_pause(faults: &Faults, first: &Entry, later: &Entry) -> bool {
    faults.during(first.at, first.at).any(|period| {
        period.fault == Fault::Pause && (period.ended..=period.reconnected()).contains(&later.at)
    })
}

fn check_path(
    listeners: &Listeners,
    requests: &[&Entry],
    response: &Entry,
    findings: &mut Vec<Finding>,
) {
    let Some(path) = response.path else { return };
    let request_paths = || requests.iter().filter_map(|request| request.path);

    let is_symmetric = request_paths().any(|request| request == path);
    // If the request went to a node that has died, the call's new owner may respond.
    let is_orphaned = request_paths().any(|request| listeners.was_down(request.node, response.at));
    let reaches_source = request_paths().any(|request| request.endpoint == path.endpoint);
    if is_symmetric || (is_orphaned && reaches_source) {
        return;
    }

    let destinations: Vec<SocketAddr> = request_paths().map(|request| request.node).collect();
    let problem = format!(
        "went from {} to {}, but the request went to {destinations:?}",
        path.node, path.endpoint
    );
    findings.push(response.finding(Check::ResponsePathWrong, problem));
}

fn check_copied_fields(request: &Message, entry: &Entry, findings: &mut Vec<Finding>) {
    let response = &entry.message;
    let mut report = |name: HeaderName| {
        let problem = format!("has another {} than its request", name.as_str());
        findings.push(entry.finding(Check::FieldNotCopied, problem));
    };

    for name in [HeaderName::From, HeaderName::CallId, HeaderName::CSeq] {
        if request.header(name) != response.header(name) {
            report(name);
        }
    }

    let request_to = request.header(HeaderName::To).unwrap_or_default();
    let expected_to = match (request.to_tag(), response.to_tag()) {
        (None, Some(tag)) => format!("{request_to};tag={tag}"),
        _ => request_to.to_owned(),
    };
    if response.header(HeaderName::To) != Some(&expected_to) {
        report(HeaderName::To);
    }

    // The top Via gains `received` and `rport`.
    let [request_top, response_top] = [request, response].map(|message| {
        let via = message.top_via().ok()?;
        Some((via.host, via.port, via.branch))
    });
    let [request_rest, response_rest] =
        [request, response].map(|message| message.values(HeaderName::Via).skip(1));
    if response_top.is_none() || request_top != response_top || !request_rest.eq(response_rest) {
        report(HeaderName::Via);
    }
}

/// Checks that `rport` in a request leads to both `rport` and `received` (RFC 3581 4).
fn check_rport(request: &Entry, response: &Entry, findings: &mut Vec<Finding>) {
    let (Ok(request_via), Ok(via)) = (request.message.top_via(), response.message.top_via()) else {
        return;
    };
    if request_via.rport.is_none() {
        return;
    }

    let reported = via.received_ip().zip(via.rport.flatten());
    let is_right = match (reported, request.path) {
        (Some(reported), Some(path)) => path.endpoint == SocketAddr::from(reported),
        (reported, _) => reported.is_some(),
    };
    if !is_right {
        let problem = "does not have the request's source in rport and received";
        findings.push(response.finding(Check::RportMissing, problem));
    }
}

/// Whether the response is built again for each copy of its request (RFC 3261 8.2.7). Its nonce and
/// the remaining lifetimes of its bindings then depend on the time.
fn is_stateless(response: &Message) -> bool {
    *response.method() == Method::Register || matches!(response.status(), Some(401 | 407))
}

/// Whether `again` is a retransmission of `first` by a node that may name itself in Contact.
fn is_same_but_for_contact(first: &Message, again: &Message) -> bool {
    fn without_contact(message: &Message) -> impl Iterator<Item = (&str, &str)> {
        message
            .fields()
            .filter(|field| field.name != HeaderName::Contact)
            .map(|field| (field.name_text, field.value))
    }

    first.status() == again.status()
        && first.reason() == again.reason()
        && first.body() == again.body()
        && without_contact(first).eq(without_contact(again))
}

//! Checks the requests in dialogs: their results, CSeq numbers, ACKs and relayed INFOs.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use callring_sip::Method;

use super::judge::{Failure, Judge};
use crate::call::{Call, Dialog, EndCause};
use crate::exemption::Exemption;
use crate::faults::FABRIC_DELAY;
use crate::leg::{TRANSACTION_TIMEOUT, Transaction};
use crate::report::Check;

/// Glare can reject a request twice in a row. More rejections suggest a blocked dialog.
const TOLERATED_REJECTIONS: usize = 2;
/// Requests that leave together can be reordered by this much on their way to an edge.
const FABRIC_JITTER: Duration = Duration::from_millis(10);

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>) {
    if call.answered().is_some() {
        let parties = call.parties();
        let mut failures: Vec<_> = parties
            .flat_map(|dialog| failed_requests(judge, call, dialog))
            .collect();
        failures.sort_by_key(|(failure, _)| failure.at);
        for (failure, ends_dialog) in failures {
            if ends_dialog {
                judge.fail_and_end(call, failure);
            } else {
                judge.fail(call, failure);
            }
        }
    }

    for dialog in &call.dialogs {
        check_cseq(judge, call, dialog);
        check_acks(judge, call, dialog);
    }
    if judge.settings.relays_info && call.callee().is_some() {
        check_infos(judge, call, true);
        check_infos(judge, call, false);
    }
}

/// The requests of one endpoint that failed, and whether each failure ended its dialog.
fn failed_requests(
    judge: &mut Judge<'_>,
    call: &Call<'_>,
    dialog: &Dialog<'_>,
) -> Vec<(Failure, bool)> {
    let mut failures = Vec::new();
    let mut rejections: HashMap<&Method, (Duration, usize)> = HashMap::new();
    let relayed = rejections_by_others(call, dialog);
    for request in dialog
        .transactions
        .iter()
        .filter(|request| is_due(dialog, request))
    {
        judge.report.requests += 1;
        let sent = request.request.sent;
        let method = &request.method;
        let Some((at, status)) = request.result(judge.now) else {
            judge.report.undecided += usize::from(dialog.end.is_none() || *method == Method::Bye);
            continue;
        };

        let response = request.outcome().filter(|(received, _)| *received == at);
        let response = response.map(|(_, response)| response);
        let has_retry_after = response.is_some_and(|response| response.has_retry_after);
        let failed = if status == 491 || status == 500 && has_retry_after {
            let (since, count) = rejections.entry(method).or_insert((at, 0));
            *count += 1;
            *count > TOLERATED_REJECTIONS && judge.faults.recovered_between(*since, at)
        } else {
            rejections.remove(method);
            let times = relayed
                .get(&(method, status))
                .map_or(&[][..], Vec::as_slice);
            let next = times.get(times.partition_point(|time| *time < sent));
            let is_relayed = status >= 500 && next.is_some_and(|time| *time <= at);
            matches!(status, 408 | 481 | 500..) && !is_relayed
        };
        if !failed || is_overtaken(call, dialog, request, at, status) {
            continue;
        }

        let result = response.map_or("timed out".to_owned(), |_| format!("got {status}"));
        let failure = Failure {
            check: if status == 481 {
                Check::DialogUnknown
            } else {
                Check::RequestFailed
            },
            at,
            text: format!(
                "the {}'s {method} {} {result}",
                dialog.party(),
                request.cseq
            ),
            exemption: request_exemption(judge, call, request, at),
        };

        let gave_up = matches!(status, 408 | 481) || *method == Method::Bye;
        let ends_dialog = gave_up
            && dialog
                .requests(true, Method::Bye)
                .all(|bye| bye.succeeded().is_none());
        failures.push((failure, ends_dialog));
    }
    failures
}

/// Whether the endpoint sent this request while its dialog was confirmed.
fn is_due(dialog: &Dialog<'_>, request: &Transaction) -> bool {
    let sent = request.request.sent;
    request.from_endpoint
        && !matches!(request.method, Method::Ack | Method::Cancel | Method::Prack)
        && dialog.answered.is_some_and(|answered| answered <= sent)
        && dialog.ended().is_none_or(|ended| sent <= ended)
}

/// Whether the request may fail because the call was being ended.
fn is_overtaken(
    call: &Call<'_>,
    dialog: &Dialog<'_>,
    request: &Transaction,
    at: Duration,
    status: u16,
) -> bool {
    // Whether the cluster had a reason for its BYE is a separate check.
    let mut byes = dialog.requests(false, Method::Bye);
    if byes.any(|bye| bye.succeeded().is_some_and(|accepted| accepted <= at)) {
        return true;
    }
    if request.method != Method::Bye || call.released != Some(request.request.sent) {
        return call.is_released_by(at);
    }

    let crossed = call
        .parties()
        .filter(|party| party.is_caller != dialog.is_caller)
        .filter_map(|party| party.ended_by(EndCause::HungUp))
        .any(|hung_up| hung_up <= at);
    // While the BYE reached no node, the endpoint's own 481 may have ended the call.
    let has_denied = dialog
        .transactions
        .iter()
        .filter(|transaction| !transaction.from_endpoint)
        .filter_map(|transaction| transaction.outcome())
        .any(|(sent, response)| {
            response.status == 481 && sent < request.request.received.unwrap_or(at)
        });
    // The 200 to an earlier transmission of the BYE may have been lost with its node.
    status == 481 && (crossed || has_denied || request.arrivals > 1)
}

/// When the other endpoints rejected requests, by method and status. The cluster relays these.
fn rejections_by_others<'a>(
    call: &Call<'a>,
    dialog: &Dialog<'_>,
) -> HashMap<(&'a Method, u16), Vec<Duration>> {
    let mut rejections: HashMap<_, Vec<_>> = HashMap::new();
    // A callee that a redial has replaced was a party until then.
    let others = call
        .dialogs
        .iter()
        .filter(|other| other.is_caller != dialog.is_caller);
    for request in others.flat_map(|other| &other.transactions) {
        if !request.from_endpoint
            && let Some((at, response)) = request.outcome()
        {
            let key = (&request.method, response.status);
            rejections.entry(key).or_default().push(at);
        }
    }
    rejections.values_mut().for_each(|times| times.sort());
    rejections
}

/// The exemption for an endpoint's request that failed at `at`.
pub(super) fn request_exemption(
    judge: &Judge<'_>,
    call: &Call<'_>,
    request: &Transaction,
    at: Duration,
) -> Option<Exemption> {
    let sent = request.request.sent;
    let is_unanswered = request
        .outcome()
        .is_none_or(|(responded, _)| responded > at);
    // The node that received the first copy may have failed before it could respond.
    let is_lost = request.arrivals == 0
        || (request.is_last_copy_lost && request.outcome().is_none())
        || (request.is_response_lost
            && request.provisional.is_none_or(|first| first > at)
            && is_unanswered);
    if judge.taps_nodes && is_lost && judge.is_disturbed(sent, at) {
        return Some(Exemption::RequestReachedNoNode);
    }

    // Only a request that a node had accepted before the cut may fail.
    let accepted = request.request.received.unwrap_or(sent);
    if judge.power_cut(accepted, accepted).is_none()
        && let Some(exemption) = judge.power_cut(accepted, at)
    {
        return Some(exemption);
    }

    let unavailable = request
        .outcome()
        .filter(|(_, response)| response.status == 503);
    if let Some(node) = unavailable.and_then(|(_, response)| response.times.node)
        && judge
            .faults
            .affecting(sent, at)
            .any(|period| period.cuts_off(node))
    {
        return Some(Exemption::CutOffMemberResponds503);
    }

    let last = request.last_received.unwrap_or(accepted);
    let is_cut_off = |node| {
        judge
            .faults
            .affecting(last, last)
            .any(|period| period.cuts_off(node) && last <= period.reconnected())
    };
    if is_unanswered && request.request.last_node.is_some_and(is_cut_off) {
        return Some(Exemption::NodeReachedNoOwner);
    }

    // The cluster has relayed the request, and no copy of it or of its response got through.
    let mut relayed = call.legs.iter().flat_map(|leg| &leg.transactions);
    let is_lost = |copy: &Transaction| {
        let mut arrivals = copy
            .responses
            .iter()
            .filter_map(|response| response.times.received);
        !copy.from_endpoint
            && copy.method == request.method
            && (sent..at).contains(&copy.request.sent)
            && arrivals.all(|arrival| arrival > at)
    };
    let is_timeout = request
        .outcome()
        .is_some_and(|(_, response)| response.status == 504);
    if is_timeout && judge.taps_nodes && judge.is_disturbed(sent, at) && relayed.any(is_lost) {
        return Some(Exemption::RequestReachedNoNode);
    }

    // A 481 ends the dialog, but a call that both sides serve must outlast the heal.
    let served = judge.both_sides_served(call, sent, at);
    match request.result(at) {
        Some((_, 481)) => served.and(judge.misrouted(call, sent, at)),
        _ => served,
    }
}

fn check_cseq(judge: &mut Judge<'_>, call: &Call<'_>, dialog: &Dialog<'_>) {
    let all = dialog.invite.iter().chain(&dialog.transactions);
    let mut arrivals: Vec<(Duration, &Transaction)> = all
        .filter(|request| {
            !request.from_endpoint && !matches!(request.method, Method::Ack | Method::Cancel)
        })
        .filter_map(|request| Some((request.request.received?, *request)))
        .filter(|(at, _)| dialog.ended().is_none_or(|ended| *at <= ended))
        .collect();
    arrivals.sort_by_key(|(at, _)| *at);

    let mut highest: Option<&Transaction> = None;
    for (at, request) in arrivals {
        let Some(previous) = highest.filter(|highest| request.cseq <= highest.cseq) else {
            highest = Some(request);
            continue;
        };

        let was_sent_first = request.request.sent <= previous.request.sent + FABRIC_JITTER;
        let is_reordered = was_sent_first && request.cseq < previous.cseq;
        if is_reordered && request.request.node == previous.request.node {
            continue;
        }
        let was_delayed = request.cseq + 1 == previous.cseq
            && request.request.node == previous.request.node
            && request.request.sent <= previous.request.sent + FABRIC_DELAY
            && judge.faults.during(at, at).next().is_some();

        let party = dialog.party();
        let Transaction { method, cseq, .. } = request;
        let previous = previous.cseq;
        let fenced = is_reordered.then_some(Exemption::FencedRetransmission);
        let fenced = fenced.or(was_delayed.then_some(Exemption::RequestOvertaken));
        let failure = Failure {
            check: Check::CSeqNotRising,
            at,
            text: format!("the {party} received {method} {cseq} after CSeq {previous}"),
            exemption: fenced.or_else(|| judge.both_sides_served(call, request.request.sent, at)),
        };
        judge.fail(call, failure);
    }
}

fn check_acks(judge: &mut Judge<'_>, call: &Call<'_>, dialog: &Dialog<'_>) {
    let acks = dialog.requests(false, Method::Ack);
    let acks = acks.filter(|ack| ack.request.received.is_some());
    let acknowledged: HashSet<u32> = acks.map(|ack| ack.cseq).collect();
    let initial = dialog.invite.filter(|invite| !invite.from_endpoint);
    for invite in initial
        .into_iter()
        .chain(dialog.requests(false, Method::Invite))
    {
        if acknowledged.contains(&invite.cseq) {
            continue;
        }
        let Some(sent) = invite.succeeded() else {
            continue;
        };

        // An endpoint stops retransmitting its 2xx when the dialog ends.
        let at = sent + TRANSACTION_TIMEOUT;
        if dialog.ended().is_some_and(|ended| ended < at) {
            continue;
        }
        if at > judge.now {
            judge.report.undecided += 1;
            continue;
        }

        let party = dialog.party();
        let cseq = invite.cseq;
        let is_lost = judge.taps_nodes
            && invite
                .responses
                .iter()
                .all(|response| response.times.received.is_none());
        // The response has reached a node that was cut off until the timeout. Either it arrived
        // only at the heal, or that side may have no copy of the call.
        let waits_for_heal = invite.responses.iter().any(|response| {
            let arrival = response.times.received.zip(response.times.node);
            arrival.is_some_and(|(arrival, node)| {
                let stayed = response.is_success() && response.times.last_node == Some(node);
                judge.faults.affecting(sent, sent).any(|period| {
                    let has_no_copy = stayed && period.may_separate_from_all_copies(node);
                    period.cuts_off(node)
                        && at <= period.reconnected()
                        && (period.ended <= arrival || has_no_copy)
                })
            })
        });

        let failure = Failure {
            check: Check::AckMissing,
            at,
            text: format!("the {party}'s 2xx to INVITE {cseq} got no ACK"),
            exemption: is_lost
                .then_some(Exemption::RequestReachedNoNode)
                .or(waits_for_heal.then_some(Exemption::NodeReachedNoOwner))
                .or_else(|| judge.misrouted(call, sent, sent)),
        };
        judge.fail_and_end(call, failure);
    }
}

/// Compares the INFOs that one side sent with those that the other side received.
fn check_infos(judge: &mut Judge<'_>, call: &Call<'_>, from_caller: bool) {
    let mut by_body: BTreeMap<u64, (Vec<&Transaction>, Vec<Duration>)> = BTreeMap::new();
    for dialog in &call.dialogs {
        let is_sender = dialog.is_caller == from_caller;
        for info in dialog.requests(is_sender, Method::Info) {
            let (sent, received) = by_body.entry(info.body_hash).or_default();
            if is_sender {
                sent.push(info);
            } else {
                received.extend(info.request.received);
            }
        }
    }

    for (sent, received) in by_body.into_values() {
        let Some(from) = sent.first().map(|info| info.request.sent) else {
            continue;
        };

        let confirmed: Vec<_> = sent.iter().filter_map(|info| info.succeeded()).collect();
        let at = received.iter().chain(&confirmed).max().copied();
        let at = at.unwrap_or(from);
        let exemption = if received.len() > sent.len() {
            judge
                .is_disturbed(from, at)
                .then_some(Exemption::InfoRepeated)
        } else if received.len() < confirmed.len() && !call.is_released_by(at) {
            None
        } else {
            continue;
        };

        let failure = Failure {
            check: Check::InfoMiscounted,
            at,
            text: format!(
                "of equal INFOs, {} sent, {} confirmed, {} received",
                sent.len(),
                confirmed.len(),
                received.len()
            ),
            exemption,
        };
        judge.fail(call, failure);
    }
}

//! Checks the CDRs of a call: there is one, its copies agree, and the billed time is correct.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_sip::Method;

use super::judge::{Failure, Judge};
use super::setup::early_failure;
use crate::call::{Call, Dialog, EndCause};
use crate::event::{Cdr, Fault};
use crate::exemption::Exemption;
use crate::faults::Period;
use crate::faults::RECONNECT_TIME;
use crate::report::Check;

/// How far the billed time may be from the observed time.
const TOLERANCE: Duration = Duration::from_secs(1);

/// The range in which an event of the cluster must have happened.
#[derive(Clone, Copy)]
struct TimeRange {
    earliest: Duration,
    latest: Duration,
}

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>) {
    let latest = latest_revisions(judge, call);
    let Some((at, cdr)) = latest.iter().max_by_key(|(_, cdr)| cdr.billable) else {
        // An INVITE that is rejected before a call starts has no CDR.
        let has_started = call.answered().is_some() || call.callees().next().is_some();
        if has_started
            && let Some(ended) = call.ended()
            && !call.has_failed_endpoint()
        {
            judge.fail_if_recovered(call, Check::CdrMissing, ended, None, "no CDR");
        }
        return;
    };

    if latest.len() > 1 {
        let billed = latest.iter().filter(|(_, cdr)| !cdr.billable.is_zero());
        let early = if billed.count() <= 1 {
            early_failure(judge, call)
        } else {
            None
        };
        let answered = call.answered().unwrap_or(*at);
        let both_served = judge.both_sides_served(call, call.began, answered);
        let failure = Failure {
            check: Check::CdrsConflict,
            at: latest.iter().map(|(at, _)| *at).max().unwrap_or(*at),
            text: format!("the call has {} CDRs with different ids", latest.len()),
            exemption: early.or(both_served),
        };
        judge.fail(call, failure);
    }

    check_billed_time(judge, call, *at, cdr);
}

/// Checks the copies of each `id`, and returns the highest revision of each.
fn latest_revisions<'a>(judge: &mut Judge<'_>, call: &Call<'a>) -> Vec<&'a (Duration, Cdr)> {
    let mut revisions: BTreeMap<(&str, u64), &(Duration, Cdr)> = BTreeMap::new();
    let mut latest: BTreeMap<&str, &(Duration, Cdr)> = BTreeMap::new();
    for copy @ (at, cdr) in call.cdrs() {
        let first = &revisions.entry((&cdr.id, cdr.revision)).or_insert(copy).1;
        let known = latest.entry(&cdr.id).or_insert(copy);
        let is_correction = known.1.revision != cdr.revision;
        if known.1.revision < cdr.revision {
            *known = copy;
        }

        let both_served = judge.both_sides_served(call, call.began, *at);
        let differs = (first.billable, &first.outcome) != (cdr.billable, &cdr.outcome);
        let corrects =
            |(_, other): &(Duration, Cdr)| other.id == cdr.id && other.revision > cdr.revision;
        let (text, exemption) = if differs && call.cdrs().any(corrects) {
            ("two sides delivered different CDRs", both_served)
        } else if differs
            && both_served.is_some()
            && !judge.faults.recovered_between(*at, judge.now)
        {
            judge.report.undecided += 1; // A correction may still be on its way.
            continue;
        } else if differs {
            ("two copies of a CDR differ", None)
        } else if is_correction && both_served.is_none() && !was_delivered_twice(judge, call, cdr) {
            (
                "a CDR was corrected, although only one side served the call",
                None,
            )
        } else {
            continue;
        };

        let failure = Failure {
            check: Check::CdrsConflict,
            at: *at,
            text: text.to_owned(),
            exemption,
        };
        judge.fail(call, failure);
    }
    latest.into_values().collect()
}

/// Whether two sides of a partition may each have delivered the CDR that `correction` replaces.
/// Each names its own node in it.
fn was_delivered_twice(judge: &Judge<'_>, call: &Call<'_>, correction: &Cdr) -> bool {
    let earlier = call
        .cdrs()
        .filter(|(_, cdr)| cdr.id == correction.id && cdr.revision < correction.revision);
    let is_split = |period: &Period| matches!(period.fault, Fault::Split(_));
    let times = Vec::from_iter(earlier.map(|(at, _)| *at));
    times.len() > 1
        && times
            .iter()
            .any(|at| judge.faults.during(*at, *at).any(is_split))
}

fn check_billed_time(judge: &mut Judge<'_>, call: &Call<'_>, at: Duration, cdr: &Cdr) {
    let billed = cdr.billable;
    let text = match (answer_times(judge, call), end_times(call)) {
        (None, _) if billed <= TOLERANCE => return,
        (None, _) => format!("an unanswered call is billed for {billed:?}"),
        (Some(_), None) if call.parties().all(|party| party.end.is_none()) => {
            let text = "a call that has not ended has a CDR";
            return judge.fail_if_recovered(call, Check::BilledTimeWrong, at, None, text);
        }
        // Another check has judged an end without a cause.
        (Some(_), None) => return,
        (Some(answer), Some(end)) => {
            let shortest = end.earliest.saturating_sub(answer.latest);
            let longest = end.latest.saturating_sub(answer.earliest);
            if shortest <= billed + TOLERANCE && billed <= longest.saturating_add(TOLERANCE) {
                return;
            }
            format!("a call of {shortest:.3?} to {longest:.3?} is billed for {billed:?}")
        }
    };

    // A correction may still be on its way.
    let may_be_corrected = judge.both_sides_served(call, call.began, at).is_some();
    if may_be_corrected && !judge.faults.recovered_between(at, judge.now) {
        judge.report.undecided += 1;
        return;
    }

    let is_delayed = has_delayed_bye(judge, call, billed);
    // One side has accepted the CANCEL, and the other has sent the answer afterwards.
    let is_cancelled =
        billed.is_zero() && call.answered().is_some_and(|at| call.is_released_by(at));
    // One side has received the callee's BYE, and the other has gone on serving the caller.
    let caller = call
        .caller()
        .and_then(|caller| Some(caller.ended()?.saturating_sub(caller.answered?)));
    let is_callers_time = caller.is_some_and(|span| span.abs_diff(billed) <= TOLERANCE);
    let crossed = judge.both_sides_served(call, call.began, at);

    let exemption = if is_delayed {
        Some(Exemption::HangUpDelayed)
    } else if crossed.is_some() && (is_cancelled || is_callers_time) {
        crossed
    } else {
        judge.misrouted(call, call.began, at)
    };
    let failure = Failure {
        check: Check::BilledTimeWrong,
        at: at.max(call.ended().unwrap_or_default()),
        text,
        exemption,
    };
    judge.fail(call, failure);
}

/// Whether a BYE arrived at a node without an owner in reach, and the time until its response
/// explains `billed`.
fn has_delayed_bye(judge: &Judge<'_>, call: &Call<'_>, billed: Duration) -> bool {
    let mut byes = call
        .parties()
        .flat_map(|party| party.requests(true, Method::Bye));
    byes.any(|bye| {
        let (Some(at), Some(node)) = (bye.request.received, bye.request.node) else {
            return false;
        };

        let responded = bye
            .responses
            .iter()
            .find(|response| response.is_success())
            .map(|response| response.times.sent);
        let until_response = responded.zip(call.answered());
        let until_response = until_response.map(|(end, answer)| end.saturating_sub(answer));

        // While a link flaps, a node needs longer to find the member silent to which it forwards.
        let splits = judge
            .faults
            .affecting(at, at)
            .filter(|period| period.side_of(node).is_some());
        let is_flapping = splits.count() > 1;
        let was_owner_unreachable = judge.faults.affecting(at, at).any(|period| {
            (is_flapping && at <= period.ended)
                || (period.cuts_off(node) && at <= period.reconnected())
                || (period.fault == Fault::PowerCut && at <= period.ended)
        });

        was_owner_unreachable
            && until_response.is_some_and(|span| {
                billed <= span + TOLERANCE && span <= billed + TOLERANCE + RECONNECT_TIME
            })
    })
}

/// The earliest and the latest time at which the cluster can have answered the call. They differ if
/// a fault delayed the 2xx after the owner had accepted the call.
fn answer_times(judge: &Judge<'_>, call: &Call<'_>) -> Option<TimeRange> {
    let party = call.parties().next()?;
    let invite = party.invite?;
    let mut responses = invite.responses.iter();
    let response = responses.find(|response| response.is_success())?;
    let answer = response.times;
    if !invite.from_endpoint {
        // As with a BYE, the node that has received the earlier copies may have failed.
        let acknowledged = party.acknowledged();
        let is_needed = |at: &Duration| {
            acknowledged.is_some_and(|ack| *at <= ack) && judge.is_disturbed(answer.sent, *at)
        };
        let last_copy = response.arrivals.iter().copied().rfind(is_needed);
        return Some(TimeRange {
            earliest: answer.sent,
            latest: last_copy.or(answer.received).unwrap_or(answer.sent),
        });
    }

    let accepted = call.callee().and_then(|callee| callee.answered);
    // An application can answer before it dials.
    let accepted = accepted.filter(|at| *at <= answer.sent);
    let earliest = if judge.is_disturbed(call.began, answer.sent) {
        accepted.unwrap_or(call.began)
    } else {
        answer.sent
    };
    let latest = match answer.received {
        Some(received) if earliest != answer.sent => received,
        _ => answer.sent,
    };
    Some(TimeRange { earliest, latest })
}

/// The earliest and the latest time at which the cluster can have ended the call on request. They
/// differ if the first node that received the BYE did not respond to it.
fn end_times(call: &Call<'_>) -> Option<TimeRange> {
    let released = call.released?;
    let first_end = call.parties().filter_map(Dialog::ended).min();
    if first_end.is_some_and(|ended| ended < released) {
        return None;
    }

    let hung_up = call
        .parties()
        .filter(|party| party.ended_by(EndCause::HungUp).is_some());
    let byes = hung_up.flat_map(|party| party.requests(true, Method::Bye));
    let mut earliest: Option<Duration> = None;
    let mut latest: Option<Duration> = None;
    for bye in byes {
        // While a BYE reaches no node, the cluster can learn of the hang-up from a 481.
        let sent = bye.request.sent;
        let received = bye.request.received;
        let first = received.filter(|at| *at <= sent + TOLERANCE);
        let first = first.unwrap_or(sent);
        earliest = Some(earliest.map_or(first, |known| known.min(first)));
        if let Some(confirmed) = bye.succeeded() {
            let last = bye.last_received.unwrap_or(confirmed);
            latest = Some(latest.map_or(last, |known| known.min(last)));
        }
    }

    let is_requested = call.legs.iter().any(|leg| leg.hangup_requested.is_some());
    if is_requested || call.has_failed_endpoint() {
        earliest = None;
    }

    let notified = call
        .parties()
        .filter_map(|party| party.ended_by(EndCause::ByeReceived));
    let latest = latest
        .into_iter()
        .chain(notified)
        .min()
        .unwrap_or(Duration::MAX);
    let earliest = earliest.filter(|at| *at <= latest).unwrap_or(released);
    Some(TimeRange { earliest, latest })
}

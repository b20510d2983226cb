//! Checks the setup of a call: one INVITE has one answer, and rings its callee only before that.

use std::time::Duration;

use callring_sip::Method;

use super::dialog::request_exemption;
use super::judge::{Failure, Judge};
use crate::call::{Call, EndCause};
use crate::event::Fault;
use crate::exemption::Exemption;
use crate::leg::Transaction;
use crate::report::Check;

/// When a caller without any response sends its INVITE for the last time (RFC 3261 17.1.1.2).
const LAST_RETRANSMISSION: Duration = Duration::from_millis(31_500);

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>) {
    if let Some(invite) = call.caller().and_then(|caller| caller.invite) {
        check_final_responses(judge, call, invite);
    }
    check_ringing(judge, call);
}

/// The exemption for a call whose owner may have failed before the call was replicated, which is at
/// the latest when it has a second leg or is answered.
pub(super) fn early_failure(judge: &Judge<'_>, call: &Call<'_>) -> Option<Exemption> {
    let invites = call.callees().filter_map(|callee| callee.invite);
    let dialled = invites.map(|invite| invite.request.sent);
    let replicated = dialled.chain(call.answered()).chain(call.ended()).min();
    let is_disturbed = judge.is_disturbed(call.began, replicated.unwrap_or(judge.now));
    is_disturbed.then_some(Exemption::OwnerFailedBeforeAnswer)
}

/// Checks that the caller's INVITE fails only for a reason.
pub(super) fn check_failure(judge: &mut Judge<'_>, call: &Call<'_>) {
    let Some(invite) = call.caller().and_then(|caller| caller.invite) else {
        return;
    };
    let Some((at, status)) = invite.result(judge.now) else {
        let answer = call.callee().and_then(|callee| callee.answered);
        if let Some(since) = answer {
            let text = "the caller has no final response, although the callee has answered";
            judge.fail_if_recovered(call, Check::SetupFailed, since, None, text);
        }
        return;
    };

    // A callee that never answers, or that rejects the call, explains any status. A callee that
    // was cancelled does not explain a 5xx.
    let explains = |cause| match cause {
        Some((_, EndCause::Rejected(487))) | None => status == 408,
        Some((_, cause)) => matches!(cause, EndCause::Rejected(_)),
    };
    let is_explained = call.callee().is_none() && call.callees().any(|callee| explains(callee.end));
    if !matches!(status, 408 | 500..600) || is_explained || call.is_released_by(at) {
        return;
    }

    let faults: Vec<_> = judge.faults.affecting(call.began, at).collect();
    let is_one_kill = matches!(faults[..], [period] if period.fault == Fault::Kill);
    let last_copy = invite.request.sent + LAST_RETRANSMISSION;
    let has_sent_all_in_vain =
        judge.taps_nodes && at > last_copy && invite.last_received <= invite.request.received;
    let is_retransmitting =
        invite.provisional.is_none_or(|first| first > at) && !has_sent_all_in_vain;
    let has_not_rung = call
        .callees()
        .filter_map(|callee| callee.invite?.request.received)
        .all(|rang| rang > at);
    let may_fail_early = has_not_rung && !(is_one_kill && is_retransmitting);
    let early = early_failure(judge, call).filter(|_| may_fail_early);

    let result = invite.outcome().map(|_| format!("got {status}"));
    let failure = Failure {
        check: Check::SetupFailed,
        at,
        text: format!("the INVITE {}", result.as_deref().unwrap_or("timed out")),
        exemption: request_exemption(judge, call, invite, at).or(early),
    };
    judge.fail(call, failure);
}

fn check_final_responses(judge: &mut Judge<'_>, call: &Call<'_>, invite: &Transaction) {
    let Some((_, answer)) = invite
        .outcome()
        .filter(|(_, response)| response.is_success())
    else {
        return;
    };

    for response in &invite.responses {
        let is_other = (response.status, &response.to_tag) != (answer.status, &answer.to_tag);
        if !is_other {
            continue;
        }
        let Some(at) = response.times.received else {
            continue;
        };

        let status = response.status;
        let tag = &response.to_tag;
        // The other side may respond through the same address before it has learned of the answer.
        let sent = response.times.sent;
        let is_unaware = judge
            .faults
            .during(answer.times.sent, answer.times.sent)
            .any(|period| {
                answer.times.node.is_some_and(|node| period.cuts_off(node))
                    && (period.ended..=period.reconnected()).contains(&sent)
            });
        let unaware = is_unaware.then_some(Exemption::BothSidesServed);

        let failure = Failure {
            check: Check::SecondFinalResponse,
            at,
            text: format!("the answered INVITE also got {status} with the tag {tag}"),
            exemption: judge.both_sides_served(call, sent, at).or(unaware),
        };
        judge.fail(call, failure);
    }
}

fn check_ringing(judge: &mut Judge<'_>, call: &Call<'_>) {
    // A leg whose 2xx has reached no node may be cancelled and dialled again.
    let answers = call.callees().filter_map(|callee| {
        let invite = callee.invite?;
        if judge.settings.forks {
            // The answer of a leg that has been cancelled is acknowledged only to be hung up.
            let is_cancelled = callee.requests(false, Method::Cancel).next().is_some();
            return callee.acknowledged().filter(|_| !is_cancelled);
        }
        if !judge.taps_nodes {
            return callee.answered;
        }
        invite
            .responses
            .iter()
            .find(|response| response.is_success())?
            .times
            .received
    });
    let first_answer = answers.min();
    let Some(connected) = first_answer.zip(call.answered()).map(|(a, b)| a.max(b)) else {
        return;
    };

    let failures = call
        .legs
        .iter()
        .filter_map(|leg| leg.failures.first().copied());
    let redial_from = failures.min().unwrap_or(Duration::MAX);
    for invite in call.legs.iter().flat_map(|leg| &leg.transactions) {
        let is_new_leg = invite.is_initial && !invite.from_endpoint;
        let sent = invite.request.sent;
        let is_late = connected < sent && sent < redial_from;
        if !is_new_leg || !is_late {
            continue;
        }
        let Some(at) = invite.request.received else {
            continue;
        };

        // A server is redialled if every copy of a probe, or of its response, was lost.
        let mut probes = call
            .callees()
            .flat_map(|callee| callee.requests(false, Method::Options));
        let is_probe_lost = probes.any(|probe| {
            let mut arrivals = probe
                .responses
                .iter()
                .filter_map(|response| response.times.received);
            probe.request.sent < sent
                && arrivals.all(|arrival| arrival > sent)
                && judge.is_disturbed(probe.request.sent, sent)
        });
        let lost_probe = (is_probe_lost && judge.taps_nodes).then_some(Exemption::ProbeLost);

        let failure = Failure {
            check: Check::CalleeRingsAgain,
            at,
            text: format!("a callee received a new INVITE after the answer at {connected:.3?}"),
            exemption: judge
                .both_sides_served(call, sent, at)
                .or_else(|| judge.misrouted(call, call.began, at))
                .or(lost_probe),
        };
        judge.fail(call, failure);
    }
}

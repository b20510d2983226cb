//! Checks the end of a call: it has a cause, and all legs, bots and the list of calls agree on it.

use std::time::Duration;

use callring_sip::Method;

use super::dialog::request_exemption;
use super::judge::{Failure, Judge};
use crate::call::{Call, EndCause};
use crate::exemption::Exemption;
use crate::report::Check;

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>, is_listed: bool) {
    if !judge.settings.application_hangs_up {
        check_cause(judge, call);
    }
    check_legs(judge, call);
    check_list(judge, call, is_listed);
    check_bot_connections(judge, call);
}

fn check_cause(judge: &mut Judge<'_>, call: &Call<'_>) {
    // The end of a leg that can be redialled is no cause for the caller's.
    let redials = judge.settings.redials;
    let parties = call.parties().filter(|party| party.is_caller || !redials);
    let ends = parties.filter_map(|party| Some((party.end?, party)));
    if let Some(((at, EndCause::ByeReceived), party)) = ends.min_by_key(|((at, _), _)| *at)
        && call.answered().is_some()
        && (redials || !call.is_released_by(at))
    {
        // An endpoint rejects the cluster's offers with 491 while its own re-INVITE is pending.
        let is_offer_lost = party.requests(true, Method::Invite).any(|offer| {
            let is_pending = offer.request.sent <= at && offer.result(at).is_none();
            is_pending
                && request_exemption(judge, call, offer, at)
                    == Some(Exemption::RequestReachedNoNode)
        });
        let lost_offer = is_offer_lost.then_some(Exemption::RequestReachedNoNode);

        let is_displaced = call
            .legs
            .iter()
            .flat_map(|leg| &leg.displacements)
            .any(|then| {
                *then <= at
                    && judge.is_disturbed(*then, *then)
                    && !judge.faults.recovered_between(*then, at)
            });
        let has_two_hosts = call.legs.iter().any(|leg| leg.connections.len() > 1)
            && judge.both_sides_served(call, at, at).is_some();
        let displaced = (is_displaced || has_two_hosts).then_some(Exemption::BotKeptFormerHost);

        let failure = Failure {
            check: Check::CallDropped,
            at,
            text: format!("the {} received a BYE without a cause", party.party()),
            exemption: judge.misrouted(call, at, at).or(lost_offer).or(displaced),
        };
        judge.fail_and_end(call, failure);
    }
}

fn check_legs(judge: &mut Judge<'_>, call: &Call<'_>) {
    // The cluster may not notice a failed endpoint before the next request or session refresh.
    let ends = call.parties().filter_map(|party| party.end);
    let ends = ends.filter(|(_, cause)| *cause != EndCause::EndpointFailed);
    let requests = call.legs.iter().filter_map(|leg| leg.hangup_requested);
    let Some(first_end) = ends.map(|(at, _)| at).chain(requests).min() else {
        return;
    };

    for dialog in call.coupled() {
        let invited = dialog.invite.map(|invite| invite.request.sent);
        let since = first_end.max(invited.unwrap_or_default());
        let text = format!("the {} is left in a call that has ended", dialog.party());
        judge.fail_if_recovered(call, Check::LegLeftBehind, since, dialog.ended(), &text);
    }
}

fn check_list(judge: &mut Judge<'_>, call: &Call<'_>, is_listed: bool) {
    let is_live = call.parties().all(|party| party.end.is_none());
    let (since, text) = match (call.ended(), call.answered()) {
        (Some(ended), _) if is_listed && !call.has_failed_endpoint() => {
            (ended, "the cluster lists a call that has ended")
        }
        (None, Some(answered)) if !is_listed && is_live && call.released.is_none() => (
            answered,
            "the cluster does not list a call that is answered",
        ),
        _ => return,
    };

    if judge.faults.is_calm(judge.now) {
        judge.fail_if_recovered(call, Check::ListDisagrees, since, None, text);
    } else {
        judge.report.undecided += 1;
    }
}

fn check_bot_connections(judge: &mut Judge<'_>, call: &Call<'_>) {
    let connections = call.legs.iter().flat_map(|leg| &leg.connections);
    let mut changes: Vec<(Duration, i32)> = Vec::new();
    for (opened, closed) in connections {
        changes.push((*opened, 1));
        changes.extend(closed.map(|at| (at, -1)));
    }
    if changes.is_empty() {
        return;
    }

    let ended = call.ended();
    changes.extend(ended.map(|at| (at, 0)));
    changes.sort_unstable();

    let mut open = 0;
    for (index, (since, change)) in changes.iter().enumerate() {
        open += change;
        let has_ended = ended.is_some_and(|ended| ended <= *since);
        let needs_one = judge.settings.streams_until_hangup && !call.is_released_by(*since);
        let text = match open {
            1.. if has_ended => "a bot is connected to a call that has ended",
            2.. => "the call has several bot connections",
            0 if !has_ended && needs_one => "the call has no bot connection",
            _ => continue,
        };
        let until = changes.get(index + 1).map(|(at, _)| *at);
        judge.fail_if_recovered(call, Check::BotConnectionsWrong, *since, until, text);
    }
}

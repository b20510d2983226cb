//! Checks of the SIP messages that nodes emit. Each returns a description of the violation, if any.

use std::collections::BTreeMap;

use callring_proto::base::ids::MemberId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};

use super::reference::{CallHistory, Emission, LegState, VisibleEvent};
use crate::clock::NOMINAL_PPM;
use crate::plan::Plan;

/// G1, leader completeness: every higher ballot emits from a state that contains each released
/// output.
pub(super) fn contains_history(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let holding = emission.owner()?;
    let epoch = holding.ballot.epoch;
    if epoch < history.epoch() {
        return None;
    }

    if let Some((state, leg)) = emission.leg.zip(history.leg(emission)) {
        let known = &state.probe;
        if leg.confirmed && !known.confirmed {
            return Some(format!("epoch {epoch} does not know of the answer"));
        }

        // Rule 22: if another leg's UA has hung up at a cut-off owner, that state ends this leg.
        let is_superseded = state.has_ended && history.legs.len() > 1;
        if known.remote_seq < Some(leg.answered) && leg.answered > 0 && !is_superseded {
            let known = known.remote_seq;
            let answered = leg.answered;
            return Some(format!(
                "epoch {epoch} knows request {known:?}, {answered} was answered"
            ));
        }

        let sent = leg.requests.keys().next_back().copied().unwrap_or(0);
        if known.local_seq < sent && !state.has_ended {
            let known = known.local_seq;
            return Some(format!(
                "epoch {epoch} knows own request {known}, {sent} was sent"
            ));
        }
    }

    let (ballot, version) = history.committed;
    if ballot < holding.ballot && holding.version < version {
        let known = holding.version;
        let from = ballot.epoch;
        return Some(format!(
            "epoch {epoch} has version {known}, {version} of epoch {from} was committed"
        ));
    }

    None
}

/// Returns whether the message is a CANCEL whose transaction an owner has begun. Rule 22 repeats a
/// CANCEL with other bytes.
fn repeats_cancel(emission: &Emission<'_>, history: &CallHistory) -> bool {
    *emission.message.method() == Method::Cancel
        && history
            .leg(emission)
            .is_some_and(|leg| leg.cancelled.as_deref() == emission.message.branch())
}

/// G1: an output is replicated when it is released. `elsewhere` returns the call's records on all
/// other nodes.
pub(super) fn check_replicated(
    emission: &Emission<'_>,
    history: &CallHistory,
    elsewhere: impl FnOnce() -> Vec<LegState>,
) -> Option<String> {
    let owner = emission.owner()?;
    // A leg that has ended may have been removed from the record.
    let event = emission.leg.and(emission.event())?;
    let late = owner.ballot.epoch < history.epoch();
    if !emission.fresh || repeats_cancel(emission, history) || late || emission.degraded {
        return None;
    }

    let others = elsewhere();
    let is_bye = emission.message.is_request() && *emission.message.method() == Method::Bye;
    // The BYE for a late 2xx belongs to a cancelled leg, which no record has any more.
    let is_removed = others.is_empty() && history.legs.len() > 1 && is_bye;
    let replicated = is_removed || others.iter().any(|leg| event.is_in(leg));
    (!replicated).then(|| format!("{event:?} was sent before it was replicated: {others:?}"))
}

/// G2: at most one member emits per epoch.
pub(super) fn one_per_epoch(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let ballot = emission.owner()?.ballot;
    let (first, _) = history.emitters.get(&ballot.epoch)?;
    let epoch = ballot.epoch;
    let owner = ballot.owner;
    // A call without a record moves to the next incarnation of its process in the same epoch.
    let process = |member: &MemberId| (member.node, member.incarnation.boot);
    let is_same = *first == owner || (epoch == 1 && process(first) == process(&owner));
    (!is_same).then(|| format!("{first:?} and {owner:?} speak at epoch {epoch}"))
}

/// Rule 8: only the owner emits anything new. Any member may retransmit released messages.
/// A call that never had a replica is forgotten in the step that emits its last response.
pub(super) fn only_owner_emits(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let event = emission.event()?;
    // The BYE to a server that has returned can be repeated after the call has been purged.
    let repeats_bye = matches!(event, VisibleEvent::Request { ends: true, .. })
        && history
            .leg(emission)
            .is_some_and(|leg| leg.requests.values().any(|request| request.bye));
    let is_repeated = repeats_bye || repeats_cancel(emission, history);
    (emission.owner().is_none() && emission.fresh && !history.degraded && !is_repeated)
        .then(|| format!("{event:?} was sent by a member that does not own the call"))
}

/// G3: once a leg's end is sent to a UA, nothing is emitted from a state without it.
pub(super) fn stays_ended(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let holding = emission.owner()?;
    let has_resumed = history.leg(emission)?.ended && !emission.leg?.has_ended;
    let late = holding.ballot.epoch < history.epoch();
    let retransmitted = late && !emission.fresh;
    // Error responses carry no state and bypass the gate. A stalled owner that does not know of the
    // takeover may reject its queued requests.
    let rejects = late && emission.message.status() >= Some(400);
    (has_resumed && !retransmitted && !rejects)
        .then(|| format!("the leg has ended, epoch {} goes on", holding.ballot.epoch))
}

/// G4: once a ballot has emitted, no lower one emits anything new.
pub(super) fn nothing_new_below(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let event = emission.event()?;
    let epoch = emission.owner()?.ballot.epoch;
    let above = history.epoch();
    (epoch < above && emission.fresh)
        .then(|| format!("{event:?} is new at epoch {epoch}, after {above} has spoken"))
}

/// G4: local CSeq numbers increase in the order of release.
pub(super) fn cseq_increases(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let (cseq, branch) = local_cseq(emission)?;
    let highest = history.leg(emission)?.requests.keys().next_back()?;
    let known = history
        .leg(emission)?
        .requests
        .get(&cseq)
        .map(|request| &*request.branch)
        == Some(branch);
    (cseq <= *highest && !known).then(|| format!("own request {cseq} after {highest}"))
}

/// Rule 23: no crash causes a CSeq number to be reused.
pub(super) fn cseq_is_unique(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let (cseq, branch) = local_cseq(emission)?;
    let request = history.leg(emission)?.requests.get(&cseq)?;
    (request.branch != branch).then(|| format!("own number {cseq} is used twice"))
}

fn local_cseq<'a>(emission: &'a Emission<'_>) -> Option<(u32, &'a str)> {
    // The BYE for a late 2xx is built from that 2xx alone (SIP.md S3.4).
    emission.leg?;
    match emission.event()? {
        VisibleEvent::Request { number: cseq, .. } => Some((cseq, emission.message.branch()?)),
        VisibleEvent::Answered { .. } | VisibleEvent::Ended => None,
    }
}

/// SIP.md S3.1: each INVITE transaction gets one To tag, whichever nodes answer it. `tags` has the
/// tags by the transaction's branch.
pub(super) fn one_tag(message: &Message, tags: &mut BTreeMap<String, String>) -> Option<String> {
    // Only a 2xx counts. A ringing call may be lost with its node, and the same INVITE then creates
    // another call.
    if *message.method() != Method::Invite || !(200..300).contains(&message.status()?) {
        return None;
    }

    let branch = message.branch()?;
    let tag = message.to_tag()?;
    let first = tags.entry(branch.to_owned());
    let first = first.or_insert_with(|| tag.to_owned());
    (first != tag).then(|| format!("{branch} got To tags {first} and {tag}"))
}

/// The allowance for a takeover, a lost BYE and a slow node.
const SLACK: Duration = Duration::from_millis(1_500);

/// The time after which the BYE to a server that has returned is sent again (SIP.md S11).
const BYE_REPEATED_AFTER: Duration = Duration::from_secs(29);

/// An epoch sends at most one BYE. Only a successor that cannot know whether the first BYE arrived
/// may send a second, and an owner whose first has timed out at an unreachable server.
pub(super) fn one_bye(emission: &Emission<'_>, history: &CallHistory) -> Option<String> {
    let epoch = emission.owner()?.ballot.epoch;
    let (_, branch) = local_cseq(emission)?;
    let bye = matches!(emission.event()?, VisibleEvent::Request { ends: true, .. });
    let mut byes = history
        .leg(emission)?
        .requests
        .values()
        .filter(|request| request.bye && emission.at.since(request.at) < BYE_REPEATED_AFTER);
    let twice = byes.any(|request| request.epoch == epoch && request.branch != branch);
    (bye && twice && emission.fresh).then(|| format!("a second BYE at epoch {epoch}"))
}

/// Checks that the timer's BYE is not early, within the clocks' drift. It counts from the INVITE,
/// because the UA may receive the 2xx long after the timer starts.
pub(crate) fn bye_not_early(plan: &Plan, invited: Instant, now: Instant) -> Option<String> {
    let fast = u32::try_from(NOMINAL_PPM + plan.skew_ppm).expect("a little over a million");
    let earliest = plan.hang_up_after() * 1_000_000 / fast;
    let after = now.since(invited);
    (after < earliest).then(|| format!("hung up after {after:?} instead of {earliest:?}"))
}

/// Checks that the timer's BYE is not late, if the last owner already had the call when it was due.
pub(crate) fn bye_not_late(
    plan: &Plan,
    history: &CallHistory,
    answered: Instant,
    now: Instant,
) -> Option<String> {
    let slow = u32::try_from(NOMINAL_PPM - plan.skew_ppm).expect("a little under a million");
    let due = answered + plan.hang_up_after() * 1_000_000 / slow + plan.longest_stall();
    let (_, (_, since)) = history.emitters.iter().next_back()?;
    let late = now.since(due);
    (*since < due && late > SLACK).then(|| format!("hung up {late:?} late"))
}

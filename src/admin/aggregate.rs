//! Sums the summaries of shards or members.
//!
//! The same function adds the shards of a node, and then the nodes of a cluster. Counters and
//! gauges are added, lists of names are united, and histograms are added bucket by bucket. The
//! fields that are merged in another way have a comment or a function of their own.
//!
//! In each function, `sum` is the running total, and `part` is the value of one shard or member
//! that is added to it. The fields are documented on [`Summary`].

use std::collections::HashMap;

use callring_proto::base::ids::MemberId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::{
    FlowSummary, Histogram, OutcomeSummary, PeerSummary, Summary, UnreadableCalls,
};

/// The sum of `parts`.
pub(crate) fn total<'a>(parts: impl IntoIterator<Item = &'a Summary>) -> Summary {
    let mut sum = Summary::default();
    for part in parts {
        add(&mut sum, part);
    }
    sum
}

/// Adds each named local variable to the field of `$sum` that has the same name.
macro_rules! add_numbers {
    ($sum:ident; $($field:ident)+) => { $($sum.$field += $field;)+ };
}

/// Like `add_numbers`, but merges each field with the function `$add`.
macro_rules! add_with {
    ($add:ident, $sum:ident; $($field:ident)+) => { $($add(&mut $sum.$field, $field);)+ };
}

fn add_flows(sum: &mut FlowSummary, part: &FlowSummary) {
    sum.legs_unreachable += part.legs_unreachable;
    sum.disconnected_hangups_total += part.disconnected_hangups_total;
    add_labelled(&mut sum.repaired, &part.repaired);
    add_histogram(&mut sum.repair, &part.repair);
}

fn add_outcomes(sum: &mut OutcomeSummary, part: &OutcomeSummary) {
    add_labelled(&mut sum.redials, &part.redials);
    add_labelled(&mut sum.calls_ended, &part.calls_ended);
    add_labelled(&mut sum.requests_rejected, &part.requests_rejected);
    sum.tasks_retrying += part.tasks_retrying;
    sum.final_tasks_uncovered += part.final_tasks_uncovered;

    for sink in &part.cdr_sinks {
        let same_sink = sum
            .cdr_sinks
            .iter_mut()
            .find(|total| total.sink == sink.sink);
        let Some(total) = same_sink else {
            sum.cdr_sinks.push(sink.clone());
            continue;
        };

        total.pending += sink.pending;
        total.delivered_total += sink.delivered_total;
        total.dropped_total += sink.dropped_total;
        total.error = total.error.take().or_else(|| sink.error.clone());
    }
}

fn add(sum: &mut Summary, part: &Summary) {
    // Destructure exhaustively, so that a new field cannot be forgotten.
    let Summary {
        calls_owned,
        calls_replica,
        under_replicated,
        in_setup,
        uncovered,
        without_reader,
        unreadable,
        ownerless,
        yielded_ms,
        in_minority,
        out_of_memory,
        overloaded,
        invite_reservations,
        registrations,
        registrations_uncovered,
        shared_records,
        shared_uncovered,
        subscriptions,
        missing_registrations,
        has_successors,
        names_merged_total,
        registers,
        users_hash,
        held,
        transactions,
        connections_left,
        degraded_total,
        takeovers_total,
        claimed_total,
        adopted_total,
        handovers_offered_total,
        handed_over_total,
        repaired_total,
        gaps_total,
        claims_refused_total,
        relayed_total,
        submitted_total,
        resubmitted_total,
        setups_lost_total,
        fenced_total,
        sip_in,
        sip_out,
        sip_rejected,
        outcomes,
        servers,
        auth,
        flows,
        frames_bad_total,
        gate_released_total,
        gate_hold,
        takeover,
        batch_records,
        silent,
        rtt_us,
        peers,
        duties,
        duty_runs,
        queues,
        paced_trunks,
    } = part;

    add_numbers! { sum;
        calls_owned calls_replica under_replicated in_setup uncovered without_reader in_minority
        invite_reservations held
        transactions connections_left registrations registrations_uncovered names_merged_total
        degraded_total takeovers_total claimed_total adopted_total handovers_offered_total
        handed_over_total repaired_total gaps_total claims_refused_total relayed_total
        submitted_total resubmitted_total setups_lost_total fenced_total frames_bad_total
        gate_released_total out_of_memory shared_records shared_uncovered subscriptions ownerless
        overloaded
    }

    // `yielded_ms` is the time since a call or other record last moved to another owner, so the
    // smallest value is that of the most recent move.
    sum.yielded_ms = sum.yielded_ms.into_iter().chain(*yielded_ms).min();
    sum.has_successors |= has_successors;
    if let Some(unreadable) = unreadable {
        add_unreadable(&mut sum.unreadable, unreadable);
    }

    add_with! { add_labelled, sum; sip_in sip_out sip_rejected auth registers duty_runs }
    add_flows(&mut sum.flows, flows);
    // Any part that has the hash of the users file provides it.
    sum.users_hash = sum.users_hash.or(*users_hash);
    add_with! { add_outcomes, sum; outcomes }
    add_with! { add_histogram, sum; gate_hold takeover batch_records }
    add_with! { add_to_set, sum; silent servers missing_registrations }
    add_peers(&mut sum.peers, peers);
    sum.duties.extend_from_slice(duties);
    sum.queues.extend_from_slice(queues);
    sum.paced_trunks.extend_from_slice(paced_trunks);
    add_round_trips(&mut sum.rtt_us, rtt_us);
}

/// Adds the counts, and keeps the details of the most recent call.
fn add_unreadable(sum: &mut Option<UnreadableCalls>, part: &UnreadableCalls) {
    let count = part.count + sum.as_ref().map_or(0, |sum| sum.count);
    let latest = sum.take().filter(|sum| sum.ago_s <= part.ago_s);
    *sum = Some(UnreadableCalls {
        count,
        ..latest.unwrap_or_else(|| part.clone())
    });
}

/// Adds the items of `part` to `sum`, which stays sorted and has no duplicates.
fn add_to_set<T: Clone + Ord>(sum: &mut Vec<T>, part: &[T]) {
    sum.extend_from_slice(part);
    sum.dyn_sort();
    sum.dedup();
}

/// Keeps the largest round-trip time for each member, since all shards measure the same link.
fn add_round_trips(sum: &mut Vec<(MemberId, u64)>, part: &[(MemberId, u64)]) {
    for (member, rtt) in part {
        match sum.iter_mut().find(|(listed, _)| listed == member) {
            Some((_, largest)) => *largest = (*largest).max(*rtt),
            None => sum.push((*member, *rtt)),
        }
    }
}

/// Adds each peer of `part` to the peer with the same name in `sum`. The peers that `sum` lacks are
/// appended in their order.
fn add_peers(sum: &mut Vec<PeerSummary>, part: &[PeerSummary]) {
    let mut part_by_name = HashMap::<_, _>::from_iter(part.iter().map(|peer| (&*peer.name, peer)));
    for total in &mut *sum {
        if let Some(peer) = part_by_name.remove(&*total.name) {
            add_peer(total, peer);
        }
    }

    sum.extend(
        part.iter()
            .filter(|peer| part_by_name.contains_key(&*peer.name))
            .cloned(),
    );
}

/// Adds a peer's counts. The address status comes from the shard that sends the OPTIONS pings.
fn add_peer(sum: &mut PeerSummary, part: &PeerSummary) {
    sum.calls += part.calls;
    if part.sends_pings && !sum.sends_pings {
        sum.sends_pings = true;
        sum.addresses.clone_from(&part.addresses);
    }

    // `answered_ms` is the time since the peer's last response, so the smallest is the latest.
    let answered = [sum.answered_ms, part.answered_ms].into_iter().flatten();
    sum.answered_ms = answered.min();
}

/// Adds counters by label. `sum` stays sorted by label.
fn add_labelled(sum: &mut Vec<(String, u64)>, part: &[(String, u64)]) {
    for (label, count) in part {
        match sum.binary_search_by(|(listed, _)| listed.cmp(label)) {
            Ok(index) => sum[index].1 += count,
            Err(index) => sum.insert(index, (label.clone(), *count)),
        }
    }
}

/// Adds a histogram, or skips it if its bounds differ. All shards of one version use the same
/// bounds.
fn add_histogram(sum: &mut Histogram, part: &Histogram) {
    if sum.counts.is_empty() {
        sum.clone_from(part);
    } else if sum.bounds == part.bounds && sum.counts.len() == part.counts.len() {
        for (sum, part) in sum.counts.iter_mut().zip(&part.counts) {
            *sum += part;
        }
        sum.sum += part.sum;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts add up, labels merge in order, and only histograms with equal bounds are added.
    #[test]
    fn summaries_add_up() {
        let part = |label: &str, bounds: Vec<u64>| Summary {
            calls_owned: 2,
            sip_in: vec![(label.into(), 1), ("BYE".into(), 5)],
            takeover: Histogram {
                counts: vec![1; bounds.len() + 1],
                bounds,
                sum: 10,
            },
            ..Summary::default()
        };
        let sum = total(&[
            part("INVITE", vec![1, 2]),
            part("ACK", vec![1, 2]),
            part("ACK", vec![3]),
        ]);
        assert_eq!(sum.calls_owned, 6);
        let labels: Vec<(&str, u64)> = sum
            .sip_in
            .iter()
            .map(|(label, count)| (label.as_str(), *count))
            .collect();
        assert_eq!(labels, [("ACK", 2), ("BYE", 15), ("INVITE", 1)]);
        assert_eq!(sum.takeover.counts, [2, 2, 2]);
        assert_eq!(sum.takeover.sum, 20);
    }

    /// A peer has one row, with the calls of all shards and the address status of the shard that
    /// pings it.
    #[test]
    fn peers_add_up() {
        let part = |calls, sends_pings, up, answered_ms| Summary {
            peers: vec![PeerSummary {
                name: "trunk".into(),
                calls,
                addresses: vec![("192.0.2.1:5060".into(), up)],
                sends_pings,
                answered_ms,
                ..PeerSummary::default()
            }],
            ..Summary::default()
        };
        let parts = [
            part(2, false, true, Some(9_000)),
            part(3, true, false, Some(40)),
            part(0, false, true, None),
        ];
        let sum = total(&parts);
        assert_eq!(sum.peers, part(5, true, false, Some(40)).peers);
    }
}

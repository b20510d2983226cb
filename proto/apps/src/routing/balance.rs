//! Orders the targets of a call as its route's `balance` requires.
//!
//! The default is the configured order, or a weighted random one. Round robin and least-calls
//! balancing choose only the first target, from the counters of this shard (worker thread). Hashing
//! fixes the whole order for a key. In each case the remaining targets serve for failover.

use std::cmp::Reverse;
use std::hash::Hasher as _;

use callring_app::{Call, Command};
use callring_base::sort::DynSort as _;
use callring_sip::digest::relay::server_id;
use siphasher::sip::SipHasher13;

use crate::common::peer_table;
use crate::routing::router::{Balance, Plan, splitmix64};

/// The fixed-point precision of a target's load, which is its calls divided by its weight.
const LOAD_FRACTION_BITS: u32 = 20;

/// Orders a plan's targets for `key` by rendezvous hashing, so that the loss of a server moves only
/// its own keys. Each target draws as many pseudo-random numbers as its weight, and the highest of
/// them is its score.
pub(super) fn order_by_hash(plan: &mut Plan, key: &str) {
    let weights = std::mem::take(&mut plan.weights).into_iter();
    let mut weights = weights.chain(std::iter::repeat(1));
    let mut hasher = SipHasher13::new();
    hasher.write(key.as_bytes());

    // `Reverse` sorts the target with the highest draw first.
    let score = |target: String| {
        let seed = splitmix64(hasher.finish() ^ u64::from(server_id(&target)));
        let draws = std::iter::successors(Some(seed), |last| Some(splitmix64(*last)));
        let weight = weights.next().unwrap_or_default();
        (Reverse(draws.take(weight.into()).max()), target)
    };

    let mut scored = Vec::from_iter(plan.targets.drain(..).map(score));
    scored.dyn_sort_by_key(|(score, _)| *score);
    plan.targets
        .extend(scored.into_iter().map(|(_, target)| target));
}

/// Returns the targets of a new call in the order in which to try them.
pub(crate) fn ordered_targets<S>(call: &mut Call<'_, S>, plan: &mut Plan) -> Vec<String> {
    let mut targets = balanced_targets(call, plan);
    // A PBX that is back from an outage may lack some phones' registrations. A later target that
    // has them is then its substitute, and goes first (NAMES.md N27).
    peer_table(call).prefer_substitute(&mut targets);
    targets
}

/// Orders the targets by the route's `balance`. Those after the first are drawn by weight, so that
/// the calls of a lost server spread over the others.
fn balanced_targets<S>(call: &mut Call<'_, S>, plan: &mut Plan) -> Vec<String> {
    if plan.balance == Balance::Order {
        return plan.ordered_targets(call.id().nonce);
    }

    plan.weights.resize(plan.targets.len(), 1);
    let mut order = plan.ordered_targets(call.id().nonce);
    let weights = plan.weights.iter().copied().map(u64::from);
    let peers = peer_table(call);
    let is_available =
        |target: &str| !call.is_target_down(target) && !peers.has_target_timed_out(target);
    let available: Vec<_> = plan
        .targets
        .iter()
        .zip(weights)
        .filter(|(target, weight)| *weight > 0 && is_available(target))
        .collect();

    let first = if plan.balance == Balance::RoundRobin {
        call.push_command(Command::TakeTurn(plan.round_robin_counter));
        round_robin(
            &available,
            peers.round_robin_count(plan.round_robin_counter).into(),
        )
    } else {
        // Ties are broken at random, or all shards would choose the same target.
        let least_loaded = available.iter().min_by_key(|(target, weight)| {
            let load = (u64::from(peers.calls_to(target)) << LOAD_FRACTION_BITS) / weight;
            (load, order.iter().position(|drawn| drawn == *target))
        });
        least_loaded.map(|(target, _)| *target)
    };

    // The sort is stable, so it only moves the chosen target to the front.
    order.dyn_sort_by_key(|target| Some(target) != first);
    order
}

/// Returns the target for the round-robin counter value `turn`. In each cycle, a target has as many
/// turns as its weight, and they are spaced evenly.
fn round_robin<T: Copy>(targets: &[(T, u64)], turn: u64) -> Option<T> {
    let mut cycle_length: u64 = targets.iter().map(|(_, weight)| weight).sum();
    let mut turn = turn.checked_rem(cycle_length)?;

    for &(target, weight) in targets {
        // `taken(n)` is this target's share of the first n turns, rounded up. The target gets each
        // turn at which that share grows.
        let taken = |turns: u64| (turns * weight).div_ceil(cycle_length);
        if taken(turn + 1) > taken(turn) {
            return Some(target);
        }

        // The other targets share the turns that this one has not taken.
        turn -= taken(turn);
        cycle_length -= weight;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::round_robin;

    #[test]
    fn turns_follow_the_weights_without_bursts() {
        let turns =
            |targets: &[_]| String::from_iter((0..8).filter_map(|at| round_robin(targets, at)));
        assert_eq!(turns(&[('a', 1), ('b', 1), ('c', 1)]), "abcabcab");
        assert_eq!(turns(&[('a', 500), ('b', 250), ('c', 250)]), "abacabac");
        assert_eq!(turns(&[]), "");
    }
}

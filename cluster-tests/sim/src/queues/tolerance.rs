//! How long a decision of the host may take to reach the endpoints, and which documented limit
//! excuses a violation.

use std::ops::Range;

use callring_observer::{Exemption, MERGE_TIME};
use callring_proto::base::time::{Duration, Instant};

use crate::plan::{CALLS_START, Fault, Plan};

/// The time in which a lost report and a lost order are repeated.
const RETRY_TIME: Duration = Duration::from_secs(1);
/// The one-way delays from a change of a call to the INVITE that it causes in another.
const HOPS: u32 = 10;
/// The time in which the calls of a failed member are taken over, and a new host is ready.
const TAKEOVER_TIME: Duration = Duration::from_secs(12);

fn overlaps(one: &Range<Instant>, other: &Range<Instant>) -> bool {
    one.start <= other.end && other.start <= one.end
}

/// Returns each fault with the time from its start until the members have merged.
fn faults(plan: &Plan) -> impl Iterator<Item = (Fault, Range<Instant>)> {
    plan.faults.iter().map(|(at, fault)| {
        let start = CALLS_START + *at;
        (*fault, start..start + fault.span() + MERGE_TIME)
    })
}

/// Returns by how much the host's knowledge and the effect of its decisions may lag around `at`.
pub(super) fn lag(plan: &Plan, at: Instant) -> Duration {
    let usual = RETRY_TIME + Duration::from_micros(plan.delay_us) * HOPS;
    let is_near = |change: Instant| change <= at + usual && at <= change + TAKEOVER_TIME;

    let mut longest = usual;
    for (fault, during) in faults(plan) {
        if !plan.is_one_fault && is_near(during.start.max(at.min(during.end))) {
            // Without a majority or a shared address, a call may wait until the fault has ended.
            longest = longest.max(during.end.since(during.start) + TAKEOVER_TIME);
        } else if is_near(during.start) || is_near(during.start + fault.span()) {
            longest = longest.max(usual + TAKEOVER_TIME);
        }
    }
    longest
}

/// Returns the exemption for a violation that decisions in `period` have caused.
pub(super) fn exemption(plan: &Plan, period: &Range<Instant>) -> Option<Exemption> {
    let has_two_sides = faults(plan).any(|(fault, during)| {
        let is_split = matches!(
            fault,
            Fault::Partition { .. } | Fault::Cut { .. } | Fault::Loss { .. }
        );
        is_split && overlaps(&during, period)
    });

    let two_hosts = has_two_sides.then_some(Exemption::TwoQueueHosts);
    two_hosts.or(plan.exceeds_ack().then_some(Exemption::TooManyFaults))
}

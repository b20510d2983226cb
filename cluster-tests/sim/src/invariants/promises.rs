//! Checks the ownership protocol between members. A promise needs the member's own evidence (rule
//! 11), a claim exceeds all earlier promises (rule 10), and no member replicates at a ballot below
//! its promise (rules 8, 15).

use std::collections::BTreeMap;

use callring_proto::base::ids::{Ballot, CallId, MemberId};
use callring_proto::cluster::RecordStatus;
use callring_proto::cluster::wire::{Claim, Promise, PromiseRecord, Record};

/// The highest ballot that each member has promised, by call.
pub(super) type Promised = BTreeMap<(MemberId, CallId), Ballot>;

/// Checks rule 11. `holding` is the promising member's record just after the promise, and `owner`
/// is the owner's record if it is alive. `shown` is the highest record ballot that the promising
/// member has received in others' promises.
pub(super) fn check_promise(
    promise: &Promise,
    holding: Option<&RecordStatus>,
    owner: Option<&RecordStatus>,
    shown: Option<Ballot>,
) -> Option<String> {
    let PromiseRecord::Known(record) = &promise.record else {
        return None;
    };
    if shown.is_some_and(|shown| shown > record.ballot && shown.owner == promise.ballot.owner) {
        return None; // Its own claim revealed that the claimant is already the owner.
    }

    let still_owns = owner.is_some_and(|own| own.owned && own.ballot == record.ballot);
    let holding = holding?;
    let owner = record.ballot.owner;
    let same = holding.ballot == record.ballot && owner != promise.ballot.owner;
    (same && still_owns && !holding.owned && !holding.owner_absent)
        .then(|| format!("{owner:?} is not silent to the one who promises its call away"))
}

pub(super) fn check_claim(
    claim: &Claim,
    claimant: MemberId,
    promised: &Promised,
) -> Option<String> {
    let known = promised.get(&(claimant, claim.key))?;
    let repeated = *known == claim.ballot;
    (!repeated && claim.ballot.epoch <= known.epoch)
        .then(|| format!("claims {:?}, has promised {known:?}", claim.ballot))
}

/// Checks that the sender of `record`, whose state is `holding`, has not promised a higher ballot.
pub(super) fn check_record(record: &Record, holding: Option<&RecordStatus>) -> Option<String> {
    let promised = holding?.promised;
    let ballot = record.ballot;
    (promised > ballot).then(|| format!("sends records of {ballot:?}, has promised {promised:?}"))
}

//! The register of birth notices that lie at this member: which call an INVITE transaction belongs
//! to before any tag is known (SIP.md S3.1), and what others may ask of it. State only; `births`
//! and `ends` decide.
//!
//! It knows hashes and opaque bytes, and every step costs the same however many notices there are:
//! whoever repeats one Call-ID starves nobody.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::Births;
use super::spent::{PROVEN, Spent};
use crate::ground::liveness::Seat;
use crate::wire::{Birth, Outcome};
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::{BIRTHS_MAX, T1_X64};
use callring_base::map::{KeyedState, Map};
use callring_base::time::Instant;

/// A notice, and what has become of it.
#[derive(Debug)]
pub(super) struct Notice {
    pub(super) key: CallId,
    pub(super) owner: Seat,
    attempt: (u64, u64),
    /// What to send if the owner dies; empty once it is of no use.
    pub(super) end: Bytes,
    pub(super) outcome: Option<Outcome>,
    /// When a record of the call was looked for last, the owner being absent.
    pub(super) sought_at: Option<Instant>,
    /// When it came here.
    since: Instant,
    /// Since when the end record has been sent, and how often.
    pub(super) ended: Option<(Instant, u8)>,
    /// The transaction is over. A copy of its request may be under way still, or lie with a member
    /// that was to bring it to the owner: it begins no other call.
    pub(super) over: bool,
    number: u64,
}

/// The notices of one shard.
#[derive(Debug)]
pub(super) struct Register {
    notices: Map<u128, Notice>,
    keys: Map<CallId, u128>,
    /// The newest transaction of each attempt at each target.
    attempts: Map<(u64, u64), u128>,
    owners: BTreeMap<Seat, BTreeSet<u128>>,
    /// Oldest first.
    order: BTreeMap<u64, u128>,
    /// Those that are over, by their numbers, and until when they are remembered.
    over: VecDeque<(Instant, u64)>,
    next: u64,
    spent: Spent,
}

impl Register {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            notices: Map::with_hasher(hasher),
            keys: Map::with_hasher(hasher),
            attempts: Map::with_hasher(hasher),
            owners: BTreeMap::new(),
            order: BTreeMap::new(),
            over: VecDeque::new(),
            next: 0,
            spent: Spent::new(hasher),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.notices.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.notices.len()
    }

    pub(super) fn get(&self, transaction: u128) -> Option<&Notice> {
        self.notices.get(&transaction)
    }

    pub(super) fn by_key(&self, key: CallId) -> Option<&Notice> {
        self.notices.get(self.keys.get(&key)?)
    }

    pub(super) fn by_key_mut(&mut self, key: CallId) -> Option<&mut Notice> {
        let transaction = self.keys.get(&key)?;
        self.notices.get_mut(transaction)
    }

    /// The notice of a call as it was posted, without its end record; none if it is over.
    pub(super) fn birth(&self, key: CallId) -> Option<Birth> {
        let transaction = *self.keys.get(&key)?;
        let notice = self.notices.get(&transaction).filter(|one| !one.over)?;
        let (attempt, target) = notice.attempt;
        Some(Birth {
            key,
            transaction,
            attempt,
            target,
            instead: None,
            end: Bytes::new(),
        })
    }

    /// The newest other attempt at the same request by another way.
    pub(super) fn rival(&self, birth: &Birth) -> Option<&Notice> {
        let transaction = self.attempts.get(&(birth.attempt, birth.target))?;
        let rival = self.notices.get(transaction)?;
        (*transaction != birth.transaction).then_some(rival)
    }

    /// Whether it shows a proof that another call was answered with.
    pub(super) fn is_replayed(&self, birth: &Birth) -> bool {
        birth.target == PROVEN && self.spent.by_another(birth.attempt, birth.key)
    }

    /// Puts a notice in, in place of any earlier one of its transaction. Full: the oldest goes.
    pub(super) fn insert(&mut self, owner: Seat, birth: Birth, now: Instant) {
        let transaction = birth.transaction;
        let (attempt, end) = ((birth.attempt, birth.target), birth.end);
        if let Some(known) = self.notices.get_mut(&transaction)
            && known.key == birth.key
        {
            if known.outcome.is_none() {
                known.end = end;
            }
            return;
        }
        self.remove(transaction);
        if self.notices.len() >= BIRTHS_MAX
            && let Some((_, oldest)) = self.order.first_key_value()
        {
            self.remove(*oldest);
        }
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        self.keys.insert(birth.key, transaction);
        self.attempts.insert(attempt, transaction);
        self.owners.entry(owner).or_default().insert(transaction);
        self.order.insert(number, transaction);
        let notice = Notice {
            key: birth.key,
            owner,
            attempt,
            end,
            outcome: None,
            sought_at: None,
            since: now,
            ended: None,
            over: false,
            number,
        };
        self.notices.insert(transaction, notice);
    }

    pub(super) fn remove(&mut self, transaction: u128) {
        let Some(notice) = self.notices.remove(&transaction) else {
            return;
        };
        self.keys.remove(&notice.key);
        self.order.remove(&notice.number);
        self.unlist(transaction, notice.attempt, notice.owner);
    }

    /// It is nobody's rival any more, and its owner has nothing to do with it.
    fn unlist(&mut self, transaction: u128, attempt: (u64, u64), owner: Seat) {
        if self.attempts.get(&attempt) == Some(&transaction) {
            self.attempts.remove(&attempt);
        }
        if let Some(of_owner) = self.owners.get_mut(&owner) {
            of_owner.remove(&transaction);
            if of_owner.is_empty() {
                self.owners.remove(&owner);
            }
        }
    }

    /// What the owner, or its heir, says of a birth. One that is over is remembered for as long as
    /// its request may be repeated; one that came to nothing is forgotten.
    pub(super) fn settle(&mut self, key: CallId, outcome: Outcome, now: Instant) {
        let Some(transaction) = self.keys.get(&key).copied() else {
            return;
        };
        let Some(notice) = self.notices.get_mut(&transaction) else {
            return;
        };
        if let (Outcome::Answered, (proof, PROVEN)) = (outcome, notice.attempt) {
            self.spent.note(proof, key, now);
        }
        if outcome != Outcome::Over {
            notice.outcome = Some(outcome);
            notice.end = Bytes::new();
        } else if notice.outcome.is_none() {
            self.remove(transaction);
        } else if !notice.over {
            notice.over = true;
            let (attempt, owner) = (notice.attempt, notice.owner);
            self.over.push_back((notice.since + T1_X64, notice.number));
            self.unlist(transaction, attempt, owner);
            self.forget_old(now);
        }
    }

    /// Forgets those that have been over for long.
    pub(super) fn forget_old(&mut self, now: Instant) {
        while let Some((until, number)) = self.over.front().copied()
            && until <= now
        {
            self.over.pop_front();
            if let Some(transaction) = self.order.get(&number).copied() {
                self.remove(transaction);
            }
        }
    }

    /// Whose notices lie here.
    pub(super) fn owners(&self) -> impl Iterator<Item = Seat> + '_ {
        self.owners.keys().copied()
    }

    /// The transactions of an owner's notices.
    pub(super) fn of(&self, owner: Seat) -> impl Iterator<Item = u128> + '_ {
        self.owners.get(&owner).into_iter().flatten().copied()
    }

    /// One of an owner's calls.
    pub(super) fn key_of(&self, owner: Seat) -> Option<CallId> {
        let transaction = self.of(owner).next()?;
        Some(self.notices.get(&transaction)?.key)
    }

    /// Who gave birth to a call.
    pub(super) fn owner_of(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        let notice = self.notices.get(&transaction)?;
        Some((notice.key, notice.owner.member))
    }
}

impl Births {
    /// Whose a transaction is, by the notices that lie here.
    pub(super) fn birth_of(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        let register = self.register.owner_of(transaction);
        register.or_else(|| self.kept.call(transaction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use callring_base::ids::{Incarnation, NodeId};
    use callring_base::time::Duration;

    fn owner(node: u64) -> Seat {
        let incarnation = Incarnation { number: 1, boot: 1 };
        Seat {
            member: MemberId {
                node: NodeId(node),
                incarnation,
            },
            shard: 0,
        }
    }

    fn birth(nonce: u64, transaction: u128) -> Birth {
        Birth {
            key: CallId { position: 7, nonce },
            transaction,
            attempt: 1,
            target: 2,
            instead: None,
            end: Bytes::from_static(b"end"),
        }
    }

    // Goal: the tables agree with each other whatever goes in and out. Method: seeded births,
    // settlements and removals of few transactions; all tables compared after each.
    #[test]
    fn tables_agree() {
        use rand::RngExt as _;
        let mut rng = callring_base::rng::from_seed([3; 32]);
        let mut register = Register::new(KeyedState::default());
        for nonce in 0..5_000 {
            let transaction = rng.random_range(0..20_u128);
            let now = Instant::START + Duration::from_millis(100) * u32::try_from(nonce).unwrap();
            match rng.random_range(0..4) {
                0 => register.remove(transaction),
                1 => {
                    let key = register.owner_of(transaction).map(|(key, _)| key);
                    let outcome = [Outcome::Answered, Outcome::Refused, Outcome::Over];
                    let outcome = outcome[rng.random_range(0..3)];
                    register.settle(key.unwrap_or_default(), outcome, now);
                    register.forget_old(now);
                }
                _ => register.insert(
                    owner(rng.random_range(0..3)),
                    birth(nonce, transaction),
                    now,
                ),
            }
            let count = register.notices.len();
            assert_eq!((register.keys.len(), register.order.len()), (count, count));
            let open = register.notices.values().filter(|notice| !notice.over);
            let listed: usize = register.owners.values().map(BTreeSet::len).sum();
            assert_eq!(listed, open.count());
            assert!(register.attempts.len() <= 1 && register.over.len() <= 400);
        }
    }

    // Goal: bounded. Method: one more than fit, all of one Call-ID; the first is gone, in no more
    // time than one birth takes.
    #[test]
    fn the_oldest_goes() {
        let mut register = Register::new(KeyedState::default());
        for n in 0..=BIRTHS_MAX as u64 {
            register.insert(owner(1), birth(n, u128::from(n)), Instant::START);
        }
        assert_eq!(register.notices.len(), BIRTHS_MAX);
        assert!(register.get(0).is_none() && register.get(1).is_some());
    }
}

//! One birth of our own, from the INVITE until its transaction is over: who has its notice, whose
//! word is waited for, and what was said of it. State only; `births` and `jury` decide.

use smallvec::SmallVec;

use super::PROVEN;
use crate::wire::{Birth, Judgement};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

/// In the order of their say.
pub(super) type Holders = SmallVec<[MemberId; 4]>;

/// A birth of our own, until its transaction is over.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) birth: Birth,
    /// Who has the notice, in the order of their say.
    pub(super) holders: Holders,
    pub(super) decided: bool,
    /// It stood before this member was away: callers may have heard of it.
    pub(super) stood: bool,
    /// Holders that have no say (rule 27).
    pub(super) passed: Holders,
    /// Whose verdict is waited for, and since when.
    pub(super) asked: Option<(MemberId, Instant)>,
    /// Our own word decides and was given: whoever is asked is a witness.
    pub(super) first_here: bool,
    /// Rivals that were told to give way to this one.
    pub(super) refused: SmallVec<[CallId; 1]>,
    pub(super) not_before: Instant,
    /// It was put off once, for more to be heard of it.
    pub(super) put_off: bool,
    /// Holders whose say did not count, and what they have instead.
    pub(super) disputes: SmallVec<[(MemberId, CallId); 1]>,
    /// Those that were told so: once, for another owner may insist as well.
    pub(super) disputed: SmallVec<[(MemberId, CallId); 1]>,
}

impl Own {
    pub(super) fn new(birth: Birth, holders: Holders, now: Instant) -> Self {
        Self {
            birth,
            holders,
            decided: false,
            stood: false,
            passed: Holders::new(),
            asked: None,
            first_here: false,
            refused: SmallVec::new(),
            not_before: now,
            put_off: false,
            disputes: SmallVec::new(),
            disputed: SmallVec::new(),
        }
    }

    /// Of a call that was taken over: it stands, and whoever holds notices is to have this one.
    pub(super) fn inherited(birth: Birth, now: Instant) -> Self {
        Self {
            decided: true,
            stood: true,
            ..Self::new(birth, Holders::new(), now)
        }
    }

    /// What follows from the word of `from`, who was asked. Where our own word decides it is a
    /// witness, and our memory begins with our life: it may know what is older. Only to a rival
    /// that was told to give way at our word do we not give way.
    pub(super) fn heed(&mut self, from: MemberId, word: Judgement) -> Judgement {
        match word {
            _ if !self.first_here => word,
            Judgement::Taken { key, .. } if self.refused.contains(&key) => {
                self.disputes.push((from, key));
                Judgement::First
            }
            Judgement::Taken { .. } | Judgement::Ended => word,
            Judgement::Merged if self.birth.target == PROVEN => word,
            Judgement::First | Judgement::Merged => Judgement::First,
        }
    }
}

//! A model of one call across a partition and its heal (PROTOCOL.md rules 20, 22 and 36).
//!
//! The main model has one history per call. This one lets the history fork, and judges the state
//! that survives by what the endpoints have seen. Side 0 has the owner, and side 1 a replica.

use std::collections::HashSet;

use crate::invariant::Invariants;

/// The CSeq numbers per lease, which is more than one owner uses here.
const LEASE: u8 = 8;
/// The number of actions before the heal.
const ACTIONS: u8 = 6;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// A side without the majority acts only for a message.
    pub(crate) initiative: bool,
    /// One of two nodes has the majority only while it reaches endpoints.
    pub(crate) contact: bool,
    /// The winner continues from the loser's state if only that has served.
    pub(crate) lineage: bool,
    /// If both have served, the more advanced state is kept.
    pub(crate) progress: bool,
    /// Only committed steps count as served.
    pub(crate) committed: bool,
    /// The winner continues above the loser's lease.
    pub(crate) lease: bool,
    /// A tombstone is kept while the other side is absent.
    pub(crate) keep_ends: bool,
    /// A rejection prevails over an answer that the caller has not acknowledged.
    pub(crate) rejection: bool,
    /// An answer that the caller has acknowledged prevails over a rejection, which was then lost.
    pub(crate) acknowledged: bool,
    /// A rejection prevails over a CANCEL that was never committed.
    pub(crate) held_cancel: bool,
    /// An owner that reconciles reports its former record if its new claim fails.
    pub(crate) own_report: bool,
    /// A request that arrived before the partition causes a claim only with contact.
    pub(crate) queued_request: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    TimedOut,
    Ringing,
    Rejected,
    Answered,
    HungUp,
}

/// The position of a state. The order of the fields is the order of comparison.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Rank {
    epoch: u8,
    /// The side of the epoch's owner.
    side: usize,
    version: u8,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Branch {
    rank: Rank,
    /// The last version of each earlier ballot.
    history: Vec<Rank>,
    /// The last committed step that an endpoint caused.
    served: Rank,
    phase: Phase,
    /// Whether the caller has ignored the answer, because it had been rejected.
    is_unacked: bool,
    /// Whether it has ended by a CANCEL that was never committed.
    holds_cancel: bool,
    cseq: u8,
    lease: u8,
    /// The steps that the state contains, as a bit set. Only the invariants read it.
    steps: u8,
}

impl Branch {
    fn contains(&self, rank: Rank) -> bool {
        self.history.iter().chain([&self.rank]).any(|known| {
            (known.epoch, known.side) == (rank.epoch, rank.side) && known.version >= rank.version
        })
    }

    fn claim(&mut self, side: usize) {
        self.history.push(self.rank);
        self.rank = Rank {
            epoch: self.rank.epoch + 1,
            side,
            version: self.rank.version + 1,
        };
        self.cseq = self.lease;
        self.lease += LEASE;
    }

    fn has_ended(&self) -> bool {
        !matches!(self.phase, Phase::Ringing | Phase::Answered)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// The side with the majority, or `None` in a cluster of two.
    majority: Option<usize>,
    /// Whether each side exchanges messages with the endpoints.
    reaches: [bool; 2],
    /// `None` once the tombstone has been purged.
    branches: [Option<Branch>; 2],
    /// What the endpoints have seen: the phase, the highest CSeq, and the steps of each side.
    phase: Phase,
    cseq: u8,
    steps: [u8; 2],
    has_false_cdr: bool,
    actions: u8,
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = Vec::new();
    for majority in [None, Some(0), Some(1)] {
        for reaches in [[true, true], [true, false], [false, true]] {
            // A majority without endpoints runs the timers, which rule 22 treats as a timeout.
            if majority.is_none_or(|side| reaches[side]) {
                let phases = [Phase::Ringing, Phase::Answered];
                open.extend(phases.map(|phase| first_state(majority, reaches, phase)));
            }
        }
    }

    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if seen.insert(state.clone()) {
            violated.add(rules.heal(&state));
            if state.actions < ACTIONS {
                open.extend([0, 1].into_iter().flat_map(|side| rules.next(&state, side)));
            }
        }
    }

    (seen.len(), violated)
}

fn first_state(majority: Option<usize>, reaches: [bool; 2], phase: Phase) -> State {
    let rank = Rank {
        epoch: 1,
        side: 0,
        version: 1,
    };
    let branch = Branch {
        rank,
        history: Vec::new(),
        served: rank,
        phase,
        is_unacked: false,
        holds_cancel: false,
        cseq: 0,
        lease: LEASE,
        steps: 0,
    };

    State {
        majority,
        reaches,
        branches: [Some(branch.clone()), Some(branch)],
        phase,
        cseq: 0,
        steps: [0; 2],
        has_false_cdr: false,
        actions: 0,
    }
}

impl Rules {
    fn may_act(self, state: &State, side: usize) -> bool {
        let tie_break = state.reaches[side] || !self.contact;
        let has_majority = state
            .majority
            .map_or(tie_break, |majority| majority == side);
        has_majority || !self.initiative
    }

    fn next(self, state: &State, side: usize) -> Vec<State> {
        let Some(branch) = &state.branches[side] else {
            return Vec::new();
        };

        let mut next = Vec::new();
        let mut add = |change: &dyn Fn(&mut State, &mut Branch)| {
            let mut state = state.clone();
            let mut branch = branch.clone();
            change(&mut state, &mut branch);
            state.actions += 1;
            state.branches[side] = state.branches[side].take().and(Some(branch));
            next.push(state);
        };

        let is_owner = branch.rank.side == side;
        let may_act = self.may_act(state, side);
        if may_act {
            add(&|_, branch| branch.claim(side)); // An adoption, a handover or a rejoin.
        }

        if branch.has_ended() {
            if !self.keep_ends {
                add(&|state, _| state.branches[side] = None);
            }
            return next;
        }

        if may_act && is_owner {
            // A timer ends the call. An endpoint that is reached confirms the BYE.
            add(&|state, branch| match state.reaches[side] {
                true => serve(state, branch, side, Phase::HungUp),
                false => {
                    branch.phase = Phase::TimedOut;
                    branch.rank.version += 1;
                    state.has_false_cdr = true;
                }
            });
        }

        if state.reaches[side] && branch.phase == Phase::Ringing {
            // The callee responds, and the caller misses a rejection or ignores a later answer.
            let respond = |state: &mut State, branch: &mut Branch, phase| {
                let seen = state.phase;
                serve(state, branch, side, phase);
                state.phase = seen;
                branch.is_unacked = phase == Phase::Answered;
            };
            add(&|state, branch| respond(state, branch, Phase::Rejected));

            match state.phase {
                Phase::Ringing => add(&|state, branch| serve(state, branch, side, Phase::Rejected)),
                Phase::Rejected => add(&|state, branch| respond(state, branch, Phase::Answered)),
                _ => {}
            }
        }

        if state.reaches[side] && matches!(state.phase, Phase::Ringing | Phase::Answered) {
            for phase in [Phase::Ringing, Phase::Answered, Phase::HungUp] {
                add(&|state, branch| serve(state, branch, side, phase));
            }
        }

        if !is_owner && (state.reaches[side] || !self.queued_request) {
            // A request was on its way to the owner as the partition began.
            add(&|state, branch| {
                let mut seen = state.clone();
                serve(&mut seen, branch, side, Phase::Ringing);
                if state.reaches[side] {
                    *state = seen;
                }
            });
        }

        if is_owner && (branch.phase, state.phase) == (Phase::Ringing, Phase::Rejected) {
            // A CANCEL has crossed the other side's rejection, and its outputs stay at the gate.
            add(&|_, branch| {
                branch.phase = Phase::HungUp;
                branch.holds_cancel = true;
            });
        }

        if is_owner && state.actions + 1 == ACTIONS {
            // A request arrives as the partition heals, and its outputs never leave the gate.
            add(&|_, branch| {
                branch.rank.version += ACTIONS * 2;
                if !self.committed {
                    branch.served = branch.rank;
                }
            });
        }

        next
    }

    /// Returns the state with which the owner of the higher ballot continues.
    fn reconcile(self, winner: &Branch, loser: &Branch) -> Branch {
        let served = [
            !loser.contains(winner.served),
            !winner.contains(loser.served),
        ];
        let merit =
            |branch: &Branch| (self.progress.then_some(branch.phase), branch.served.version);
        let has_rejected = |branch: &Branch, other: &Branch| {
            let is_doubtful = other.is_unacked || !self.acknowledged;
            self.rejection && branch.phase == Phase::Rejected && is_doubtful
        };
        let takes_loser = match served {
            _ if self.held_cancel && (winner.holds_cancel || loser.holds_cancel) => {
                winner.holds_cancel
            }
            _ if winner.phase == Phase::HungUp => false,
            _ if loser.phase == Phase::HungUp => true,
            _ if has_rejected(winner, loser) => false,
            _ if has_rejected(loser, winner) => true,
            [_, false] => false,
            [false, true] => self.lineage,
            [true, true] => merit(loser) > merit(winner),
        };
        let mut kept = [winner, loser][usize::from(takes_loser)].clone();

        kept.cseq = if self.lease {
            winner.cseq.max(loser.lease)
        } else {
            kept.cseq
        };
        kept
    }

    fn heal(self, state: &State) -> Invariants {
        let mut owners: Vec<_> = state.branches.iter().flatten().collect();
        owners.sort_by_key(|branch| branch.rank);
        // A report of an earlier ballot of the winner's side can reach the loser first. The loser
        // reconciles, and is then a claimant and no owner when it learns of the winner.
        let may_be_claiming = |loser: &Branch, winner: &Branch| {
            winner
                .history
                .iter()
                .any(|rank| *rank < loser.rank && !loser.contains(*rank))
        };
        let kept = match owners[..] {
            [loser, winner] if may_be_claiming(loser, winner) && !self.own_report => winner.clone(),
            [loser, winner] => self.reconcile(winner, loser),
            [only] => only.clone(),
            _ => return Invariants::NONE,
        };

        let mut violated = Invariants::NONE;
        let mut require = |holds: bool, invariant| {
            if !holds {
                violated.add(invariant);
            }
        };
        let has_ended = matches!(state.phase, Phase::Rejected | Phase::HungUp);
        require(!has_ended || kept.has_ended(), Invariants::RESURRECTION);
        require(!state.has_false_cdr, Invariants::FALSE_CDR);
        require(!kept.holds_cancel, Invariants::FALSE_CDR);

        if !has_ended {
            let of_one_side = state.steps.contains(&0);
            let lost = (state.steps[0] | state.steps[1]) & !kept.steps != 0;
            // A rejection that the caller has missed is retransmitted after the heal.
            let is_due = (state.phase, kept.phase) == (Phase::Ringing, Phase::Rejected);
            let is_current = (kept.phase == state.phase || is_due) && !(of_one_side && lost);
            require(is_current, Invariants::ROLLED_BACK);
            require(kept.cseq >= state.cseq, Invariants::CSEQ);
        }

        violated
    }
}

/// Serves a request that moves the call to at least `phase`, after a takeover if one is needed.
fn serve(state: &mut State, branch: &mut Branch, side: usize, phase: Phase) {
    if branch.rank.side != side {
        branch.claim(side);
    }
    branch.rank.version += 1;
    branch.served = branch.rank;
    branch.phase = branch.phase.max(phase);
    branch.cseq += 1;
    branch.steps |= 1 << state.actions;
    state.steps[side] |= 1 << state.actions;
    state.phase = state.phase.max(branch.phase);
    state.cseq = state.cseq.max(branch.cseq);
}

//! A model of where the participants of one room are mixed (SIP.md S15).
//!
//! Three members rank in the order of their numbers. Each member learns of a change by itself, so
//! their views differ. A member may crash and restart, drain, give up its rooms before an exit, or
//! be cut off until a heal. A host that a call cannot reach when it moves keeps a stale copy of the
//! room for a while.

use std::collections::HashSet;

use crate::invariant::Invariants;

const MEMBERS: usize = 3;
/// The owner of each call. A call whose owner crashes continues at the next member.
const OWNERS: [usize; 2] = [0, 2];
const FAULTS_MAX: u8 = 3;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// All members rank the hosts of a room in the same order.
    pub(crate) same_order: bool,
    /// A host signals its participants' calls while the room must move.
    pub(crate) rebalance: bool,
    /// Each step asks the members in order, even if the participant's host responds.
    pub(crate) in_order: bool,
    /// A member that serves the room is preferred to one before it that would only accept it.
    pub(crate) stays: bool,
    /// A member serves a room only while a call uses one of its seats.
    pub(crate) in_use: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Member {
    is_down: bool,
    is_draining: bool,
    /// It is draining, and gives up its rooms because it is about to exit.
    is_evacuating: bool,
    is_cut_off: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    members: [Member; MEMBERS],
    /// What each member knows of each.
    views: [[Member; MEMBERS]; MEMBERS],
    /// The host to which the engine sends each call's audio, unless that has crashed.
    hosts: [Option<usize>; 2],
    /// Whether each member has a seat that its call no longer uses.
    has_stale_seat: [bool; MEMBERS],
    /// Whether each call has been signalled.
    is_signalled: [bool; 2],
    faults: u8,
}

impl State {
    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let [one, other] = [from, to].map(|at| self.members[at]);
        !one.is_down && !other.is_down && (from == to || !one.is_cut_off && !other.is_cut_off)
    }

    fn owner(&self, call: usize) -> usize {
        (OWNERS[call] + usize::from(self.members[OWNERS[call]].is_down)) % MEMBERS
    }

    /// Returns whether `member` knows of no member that is up and not draining.
    fn sees_all_draining(&self, member: usize) -> bool {
        let view = self.views[member];
        view.iter().all(|other| other.is_down || other.is_draining)
    }

    /// Returns whether all calls use one host, which evacuates only if all other members drain.
    fn is_settled(&self) -> bool {
        let is_available = |member: &Member| !member.is_down && !member.is_draining;
        let is_best = |host: usize| {
            !self.members[host].is_evacuating || !self.members.iter().any(is_available)
        };
        self.hosts[0] == self.hosts[1] && self.hosts[0].is_some_and(is_best)
    }

    /// Returns whether all calls use one host, which their owners reach and see as up. It may be
    /// draining, but does not evacuate.
    fn is_healthy(&self) -> bool {
        let Some(host) = self.hosts[0] else {
            return false;
        };
        if self.hosts[0] != self.hosts[1] {
            return false;
        }

        let is_usable =
            |owner: usize| self.reaches(owner, host) && !self.views[owner][host].is_down;
        !self.members[host].is_evacuating
            && (0..OWNERS.len()).all(|call| is_usable(self.owner(call)))
    }
}

/// Explores all histories, up to the first violation. Returns the number of states and the
/// violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = vec![State {
        members: [Member::default(); MEMBERS],
        views: [[Member::default(); MEMBERS]; MEMBERS],
        hosts: [None; 2],
        has_stale_seat: [false; MEMBERS],
        is_signalled: [false; 2],
        faults: 0,
    }];
    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;

    while violated.is_empty()
        && let Some(state) = open.pop()
    {
        if seen.insert(state.clone()) {
            let is_whole = state.members.iter().all(|member| !member.is_cut_off);
            if is_whole && !rules.converges(&state) {
                violated.add(Invariants::STREAM_UNSETTLED);
            }

            // A call also makes a step without a signal, as when it mutes its leg.
            let mut steps = rules.steps(&state);
            steps.extend((0..OWNERS.len()).map(|call| rules.join(&state, call)));
            if state.is_healthy() && steps.iter().any(|next| next.hosts != state.hosts) {
                violated.add(Invariants::NEEDLESS_MOVE);
            }
            open.extend(steps.into_iter().chain(faults(&state)));
        }
    }

    (seen.len(), violated)
}

impl Rules {
    /// Returns the members that `member` asks, in order.
    fn candidates(self, state: &State, member: usize) -> Vec<usize> {
        let view = state.views[member];
        let mut all = Vec::from_iter((0..MEMBERS).filter(|at| !view[*at].is_down));
        all.sort_by_key(|at| (view[*at].is_draining, !self.same_order && *at != member));
        all
    }

    fn serves(self, state: &State, member: usize) -> bool {
        state.hosts.contains(&Some(member)) || !self.in_use && state.has_stale_seat[member]
    }

    /// Returns whether `host` accepts the room from a member that does not insist on it. A draining
    /// member does so only for a room that it serves, and only until it evacuates.
    fn accepts(self, state: &State, host: usize) -> bool {
        let member = state.members[host];
        !member.is_draining || !member.is_evacuating && self.serves(state, host)
    }

    /// Returns the state after a step of this call.
    fn join(self, state: &State, call: usize) -> State {
        let owner = state.owner(call);
        let view = state.views[owner];
        let kept = state.hosts[call].filter(|host| state.reaches(owner, *host));
        let mut reached = self.candidates(state, owner);
        reached.retain(|member| state.reaches(owner, *member));
        let is_planned_move = state.hosts[call].is_some_and(|host| view[host].is_draining);

        // The second round insists, and asks only the members that are known to be draining.
        let rounds = [state.sees_all_draining(owner), true];
        let best = rounds.into_iter().find_map(|despite_drain| {
            let mut accepting = reached.clone();
            accepting.retain(|member| {
                if despite_drain {
                    view[*member].is_draining
                } else {
                    self.accepts(state, *member)
                }
            });

            // A seat that is kept is in use, so its host serves.
            let is_present = |member: &usize| self.stays && self.serves(state, *member);
            let present = accepting.iter().copied().find(is_present);

            // The member with the highest number has started last.
            accepting.retain(|member| despite_drain || !view[*member].is_draining);
            let new_host = if is_planned_move {
                accepting.iter().max()
            } else {
                accepting.first()
            };
            present.or(new_host.copied())
        });

        state.with(|next| {
            if kept.is_none()
                && let Some(lost) = state.hosts[call]
            {
                next.has_stale_seat[lost] = true;
            }
            next.hosts[call] = if self.in_order { best } else { kept.or(best) };
            next.is_signalled[call] = false;
        })
    }

    /// Returns whether a host signals the calls of its room.
    fn must_move(self, state: &State, host: usize) -> bool {
        let view = state.views[host];
        let relieves =
            |member: usize| state.members[host].is_evacuating && !view[member].is_draining;
        let candidates = self.candidates(state, host).into_iter();
        candidates
            .take_while(|member| *member != host)
            .filter(|member| state.reaches(host, *member))
            .filter(|member| state.sees_all_draining(host) || self.accepts(state, *member))
            .any(|member| !self.stays || relieves(member) || self.serves(state, member))
    }

    /// Returns whether the calls come to rest at one host if no further fault happens.
    fn converges(self, state: &State) -> bool {
        let mut state = state.clone();
        for _ in 0..32 {
            match self.steps(&state).into_iter().find(|next| *next != state) {
                Some(next) => state = next,
                None => return state.is_settled(),
            }
        }
        false
    }

    /// Returns the states after each step that the members will make.
    fn steps(self, state: &State) -> Vec<State> {
        let mut next = Vec::new();
        for (member, other) in (0..MEMBERS * MEMBERS).map(|at| (at / MEMBERS, at % MEMBERS)) {
            next.push(state.with(|next| {
                next.views[member][other] = Member {
                    is_down: member != other && !state.reaches(member, other),
                    is_draining: state.members[other].is_draining,
                    ..Member::default()
                };
            }));
        }

        for call in 0..OWNERS.len() {
            let owner = state.owner(call);
            let host = state.hosts[call].filter(|host| state.reaches(owner, *host));
            if host.is_none() || state.is_signalled[call] {
                next.push(self.join(state, call));
            }

            if self.rebalance
                && let Some(host) = host
            {
                let is_due = self.must_move(state, host);
                next.push(state.with(|next| next.is_signalled[call] |= is_due));
            }
        }
        next.extend((0..MEMBERS).map(|at| state.with(|next| next.has_stale_seat[at] = false)));

        next
    }
}

/// Returns the states after each fault and each repair. One member is down at a time.
fn faults(state: &State) -> Vec<State> {
    if state.faults >= FAULTS_MAX {
        return Vec::new();
    }

    let mut next = Vec::new();
    for at in 0..MEMBERS {
        let mut changes = [state.members[at]; 4];
        changes[0].is_draining ^= true;
        changes[0].is_evacuating = false;
        changes[1].is_cut_off ^= true;
        changes[2].is_down = state.members.iter().all(|member| !member.is_down);
        changes[3].is_draining = true;
        changes[3].is_evacuating = true;
        next.extend(changes.map(|member| {
            state.with(|next| {
                next.members[at] = member;
                next.faults = state.faults + 1;
                next.has_stale_seat[at] &= !member.is_down;
                next.hosts = state
                    .hosts
                    .map(|host| host.filter(|host| *host != at || !member.is_down));
            })
        }));
    }

    next
}

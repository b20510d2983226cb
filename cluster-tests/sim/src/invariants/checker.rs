//! Runs the invariant checks on emitted messages and frames, and collects the violations.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash as _, Hasher as _};

use callring_observer::Exemption;
use callring_proto::base::ids::{Ballot, CallId, MemberId};
use callring_proto::base::time::Instant;
use callring_proto::cluster::RecordStatus;
use callring_proto::shard::Probe;
use callring_proto::sip::{HeaderName, Message};
use callring_proto::wire::{Claim, Promise, PromiseRecord, Record};

use super::reference::{CallHistory, Emission};
use super::{Invariant, Violation, outputs, promises};
use crate::log::first_line;
use crate::plan::{FaultBudget, Plan};

/// Tracks the history of each call and collects violations.
pub(crate) struct Checker {
    budget: FaultBudget,
    /// Whether calls have two legs. Only the caller's leg is checked here.
    two_legs: bool,
    pub(crate) violations: Vec<Violation>,
    /// How often each exemption from a check was used.
    pub(crate) exemptions: BTreeMap<Exemption, u64>,
    pub(crate) histories: BTreeMap<CallId, CallHistory>,
    /// The To tag of each answered INVITE, by branch.
    tags: BTreeMap<String, String>,
    promised: promises::Promised,
    /// The highest record ballot that each claimant has received in a promise.
    shown: promises::Promised,
    /// For each shard of each member, its count of degraded outputs and when that last increased.
    degraded: BTreeMap<(MemberId, usize), (u64, Instant)>,
    /// The number of messages sent without a replica.
    pub(crate) degraded_total: u64,
}

impl Checker {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            budget: plan.budget,
            two_legs: plan.b2bua
                || plan.customers > 0
                || (plan.combination)
                    .is_some_and(|one| one.workload != crate::combined::WorkloadKind::Answer),
            violations: Vec::new(),
            exemptions: BTreeMap::new(),
            histories: BTreeMap::new(),
            tags: BTreeMap::new(),
            promised: promises::Promised::new(),
            shown: promises::Promised::new(),
            degraded: BTreeMap::new(),
            degraded_total: 0,
        }
    }

    pub(crate) fn report(&mut self, at: Instant, invariant: Invariant, what: String) {
        let violation = Violation {
            at,
            invariant,
            what,
        };
        self.violations.push(violation);
    }

    /// Checks a SIP message that a node sends, directly or through another node.
    pub(crate) fn on_message(&mut self, message: &Message, at: Instant) {
        let what = outputs::one_tag(message, &mut self.tags);
        if let Some(what) = what.filter(|_| self.budget == FaultBudget::Within) {
            self.report(at, Invariant::OneTag, what);
        }
    }

    /// Checks a message that `member` emits for a call on `shard`. Returns whether it is a
    /// successor's retransmission of its predecessor's message.
    pub(crate) fn on_emission(
        &mut self,
        (key, message): (CallId, &Message),
        (member, shard, emitter): (MemberId, usize, Option<&Probe>),
        at: Instant,
        elsewhere: impl FnOnce() -> Vec<Probe>,
    ) -> bool {
        if self.two_legs && !message.call_id().starts_with("call-") {
            return false;
        }
        let hash = message_hash(message);
        let mut history = self.histories.remove(&key).unwrap_or_default();
        let fresh = history.emitted.insert(hash);
        let degraded = self.is_degraded((member, shard), emitter, at) && fresh;
        let emission = Emission {
            at,
            message,
            emitter,
            fresh,
            degraded,
        };
        let found = self.check_emission(&emission, &history, elsewhere);
        let epoch = emission.owner().map_or(0, |one| one.holding.ballot.epoch);
        let replayed = !fresh && epoch > history.epoch();
        history.record(&emission);
        self.histories.insert(key, history);
        for (invariant, what) in found {
            if let Some(what) = what {
                self.report(
                    at,
                    invariant,
                    format!("{key:?} {}: {what}", first_line(message)),
                );
            }
        }
        replayed
    }

    /// Runs the checks that apply under the run's fault budget.
    fn check_emission(
        &self,
        new: &Emission<'_>,
        history: &CallHistory,
        elsewhere: impl FnOnce() -> Vec<Probe>,
    ) -> Vec<(Invariant, Option<String>)> {
        use Invariant::{
            LeaderCompleteness, NoResurrection, OneEmitter, RealTimeOrder, TimersOnce,
        };
        let mut found = Vec::new();
        if self.budget == FaultBudget::Within {
            found.extend([
                (OneEmitter, outputs::only_owner_emits(new)),
                (RealTimeOrder, outputs::nothing_new_below(new, history)),
                (RealTimeOrder, outputs::cseq_increases(new, history)),
            ]);
        }
        // The record of a call with two legs ends only with the second leg.
        if self.budget == FaultBudget::Within && !self.two_legs {
            let replicated = outputs::check_replicated(new, history, elsewhere);
            found.extend([
                (NoResurrection, outputs::stays_ended(new, history)),
                (LeaderCompleteness, outputs::contains_history(new, history)),
                (LeaderCompleteness, replicated),
            ]);
        }
        if self.budget != FaultBudget::Split {
            found.extend([
                (OneEmitter, outputs::one_per_epoch(new, history)),
                (TimersOnce, outputs::one_bye(new, history)),
                (RealTimeOrder, outputs::cseq_is_unique(new, history)),
            ]);
        }
        found
    }

    /// Whether the output may be one that its shard has just counted as degraded, or the record is
    /// marked as alone. State inherited from a replica is not counted, and may be sent again with
    /// no other member left.
    fn is_degraded(
        &mut self,
        who: (MemberId, usize),
        emitter: Option<&Probe>,
        at: Instant,
    ) -> bool {
        let Some(probe) = emitter.filter(|probe| probe.holding.owned) else {
            return false;
        };
        let (counted, increased_at) = self.degraded.entry(who).or_insert((0, Instant::START));
        if probe.degraded_total > *counted {
            self.degraded_total += probe.degraded_total - *counted;
            (*counted, *increased_at) = (probe.degraded_total, at);
        }
        *increased_at == at || probe.holding.alone
    }

    pub(crate) fn on_promise(
        &mut self,
        from: MemberId,
        promise: &Promise,
        (holding, owner): (Option<&RecordStatus>, Option<&RecordStatus>),
        at: Instant,
    ) {
        let (key, ballot) = (promise.key, promise.ballot);
        if let PromiseRecord::Known(record) = &promise.record {
            raise(&mut self.shown, (ballot.owner, key), record.ballot);
        }
        // The promise ends the sender's own claim, so discard what that claim has seen.
        let shown = self.shown.remove(&(from, key));
        if let Some(what) = promises::check_promise(promise, holding, owner, shown) {
            self.report(at, Invariant::Promises, format!("{key:?}: {what}"));
        }
        raise(&mut self.promised, (from, key), ballot);
    }

    pub(crate) fn on_claim(&mut self, from: MemberId, claim: &Claim, at: Instant) {
        if let Some(what) = promises::check_claim(claim, from, &self.promised) {
            self.report(at, Invariant::Promises, format!("{:?}: {what}", claim.key));
        }
        raise(&mut self.promised, (from, claim.key), claim.ballot);
    }

    pub(crate) fn on_record(
        &mut self,
        record: &Record,
        holding: Option<&RecordStatus>,
        at: Instant,
    ) {
        if let Some(what) = promises::check_record(record, holding) {
            self.report(at, Invariant::Promises, format!("{:?}: {what}", record.key));
        }
    }
}

fn raise(ballots: &mut promises::Promised, of: (MemberId, CallId), ballot: Ballot) {
    let known = ballots.entry(of).or_default();
    *known = ballot.max(*known);
}

/// Returns a hash that is equal for a message and its retransmissions. It ignores the Contact of
/// responses, since a successor puts its own address there (SIP.md S1.1).
fn message_hash(message: &Message) -> u64 {
    let mut hash = DefaultHasher::new();
    if message.is_request() {
        message.bytes().hash(&mut hash);
        return hash.finish();
    }
    (message.status(), message.body()).hash(&mut hash);
    for field in message.fields() {
        if field.name != HeaderName::Contact {
            (field.name_text, field.value).hash(&mut hash);
        }
    }
    hash.finish()
}

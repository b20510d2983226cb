//! Runs the invariant checks on emitted messages and frames, and collects the violations.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash as _, Hasher as _};

use callring_observer::Exemption;
use callring_proto::base::ids::{Ballot, CallId, MemberId};
use callring_proto::base::limits::T1_X64;
use callring_proto::base::time::Instant;
use callring_proto::cluster::RecordStatus;
use callring_proto::cluster::wire::{Claim, Promise, PromiseRecord, Record};
use callring_proto::sip::{HeaderName, Message};

use super::reference::{CallHistory, Emission, LegState};
use super::{Invariant, Violation, outputs, promises};
use crate::cluster::store::WRITE_DELAY;
use crate::log::first_line;
use crate::plan::{CALLS_START, Fault, FaultBudget, Plan};

/// The shard that emits a message, and its state of the call.
pub(crate) struct Emitter<'a> {
    pub(crate) member: MemberId,
    pub(crate) shard: usize,
    /// The shard's record of the call.
    pub(crate) holding: Option<&'a RecordStatus>,
    /// The message's leg in that record.
    pub(crate) leg: Option<&'a LegState>,
}

/// Tracks the history of each call and collects violations.
pub(crate) struct Checker {
    /// When members may first have been cut off from each other, if the run has such a fault.
    split_from: Option<Instant>,
    /// Whether the run has more faults at once than `ack` tolerates.
    exceeds_ack: bool,
    /// Whether the exemptions for partitions do not apply.
    is_one_fault: bool,
    /// Whether stores are damaged too, so that all nodes can forget an epoch and its CSeq numbers.
    loses_epochs: bool,
    /// When nodes lose power, if more do so at once than `ack` tolerates.
    power_cuts: Vec<Instant>,
    /// Whether outputs do not wait for the stores.
    writes_behind: bool,
    /// The keys of the calls that have emitted with each Call-ID.
    keys: BTreeMap<String, BTreeSet<CallId>>,
    pub(crate) violations: Vec<Violation>,
    /// How often each exemption from a check was used.
    pub(crate) exemptions: BTreeMap<Exemption, u64>,
    pub(crate) histories: BTreeMap<CallId, CallHistory>,
    /// The To tag of each answered INVITE, by branch.
    tags: BTreeMap<String, String>,
    promised: promises::Promised,
    /// When each member last promised or claimed each record.
    promised_at: BTreeMap<(MemberId, CallId), Instant>,
    /// The highest record ballot that each claimant has received in a promise.
    shown: promises::Promised,
    /// For each shard of each member, its count of degraded outputs and when that last increased.
    degraded: BTreeMap<(MemberId, usize), (u64, Instant)>,
    /// The number of messages sent without a replica.
    pub(crate) degraded_total: u64,
}

impl Checker {
    /// Returns the exemption for a call that has had several owners since the members were split.
    pub(crate) fn split_exemption(&self, key: CallId) -> Option<Exemption> {
        let history = self.histories.get(&key)?;
        (history.served_by.len() > 1).then_some(Exemption::BothSidesServed)
    }

    pub(crate) fn new(plan: &Plan) -> Self {
        let first_fault = plan.faults.iter().map(|(at, _)| CALLS_START + *at).min();
        Self {
            split_from: first_fault.filter(|_| plan.budget == FaultBudget::Split),
            exceeds_ack: plan.exceeds_ack(),
            is_one_fault: plan.is_one_fault,
            loses_epochs: plan.exceeds_ack()
                && (plan.faults.iter()).any(|(_, fault)| matches!(fault, Fault::Store { .. })),
            power_cuts: (plan.faults.iter())
                .filter(|(_, fault)| matches!(fault, Fault::PowerCut { .. }) && plan.exceeds_ack())
                .map(|(at, _)| CALLS_START + *at)
                .collect(),
            writes_behind: plan
                .stores
                .as_ref()
                .is_some_and(|stores| !stores.is_synchronous),
            keys: BTreeMap::new(),
            violations: Vec::new(),
            exemptions: BTreeMap::new(),
            histories: BTreeMap::new(),
            tags: BTreeMap::new(),
            promised: promises::Promised::new(),
            promised_at: BTreeMap::new(),
            shown: promises::Promised::new(),
            degraded: BTreeMap::new(),
            degraded_total: 0,
        }
    }

    pub(crate) fn report(&mut self, at: Instant, invariant: Invariant, description: String) {
        let violation = Violation {
            at,
            invariant,
            what: description,
        };
        self.violations.push(violation);
    }

    /// Reports a violation, or counts the exemption that covers it.
    pub(crate) fn report_unless(
        &mut self,
        exemption: Option<Exemption>,
        at: Instant,
        invariant: Invariant,
        violation: String,
    ) {
        match exemption.filter(|exemption| !self.is_one_fault || exemption.applies_to_one_fault()) {
            Some(exemption) => *self.exemptions.entry(exemption).or_default() += 1,
            None => self.report(at, invariant, violation),
        }
    }

    pub(crate) fn may_be_split(&self, at: Instant) -> bool {
        self.split_from.is_some_and(|from| from <= at)
    }

    /// Notes that an owner has reached an endpoint or an engine since the members were split.
    pub(crate) fn on_served(&mut self, key: CallId, owner: MemberId) {
        let history = self.histories.entry(key).or_default();
        history.served_by.insert(owner.node);
    }

    fn histories_of(&self, call_id: &str) -> impl Iterator<Item = &CallHistory> {
        let keys = self.keys.get(call_id).into_iter().flatten();
        keys.filter_map(|key| self.histories.get(key))
    }

    /// Returns the exemption for a call that has had several owners since the members were split.
    fn both_sides_served(&self, call_id: &str) -> Option<Exemption> {
        let mut nodes = self
            .histories_of(call_id)
            .flat_map(|history| &history.served_by);
        let first = nodes.next();
        let is_shared = nodes.any(|node| Some(node) != first);
        is_shared.then_some(Exemption::BothSidesServed)
    }

    /// Returns the exemption for the loss of a change of the call that has a leg with this Call-ID.
    pub(crate) fn exemption(&self, call_id: &str) -> Option<Exemption> {
        let is_degraded = self.histories_of(call_id).any(|history| history.degraded);
        self.both_sides_served(call_id)
            .or(self.exceeds_ack.then_some(Exemption::TooManyFaults))
            .or(is_degraded.then_some(Exemption::ServedWithoutReplica))
    }

    /// Checks a SIP message that a node sends, directly or through another node.
    pub(crate) fn on_message(&mut self, message: &Message, at: Instant) {
        if let Some(violation) = outputs::one_tag(message, &mut self.tags) {
            let exemption = self.exemption(message.call_id());
            self.report_unless(exemption, at, Invariant::OneTag, violation);
        }
    }

    /// Notes a message that an unplugged node emits. It can only arrive as a repetition.
    pub(crate) fn on_lost_emission(&mut self, key: CallId, message: &Message) {
        let history = self.histories.entry(key).or_default();
        history.emitted.insert(message_hash(message));
    }

    /// Checks a message that a shard emits for the call `key`. Returns whether it is a
    /// successor's retransmission of its predecessor's message.
    pub(crate) fn on_emission(
        &mut self,
        key: CallId,
        message: &Message,
        emitter: Emitter<'_>,
        at: Instant,
        elsewhere: impl FnOnce() -> Vec<LegState>,
    ) -> bool {
        let Emitter {
            member,
            shard,
            holding,
            leg,
        } = emitter;
        let mut history = self.histories.remove(&key).unwrap_or_default();
        let fresh = history.emitted.insert(message_hash(message));
        let degraded = self.is_degraded((member, shard), leg, at) && fresh;
        let emission = Emission {
            at,
            message,
            emitter: holding,
            leg,
            fresh,
            degraded,
        };
        let found = check_emission(&emission, &history, elsewhere);
        let epoch = emission.owner().map_or(0, |owner| owner.ballot.epoch);
        let replayed = !fresh && epoch > history.epoch();
        let is_forgotten = self.may_forget(&history, epoch, at);

        history.record(&emission);
        if emission.owner().is_some() && self.may_be_split(at) {
            history.served_by.insert(member.node);
        }

        self.histories.insert(key, history);
        let call_id = message.call_id();
        self.keys.entry(call_id.to_owned()).or_default().insert(key);
        for (invariant, needs, violation) in found {
            let Some(violation) = violation else { continue };
            let exemption = match needs {
                Needs::Replicas => self.exemption(call_id),
                Needs::Epoch if is_forgotten => Some(Exemption::TooManyFaults),
                Needs::OneSide | Needs::Epoch => (self.both_sides_served(call_id))
                    .or(self.loses_epochs.then_some(Exemption::TooManyFaults)),
            };
            let violation = format!("{key:?} {} of {call_id}: {violation}", first_line(message));
            self.report_unless(exemption, at, invariant, violation);
        }

        replayed
    }

    /// Whether the power has failed while an epoch was in no store, or only in that of its owner.
    fn may_forget(&self, history: &CallHistory, epoch: u32, now: Instant) -> bool {
        history.emitters.get(&epoch).is_some_and(|&(_, since)| {
            self.power_cuts.iter().any(|cut| {
                let is_unwritten = self.writes_behind && *cut <= since + WRITE_DELAY;
                (since..now).contains(cut) && (is_unwritten || history.degraded)
            })
        })
    }

    /// Whether the output may be one that its shard has just counted as degraded, or the record is
    /// marked as alone. State inherited from a replica is not counted, and may be sent again with
    /// no other member left.
    fn is_degraded(
        &mut self,
        emitter: (MemberId, usize),
        leg: Option<&LegState>,
        at: Instant,
    ) -> bool {
        let Some(probe) = leg.map(|leg| &leg.probe).filter(|probe| probe.status.owned) else {
            return false;
        };

        let (counted, increased_at) = self.degraded.entry(emitter).or_insert((0, Instant::START));
        if probe.degraded_total > *counted {
            self.degraded_total += probe.degraded_total - *counted;
            *counted = probe.degraded_total;
            *increased_at = at;
        }

        *increased_at == at || probe.status.alone
    }

    pub(crate) fn on_promise(
        &mut self,
        from: MemberId,
        promise: &Promise,
        holding: Option<&RecordStatus>,
        owner: Option<&RecordStatus>,
        at: Instant,
    ) {
        let key = promise.key;
        let ballot = promise.ballot;
        if let PromiseRecord::Known(record) = &promise.record {
            raise(&mut self.shown, (ballot.owner, key), record.ballot);
        }

        // The promise ends the sender's own claim, so discard what that claim has seen.
        let shown = self.shown.remove(&(from, key));
        if let Some(violation) = promises::check_promise(promise, holding, owner, shown) {
            self.report(at, Invariant::Promises, format!("{key:?}: {violation}"));
        }
        raise(&mut self.promised, (from, key), ballot);
        self.promised_at.insert((from, key), at);
    }

    pub(crate) fn on_claim(&mut self, from: MemberId, claim: &Claim, at: Instant) {
        // NAMES.md N7: a member keeps its promise for a named record only for 64*T1.
        let last = self.promised_at.insert((from, claim.key), at);
        if claim.key.is_name() && last.is_some_and(|last| at.since(last) >= T1_X64) {
            self.promised.remove(&(from, claim.key));
        }

        if let Some(violation) = promises::check_claim(claim, from, &self.promised) {
            self.report(
                at,
                Invariant::Promises,
                format!("{:?}: {violation}", claim.key),
            );
        }
        raise(&mut self.promised, (from, claim.key), claim.ballot);
    }

    pub(crate) fn on_record(
        &mut self,
        record: &Record,
        holding: Option<&RecordStatus>,
        at: Instant,
    ) {
        if let Some(violation) = promises::check_record(record, holding) {
            self.report(
                at,
                Invariant::Promises,
                format!("{:?}: {violation}", record.key),
            );
        }
    }
}

/// What a check presupposes.
enum Needs {
    /// Only one side of a partition serves the call.
    OneSide,
    /// In addition, the latest takeover is known after a power cut.
    Epoch,
    /// In addition, a replica survives.
    Replicas,
}

fn check_emission(
    new: &Emission<'_>,
    history: &CallHistory,
    elsewhere: impl FnOnce() -> Vec<LegState>,
) -> [(Invariant, Needs, Option<String>); 9] {
    use Invariant::{LeaderCompleteness, NoResurrection, OneEmitter, RealTimeOrder, TimersOnce};
    use Needs::{Epoch, OneSide, Replicas};
    let replicated = outputs::check_replicated(new, history, elsewhere);
    let complete = outputs::contains_history(new, history);
    let ordered = outputs::nothing_new_below(new, history);
    [
        (
            OneEmitter,
            Replicas,
            outputs::only_owner_emits(new, history),
        ),
        (RealTimeOrder, Replicas, ordered),
        (
            RealTimeOrder,
            Replicas,
            outputs::cseq_increases(new, history),
        ),
        (NoResurrection, Replicas, outputs::stays_ended(new, history)),
        (LeaderCompleteness, Replicas, complete),
        (LeaderCompleteness, Replicas, replicated),
        (OneEmitter, Epoch, outputs::one_per_epoch(new, history)),
        (TimersOnce, OneSide, outputs::one_bye(new, history)),
        (
            RealTimeOrder,
            OneSide,
            outputs::cseq_is_unique(new, history),
        ),
    ]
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

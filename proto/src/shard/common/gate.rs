//! The gate (output commit): sends a call's output at once, or holds it until the state behind it
//! is replicated.
//!
//! The policy table decides which outputs wait, and the cluster layer releases them. The gate uses
//! only cluster state, so it also works for hibernated calls.

use bytes::Bytes;

use crate::shard::cdr_queue::QueuedCdr;
use crate::shard::commit_policy::{TASK, Wait, wait};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::task::TaskRun;
use callring_base::time::Instant;
use callring_cluster::Cluster;
use callring_sip::effect::{Class, LegId, Outgoing};

/// Identifies a pending control request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) member: MemberId,
    pub(crate) shard: u16,
    pub(crate) request_id: u64,
}

/// What has caused a call to run. The gate treats the two differently (see `Cluster::hold`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// A message, a signal or another result from outside the call.
    Input,
    /// Only a timer or a failure. Either may just show that this member is cut off.
    Timer,
}

/// An output that passes through the gate.
pub(crate) enum GatedOutput {
    /// A SIP message of this leg.
    Sip(LegId, Outgoing),
    /// A call's task, or a run of a periodic task, by its number.
    Task(u32),
    /// The response to this originate request.
    Originated(u64),
    /// The response to a signal, with the reason if it was rejected.
    SignalReply(Requester, Option<String>),
    /// A SIP message that leaves no state here, and its flow.
    Stateless(Flow, Bytes),
    /// A signal to a call.
    Signal(CallId, Bytes),
    /// A task of a named record.
    Run(Box<TaskRun>),
    /// The CDR of an ended call.
    Cdr(Box<QueuedCdr>),
}

/// The cluster layer, with the outputs that it holds.
pub(crate) type GatedCluster = Cluster<GatedOutput>;

impl GatedOutput {
    /// Applies the commit policy to this output. Returns a message that may be sent at once, and
    /// holds anything else.
    pub(crate) fn submit(
        self,
        cluster: &mut GatedCluster,
        key: CallId,
        trigger: Trigger,
        now: Instant,
    ) -> Option<(LegId, Outgoing)> {
        if !cluster.is_active(key) {
            return None; // the call was fenced; the effect that reports it is queued
        }

        // An output is an initiative if this member acts of its own accord, unlike a response to a
        // UA. The cluster layer is informed of those that only a timer has caused, because the
        // timer may just show that this member is cut off.
        let (required, is_initiative) = match &self {
            Self::Sip(_, outgoing) => {
                let class = outgoing.class;
                let recorded = !cluster.is_early(key);
                (wait(class, recorded), class == Class::Request)
            }
            Self::Task(_) | Self::Cdr(_) => (TASK, true),
            Self::Originated(_) => (wait(Class::Answer, true), true),
            Self::Stateless(..) | Self::Signal(..) | Self::Run(_) | Self::SignalReply(..) => {
                (Wait::Replicated, true)
            }
        };

        match self {
            // Nothing is ahead of the message, so it leaves now. The state behind it is still
            // replicated, but the message does not wait for that.
            Self::Sip(leg, outgoing)
                if required == Wait::InOrder && cluster.may_bypass_gate(key) =>
            {
                cluster.replicate_now(key);
                Some((leg, outgoing))
            }
            held => {
                cluster.hold(key, held, trigger == Trigger::Timer && is_initiative, now);
                None
            }
        }
    }

    /// Holds this output until the current version of its record is committed. One that only a
    /// timer has caused also waits while this member lacks the majority.
    pub(crate) fn hold(
        self,
        cluster: &mut GatedCluster,
        key: CallId,
        trigger: Trigger,
        now: Instant,
    ) {
        cluster.hold(key, self, trigger == Trigger::Timer, now);
    }

    /// Returns a short description for traces.
    pub(crate) fn description(&self) -> &'static str {
        match self {
            Self::Sip(_, outgoing) => match outgoing.class {
                Class::Provisional | Class::Reliable => "a provisional response",
                Class::Refusal | Class::End | Class::Answer => "a final response",
                Class::Request => "a request",
            },
            Self::Stateless(..) => "a response",
            Self::Task(_) | Self::Run(_) => "a task",
            Self::Originated(_) => "an API response",
            Self::SignalReply(..) => "the reply to a signal",
            Self::Cdr(_) => "the CDR",
            Self::Signal(..) => "a message to another call",
        }
    }
}

//! The gate (output commit): sends a call's output at once, or holds it until the state behind it
//! is replicated.
//!
//! The table in `commit_policy` decides which outputs wait, and the cluster layer releases them.
//! The gate uses only cluster state, so it also works for a call that is hibernated (idle, and kept
//! only in encoded form).

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::task::TaskRun;
use callring_base::time::Instant;
use callring_cluster::Cluster;
use callring_sip::effect::{Class, LegId, Outgoing};

use super::QueuedCdr;
use crate::shard::commit_policy::{TASK, Wait, wait};

/// Identifies a pending control request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) member: MemberId,
    pub(crate) shard: u16,
    pub(crate) request_id: u64,
}

/// What has caused a call to run. A request or task that only a timer has caused also waits while
/// this member may be cut off, because another member may have taken the call over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// A message, a signal or another result from outside the call.
    Input,
    /// Only a timer or a failed task. Either may merely show that this member is cut off.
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
    /// A task of a named record, such as a push notification for a user's binding.
    Run(Box<TaskRun>),
    /// The CDR of an ended call.
    Cdr(Box<QueuedCdr>),
}

/// The cluster layer, with the outputs that it holds.
pub(crate) type GatedCluster = Cluster<GatedOutput>;

impl GatedOutput {
    /// Applies the commit policy to this output. If it is a SIP message that need not wait, returns
    /// it for the caller to send. Otherwise holds it or, if this member has lost the call, drops
    /// it.
    pub(crate) fn pass_or_hold(
        self,
        cluster: &mut GatedCluster,
        key: CallId,
        trigger: Trigger,
        now: Instant,
    ) -> Option<(LegId, Outgoing)> {
        if !cluster.owned(key).is_active() {
            return None; // the call was fenced; the effect that reports it is queued
        }

        // An output is an initiative if this member acts of its own accord, unlike a response to a
        // UA. An initiative that only a timer has caused also waits for the majority, because the
        // timer may merely show that this member is cut off.
        let (required, is_initiative) = match &self {
            Self::Sip(_, outgoing) => {
                let class = outgoing.class;
                let has_record = !cluster.owned(key).is_unreplicated();
                (wait(class, has_record), class == Class::Request)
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
                if required == Wait::InOrder && cluster.owned(key).may_bypass_gate() =>
            {
                cluster.owned_mut(key).replicate_now();
                Some((leg, outgoing))
            }
            held => {
                cluster
                    .owned_mut(key)
                    .hold(held, trigger == Trigger::Timer && is_initiative, now);
                None
            }
        }
    }

    /// Holds this output, regardless of the commit policy, until the replicas have acknowledged the
    /// current version of its record. If only a timer has caused the output, it also waits while
    /// this member lacks the majority.
    pub(crate) fn hold(
        self,
        cluster: &mut GatedCluster,
        key: CallId,
        trigger: Trigger,
        now: Instant,
    ) {
        cluster
            .owned_mut(key)
            .hold(self, trigger == Trigger::Timer, now);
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

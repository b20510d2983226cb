//! Control requests that wait for an outcome: signals (messages to a call from outside SIP) and
//! originate requests. Each gets exactly one response, at the latest when it times out.

use std::collections::BTreeMap;

use callring_base::error::{OriginateError, SignalError};
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{RelayPayload, SignalAnswer};

use super::common::Requester;
use super::context::ShardContext;
use super::originate;
use crate::io::ControlResponse;

/// How long a signal may take to find its call, or an originated call to be replicated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation that a control request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingOp {
    /// A signal to this call.
    Signal(CallId),
    /// The start of an originated call.
    Originate,
    /// An idempotent originate request for this call.
    OriginateOnce(CallId),
}

/// A control request that has no response yet.
#[derive(Debug)]
struct PendingRequest {
    op: PendingOp,
    deadline: Instant,
}

/// The pending control requests by id.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests(BTreeMap<u64, PendingRequest>);

impl PendingRequests {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(|request| request.deadline).min()
    }

    pub(crate) fn wait_for(&mut self, request_id: u64, op: PendingOp, now: Instant) {
        let deadline = now + REQUEST_TIMEOUT;
        self.0.insert(request_id, PendingRequest { op, deadline });
    }

    /// Sends the response to one of this shard's control requests, if that is still pending.
    pub(crate) fn respond(
        &mut self,
        cx: &mut ShardContext,
        request_id: u64,
        response: ControlResponse,
    ) {
        let Some(PendingRequest { op, .. }) = self.0.remove(&request_id) else {
            return;
        };

        if let PendingOp::Signal(key) | PendingOp::OriginateOnce(key) = op {
            // Stop resubmitting the signal: a successor would treat it as a new one.
            let requester = (cx.node.me(), cx.node.shard, request_id);
            cx.cluster
                .routing()
                .drop_answered(key, |routed| match routed {
                    RelayPayload::Signal {
                        requester: member,
                        shard,
                        request_id,
                        ..
                    } => (*member, *shard, *request_id) == requester,
                    RelayPayload::Sip { .. } => false,
                });
        }
        cx.outbox.answer(request_id, response);
    }

    /// Handles the outcome of a signal that this shard sent.
    pub(crate) fn on_signal_answer(&mut self, cx: &mut ShardContext, answer: SignalAnswer) {
        let op = self.0.get(&answer.request_id).map(|request| request.op);
        if let Some(PendingOp::OriginateOnce(key)) = op {
            let originated = originate::outcome(answer.refusal).map(|is_new| (key, is_new));
            return self.respond(
                cx,
                answer.request_id,
                ControlResponse::OriginatedOnce(originated),
            );
        }

        let accepted = match answer.refusal {
            Some(text) => Err(SignalError::from_text(text)),
            None => Ok(()),
        };
        self.respond(cx, answer.request_id, ControlResponse::Signal(accepted));
    }

    /// Fails the requests that have timed out.
    pub(crate) fn expire(&mut self, cx: &mut ShardContext, now: Instant) {
        let expired: Vec<_> = self
            .0
            .iter()
            .filter(|(_, request)| request.deadline <= now)
            .map(|(id, request)| (*id, request.op))
            .collect();
        for (request_id, op) in expired {
            let response = match op {
                PendingOp::Signal(_) => ControlResponse::Signal(Err(SignalError::NoOwner)),
                PendingOp::OriginateOnce(_) => {
                    ControlResponse::OriginatedOnce(Err(OriginateError::NotReplicated))
                }
                PendingOp::Originate => {
                    ControlResponse::Originated(Err(OriginateError::NotReplicated))
                }
            };
            self.respond(cx, request_id, response);
        }
    }

    /// Sends a signal's outcome to its sender, which may be this shard.
    pub(crate) fn send_signal_outcome(
        &mut self,
        cx: &mut ShardContext,
        requester: Requester,
        refusal: Option<String>,
    ) {
        let Requester {
            member,
            shard,
            request_id,
        } = requester;
        let answer = SignalAnswer {
            request_id,
            refusal,
        };
        if member == cx.node.me() && shard == cx.node.shard {
            self.on_signal_answer(cx, answer);
        } else {
            cx.cluster.routing().answer_signal(member, shard, answer);
        }
    }
}

//! Retransmits our 2xx to an INVITE until its ACK arrives, allowing for ACKs sent to a dead member.
//!
//! The peer sends its ACK to the Contact in our 2xx. If that is the address of a cluster member
//! that has since died (SIP.md S1.1), the ACK is lost, and RFC 3261 13.3.1.4 would end a working
//! call after 64*T1. The successor therefore puts its own Contact in each retransmission, and
//! probes the peer before it ends the call. Dead addresses are detected outside this file. Whether
//! the ACK may have been misrouted is not replicated: the next successor determines it again.
//!
//! A *probe* is an UPDATE or re-INVITE whose outcome shows whether the peer has the session. The
//! peer is also probed if it has reconnected, or if no member was running the call when the ACK was
//! due.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};
use serde::{Deserialize, Serialize};

use super::flow_switch::is_inbound;
use super::outbox::Outbox;
use super::rewrite::with_contact;
use super::server_transactions::{SentResponse, ServerTransactions};
use crate::transaction::retransmit_2xx::{UnackedSuccess, UnackedSuccessSnapshot};
use crate::transaction::timer::{after, earliest};
use crate::transaction::{Action, Failure};

/// How long to wait for the ACK of a reconnected peer before probing it. Some UAs have given up,
/// and linphone does not retransmit an ACK on a connection.
const PROBE_AFTER: Duration = Duration::from_secs(2);

/// The next step for a peer that has reconnected, and when it is due.
#[derive(Clone, Copy, Debug)]
enum ReconnectStep {
    Retransmit(Instant),
    Probe(Instant),
}

/// Whether a missing ACK may have been sent without reaching us, and so proves nothing about the
/// peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckMisrouted {
    /// The ACK is on its way to us, or the peer has not received the 2xx.
    No,
    /// The ACK may have been sent to a dead member, on a lost connection, or while no member was
    /// running the call.
    Maybe,
    /// As for `Maybe`, but a later message shows that the peer has the session.
    SessionConfirmed,
}

/// A 2xx that is retransmitted until its ACK arrives.
#[derive(Clone, Debug)]
pub(super) struct Pending2xx {
    /// The INVITE's CSeq.
    cseq: u32,
    flow: Flow,
    /// Stores the 2xx, and times its retransmissions.
    machine: UnackedSuccess,
    misrouted: AckMisrouted,
    /// Set if the peer has reconnected, which shortens the wait.
    reconnect: Option<ReconnectStep>,
    origin: Origin,
}

/// Which member has first sent a 2xx, and whether the peer may have received it from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// This member has sent it.
    Local,
    /// A previous owner has sent it, and may have received the ACK after its last snapshot.
    Inherited,
    /// A previous owner had no connection for it, and the caller has not reconnected since.
    Undelivered,
}

impl Pending2xx {
    /// Retransmits the 2xx if that is due. Returns true if the wait for the ACK has timed out.
    fn fire_timers(&mut self, now: Instant, out: &mut Outbox) -> bool {
        // A timer that fires this late shows that the call was not running, as during a power cut.
        // An ACK that was sent in that time could not be received.
        let deadline = self.machine.next_deadline();
        let was_suspended = deadline.is_some_and(|at| now.since(at) > PROBE_AFTER);

        let mut actions = Vec::new();
        self.machine.on_timeout(now, &mut actions);
        let mut timed_out = actions.contains(&Action::Failed(Failure::Timeout));

        // A peer that has reconnected gets one immediate retransmission, and is then probed early.
        match self.reconnect {
            Some(ReconnectStep::Retransmit(_)) if !timed_out => {
                actions = Vec::from_iter(self.machine.response().cloned().map(Action::Send));
                self.reconnect = Some(ReconnectStep::Probe(after(now, PROBE_AFTER)));
            }
            Some(ReconnectStep::Probe(at)) => timed_out |= at <= now,
            Some(ReconnectStep::Retransmit(_)) | None => {}
        }

        let may_have_missed_ack = self.reconnect.is_some()
            || match self.origin {
                Origin::Local => was_suspended,
                Origin::Inherited => true,
                Origin::Undelivered => false,
            };
        if timed_out && may_have_missed_ack && self.misrouted == AckMisrouted::No {
            self.misrouted = AckMisrouted::Maybe;
        }

        out.send_actions(&self.flow, actions);
        timed_out
    }
}

/// A [`Pending2xx`] in the call's replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct UnackedTxSnapshot {
    cseq: u32,
    flow: Flow,
    machine: UnackedSuccessSnapshot,
}

/// The state of our last 2xx to an INVITE.
#[derive(Clone, Debug, Default)]
pub(super) enum AckWait {
    /// No 2xx is outstanding.
    #[default]
    Idle,
    /// No 2xx has been sent yet, and the caller was disconnected, so it may have given up.
    CallerReconnected,
    /// The 2xx is waiting for its ACK.
    Waiting(Pending2xx),
    /// The wait timed out, but the ACK may have gone to a dead member, so the peer is being probed.
    Probing,
}

/// How the peer may be probed if the wait for its ACK times out.
#[derive(Clone, Copy)]
pub(super) struct ProbePolicy {
    /// Whether a probe is allowed at all.
    pub(super) may_probe: bool,
    /// Whether retransmission of the 2xx restarts while the probe runs.
    pub(super) keeps_2xx: bool,
}

/// An ACK that has not arrived in time.
pub(super) struct MissingAck {
    /// The INVITE's CSeq.
    pub(super) cseq: u32,
    pub(super) action: AckTimeout,
}

/// What to do when no ACK has arrived in time.
#[derive(Clone, Copy)]
pub(super) enum AckTimeout {
    /// The peer is known to have the session.
    Ignore,
    /// Probe the peer with a refresh.
    Probe,
    /// The dialog is confirmed, but the session should be ended (RFC 3261 13.3.1.4).
    End,
}

impl AckWait {
    /// Starts waiting when a 2xx to an INVITE has been sent for the first time.
    pub(super) fn begin(&mut self, sent: SentResponse, now: Instant) {
        *self = Self::Waiting(Pending2xx {
            cseq: sent.cseq,
            flow: sent.flow,
            machine: UnackedSuccess::new(sent.response, now),
            misrouted: AckMisrouted::No,
            origin: Origin::Local,
            reconnect: matches!(self, Self::CallerReconnected)
                .then(|| ReconnectStep::Probe(after(now, PROBE_AFTER))),
        });
    }

    fn pending(&self) -> Option<&Pending2xx> {
        match self {
            Self::Waiting(pending) => Some(pending),
            Self::Idle | Self::CallerReconnected | Self::Probing => None,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.pending().is_some()
    }

    /// Whether the waiting 2xx belongs to the INVITE with this CSeq.
    pub(super) fn has_cseq(&self, cseq: u32) -> bool {
        self.pending().is_some_and(|pending| pending.cseq == cseq)
    }

    /// The waiting 2xx, to replay for a retransmitted INVITE.
    pub(super) fn response(&self) -> Option<&Bytes> {
        self.pending()?.machine.response()
    }

    /// Whether the waiting 2xx is [`Origin::Undelivered`].
    pub(super) fn is_undelivered(&self) -> bool {
        self.pending()
            .is_some_and(|pending| pending.origin == Origin::Undelivered)
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self, Self::Idle)
    }

    /// Whether the ACK may have gone to a dead address.
    pub(super) fn may_be_misrouted(&self) -> bool {
        match self {
            Self::Idle | Self::CallerReconnected => false,
            Self::Waiting(pending) => pending.misrouted != AckMisrouted::No,
            Self::Probing => true,
        }
    }

    pub(super) fn on_ack(&mut self) {
        *self = Self::Idle;
    }

    /// Rewrites the waiting 2xx if it belongs to this INVITE.
    pub(super) fn rewrite(&mut self, cseq: u32, rewrite: impl FnOnce(&Bytes) -> Option<Bytes>) {
        if let Self::Waiting(pending) = self
            && pending.cseq == cseq
        {
            pending.machine.rewrite(rewrite);
        }
    }

    /// Replaces the dead Contact address in the waiting 2xx.
    pub(super) fn replace_contact(&mut self, contact: &str) {
        if let Self::Waiting(pending) = self {
            pending
                .machine
                .rewrite(|bytes| with_contact(bytes, contact));
            pending.misrouted = AckMisrouted::Maybe;
        }
    }

    /// Moves the waiting 2xx to the peer's new flow.
    pub(super) fn move_to_flow(&mut self, flow: &Flow, now: Instant) {
        if let Self::Waiting(pending) = self
            && pending.flow != *flow
        {
            pending.flow = flow.clone();
            pending.reconnect = is_inbound(flow).then_some(ReconnectStep::Retransmit(now));
            if is_inbound(flow) && pending.origin == Origin::Undelivered {
                pending.origin = Origin::Inherited;
            }
        }
    }

    /// Records that a caller has reconnected before our 2xx was sent.
    pub(super) fn on_caller_reconnected(&mut self) {
        if self.is_idle() {
            *self = Self::CallerReconnected;
        }
    }

    /// Records evidence that the peer has the session.
    pub(super) fn on_session_confirmed(&mut self) {
        match self {
            Self::Waiting(pending) if pending.misrouted == AckMisrouted::Maybe => {
                pending.misrouted = AckMisrouted::SessionConfirmed;
            }
            Self::Probing => *self = Self::Idle,
            Self::Idle | Self::CallerReconnected | Self::Waiting(_) => {}
        }
    }

    /// Handles a failed refresh. Returns true if it was the probe, so that the session should be
    /// ended.
    pub(super) fn on_probe_failed(&mut self) -> bool {
        let probing = matches!(self, Self::Probing);
        if probing {
            *self = Self::Idle;
        }
        probing
    }

    /// Retransmits the 2xx if that is due. Returns what to do if the wait for the ACK is over.
    pub(super) fn on_timeout(
        &mut self,
        policy: ProbePolicy,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<MissingAck> {
        let Self::Waiting(pending) = self else {
            return None;
        };

        // The state machine drops the 2xx when it times out, so it is copied beforehand.
        let kept_response = if policy.keeps_2xx {
            pending.machine.response().cloned()
        } else {
            None
        };

        let timed_out = pending.fire_timers(now, out);
        if !timed_out {
            return None;
        }

        let cseq = pending.cseq;
        let action = match pending.misrouted {
            AckMisrouted::SessionConfirmed => AckTimeout::Ignore,
            AckMisrouted::Maybe if policy.may_probe => AckTimeout::Probe,
            AckMisrouted::No | AckMisrouted::Maybe => AckTimeout::End,
        };

        match action {
            AckTimeout::Ignore | AckTimeout::End => *self = Self::Idle,
            AckTimeout::Probe => match kept_response {
                Some(response) => {
                    pending.machine = UnackedSuccess::new(response, now);
                    pending.reconnect = None;
                }
                None => *self = Self::Probing,
            },
        }

        Some(MissingAck { cseq, action })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let pending = self.pending()?;
        let step = pending
            .reconnect
            .map(|(ReconnectStep::Retransmit(at) | ReconnectStep::Probe(at))| at);
        earliest(pending.machine.next_deadline(), step)
    }

    // ---- snapshots ----

    /// Takes a snapshot. A 2xx that still waits in `servers` for replication is stored as sent.
    pub(super) fn snapshot(
        &self,
        servers: &ServerTransactions,
        now: Instant,
    ) -> Option<UnackedTxSnapshot> {
        if let Some(queued) = servers.queued_success() {
            return Some(UnackedTxSnapshot {
                cseq: queued.cseq,
                flow: queued.flow.clone(),
                machine: UnackedSuccess::new(queued.response.clone(), now).snapshot(now),
            });
        }

        let pending = self.pending()?;
        Some(UnackedTxSnapshot {
            cseq: pending.cseq,
            flow: pending.flow.clone(),
            machine: pending.machine.snapshot(now),
        })
    }

    /// Restores the wait. `snapshot_at` is the time of the snapshot on this node's clock.
    pub(super) fn restore(
        snapshot: Option<UnackedTxSnapshot>,
        origin: Origin,
        snapshot_at: Instant,
    ) -> Self {
        snapshot.map_or(Self::Idle, |snapshot| {
            Self::Waiting(Pending2xx {
                cseq: snapshot.cseq,
                flow: snapshot.flow,
                machine: UnackedSuccess::restore(&snapshot.machine, snapshot_at),
                misrouted: AckMisrouted::No,
                reconnect: None,
                origin,
            })
        })
    }
}

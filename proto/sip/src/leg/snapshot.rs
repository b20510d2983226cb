//! Leg snapshots: everything that another cluster member needs to take a leg over, with timers as
//! remaining time (SIP.md S4). They are stored in the call's record.
//!
//! The format of [`LegSnapshot`] is frozen, including the types of its fields, which the other
//! files of `leg` define. Additional state goes in [`LegSnapshotExt`].
//!
//! A message that is built, but still waits for this snapshot to be replicated, is stored as sent.
//! A member restores a snapshot only once it is acknowledged, so it may replay that message for a
//! retransmitted request (PROTOCOL.md G1).

use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::Leg;
use super::await_ack::{AckWait, Origin, UnackedTxSnapshot};
use super::client_transaction::{ClientTx, ClientTxSnapshot, InviteTxSnapshot, RequestPurpose};
use super::client_transactions::ClientTransactions;
use super::dialler::DialState;
use super::lifecycle::{ActiveState, Lifecycle};
use super::notifier::Notifier;
use super::notify::{Subscriptions, SubscriptionsSnapshot};
use super::offers::HeldAnswer;
use super::prack::{Pracks, Rack};
use super::provisional::{HeldSuccess, LastRseq, Provisionals, ReliableSnapshot};
use super::refer::{OwedNotify, Subscription};
use super::refresh::Refresher;
use super::server_transactions::{ServerTransactions, ServerTxSnapshot};
use super::session_timer::SessionTimerState;
use super::teardown::Teardown;
use crate::dialog::Dialog;
use crate::dialog::offer::Negotiation;
use crate::dialog::session_timer::SessionTimer;
use crate::effect::{EndCause, RequestId};
use crate::stored::{min_se, undelivered};
use crate::transaction::key::ClientKey;
use crate::transaction::timer::Remaining;

/// The serialisable core state of a leg.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LegSnapshot {
    dialog: Dialog,
    servers: Vec<ServerTxSnapshot>,
    /// The non-INVITE client transactions.
    clients: Vec<ClientTxSnapshot>,
    /// Our 2xx, while it waits for its ACK.
    unacked: Option<UnackedTxSnapshot>,
    /// A BYE has been requested but not built yet.
    bye_after_ack: bool,
    ended: Option<EndCause>,
}

/// The leg state that a record stores in addition to [`LegSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LegSnapshotExt {
    /// The INVITE client transactions.
    invites: Vec<InviteTxSnapshot>,
    /// The purposes of the non-INVITE requests that the application did not send.
    purposes: Vec<(ClientKey, RequestPurpose)>,
    timer: Option<SessionTimer<Remaining>>,
    negotiation: Negotiation,
    last_rseq: Option<LastRseq>,
    /// Our reliable provisional responses that have had no PRACK.
    reliables: Vec<ReliableSnapshot>,
    /// The 2xx that waits for one of those PRACKs.
    held: Option<HeldSuccess>,
    /// The PRACKs that we have yet to send.
    pracks: Vec<Rack>,
    /// The REFER subscriptions.
    subscriptions: Vec<Subscription<Remaining>>,
    /// Their unsent NOTIFYs.
    notifies: Vec<OwedNotify>,
    /// The state of the initial INVITE, if the leg is outgoing.
    dialing: Option<DialState<Remaining>>,
    /// The IDs of the snapshot's server transactions, in the same order.
    requests: Vec<RequestId>,
    /// The application's labels for its requests. It also holds the [`min_se`] and the
    /// [`undelivered`] mark.
    marks: Vec<(ClientKey, u32)>,
    /// The last ID assigned to a server transaction.
    last_request: u32,
    /// The standalone subscription, if the leg is one.
    notifier: Option<Notifier<Remaining>>,
    /// Our ACK or PRACK waits for the application's SDP answer.
    answer_waits: bool,
}

impl LegSnapshot {
    /// The dialog, for inspection.
    #[must_use]
    pub fn dialog(&self) -> &Dialog {
        &self.dialog
    }

    /// Whether a 2xx waits for its ACK.
    #[must_use]
    pub fn is_unacked(&self) -> bool {
        self.unacked.is_some()
    }
}

impl Leg {
    /// Takes a snapshot of the leg's core state.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> LegSnapshot {
        let up = self.lifecycle.up();
        let non_invites = self
            .clients
            .iter()
            .filter(|client| client.invite().is_none());

        LegSnapshot {
            dialog: self.dialog.clone(),
            servers: self.servers.snapshot(now),
            clients: non_invites.map(|client| client.snapshot(now)).collect(),
            unacked: up.and_then(|up| up.unacked.snapshot(&self.servers, now)),
            bye_after_ack: up.is_some_and(|up| up.teardown.is_wanted()),
            ended: self.ended(),
        }
    }

    /// Takes a snapshot of the leg's additional state.
    #[must_use]
    pub fn extra_snapshot(&self, now: Instant) -> LegSnapshotExt {
        let up = self.lifecycle.up();
        let session = up.map(|up| up.refresher.snapshot()).unwrap_or_default();
        let subscriptions = self.subscriptions.snapshot(&self.dialog, now);

        let invites = self
            .clients
            .iter()
            .filter(|client| client.invite().is_some());
        let non_invites = self
            .clients
            .iter()
            .filter(|client| client.invite().is_none());

        // The marks are in the order in which their requests are restored.
        let mut marks: Vec<_> = non_invites
            .clone()
            .chain(invites.clone())
            .filter(|client| client.label != 0)
            .map(|client| (client.key.clone(), client.label))
            .collect();
        if let Some(seconds) = session.raised_min_se() {
            min_se::write(seconds, &mut marks);
        }
        if self.has_undelivered_answer() {
            undelivered::write(&mut marks);
        }

        let purposes = non_invites
            .filter(|client| client.purpose != RequestPurpose::App)
            .map(|client| (client.key.clone(), client.purpose))
            .collect();

        LegSnapshotExt {
            invites: invites
                .filter_map(|client| client.invite_snapshot(now))
                .collect(),
            purposes,
            timer: session.timer().map(|timer| timer.snapshot(now)),
            negotiation: self.negotiation.clone(),
            last_rseq: self.provisionals.last(),
            reliables: self.provisionals.snapshot(now),
            held: self.provisionals.held().cloned(),
            pracks: up.map_or_else(Vec::new, |up| up.pracks.snapshot()),
            subscriptions: subscriptions.referrals,
            notifies: subscriptions.notifies,
            dialing: self.dialing.as_ref().map(|dialing| dialing.snapshot(now)),
            requests: self.servers.ids(),
            marks,
            last_request: self.servers.last_id(),
            answer_waits: self.sdp_answer.is_awaited(),
            notifier: subscriptions.standalone,
        }
    }

    /// Whether the caller has been disconnected since before our 2xx.
    fn has_undelivered_answer(&self) -> bool {
        let up = self.lifecycle.up();
        (self.is_unacked() && self.recovery.is_before_answer())
            || up.is_some_and(|up| up.unacked.is_undelivered())
    }

    /// Restores a leg. `snapshot_at` is the time of the snapshot on this node's clock.
    #[must_use]
    pub fn restore(snapshot: LegSnapshot, extra: LegSnapshotExt, snapshot_at: Instant) -> Self {
        let clients = restore_clients(snapshot.clients, &extra, snapshot_at);
        let session = restore_session_timer(&extra, snapshot_at);

        // A standalone subscription has no initial INVITE.
        let dialing = match (&extra.notifier, &extra.dialing) {
            (None, Some(dialing)) => Some(DialState::restore(dialing, snapshot_at)),
            _ => None,
        };
        let subscriptions = SubscriptionsSnapshot {
            standalone: extra.notifier,
            referrals: extra.subscriptions,
            notifies: extra.notifies,
        };

        let origin = if undelivered::read(&extra.marks) {
            Origin::Undelivered
        } else {
            Origin::Inherited
        };
        let lifecycle = match snapshot.ended {
            Some(cause) => Lifecycle::ended(cause),
            None => Lifecycle::Up(ActiveState {
                unacked: AckWait::restore(snapshot.unacked, origin, snapshot_at),
                refresher: Refresher::restore(session),
                pracks: Pracks::restore(&extra.pracks, snapshot_at),
                teardown: Teardown::restore(snapshot.bye_after_ack),
            }),
        };

        Self {
            subscriptions: Subscriptions::restore(subscriptions, lifecycle.is_ended(), snapshot_at),
            lifecycle,
            servers: ServerTransactions::restore(
                snapshot.servers,
                extra.requests,
                extra.last_request,
                snapshot_at,
            ),
            clients,
            provisionals: Provisionals::restore(
                extra.reliables,
                extra.last_rseq,
                extra.held,
                snapshot_at,
            ),
            negotiation: extra.negotiation,
            sdp_answer: HeldAnswer::restore(extra.answer_waits),
            ..Self::new(snapshot.dialog, dialing)
        }
    }
}

fn restore_session_timer(extra: &LegSnapshotExt, snapshot_at: Instant) -> SessionTimerState {
    let timer = extra
        .timer
        .map(|timer| SessionTimer::restore(timer, snapshot_at));
    SessionTimerState::restore(timer, min_se::read(&extra.marks))
}

/// Restores all client transactions, with the purposes and labels that `extra` stores by key.
fn restore_clients(
    snapshots: Vec<ClientTxSnapshot>,
    extra: &LegSnapshotExt,
    snapshot_at: Instant,
) -> ClientTransactions {
    let purpose = |key: &ClientKey| {
        let found = extra.purposes.iter().find(|(other, _)| other == key);
        found.map_or(RequestPurpose::App, |(_, purpose)| *purpose)
    };
    let with_label = |client: ClientTx| {
        let found = extra.marks.iter().find(|(key, _)| *key == client.key);
        ClientTx {
            label: found.map_or(0, |(_, label)| *label),
            ..client
        }
    };

    let non_invites = snapshots
        .into_iter()
        .map(|snapshot| ClientTx::restore(purpose(&snapshot.key), snapshot, snapshot_at));
    let invites = extra
        .invites
        .iter()
        .map(|snapshot| ClientTx::restore_invite(snapshot.clone(), snapshot_at));
    ClientTransactions::restore(non_invites.chain(invites).map(with_label))
}

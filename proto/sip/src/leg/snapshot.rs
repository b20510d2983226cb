//! Leg snapshots: everything a successor needs, with timers as remaining time (SIP.md S4).
//!
//! The format of [`LegSnapshot`] is frozen, including the types of its fields, which the leg's
//! parts define. Additional state goes in [`LegSnapshotExt`].
//!
//! A queued output is stored as sent. A member restores a snapshot only once it is acknowledged, so
//! it may replay that output for a retransmitted request (PROTOCOL.md G1).

use serde::{Deserialize, Serialize};

use super::Leg;
use super::await_ack::{AckWait, UnackedTxSnapshot};
use super::client_transaction::{ClientTx, ClientTxSnapshot, InviteTxSnapshot, RequestPurpose};
use super::client_transactions::ClientTransactions;
use super::dialler::DialState;
use super::lifecycle::{ActiveState, EndState, LegOrigin, Lifecycle};
use super::notifier::Notifier;
use super::notify::Subscriptions;
use super::offers::HeldAnswer;
use super::prack::{Pracks, Rack};
use super::provisional::{Provisionals, ReliableSnapshot};
use super::refer::{OwedNotify, ReferSubscriptions, Subscription};
use super::refresh::Refresher;
use super::reply::Reply;
use super::server_transactions::{ServerTransactions, ServerTxSnapshot};
use super::session_timer::SessionTimerState;
use super::teardown::Teardown;
use crate::dialog::offer::Negotiation;
use crate::dialog::session_timer::SessionTimer;
use crate::dialog::{Dialog, DialogState};
use crate::effect::{EndCause, RequestId};
use crate::transaction::key::ClientKey;
use crate::transaction::timer::Remaining;
use callring_base::time::Instant;

/// The method under which a raised Min-SE is stored among the marks, with an empty branch. The
/// layout has no field for it, and older versions ignore a mark that matches no transaction.
const MIN_SE_MARK: &str = "Min-SE";

/// The serialisable core state of a leg.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LegSnapshot {
    dialog: Dialog,
    servers: Vec<ServerTxSnapshot>,
    clients: Vec<ClientTxSnapshot>,
    unacked: Option<UnackedTxSnapshot>,
    bye_after_ack: bool,
    ended: Option<EndCause>,
}

/// The leg state that a record stores in addition to [`LegSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LegSnapshotExt {
    invites: Vec<InviteTxSnapshot>,
    /// The purposes of the non-INVITE requests that the application did not send.
    purposes: Vec<(ClientKey, RequestPurpose)>,
    timer: Option<SessionTimer<Remaining>>,
    negotiation: Negotiation,
    /// The CSeq of the peer's INVITE and the last RSeq used for it.
    last_rseq: Option<(u32, u32)>,
    reliables: Vec<ReliableSnapshot>,
    held: Option<(u32, Reply)>,
    pracks: Vec<Rack>,
    subscriptions: Vec<Subscription<Remaining>>,
    notifies: Vec<OwedNotify>,
    dialing: Option<DialState<Remaining>>,
    /// The IDs of the snapshot's server transactions, in the same order.
    requests: Vec<RequestId>,
    /// The application's labels for its requests. See also [`MIN_SE_MARK`].
    marks: Vec<(ClientKey, u32)>,
    last_request: u32,
    notifier: Option<Notifier<Remaining>>,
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
        let others = self.clients.iter().filter(|one| one.invite().is_none());
        LegSnapshot {
            dialog: self.dialog.clone(),
            servers: self.servers.snapshot(now),
            clients: others.map(|client| client.snapshot(now)).collect(),
            unacked: up.and_then(|up| up.unacked.snapshot(&self.servers, now)),
            bye_after_ack: up.is_some_and(|up| up.teardown.is_wanted()),
            ended: self.ended(),
        }
    }

    /// Takes a snapshot of the leg's additional state.
    #[must_use]
    pub fn extra_snapshot(&self, now: Instant) -> LegSnapshotExt {
        let invites = self.clients.iter().filter(|one| one.invite().is_some());
        let others = self.clients.iter().filter(|one| one.invite().is_none());
        // In the order in which they are restored.
        let marked = others
            .clone()
            .chain(invites.clone())
            .filter(|one| one.mark != 0);
        let internal = others.filter(|one| one.purpose != RequestPurpose::App);
        let notifier = self.origin.notifier();
        let confirmed = self.dialog.stage == DialogState::Confirmed;
        let (requests, last_request) = self.servers.ids();
        let up = self.lifecycle.up();
        let (subscriptions, notifies) = self.subscriptions.referrals.snapshot(now);
        let session = up.map(|up| up.refresher.session).unwrap_or_default();
        let mut marks: Vec<_> = marked.map(|one| (one.key.clone(), one.mark)).collect();
        if let Some(seconds) = session.raised_min_se() {
            marks.push((ClientKey::new("", MIN_SE_MARK), seconds));
        }
        LegSnapshotExt {
            invites: invites.filter_map(|one| one.invite_snapshot(now)).collect(),
            purposes: internal.map(|one| (one.key.clone(), one.purpose)).collect(),
            timer: session.timer().map(|timer| timer.snapshot(now)),
            negotiation: self.negotiation.clone(),
            last_rseq: self.provisionals.last(),
            reliables: self.provisionals.snapshot(now),
            held: self.provisionals.held().cloned(),
            pracks: up.map_or_else(Vec::new, |up| up.pracks.snapshot()),
            subscriptions,
            notifies,
            dialing: self.origin.dialing().map(|one| one.snapshot(now)),
            requests,
            marks,
            last_request,
            answer_waits: self.answer.is_awaited(),
            notifier: notifier.map(|one| one.snapshot(confirmed, now)),
        }
    }

    /// Restores a leg. `written` is the time of the snapshot on this node's clock.
    #[must_use]
    pub fn restore(snapshot: LegSnapshot, more: LegSnapshotExt, written: Instant) -> Self {
        let clients = restore_clients(snapshot.clients, &more, written);
        let session = restore_session_timer(&more, written);
        let ids = (more.requests, more.last_request);
        let (last_rseq, held) = (more.last_rseq, more.held);
        let notifier_owed = more.notifier.as_ref().is_some_and(Notifier::is_owed);
        let owed = notifier_owed && snapshot.ended.is_none() || !more.notifies.is_empty();
        let origin = match (&more.notifier, &more.dialing) {
            (Some(one), _) => LegOrigin::Subscribed(Notifier::restore(one, written)),
            (None, Some(one)) => LegOrigin::Outgoing(DialState::restore(one, written)),
            (None, None) => LegOrigin::Incoming,
        };
        let lifecycle = match snapshot.ended {
            Some(cause) => Lifecycle::Ended(EndState {
                cause,
                known_to_peer: false,
            }),
            None => Lifecycle::Up(ActiveState {
                unacked: AckWait::restore(snapshot.unacked, written),
                refresher: Refresher::restore(session),
                pracks: Pracks::restore(&more.pracks, written),
                teardown: Teardown::restore(snapshot.bye_after_ack),
            }),
        };
        Self {
            lifecycle,
            subscriptions: Subscriptions::restore(
                ReferSubscriptions::restore(&more.subscriptions, more.notifies, written),
                owed.then_some(written),
            ),
            servers: ServerTransactions::restore(snapshot.servers, ids, written),
            clients,
            provisionals: Provisionals::restore(more.reliables, last_rseq, held, written),
            negotiation: more.negotiation,
            answer: HeldAnswer::restore(more.answer_waits),
            ..Self::new(snapshot.dialog, origin)
        }
    }
}

fn restore_session_timer(more: &LegSnapshotExt, written: Instant) -> SessionTimerState {
    let timer = more
        .timer
        .map(|timer| SessionTimer::restore(timer, written));
    let min_se = more
        .marks
        .iter()
        .find(|(key, _)| key.branch.is_empty() && &*key.method == MIN_SE_MARK);
    SessionTimerState::restore(timer, min_se.map(|(_, seconds)| *seconds))
}

fn restore_clients(
    snapshots: Vec<ClientTxSnapshot>,
    more: &LegSnapshotExt,
    written: Instant,
) -> ClientTransactions {
    let purpose = |key: &ClientKey| {
        let found = more.purposes.iter().find(|(other, _)| other == key);
        found.map_or(RequestPurpose::App, |(_, purpose)| *purpose)
    };
    let others = snapshots.into_iter();
    let others = others.map(|one| ClientTx::restore(purpose(&one.key), one, written));
    let invites = more.invites.iter().cloned();
    let invites = invites.map(|one| ClientTx::restore_invite(one, written));
    let marked = |one: ClientTx| {
        let mark = more.marks.iter().find(|(key, _)| *key == one.key);
        ClientTx {
            mark: mark.map_or(0, |(_, mark)| *mark),
            ..one
        }
    };
    ClientTransactions::restore(others.chain(invites).map(marked))
}

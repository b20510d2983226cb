//! A call as it lies in a record: everything an heir needs, timers as remaining time (SIP.md S4).
//!
//! [`LegImage`] is frozen: it is what the first release wrote. What came later stands beside it, in
//! [`LegMore`].
//!
//! What is *decided* counts as let out: whoever revives the image has had it acknowledged, so it
//! may answer a repeated request with it (PROTOCOL.md G1).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::causes::CauseImage;
use super::client::{Ack, ClientTx, Purpose};
use super::clients::Clients;
use super::dialing::Dialing;
use super::life::{End, Life, Origin, Underway};
use super::notifier::Notifier;
use super::notify::Pace;
use super::parting::Parting;
use super::prack::{Pracks, Rack};
use super::provisional::Provisionals;
use super::referral::{OwedNotify, Referrals, Subscription};
use super::refresh::Upkeep;
use super::reply::Reply;
use super::unacked::Unacked;
use super::{HeldAnswer, Leg, Servers};
use crate::dialog::offer::Negotiation;
use crate::dialog::session_timer::SessionTimer;
use crate::dialog::{Dialog, Stage};
use crate::effect::RequestId;
use crate::method::Method;
use crate::transaction::client_invite::Image as InviteClientImage;
use crate::transaction::client_other::Image as OtherClientImage;
use crate::transaction::key::{ClientKey, TransactionKey};
use crate::transaction::reliable::Image as ReliableMachineImage;
use crate::transaction::server_invite::Image as InviteImage;
use crate::transaction::server_other::Image as OtherImage;
use crate::transaction::success::{Image as UnackedImage, UnackedSuccess};
use crate::transaction::timer::Remaining;
use callring_base::flow::Flow;
use callring_base::time::Instant;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum ServerImage {
    Invite(InviteImage),
    Other(OtherImage),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ServerTxImage {
    pub(super) key: TransactionKey,
    pub(super) method: Method,
    pub(super) cseq: u32,
    pub(super) reply: Flow,
    pub(super) machine: ServerImage,
    /// The request, while nobody has decided on its answer.
    pub(super) open: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ClientTxImage {
    pub(super) key: ClientKey,
    pub(super) method: Method,
    pub(super) flow: Flow,
    pub(super) request: Bytes,
    pub(super) machine: Option<OtherClientImage>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct UnackedTxImage {
    pub(super) cseq: u32,
    pub(super) flow: Flow,
    pub(super) machine: UnackedImage,
}

/// A serialisable call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LegImage {
    dialog: Dialog,
    servers: Vec<ServerTxImage>,
    clients: Vec<ClientTxImage>,
    unacked: Option<UnackedTxImage>,
    bye_after_ack: bool,
    ended: Option<CauseImage>,
}

/// An INVITE of our own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct OwnInviteImage {
    pub(super) key: ClientKey,
    pub(super) flow: Flow,
    pub(super) request: Bytes,
    pub(super) purpose: Purpose,
    pub(super) ack_branch: Option<Box<str>>,
    pub(super) ack: Option<Ack>,
    pub(super) given_up: bool,
    pub(super) rseq: Option<u32>,
    pub(super) machine: InviteClientImage,
}

/// A reliable provisional that waits for its PRACK, or for its turn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ReliableImage {
    pub(super) cseq: u32,
    pub(super) rseq: u32,
    pub(super) described: bool,
    pub(super) response: Bytes,
    pub(super) progress: ProgressImage,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum ProgressImage {
    Queued,
    Out(ReliableMachineImage),
    Late,
}

/// What a record holds of a call beside [`LegImage`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LegMore {
    invites: Vec<OwnInviteImage>,
    /// On whose behalf requests among the image's were sent, if not the application's.
    purposes: Vec<(ClientKey, Purpose)>,
    timer: Option<SessionTimer<Remaining>>,
    negotiation: Negotiation,
    /// The peer's INVITE, and the RSeq it was told last.
    last_rseq: Option<(u32, u32)>,
    reliables: Vec<ReliableImage>,
    held: Option<(u32, Reply)>,
    pracks: Vec<Rack>,
    subscriptions: Vec<Subscription<Remaining>>,
    notifies: Vec<OwedNotify>,
    dialing: Option<Dialing<Remaining>>,
    /// The names of the image's server transactions, in their order.
    requests: Vec<RequestId>,
    /// What the application called requests of its own.
    marks: Vec<(ClientKey, u32)>,
    last_request: u32,
    notifier: Option<Notifier<Remaining>>,
    answer_waits: bool,
}

impl LegImage {
    /// The dialog, for whoever only looks.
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
    /// The call as it goes into a record now.
    #[must_use]
    pub fn image(&self, now: Instant) -> LegImage {
        let up = self.up();
        let decided = self.servers.decided_success().filter(|_| up.is_some());
        let decided = decided.map(|(cseq, flow, bytes)| UnackedTxImage {
            cseq,
            flow: flow.clone(),
            machine: UnackedSuccess::new(bytes.clone(), now).snapshot(now),
        });
        let others = self.clients.iter().filter(|one| one.invite().is_none());
        LegImage {
            dialog: self.dialog.clone(),
            servers: self.servers.images(now),
            clients: others.map(|client| client.image(now)).collect(),
            unacked: decided.or_else(|| up?.unacked.image(now)),
            bye_after_ack: up.is_some_and(|up| up.parting.is_wanted()),
            ended: self.ended().map(CauseImage::from),
        }
    }

    /// What goes into the record beside the image.
    #[must_use]
    pub fn more(&self, now: Instant) -> LegMore {
        let invites = self.clients.iter().filter(|one| one.invite().is_some());
        let others = self.clients.iter().filter(|one| one.invite().is_none());
        let (requests, last_request) = self.servers.names();
        let up = self.up();
        let referrals = up.map(|up| up.referrals.images(now));
        let (subscriptions, notifies) = referrals.unwrap_or_default();
        LegMore {
            invites: invites
                .clone()
                .filter_map(|client| client.invite_image(now))
                .collect(),
            purposes: others
                .clone()
                .filter(|client| client.purpose != Purpose::App)
                .map(|client| (client.key.clone(), client.purpose))
                .collect(),
            timer: up.and_then(|up| up.upkeep.image(now)),
            negotiation: self.negotiation.clone(),
            last_rseq: self.provisionals.last(),
            reliables: self.provisionals.images(now),
            held: self.provisionals.held().cloned(),
            pracks: up.map_or_else(Vec::new, |up| up.pracks.images()),
            subscriptions,
            notifies,
            dialing: self.origin.dialing().map(|one| one.snapshot(now)),
            requests,
            // In the order in which they are brought back.
            marks: others
                .clone()
                .chain(invites.clone())
                .filter(|client| client.mark != 0)
                .map(|client| (client.key.clone(), client.mark))
                .collect(),
            last_request,
            answer_waits: self.answer.is_awaited(),
            notifier: self
                .origin
                .notifier()
                .map(|one| one.snapshot(self.dialog.stage == Stage::Confirmed, now)),
        }
    }

    /// The call brought back; `written` is when its image was made, by this node's clock.
    #[must_use]
    pub fn restore(image: LegImage, more: LegMore, written: Instant) -> Self {
        let clients = clients(image.clients, &more, written);
        let names = (more.requests, more.last_request);
        let (last_rseq, held) = (more.last_rseq, more.held);
        let told = more.notifier.as_ref().is_some_and(Notifier::is_owed);
        let owed = told || !more.notifies.is_empty();
        let origin = match (&more.notifier, &more.dialing) {
            (Some(one), _) => Origin::Subscribed(Notifier::restore(one, written)),
            (None, Some(one)) => Origin::Dialled(Dialing::restore(one, written)),
            (None, None) => Origin::Called,
        };
        let life = match image.ended {
            Some(cause) => Life::Ended(End {
                cause: cause.into(),
                shared: false,
            }),
            None => Life::Up(Underway {
                unacked: Unacked::restore(image.unacked, written),
                upkeep: Upkeep::restore(more.timer, written),
                pracks: Pracks::restore(&more.pracks, written),
                referrals: Referrals::restore(&more.subscriptions, more.notifies, written),
                pace: Pace::restore(owed.then_some(written)),
                parting: Parting::restore(image.bye_after_ack),
            }),
        };
        Self {
            life,
            servers: Servers::restore(image.servers, names, written),
            clients,
            provisionals: Provisionals::restore(more.reliables, last_rseq, held, written),
            negotiation: more.negotiation,
            answer: HeldAnswer::restore(more.answer_waits),
            ..Self::of(image.dialog, origin)
        }
    }
}

fn clients(images: Vec<ClientTxImage>, more: &LegMore, written: Instant) -> Clients {
    let purpose = |key: &ClientKey| {
        let found = more.purposes.iter().find(|(other, _)| other == key);
        found.map_or(Purpose::App, |(_, purpose)| *purpose)
    };
    let others = images.into_iter();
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
    Clients::restore(others.chain(invites).map(marked))
}

//! The peer's requests as transactions of a leg, from the first copy until nothing repeats any
//! more: which are open, decided on, let out, and where their answers go. RFC 3261 17.2.
//!
//! Touches its own list and the outbox. Must not know what a request asks for, nor what an answer
//! says.

use bytes::Bytes;

use super::image::ServerTxImage;
use super::outbox::Outbox;
use super::{reply_flow, server_key};
use crate::effect::RequestId;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::key::TransactionKey;
use crate::transaction::server_invite::{ServerInvite, State};
use crate::transaction::server_other::ServerOther;
use crate::transaction::{Action, RELIABLE};
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;
use callring_base::limits::SERVER_TRANSACTIONS_PER_CALL_MAX;
use callring_base::time::Instant;

mod kept;

#[derive(Clone, Debug)]
enum Machine {
    Invite(ServerInvite),
    Other(ServerOther),
}

/// What an answer may have beside what it echoes, and still be said again to a datagram.
const ANSWER_OWN_BYTES: usize = 1_024;

/// How far the answer to a request has come.
#[derive(Clone, Debug)]
enum Answer {
    /// Nobody has decided; the request is kept to answer it.
    Open(Box<Message>),
    /// Decided and in the record, not let out yet.
    Decided(u16, Bytes),
    /// Let out: the machine has it.
    Out,
}

#[derive(Clone, Debug)]
struct ServerTx {
    id: RequestId,
    key: TransactionKey,
    method: Method,
    cseq: u32,
    /// The way back, its remote address by RFC 3261 18.2.2.
    reply: Flow,
    machine: Machine,
    answer: Answer,
}

/// The peer's requests, in the order in which they came.
#[derive(Clone, Debug, Default)]
pub(super) struct Servers {
    list: Vec<ServerTx>,
    /// The name that was given last; it outlives an owner.
    last_name: u32,
}

/// A final response that has just been let out.
pub(super) struct LetOut {
    pub(super) method: Method,
    pub(super) cseq: u32,
    pub(super) status: u16,
    pub(super) flow: Flow,
    pub(super) response: Bytes,
}

/// A transaction that has ended.
pub(super) struct Over {
    pub(super) invite: bool,
    pub(super) cseq: u32,
    /// Nobody has answered it.
    pub(super) open: bool,
}

impl Servers {
    // ---- what there is --------------------------------------------------------------------

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    fn find(&self, key: &TransactionKey) -> Option<&ServerTx> {
        self.list.iter().find(|one| one.key == *key)
    }

    pub(super) fn has(&self, key: &TransactionKey) -> bool {
        self.find(key).is_some()
    }

    /// Whether an INVITE was let in by a 2xx; none if `key` is no INVITE's.
    pub(super) fn is_accepted(&self, key: &TransactionKey) -> Option<bool> {
        match &self.find(key)?.machine {
            Machine::Invite(machine) => Some(matches!(machine.state(), State::Accepted { .. })),
            Machine::Other(_) => None,
        }
    }

    /// Whether a final response was let out.
    pub(super) fn is_answered(&self, key: &TransactionKey) -> bool {
        self.find(key).is_some_and(|one| match &one.machine {
            Machine::Invite(machine) => machine.is_answered(),
            Machine::Other(machine) => machine.is_answered(),
        })
    }

    /// The eldest of a method.
    pub(super) fn first_of(&self, method: &Method) -> Option<&TransactionKey> {
        let found = self.list.iter().find(|one| one.method == *method);
        found.map(|one| &one.key)
    }

    /// Those that nobody has decided on.
    pub(super) fn open(&self) -> impl Iterator<Item = Open<'_>> {
        self.list.iter().filter_map(ServerTx::open)
    }

    /// The same, by its name.
    pub(super) fn find_open(&self, id: RequestId) -> Option<Open<'_>> {
        self.open().find(|one| one.id == id)
    }

    /// The name of a transaction, and whether nobody has decided on it.
    pub(super) fn named(&self, key: &TransactionKey) -> Option<(RequestId, bool)> {
        self.find(key).map(|one| (one.id, one.open().is_some()))
    }

    /// Whether an answer is owed, or decided on and not let out yet.
    pub(super) fn owes_answer(&self) -> bool {
        let out = |one: &ServerTx| matches!(one.answer, Answer::Out);
        !self.list.iter().all(out)
    }

    /// Whether some may still be repeated, or answered.
    pub(super) fn is_live(&self) -> bool {
        self.list.iter().any(|one| !one.machine.is_terminated())
    }

    /// A 2xx to an INVITE that is decided on and not let out yet: the INVITE's number, the way.
    pub(super) fn decided_success(&self) -> Option<(u32, &Flow, &Bytes)> {
        self.list.iter().find_map(|one| match &one.answer {
            Answer::Decided(status, bytes) if one.method == Method::Invite && *status < 300 => {
                Some((one.cseq, &one.reply, bytes))
            }
            _ => None,
        })
    }

    /// The INVITE of this number, and the way back.
    pub(super) fn invite(&self, cseq: u32) -> Option<(RequestId, &Flow)> {
        let mut list = self.list.iter();
        let found = list.find(|one| one.method == Method::Invite && one.cseq == cseq);
        found.map(|one| (one.id, &one.reply))
    }

    /// Whether each final response was let out, and acknowledged if it had to be.
    pub(super) fn are_settled(&self) -> bool {
        self.list.iter().all(ServerTx::is_settled)
    }

    /// Whether what may still be repeated is an INVITE that was let in, or a BYE.
    pub(super) fn are_bare(&self) -> bool {
        self.list.iter().all(|one| match &one.machine {
            Machine::Invite(machine) => matches!(machine.state(), State::Accepted { .. }),
            Machine::Other(_) => one.method == Method::Bye,
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let all = self.list.iter().filter_map(|one| match &one.machine {
            Machine::Invite(machine) => machine.next_deadline(),
            Machine::Other(machine) => machine.next_deadline(),
        });
        all.min()
    }

    // ---- what happens to them -------------------------------------------------------------

    /// A request that is new. Where there are too many, the oldest that is answered goes, but never
    /// the first of the method that has `made` the leg: it may be under way still, and would make
    /// another.
    pub(super) fn begin(
        &mut self,
        request: Message,
        flow: &Flow,
        made: &Method,
        now: Instant,
        out: &mut Outbox,
    ) -> RequestId {
        let reply = reply_flow(&request, flow);
        let mut actions = Vec::new();
        let machine = if *request.method() == Method::Invite {
            let trying = ResponseBuilder::new(&request, 100)
                .source(flow.remote)
                .build();
            let trying = trying.unwrap_or_default();
            Machine::Invite(ServerInvite::new(RELIABLE, trying, now, &mut actions))
        } else {
            Machine::Other(ServerOther::new(RELIABLE, now))
        };
        out.act(&reply, actions);
        let id = self.new_name();
        if self.list.len() >= SERVER_TRANSACTIONS_PER_CALL_MAX {
            let made = self.first_of(made);
            let over = |one: &ServerTx| matches!(one.answer, Answer::Out) && Some(&one.key) != made;
            if let Some(oldest) = self.list.iter().position(over) {
                self.list.remove(oldest);
            }
        }
        self.list.reserve_exact(1);
        self.list.push(ServerTx {
            id,
            key: server_key(&request),
            method: request.method().clone(),
            cseq: request.cseq_number(),
            reply,
            machine,
            answer: Answer::Open(Box::new(request)),
        });
        id
    }

    /// Who came by one way is reached by another one now.
    pub(super) fn follow(&mut self, before: &Flow, now: &Flow) {
        let there = self.list.iter_mut().filter(|one| one.reply == *before);
        there.for_each(|one| one.reply = now.clone());
    }

    fn new_name(&mut self) -> RequestId {
        self.last_name = self.last_name.wrapping_add(1);
        RequestId(self.last_name)
    }

    /// Whether a transaction has seen this request, or is ended by this ACK; then that is done.
    /// `success`: our 2xx that waits for its ACK.
    pub(super) fn repeats(
        &mut self,
        request: &Message,
        key: &TransactionKey,
        flow: &Flow,
        success: Option<&Bytes>,
        now: Instant,
        out: &mut Outbox,
    ) -> bool {
        let Some(server) = self.list.iter_mut().find(|one| one.key == *key) else {
            return false;
        };
        let mut actions = Vec::new();
        match (&mut server.machine, request.method()) {
            (Machine::Invite(machine), Method::Ack) => {
                if matches!(machine.state(), State::Accepted { .. }) {
                    return false; // a peer of RFC 2543: the ACK of a 2xx with the INVITE's branch
                }
                machine.on_ack(now, &mut actions);
            }
            (Machine::Invite(machine), _) => machine.on_request(&mut actions),
            (Machine::Other(machine), _) => machine.on_request(&mut actions),
        }
        // The repetition may have come another way; its answer goes back that way.
        server.reply = reply_flow(request, flow);
        // SIP.md S3.7: behind a takeover the machine may be in Accepted while no ACK has come; a
        // repeated INVITE is then answered with the 2xx that was let out.
        let replay = match (&server.machine, request.method()) {
            (Machine::Invite(machine), Method::Invite) if machine.is_answered() => {
                success.filter(|_| actions.is_empty())
            }
            _ => None,
        };
        actions.extend(replay.cloned().map(Action::Send));
        // Answers echo their requests. A much smaller one only has the key of the first, and would
        // have us send much for little to whatever address it forges.
        let most = request
            .bytes()
            .len()
            .saturating_mul(2)
            .saturating_add(ANSWER_OWN_BYTES);
        let amplifies = |one: &Action| matches!(one, Action::Send(bytes) if bytes.len() > most);
        actions.retain(|one| flow.is_stream() || !amplifies(one));
        out.act(&server.reply, actions);
        true
    }

    /// Whether a request of this number and method was here before.
    pub(super) fn has_had(&self, request: &Message) -> bool {
        self.list.iter().any(|one| one.is_of(request))
    }

    /// The same request has come by another way: it is answered there from now on, by what `with`
    /// makes of the answers.
    pub(super) fn move_to(&mut self, request: &Message, with: impl Fn(&Bytes) -> Option<Bytes>) {
        let Some(server) = self.list.iter_mut().find(|one| one.is_of(request)) else {
            return;
        };
        server.key = server_key(request);
        match &mut server.answer {
            Answer::Open(open) => **open = request.clone(),
            Answer::Decided(_, response) => {
                if let Some(other) = with(response) {
                    *response = other;
                }
            }
            Answer::Out => {}
        }
        match &mut server.machine {
            Machine::Invite(machine) => machine.rewrite(with),
            Machine::Other(machine) => machine.rewrite(with),
        }
    }

    /// The final response to a request; it is not let out yet.
    pub(super) fn decide(&mut self, id: RequestId, status: u16, response: Bytes) {
        if let Some(server) = self.list.iter_mut().find(|one| one.id == id) {
            server.answer = Answer::Decided(status, response);
        }
    }

    /// A provisional response is let out.
    pub(super) fn provisional(&mut self, id: RequestId, response: Bytes, out: &mut Outbox) {
        let Some(server) = self.list.iter_mut().find(|one| one.id == id) else {
            return;
        };
        let mut actions = Vec::new();
        match &mut server.machine {
            Machine::Invite(machine) => machine.provisional(response, &mut actions),
            Machine::Other(machine) => machine.provisional(response, &mut actions),
        }
        out.act(&server.reply, actions);
    }

    /// The final response that was decided on is let out, if there is one.
    pub(super) fn finish(
        &mut self,
        id: RequestId,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<LetOut> {
        let server = self.list.iter_mut().find(|one| one.id == id)?;
        let Answer::Decided(status, response) = &server.answer else {
            return None;
        };
        let (status, response) = (*status, response.clone());
        server.answer = Answer::Out;
        let mut actions = Vec::new();
        let machine = &mut server.machine;
        machine.finish(status, response.clone(), now, &mut actions);
        out.act(&server.reply, actions);
        Some(LetOut {
            method: server.method.clone(),
            cseq: server.cseq,
            status,
            flow: server.reply.clone(),
            response,
        })
    }

    pub(super) fn on_timeout(&mut self, now: Instant, out: &mut Outbox) {
        for server in &mut self.list {
            let mut actions = Vec::new();
            match &mut server.machine {
                Machine::Invite(machine) => machine.on_timeout(now, &mut actions),
                Machine::Other(machine) => machine.on_timeout(now, &mut actions),
            }
            out.act(&server.reply, actions);
        }
    }

    /// Transactions that have ended are forgotten, and `over` hears of each. A leg has none most of
    /// its life, and no room for any.
    pub(super) fn sweep(&mut self, mut over: impl FnMut(&Over)) {
        self.list.retain(|one| {
            let ended = one.machine.is_terminated();
            if ended {
                over(&Over {
                    invite: one.method == Method::Invite,
                    cseq: one.cseq,
                    open: one.open().is_some(),
                });
            }
            !ended
        });
        if self.list.is_empty() {
            self.list = Vec::new();
        }
    }

    /// None of them is known any more.
    pub(super) fn forget(&mut self) {
        self.list.clear();
    }

    // ---- in a record ----------------------------------------------------------------------

    pub(super) fn images(&self, now: Instant) -> Vec<ServerTxImage> {
        self.list.iter().map(|one| one.image(now)).collect()
    }
}

/// A request that nobody has decided on.
pub(super) struct Open<'a> {
    pub(super) id: RequestId,
    pub(super) request: &'a Message,
    /// The way back.
    pub(super) reply: &'a Flow,
}

impl Machine {
    fn is_terminated(&self) -> bool {
        match self {
            Self::Invite(machine) => machine.is_terminated(),
            Self::Other(machine) => machine.is_terminated(),
        }
    }

    fn finish(&mut self, status: u16, bytes: Bytes, now: Instant, actions: &mut Vec<Action>) {
        match self {
            Self::Invite(machine) if status < 300 => machine.success(bytes, now, actions),
            Self::Invite(machine) => machine.failure(bytes, now, actions),
            Self::Other(machine) => machine.answer(bytes, now, actions),
        }
    }
}

impl ServerTx {
    fn is_of(&self, request: &Message) -> bool {
        self.cseq == request.cseq_number() && self.method == *request.method()
    }

    fn open(&self) -> Option<Open<'_>> {
        match &self.answer {
            Answer::Open(request) => Some(Open {
                id: self.id,
                request,
                reply: &self.reply,
            }),
            Answer::Decided(..) | Answer::Out => None,
        }
    }

    fn is_settled(&self) -> bool {
        let out = matches!(self.answer, Answer::Out);
        out && match &self.machine {
            Machine::Invite(machine) => !matches!(
                machine.state(),
                State::Silent { .. } | State::Proceeding { .. } | State::Completed { .. }
            ),
            Machine::Other(machine) => machine.is_answered(),
        }
    }
}

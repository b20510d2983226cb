//! A leg whose peer can't be reached: the connection that it had is gone, and the next one has not
//! come (FLOWS.md F4.4, F5). The call stays up. Requests of ours wait for that connection, and no
//! answer that is lacking for want of one ends a call: the session's own time does.
//!
//! Which connections are gone is told from outside. It is computed, never recorded: an heir finds
//! out for itself.

use bytes::Bytes;

use super::client::{ClientTx, Purpose};
use super::life::{Life, Origin};
use super::parting::Farewell;
use super::{Leg, Stage};
use crate::effect::{Cause, OwnRequestId};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::after;
use callring_base::flow::{Flow, FlowId, Transport};
use callring_base::time::{Duration, Instant};

/// How long a call rings on whose caller is gone: two of five phones have given up by then, the
/// others come back within it.
const CALLER_WAIT: Duration = Duration::from_secs(10);

/// Times that a way to a peer is looked for, between which twice as long passes each time, 32 s at
/// most: for three minutes in all. Then it is looked for when there is something to say.
const LOOKS_MAX: u32 = 10;

/// The connection of a peer's last request is gone.
#[derive(Clone, Debug)]
pub(super) struct Stranded {
    /// Until when a caller is waited for who has no answer yet.
    pub(super) until: Instant,
    since: Instant,
    /// A connection of ours that leads there.
    back: Option<Flow>,
    /// When one is looked for, and how often that was done.
    look_at: Instant,
    looks: u32,
    reprieved: bool,
}

impl Stranded {
    fn new(until: Instant, now: Instant) -> Box<Self> {
        Box::new(Self {
            until,
            since: now,
            back: None,
            look_at: now,
            looks: 0,
            reprieved: false,
        })
    }
}

impl Leg {
    /// Whether nobody can be reached by the connection that the peer came by last.
    #[must_use]
    pub fn is_stranded(&self) -> bool {
        self.stranded.is_some()
    }

    /// Whether a BYE waits for the peer's next connection.
    #[must_use]
    pub fn has_waiting_bye(&self) -> bool {
        self.is_stranded() && self.clients.has_open(&Method::Bye)
    }

    /// Whether a session that is over gets a little longer, for its peer may be on its way back.
    /// Once.
    pub(super) fn takes_reprieve(stranded: Option<&mut Stranded>) -> bool {
        stranded.is_some_and(|one| !std::mem::replace(&mut one.reprieved, true))
    }

    /// For how long that is known.
    #[must_use]
    pub fn away_for(&self, now: Instant) -> Duration {
        let stranded = self.stranded.as_ref();
        stranded.map_or(Duration::ZERO, |stranded| now.since(stranded.since))
    }

    /// Whether this answers our question whether the peer still has the call, and says no.
    #[must_use]
    pub fn has_hung_up(&self, response: &Message) -> bool {
        let asked = |one: &ClientTx| {
            one.purpose == Purpose::Refresh
                && one.is_open()
                && response.branch() == Some(&one.key.branch)
        };
        response.status() == Some(481) && !self.is_unacked() && self.clients.iter().any(asked)
    }

    /// These bytes have just been let out, and got no further than this member. If they are a
    /// request that must not be heard twice, it can wait for the next connection all the same.
    pub fn on_unsent(&mut self, bytes: &Bytes) {
        let is = |one: &&ClientTx| counts_twice(&one.method) && one.request == *bytes;
        let branch = self
            .clients
            .iter()
            .find(is)
            .map(|one| one.key.branch.clone());
        self.clients.note_unsaid(branch.as_deref());
    }

    /// The member with the peer's connection is heard, perhaps again.
    pub fn on_in_reach(&mut self) {
        self.clients.forget_unsaid();
    }

    /// The connections that something here would leave by.
    #[must_use]
    pub fn connections(&self) -> Vec<Flow> {
        let clients = self.clients.iter().filter(|one| one.is_open());
        let all = clients.map(|client| &client.flow);
        let all = all.chain([&self.dialog.flow]);
        let theirs = |flow: &&Flow| flow.is_stream() && !flow.is_ours();
        all.filter(theirs).cloned().collect()
    }

    /// A connection is gone. `unsaid`: the branch of a request that found it so.
    pub fn on_flow_lost(&mut self, lost: FlowId, unsaid: Option<&str>, now: Instant) {
        if lost.is_ours() {
            return self.on_unreached(lost, unsaid, now);
        }
        self.clients.note_unsaid(unsaid);
        let dial = self.clients.open_dial();
        if dial.is_some_and(|one| one.unsaid && !one.is_heard_of()) {
            return self.leave(Cause::Rejected); // there was nobody to be called
        }
        if self.dialog.flow.id() != Some(lost) {
            // The peer has come by another one since.
            return self.go_by_new_flow(Some(lost), now);
        }
        let until = after(now, CALLER_WAIT);
        let stranded = self
            .stranded
            .get_or_insert_with(|| Stranded::new(until, now));
        if stranded.back.is_some() {
            self.say_back(now); // it was said by the lost one once more
        }
    }

    /// Nobody answers where the peer says it is, and it was reached otherwise: it goes on so, as
    /// with a phone behind a NAT. What was to go there goes that way.
    pub(super) fn go_as_before(&mut self, lost: FlowId, now: Instant) {
        if !self.dialog.is_established() || self.is_stranded() {
            return;
        }
        if !self.turn_back(lost) {
            let other = self.dialog.flow.id() != Some(lost);
            if !other || !self.dialog.route_set.is_empty() {
                return;
            }
            self.dialog.go_as_before();
        }
        let known = self.dialog.flow.clone();
        self.clients.turn_acks(lost, &known, &mut self.out);
        self.carry_over(&known, Some(lost), now);
        self.out.change();
    }

    /// When to look for what leads to a peer that has lost its connection: at once, and again as
    /// long as it may be on its way back. Who has nothing more to say to it need not.
    #[must_use]
    pub fn wants_way_back(&self) -> Option<Instant> {
        let stranded = self.stranded.as_ref()?;
        let speaks = self.ended().is_none() || self.clients.iter().any(ClientTx::is_open);
        (speaks && stranded.looks < LOOKS_MAX).then_some(stranded.look_at)
    }

    /// That one, if there is any.
    #[must_use]
    pub fn way_back(&self) -> Option<&Flow> {
        self.stranded.as_ref()?.back.as_ref()
    }

    /// It was looked for, and maybe found: what waits leaves by it.
    pub fn goes_back_by(&mut self, line: Option<Flow>, now: Instant) {
        if let Some(stranded) = &mut self.stranded {
            let pause = Duration::from_secs(1 << stranded.looks.min(5));
            stranded.looks = stranded.looks.saturating_add(1);
            stranded.look_at = after(now, pause);
            stranded.back = line;
            self.say_back(now);
        }
    }

    fn say_back(&mut self, now: Instant) {
        let lost = self.dialog.flow.id();
        if let Some(back) = self.way_back().cloned() {
            self.carry_over(&back, lost, now);
        }
    }

    /// The peer has come by a connection, where it had another one before: what waits for it goes
    /// there.
    pub(super) fn go_by_new_flow(&mut self, before: Option<FlowId>, now: Instant) {
        let flow = self.dialog.flow.clone();
        if before.is_none() || flow.id() == before {
            return;
        }
        // Until all is said: what nobody knows the outcome of ends no call.
        self.stranded.get_or_insert_with(|| Stranded::new(now, now));
        self.carry_over(&flow, before, now);
        self.stranded = None;
    }

    /// Whether a request of ours in the dialog is being repeated over UDP, straight to the peer.
    #[must_use]
    pub fn is_unheard(&self) -> bool {
        let open = |one: &ClientTx| one.is_open() && one.is_out() && !one.is_heard_of();
        !self.dialog.flow.is_stream()
            && !self.is_dialing()
            && self.is_direct()
            && self.clients.iter().any(open)
    }

    /// Whether no proxy stays between the peer and us.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.dialog.route_set.is_empty() || self.dialog.is_behind_nat()
    }

    /// The peer has registered by another connection: what we have to say goes there.
    pub fn comes_by(&mut self, flow: &Flow, now: Instant) {
        if self.dialog.flow == *flow {
            return;
        }
        // If it rings it answers to the address that our INVITE named (RFC 3261 18.2.2), and that
        // is most likely gone if it has turned to another one.
        let answers = self.dialog.flow.advertise == flow.advertise;
        if !flow.is_stream() && self.is_direct() {
            self.dialog.go_as_before(); // its Contact names where it was
        }
        self.servers.follow(&self.dialog.flow, flow);
        self.dialog.flow = flow.clone();
        self.out.change();
        let dial = self.clients.open_dial();
        if let Some((id, rings)) = dial.map(|one| (one.id, one.is_heard_of())) {
            // A browser has forgotten what rang with its WebSocket.
            let forgets = matches!(flow.transport(), Transport::Ws | Transport::Wss);
            self.clients.follow(flow, |_| true);
            if forgets || !rings || !answers {
                self.is_called_anew(id, forgets);
            }
            self.stranded = None;
            return;
        }
        self.stranded.get_or_insert_with(|| Stranded::new(now, now));
        self.carry(flow, |_| true, now);
        self.stranded = None;
    }

    /// The callee answers by another connection than it was called by, which is gone: so it is
    /// reached from now on.
    pub fn answers_by(&mut self, flow: &Flow) {
        let known = &self.dialog.flow;
        let phones = |one: &Flow| one.is_stream() && !one.is_ours();
        if phones(known) && phones(flow) && known.id() != flow.id() {
            self.clients.follow(flow, |_| true);
            self.dialog.flow = flow.clone();
            self.stranded = None;
            self.out.change();
        }
    }

    /// Nothing comes of our INVITE any more. Unless the phone `forgets` it is taken back first, for
    /// the next one would be a second call. It may have been heard though nothing says so; if not,
    /// the CANCEL does no harm: nothing overtakes it.
    fn is_called_anew(&mut self, id: OwnRequestId, forgets: bool) {
        let taken_back = self.is_cancelled();
        if !forgets {
            self.hang_up_with(Farewell::elsewhere());
            self.write_cancel();
        }
        self.lose_dial(id, taken_back);
    }

    fn carry_over(&mut self, flow: &Flow, before: Option<FlowId>, now: Instant) {
        self.carry(flow, |one| one.flow.id() == before, now);
    }

    /// Our 2xx goes by another flow, and so do unanswered requests that are so.
    fn carry(&mut self, flow: &Flow, is: impl Fn(&ClientTx) -> bool, now: Instant) {
        let rings = self.is_waiting_caller() || self.servers.decided_success().is_some();
        if let Life::Up(up) = &mut self.life {
            up.unacked.go_by(flow, rings, now);
        }
        for id in self.clients.carry_over(flow, is, now, &mut self.out) {
            self.own_request_done(id, None, now);
        }
    }

    /// A caller who is gone, and whom nobody has answered, has given up.
    pub(super) fn on_stranded_timeout(&mut self, now: Instant) {
        let waited = self.caller_gone_at().is_some_and(|until| until <= now);
        if waited {
            self.end_by(Cause::Cancelled, None);
        }
    }

    pub(super) fn caller_gone_at(&self) -> Option<Instant> {
        let stranded = self.up().and(self.stranded.as_ref())?;
        self.is_waiting_caller().then_some(stranded.until)
    }

    fn is_waiting_caller(&self) -> bool {
        self.dialog.stage == Stage::Early && matches!(self.origin, Origin::Called)
    }
}

/// Whether a phone may take it for another one if it is said once more by another connection.
pub(super) fn counts_twice(method: &Method) -> bool {
    matches!(method, Method::Info | Method::Message | Method::Refer)
}

//! A leg of our own: the INVITE that begins it, what may become of that INVITE, its CANCEL. RFC
//! 3261 8.1.1, 9.1, 12.1.2, 13.2.2; RFC 4028 7.3.
//!
//! One INVITE may be answered in several dialogs (RFC 3261 12.1.2): each is a leg, made by
//! [`Leg::fork`] from the one that sent it, with a client transaction of its own under the same
//! branch. Which of them a response is for is the call's to say, not decided here.

use bytes::Bytes;

use super::client::{ClientTx, Purpose};
use super::dialing::{Dial, Dialing};
use super::life::{Life, Origin, sooner};
use super::uac::{Again, Egress};
use super::{CallError, Leg, Negotiation, Provisionals};
use crate::dialog::session_timer::SessionTimer;
use crate::dialog::{Dialog, Session, Stage};
use crate::effect::{Cause, Event, OwnRequestId};
use crate::header::{HeaderName, without_tag};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::key::ClientKey;
use crate::uri::Uri;
use crate::write::Refused;
use callring_base::flow::Flow;
use callring_base::time::Instant;

impl Leg {
    /// The leg that an INVITE of ours begins. It leaves by `egress`, whose flow's remote address is
    /// where it goes if neither Route nor Request-URI has an address; it is put to the policy table
    /// like any output. `call_id` and `local_tag` are ours.
    ///
    /// # Errors
    /// [`CallError::Write`] if the INVITE can't be written.
    pub fn outgoing(
        dial: &Dial,
        [call_id, local_tag]: [&str; 2],
        egress: Egress,
    ) -> Result<Self, CallError> {
        let mut leg = Self::unsent(dial, [call_id, local_tag], &egress.flow)?;
        let body = dial.body.as_ref();
        let body = body.map(|(kind, body)| (kind.as_str(), body.as_ref()));
        let fields = dial.fields();
        let mut requests = leg.requests();
        requests.write(Method::Invite, &fields, body, egress, Purpose::Dial)?;
        Ok(leg)
    }

    /// The same before there is an INVITE.
    pub(super) fn unsent(dial: &Dial, names: [&str; 2], flow: &Flow) -> Result<Self, CallError> {
        if Uri::parse(&dial.target).is_ok_and(|uri| uri.has_headers()) {
            return Err(Refused::NotAUri.into()); // a peer's Contact may have some, a target not
        }
        let (from, to) = (without_tag(&dial.from), without_tag(&dial.to));
        let uris = [from.as_ref(), to.as_ref(), dial.target.as_str()];
        let dialog = Dialog::outgoing(uris, &dial.routes, names, flow);
        Ok(Self::of(dialog, Origin::Dialled(Dialing::new(dial))))
    }

    /// Whether an INVITE of ours began it.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.origin.dialing().is_some()
    }

    /// Whether an INVITE of ours began it, and a 2xx has come.
    #[must_use]
    pub fn is_picked_up(&self) -> bool {
        self.origin.dialing().is_some_and(Dialing::is_answered)
    }

    /// Whether an INVITE of ours began it, and it ended without a 2xx.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.ended().is_some() && self.is_ours() && !self.is_picked_up()
    }

    /// Where the response to the INVITE that began the leg goes, while there is no final one:
    /// transport and address, as the Via has them.
    #[must_use]
    pub fn answered_at(&self) -> Option<(String, String)> {
        let invite = self.clients.open_dial()?.message()?;
        let (protocol, rest) = invite.header(HeaderName::Via)?.split_once(' ')?;
        let transport = protocol.rsplit('/').next()?;
        let sent_by = rest.split(';').next()?;
        Some((transport.to_ascii_lowercase(), sent_by.to_owned()))
    }

    /// Whether the INVITE that began the leg has no final response.
    #[must_use]
    pub fn is_dialing(&self) -> bool {
        self.clients.open_dial().is_some()
    }

    /// Whether the INVITE that began this leg was sent with this branch.
    #[must_use]
    pub fn dialled_with(&self, branch: &str) -> bool {
        let dials = |one: &ClientTx| one.purpose == Purpose::Dial;
        let key = ClientKey::new(branch, "INVITE");
        let mut clients = self.clients.iter();
        clients.any(|one| dials(one) && one.key == key)
    }

    /// Whether a response belongs to a request of this leg's.
    #[must_use]
    pub fn awaits(&self, response: &Message) -> bool {
        let branch = response.branch().unwrap_or_default();
        let key = ClientKey::new(branch, response.method().as_str());
        let success = matches!(response.status(), Some(200..=299));
        self.clients.iter().any(|client| {
            // Refused, and sent again: a 2xx behind the refusal is not its own (RFC 3261 16.7).
            let past = client.method == Method::Invite && client.purpose == Purpose::Cancel;
            client.key == key && !(success && past)
        })
    }

    /// Another dialog that the same INVITE is answered in, as it stands before its first response.
    #[must_use]
    pub fn fork(&self) -> Self {
        let dialing = self.origin.dialing().map(Dialing::fork);
        let origin = dialing.map_or(Origin::Called, Origin::Dialled);
        let mut fork = Self::of(self.dialog.clone(), origin);
        fork.clients = self.clients.fork();
        fork.undo_dialog();
        fork
    }

    /// Back to an INVITE that nobody has answered.
    fn undo_dialog(&mut self) {
        let Some(dialing) = self.origin.dialing() else {
            return;
        };
        self.dialog.stage = Stage::Early; // whatever its peer has made of the one it comes from
        self.dialog.remote_tag.clear();
        let (target, routes) = dialing.target();
        self.dialog.remote_target.clone_from(target);
        self.dialog.route_set.clone_from(routes);
        self.dialog.remote_seq = None;
        (self.dialog.peer_allow, self.dialog.peer_supported) = (None, None);
        self.dialog.session = Session::default();
        self.negotiation = Negotiation::default();
        self.provisionals = Provisionals::default();
        if let Some(request) = self.clients.dial().and_then(ClientTx::message) {
            self.dialog.local_seq = request.cseq_number(); // RFC 3261 12.1.2
            let offer = crate::dialog::sdp_of(&request);
            if !offer.is_empty() {
                self.negotiation.on_our_offer(request.cseq_number());
                self.negotiation.sends(&offer, &Bytes::new());
            }
        }
    }

    /// The INVITE was answered in another dialog, or refused as a whole.
    pub fn leave(&mut self, cause: Cause) {
        if self.dialog.stage == Stage::Early {
            self.end(cause);
            self.clients.forget(|one| one.purpose == Purpose::Dial);
        }
    }

    /// A provisional response to an INVITE: of one that began the leg it may make the dialog.
    pub(super) fn on_ringing(&mut self, id: OwnRequestId, response: &Message) {
        let client = self.clients.find(id);
        let dials = client.is_some_and(|client| client.purpose == Purpose::Dial);
        if dials && !self.dialog.is_established() && response.to_tag().is_some() {
            self.dialog.establish(response);
            self.out.change();
        }
    }

    /// A 2xx to the INVITE that began the leg (RFC 3261 13.2.2.4).
    pub(super) fn on_picked_up(&mut self, response: &Message, now: Instant) {
        self.dialog.establish(response);
        self.dialog.stage = Stage::Confirmed;
        if let Some(dialing) = self.origin.dialing_mut() {
            dialing.on_answered();
        }
        self.out.change();
        let timer = SessionTimer::accepted(response, now).or_else(|| self.timer_asked());
        let cancelled = self.is_cancelled();
        if let Life::Up(up) = &mut self.life {
            up.upkeep.begin(timer, now);
            if cancelled {
                up.parting.want(); // RFC 3261 9.1: it came too late; the session ends as any other
            }
        }
    }

    /// RFC 4028 7.2: who knows no timers says nothing of them.
    fn timer_asked(&self) -> Option<SessionTimer> {
        SessionTimer::asked(&self.clients.dial()?.message()?)
    }

    /// Whether the INVITE that began the leg was taken back.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.origin.dialing().is_some_and(Dialing::is_cancelled)
    }

    /// What became of the INVITE that began the leg; no message if it was not answered in time.
    pub(super) fn on_dialled(&mut self, id: OwnRequestId, message: Option<Message>) {
        let status = message.as_ref().and_then(Message::status).unwrap_or(408);
        let accepted = status < 300;
        self.status = Some(status);
        let failed = status == 503 || message.is_none();
        if status == 422 && self.redial(id, message.as_ref()) || failed && self.goes_on(id) {
            return;
        }
        let client = self.clients.find(id);
        let told = client.is_some_and(ClientTx::is_given_up);
        if !(told || accepted && self.is_cancelled()) {
            self.out.tell(Event::Response {
                mark: 0,
                method: Method::Invite,
                message,
            });
        }
        if !accepted {
            self.end(Cause::Rejected);
        }
    }

    /// RFC 4028 7.3: the INVITE goes out again, with the interval that the peer wants at least.
    fn redial(&mut self, id: OwnRequestId, response: Option<&Message>) -> bool {
        let least = response.and_then(|response| response.header(HeaderName::MinSe));
        let least: Option<u32> =
            least.and_then(|value| value.split(';').next()?.trim().parse().ok());
        let client = self.clients.find(id);
        let again = client.and_then(Again::of);
        let (Some(dialing), Some(least), Some(mut again)) =
            (self.origin.dialing_mut(), least, again)
        else {
            return false;
        };
        again.replace("Session-Expires", &least.to_string());
        again.replace("Min-SE", &least.to_string());
        let may = dialing.retry(again);
        self.out.change_if(may);
        may
    }

    /// Whether the INVITE is to be sent again now.
    #[must_use]
    pub fn owes_invite(&self, now: Instant) -> bool {
        let at = self.origin.dialing().and_then(Dialing::retries_at);
        self.ended().is_none() && at.is_some_and(|at| at <= now)
    }

    /// Whether that INVITE needs a CSeq number that was not used before.
    #[must_use]
    pub fn wants_number(&self) -> bool {
        self.origin.dialing().is_some_and(Dialing::wants_number)
    }

    /// An INVITE that is to be sent again waits for something outside.
    pub fn delay_invite(&mut self, until: Instant) {
        if let Some(dialing) = self.origin.dialing_mut() {
            dialing.delay_retry(until);
        }
    }

    /// Sends the INVITE that is due: for the first time, or again, with a number of its own (RFC
    /// 3261 8.1.3.5) or to another server.
    ///
    /// # Errors
    /// [`CallError`] if it can't be written; the leg has ended then.
    pub fn send_invite(&mut self, mut egress: Egress) -> Result<(), CallError> {
        let dialing = self.origin.dialing_mut();
        let Some(again) = dialing.and_then(Dialing::take_retry) else {
            return Ok(());
        };
        let mut before = self.dialog.local_seq;
        if let Some(number) = again.number {
            (before, egress.cseq_floor) = (number.saturating_sub(1), 0);
        }
        self.undo_dialog();
        self.dialog.local_seq = before;
        if self.target().is_some() {
            self.dialog.flow = egress.flow.clone();
        }
        self.clients.retire_dial();
        let sent = self.again(&again, egress);
        sent.inspect_err(|_| self.end(Cause::Rejected))
    }

    /// Takes the INVITE back. RFC 3261 9.1: the CANCEL waits for a provisional response, and a 2xx
    /// may still come.
    pub(super) fn cancel(&mut self) {
        let dialing = self.origin.dialing_mut();
        if !dialing.is_some_and(Dialing::want_cancel) {
            return;
        }
        self.out.change();
        if self.clients.open_dial().is_none() {
            return self.end(Cause::Rejected); // it was about to be sent again
        }
        self.clients.hush_dial();
        self.send_wanted_cancel();
    }

    /// The INVITE was taken back in another of its dialogs.
    pub fn is_taken_back(&mut self) {
        if let Some(dialing) = self.origin.dialing_mut()
            && !dialing.is_cancelled()
        {
            dialing.on_cancel();
            self.out.change();
        }
    }

    pub(super) fn send_wanted_cancel(&mut self) {
        let ringing = self.clients.open_dial().is_some_and(ClientTx::is_heard_of);
        if ringing && self.origin.dialing().is_some_and(Dialing::wants_cancel) {
            self.write_cancel();
        }
    }

    /// Takes the INVITE back, if that was not said before.
    pub(super) fn write_cancel(&mut self) {
        let Some(invite) = self.clients.open_dial().map(|invite| invite.id) else {
            return;
        };
        let said = self.origin.dialing().is_some_and(Dialing::has_cancel);
        if !said
            && self.cancel_own(invite)
            && let Some(dialing) = self.origin.dialing_mut()
        {
            dialing.on_cancel();
        }
    }

    /// One of an INVITE's dialogs takes time for all; another does, once that one has ended. Gives
    /// the time away.
    pub fn take_dial_clock(&mut self) -> Option<Instant> {
        self.ended()?;
        self.origin.dialing_mut()?.clock_mut()?.take()
    }

    /// Goes on with [`Leg::take_dial_clock`] of another; false if it is not for this one.
    pub fn keep_dial_clock(&mut self, at: Instant) -> bool {
        let waits = self.ended().is_none() && self.is_dialing();
        let clock = self.origin.dialing_mut().and_then(Dialing::clock_mut);
        let Some(clock) = clock.filter(|one| waits && one.is_none()) else {
            return false;
        };
        *clock = Some(at);
        true
    }

    pub(super) fn dial_deadline(&self) -> Option<Instant> {
        let dialing = self.origin.dialing().filter(|_| self.ended().is_none())?;
        let clock = dialing.clock().filter(|_| self.is_dialing());
        sooner(clock, self.silence_ends()).or(dialing.retries_at())
    }

    pub(super) fn on_dial_timeout(&mut self, now: Instant) {
        let Some(dialing) = self.origin.dialing() else {
            return;
        };
        let due = dialing.clock().is_some_and(|at| at <= now);
        let cancelled = dialing.is_cancelled();
        let Some(id) = self.clients.open_dial().map(|invite| invite.id) else {
            return;
        };
        if !due {
            self.leave_silent(now);
        } else if !cancelled {
            self.give_up_dial(id);
            self.cancel();
        } else {
            // RFC 3261 9.1: its transaction is not waited for any longer.
            self.own_request_done(id, None, now);
            self.clients.forget(|client| client.id == id);
        }
    }

    /// The application need not wait for what becomes of the INVITE.
    pub(super) fn give_up_dial(&mut self, id: OwnRequestId) {
        if self.clients.give_up(id) {
            self.out.tell(Event::Response {
                mark: 0,
                method: Method::Invite,
                message: None,
            });
        }
    }

    /// The call was taken over, and the INVITE that begins this leg has no final response. `way`:
    /// the address that its response goes to has died with its owner, and this is how we are heard
    /// now; the INVITE is taken back then, for nobody could hear that it was answered, and the leg
    /// is lost. Otherwise it is waited for as before. One that was not sent yet is sent from here.
    pub fn adopt_dial(&mut self, way: Option<&Flow>) {
        if self.origin.dialing().is_none() {
            return;
        }
        self.clients.send_unsent_cancel(way, &mut self.out);
        if self.dialog.stage != Stage::Early {
            return;
        }
        let unsent = self.origin.dialing().is_some_and(Dialing::is_unsent);
        let Some(id) = self.clients.open_dial().map(|invite| invite.id) else {
            if !unsent || self.is_cancelled() {
                self.end(Cause::Rejected);
            }
            return;
        };
        let Some(way) = way else {
            return self.send_wanted_cancel();
        };
        self.clients.go_by(way, |_| true);
        let taken_back = self.is_cancelled();
        self.write_cancel();
        self.lose_dial(id, taken_back);
    }

    /// Nothing comes of this INVITE any more, whether or not that was wanted.
    pub(super) fn lose_dial(&mut self, id: OwnRequestId, taken_back: bool) {
        self.end(if taken_back {
            Cause::Rejected
        } else {
            Cause::Lost
        });
        // Repeated, it would ring again.
        self.clients.forget(|client| client.id == id);
    }
}

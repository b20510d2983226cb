//! How a leg ends by our will, or by news of its end; and what the last words say. RFC 3261 15.
//!
//! [`Parting`] knows whether a BYE of ours is wanted. When it may go, and what the end leaves, is
//! the leg's to say.

use bytes::Bytes;

use super::client::Purpose;
use super::life::{Life, Origin};
use super::server::Open;
use super::{CallError, Egress, Leg, Reply};
use crate::dialog::{Dialog, Stage};
use crate::effect::{Cause, OwnRequestId};
use crate::method::Method;
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;

/// What a BYE of ours says besides the end, or a CANCEL, which has no body (RFC 3261 9.1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Farewell {
    /// Header fields, `Reason` (RFC 3326) for one.
    pub headers: Vec<(String, String)>,
    /// Content-Type and body: a trunk's ISUP release (RFC 3398 7.2.2), say.
    pub body: Option<(String, Bytes)>,
}

impl Farewell {
    /// Says that somebody else has the call, or will: no phone shows a missed one (RFC 3326).
    #[must_use]
    pub fn elsewhere() -> Self {
        let reason = "SIP;cause=200;text=\"Call completed elsewhere\"";
        Self {
            headers: vec![("Reason".to_owned(), reason.to_owned())],
            body: None,
        }
    }
}

/// Whether our BYE is to be sent, as soon as it may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Bye {
    #[default]
    No,
    Wanted,
    /// Nobody has asked for it: its ACK, or a refresh, has not come.
    Unacked,
    Expired,
    /// The peer has lost the dialog, and is to hear it all the same.
    ToLost,
}

/// Our last words. An heir ends a call without what they say.
#[derive(Clone, Debug, Default)]
pub(super) struct Parting {
    bye: Bye,
    /// In our BYE or CANCEL.
    says: Farewell,
}

impl Parting {
    /// A BYE is wanted. Whether that is new.
    pub(super) fn want(&mut self) -> bool {
        let new = !self.is_wanted();
        if new {
            self.bye = Bye::Wanted;
        }
        new
    }

    /// The same, because no ACK has come.
    pub(super) fn miss_ack(&mut self) {
        if self.want() {
            self.bye = Bye::Unacked;
        }
    }

    /// The same, because nobody has refreshed the session.
    pub(super) fn miss_refresh(&mut self) {
        if self.want() {
            self.bye = Bye::Expired;
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.bye != Bye::No
    }

    pub(super) fn restore(wanted: bool) -> Self {
        let mut parting = Self::default();
        if wanted {
            parting.want();
        }
        parting
    }
}

impl Leg {
    /// A leg that never was, and has nothing to say.
    pub(crate) fn stand_in(flow: &Flow) -> Self {
        let mut leg = Self::of(
            Dialog::outgoing([""; 3], &[], [""; 2], flow),
            Origin::Called,
        );
        leg.abandon();
        leg
    }

    /// As [`Leg::hang_up`]; this is in what tells the peer.
    pub fn hang_up_with(&mut self, says: Farewell) -> bool {
        if let Life::Up(up) = &mut self.life
            && up.parting.says == Farewell::default()
        {
            up.parting.says = says;
        }
        self.hang_up()
    }

    /// Takes back an INVITE of ours inside the dialog. RFC 3261 9.1: as soon as it was heard of.
    pub fn take_back(&mut self, mark: u32) {
        self.clients.take_back(mark);
        self.take_back_unwanted();
    }

    /// That the phone rings which this leg was begun with, as it would say itself:
    /// for whoever owns the call now.
    #[must_use]
    pub fn ringing(&self) -> Option<(Flow, Bytes)> {
        let invite = self.clients.dial().filter(|one| one.is_open())?;
        if !self.dialog.is_established() {
            return None; // it has not said so
        }
        let request = invite.message()?;
        let says = ResponseBuilder::new(&request, 180).to_tag(self.dialog.remote_tag.as_str());
        Some((invite.flow.clone(), says.build().ok()?))
    }

    pub(super) fn take_back_unwanted(&mut self) {
        if let Some(id) = self.clients.take_unwanted() {
            self.cancel_own(id);
        }
    }

    /// The CANCEL of an INVITE of ours; whether it could be written.
    pub(super) fn cancel_own(&mut self, id: OwnRequestId) -> bool {
        let says = self.up().map(|up| up.parting.says.headers.clone());
        self.requests().cancel(id, &says.unwrap_or_default())
    }

    /// Asks for the leg's end: BYE in a confirmed dialog, before that 480 or CANCEL; after a 2xx
    /// without ACK the BYE waits for it (RFC 3261 15). Returns whether a BYE must be sent now.
    pub fn hang_up(&mut self) -> bool {
        let Life::Up(up) = &mut self.life else {
            return false;
        };
        match (&mut self.origin, self.dialog.stage) {
            (_, Stage::Ended) => {}
            (Origin::Dialled(_), Stage::Early) => self.cancel(),
            (Origin::Called | Origin::Subscribed(_), Stage::Early) => {
                self.provisionals.drop_all_held(); // a 2xx that waits is not said any more
                let begins = |one: &Open<'_>| one.request.method().may_begin();
                let open = self.servers.open().find(begins).map(|one| one.id);
                if let Some(id) = open {
                    // Its own faults are impossible here: the request is open and the reply bare.
                    let mut reply = Reply::new(480);
                    reply.headers = std::mem::take(&mut up.parting.says.headers);
                    let _ = self.respond(id, &reply);
                }
            }
            (Origin::Subscribed(notifier), Stage::Confirmed) => notifier.stop(&mut self.out),
            (Origin::Called | Origin::Dialled(_), Stage::Confirmed) => {
                self.answer.wait_no_longer(); // RFC 3261 13.2.2.4: ACK first, then BYE
                self.out.change_if(up.parting.want());
                return self.owes_bye();
            }
        }
        false
    }

    /// What the leg has waited for in vain, if that is why it wants a BYE.
    #[must_use]
    pub fn has_missed(&self) -> Option<&'static str> {
        match self.up()?.parting.bye {
            Bye::Unacked => Some("ACK"),
            Bye::Expired => Some("refresh"),
            Bye::No | Bye::Wanted | Bye::ToLost => None,
        }
    }

    /// Sends our BYE and ends the call: it is over when the BYE is passed on (RFC 3261 15.1.1).
    /// It is over too if the BYE can't be written: nothing can be said to that peer, ever.
    ///
    /// # Errors
    /// [`CallError`] if the call has ended or the BYE can't be written.
    pub fn bye(&mut self, egress: Egress) -> Result<(), CallError> {
        let Life::Up(up) = &mut self.life else {
            return Err(CallError::Ended);
        };
        let Parting { bye, says } = std::mem::take(&mut up.parting);
        let body = says.body.as_ref();
        let body = body.map(|(kind, body)| (kind.as_str(), body.as_ref()));
        let mut requests = self.requests();
        let sent = requests.write(Method::Bye, &says.headers, body, egress, Purpose::App);
        self.out.change();
        self.end(match bye {
            Bye::ToLost => Cause::Lost,
            Bye::No | Bye::Wanted | Bye::Unacked | Bye::Expired => Cause::OwnBye,
        });
        sent.map(|_| ())
    }

    /// RFC 3261 12.2.1.2: 481 and 408 end the dialog, and the peer is told by a BYE all the same.
    pub(super) fn lose(&mut self) {
        if self.dialog.stage == Stage::Confirmed && !self.is_subscription() {
            self.hang_up();
            if let Life::Up(up) = &mut self.life {
                up.parting.bye = Bye::ToLost;
            }
        } else {
            self.end(Cause::Lost);
        }
    }

    /// The peer ended the call with another member (PROTOCOL.md rule 22) and need not be told.
    pub fn ended_elsewhere(&mut self) {
        self.end(Cause::PeerBye);
    }
}

//! Our 2xx to an INVITE until its ACK, and an ACK that may have gone astray: a phone sends it to
//! the Contact it was given, and that may be the address of a member that has died (SIP.md S1.1).
//! RFC 3261 13.3.1.4 would end the call after 64*T1. An heir says in each repetition where it is,
//! and before it ends a call for want of an ACK it asks the phone, by a refresh.
//!
//! Touches its own 2xx and the outbox. Whether an address has died is the switchboard's to know. Of
//! what has gone astray nothing lies in the image: the next heir finds out for itself.

use bytes::Bytes;

use super::image::UnackedTxImage;
use super::life::sooner;
use super::outbox::Outbox;
use super::server::LetOut;
use crate::header::HeaderName;
use crate::message::Message;
use crate::transaction::success::UnackedSuccess;
use crate::transaction::timer::after;
use crate::transaction::{Action, Failure};
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

/// How long the ACK of a phone is waited for that has come by another connection; then it is asked.
/// Some have given up, and linphone repeats no ACK over a connection.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// What is to be done, and when, for a phone that has come by another connection.
#[derive(Clone, Copy, Debug)]
enum Haste {
    Repeat(Instant),
    Ask(Instant),
}

/// What is known of an ACK that has not come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Astray {
    /// It is on its way to us, or the peer has not got the 2xx.
    No,
    /// It may have been sent to a dead member.
    Maybe,
    /// The same, and the peer has answered, or asked, as only one that knows of the session does.
    Known,
}

/// A 2xx that is sent again until its ACK.
#[derive(Clone, Debug)]
pub(super) struct Success {
    /// The INVITE's number.
    cseq: u32,
    flow: Flow,
    machine: UnackedSuccess,
    astray: Astray,
    haste: Option<Haste>,
}

/// What has become of our last 2xx to an INVITE.
#[derive(Clone, Debug, Default)]
pub(super) enum Unacked {
    /// Nothing is open.
    #[default]
    No,
    /// There is none yet, and the caller was away: he may have given up.
    Doubted,
    /// It waits for its ACK.
    Waits(Success),
    /// The wait was in vain, for the ACK may have gone to a dead member; the peer is being asked.
    Asked,
}

/// What follows when no ACK has come in time.
pub(super) enum NoAck {
    /// The peer knows of the session all the same.
    Known,
    /// It is to be asked.
    Ask,
    /// RFC 3261 13.3.1.4: the dialog stands, but the session should be ended.
    End,
}

impl Unacked {
    /// A 2xx to an INVITE was let out.
    pub(super) fn begin(&mut self, sent: LetOut, now: Instant) {
        *self = Self::Waits(Success {
            cseq: sent.cseq,
            flow: sent.flow,
            machine: UnackedSuccess::new(sent.response, now),
            astray: Astray::No,
            haste: matches!(self, Self::Doubted).then(|| Haste::Ask(after(now, ASK_AFTER))),
        });
    }

    fn waits(&self) -> Option<&Success> {
        match self {
            Self::Waits(one) => Some(one),
            Self::No | Self::Doubted | Self::Asked => None,
        }
    }

    /// Whether one waits for its ACK.
    pub(super) fn is_waiting(&self) -> bool {
        self.waits().is_some()
    }

    /// Whether it is the one to the INVITE of this number.
    pub(super) fn is_of(&self, cseq: u32) -> bool {
        self.waits().is_some_and(|one| one.cseq == cseq)
    }

    /// What waits, for whoever repeats its INVITE.
    pub(super) fn response(&self) -> Option<&Bytes> {
        self.waits()?.machine.response()
    }

    /// Whether nothing is open.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self, Self::No)
    }

    /// Whether the ACK may have gone to a dead address.
    pub(super) fn is_astray(&self) -> bool {
        match self {
            Self::No | Self::Doubted => false,
            Self::Waits(one) => one.astray != Astray::No,
            Self::Asked => true,
        }
    }

    /// The ACK has come.
    pub(super) fn on_ack(&mut self) {
        *self = Self::No;
    }

    /// It is said in other words from now on, if it is the one to this INVITE.
    pub(super) fn rewrite(&mut self, cseq: u32, with: impl FnOnce(&Bytes) -> Option<Bytes>) {
        if let Self::Waits(one) = self
            && one.cseq == cseq
        {
            one.machine.rewrite(with);
        }
    }

    /// The address in it is dead; the call is at `contact` now.
    pub(super) fn on_moved(&mut self, contact: &str) {
        if let Self::Waits(one) = self {
            one.machine.rewrite(|bytes| with_contact(bytes, contact));
            one.astray = Astray::Maybe;
        }
    }

    /// The peer is to be found there now. `rings`: it has called, and has no answer yet.
    pub(super) fn go_by(&mut self, flow: &Flow, rings: bool, now: Instant) {
        let returned = flow.is_stream() && !flow.is_ours();
        match self {
            Self::Waits(one) if one.flow != *flow => {
                one.flow = flow.clone();
                one.haste = returned.then_some(Haste::Repeat(now));
            }
            Self::No if returned && rings => *self = Self::Doubted,
            _ => {}
        }
    }

    /// The peer has shown that it knows of the session.
    pub(super) fn is_known(&mut self) {
        match self {
            Self::Waits(one) if one.astray == Astray::Maybe => one.astray = Astray::Known,
            Self::Asked => *self = Self::No,
            Self::No | Self::Doubted | Self::Waits(_) => {}
        }
    }

    /// The peer was asked, and nothing has come of it. Whether the session should be ended.
    pub(super) fn is_not_known(&mut self) -> bool {
        let asked = matches!(self, Self::Asked);
        if asked {
            *self = Self::No;
        }
        asked
    }

    /// It is sent again if that is due. What follows if the wait for its ACK is over, and the
    /// INVITE's number. `parting`: a BYE only waits for that.
    pub(super) fn on_timeout(
        &mut self,
        parting: bool,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<(u32, NoAck)> {
        let Self::Waits(one) = self else {
            return None;
        };
        let mut actions = Vec::new();
        // If the call was not running, as during a power cut, an ACK could not be received.
        let was_suspended =
            (one.machine.next_deadline()).is_some_and(|at| now.since(at) > ASK_AFTER);
        one.machine.on_timeout(now, &mut actions);
        let mut over = actions.contains(&Action::Failed(Failure::Timeout));
        match one.haste {
            Some(Haste::Repeat(_)) if !over => {
                actions = Vec::from_iter(one.machine.response().cloned().map(Action::Send));
                one.haste = Some(Haste::Ask(after(now, ASK_AFTER)));
            }
            Some(Haste::Ask(at)) => over |= at <= now,
            Some(Haste::Repeat(_)) | None => {}
        }
        if over && (one.haste.is_some() || was_suspended) && one.astray == Astray::No {
            one.astray = Astray::Maybe;
        }
        out.act(&one.flow, actions);
        if !over {
            return None;
        }
        let cseq = one.cseq;
        let (next, follows) = match one.astray {
            Astray::Known => (Self::No, NoAck::Known),
            Astray::Maybe if !parting => (Self::Asked, NoAck::Ask),
            Astray::No | Astray::Maybe => (Self::No, NoAck::End),
        };
        *self = next;
        Some((cseq, follows))
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let one = self.waits()?;
        let haste = one.haste.map(|(Haste::Repeat(at) | Haste::Ask(at))| at);
        sooner(one.machine.next_deadline(), haste)
    }

    // ---- in a record ----------------------------------------------------------------------

    pub(super) fn image(&self, now: Instant) -> Option<UnackedTxImage> {
        self.waits().map(|one| UnackedTxImage {
            cseq: one.cseq,
            flow: one.flow.clone(),
            machine: one.machine.snapshot(now),
        })
    }

    pub(super) fn restore(image: Option<UnackedTxImage>, written: Instant) -> Self {
        image.map_or(Self::No, |image| {
            Self::Waits(Success {
                cseq: image.cseq,
                flow: image.flow,
                machine: UnackedSuccess::restore(&image.machine, written),
                astray: Astray::No,
                haste: None,
            })
        })
    }
}

/// A response of ours with another Contact; none if it has none.
pub(super) fn with_contact(response: &Bytes, contact: &str) -> Option<Bytes> {
    let message = Message::parse(response.clone()).ok()?;
    let old = message.header(HeaderName::Contact)?;
    let line = [b"\r\nContact: ", old.as_bytes(), b"\r\n"].concat();
    let mut windows = response.windows(line.len());
    let at = windows.position(|window| window == line.as_slice())?;
    let (before, rest) = response.split_at_checked(at)?;
    let after = rest.get(line.len()..)?;
    let new = [before, b"\r\nContact: ", contact.as_bytes(), b"\r\n", after];
    Some(new.concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Method: the one field is another, everything else is as it was.
    #[test]
    fn only_the_contact_is_rewritten() {
        let before = "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP a;branch=z9hG4bKx\r\n\
                      From: <sip:a@b>;tag=1\r\nTo: <sip:b@b>;tag=2\r\nCall-ID: c\r\n\
                      CSeq: 1 INVITE\r\nContact: <sip:192.0.2.1:5060;transport=udp>\r\n\
                      Content-Length: 5\r\n\r\nv=0\r\n";
        let contact = "<sip:192.0.2.2:5060;transport=udp>";
        let after = with_contact(&Bytes::from_static(before.as_bytes()), contact);
        let expected = before.replace("192.0.2.1", "192.0.2.2");
        assert_eq!(after.expect("it has one"), expected);
        let none = before.replace("Contact", "X-Contact");
        assert_eq!(with_contact(&none.into(), contact), None);
    }
}

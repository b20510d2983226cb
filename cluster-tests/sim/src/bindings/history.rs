//! The reference model for registrations: a binding acknowledged with 200 must be listed until the
//! UA changes it or it expires (NAMES.md 1).

use callring_proto::base::time::{Duration, Instant};

/// The least fraction of an expiry interval that passes before a fast clock considers it over.
const MIN_EXPIRY_FRACTION: (u32, u32) = (4, 5);

/// One REGISTER that a UA sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SentRegister {
    /// The number of the registered contact, or `None` if the UA unregistered.
    pub(super) contact: Option<u32>,
    /// The expiry interval. It counts from the send time, since the response may be late.
    pub(super) expires: Duration,
    pub(super) sent_at: Instant,
    /// When a node first sent 200 for it.
    pub(super) accepted_at: Option<Instant>,
}

/// All REGISTERs of one UA, in order, with their CSeq numbers.
#[derive(Debug, Default)]
pub(super) struct RegisterHistory(pub(super) Vec<(u32, SentRegister)>);

impl RegisterHistory {
    /// Records that the UA sent a REGISTER.
    pub(super) fn record_sent(
        &mut self,
        cseq: u32,
        contact: Option<u32>,
        expires: Duration,
        now: Instant,
    ) {
        let register = SentRegister {
            contact,
            expires,
            sent_at: now,
            accepted_at: None,
        };
        self.0.push((cseq, register));
    }

    /// Records that a node accepted the REGISTER with this CSeq.
    pub(super) fn record_accepted(&mut self, cseq: u32, at: Instant) {
        let register = self.0.iter_mut().find(|(known, _)| *known == cseq);
        if let Some((_, register)) = register {
            register.accepted_at.get_or_insert(at);
        }
    }

    /// Returns the contacts other than `contact` that may still be bound.
    pub(super) fn other_contacts(&self, contact: Option<u32>) -> Vec<u32> {
        let last = self
            .0
            .iter()
            .rposition(|(_, register)| register.accepted_at.is_some());
        let since = self.0.iter().skip(last.unwrap_or(0));
        let mut all: Vec<u32> = since.filter_map(|(_, register)| register.contact).collect();
        all.sort_unstable();
        all.dedup();
        all.retain(|number| Some(*number) != contact);

        all
    }

    /// Describes the violation, if any, in a response that lists these contacts of the UA to a
    /// request sent at `sent_at`. `own_cseq` is the request's CSeq if this UA sent it.
    pub(super) fn check_listed(
        &self,
        listed: &[u32],
        sent_at: Instant,
        now: Instant,
        own_cseq: Option<u32>,
    ) -> Option<String> {
        let before = |register: &SentRegister| register.accepted_at.is_some_and(|at| at < sent_at);
        let last = self
            .0
            .iter()
            .rposition(|(cseq, register)| before(register) || Some(*cseq) == own_cseq);
        let possible = self.0.iter().skip(last.unwrap_or(0));
        let ([] | [_]) = listed else {
            return Some(format!("contacts {listed:?} at once"));
        };

        let contact = listed.first().copied();
        if last.is_none() && contact.is_none() {
            return None;
        }

        let expired = |register: &SentRegister| {
            let expires = register.expires * MIN_EXPIRY_FRACTION.0 / MIN_EXPIRY_FRACTION.1;
            contact.is_none() && now.since(register.sent_at) >= expires
        };
        let mut possible = possible.map(|(_, register)| register);
        let fits = possible.any(|register| register.contact == contact || expired(register));
        let accepted = last.and_then(|at| self.0.get(at));
        (!fits).then(|| format!("contact {contact:?}, but the response listed {accepted:?}"))
    }
}

//! What a relayed call asks of an engine, and what the engine has of it: an offer, and maybe its
//! answer. Plain data; must not know legs, nor how an engine is spoken to.

use std::hash::Hasher as _;

use callring_sip::Uri;
use serde::{Deserialize, Serialize};

use super::Which;

/// The task that does an [`Order`] and gives back a [`Worked`](crate::sound::Worked), both in
/// postcard. A call has one under way at a time.
pub const TASK: &str = "media-relay";

/// One command to an engine. Done again under the same number it has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Counts the call's orders.
    pub number: u32,
    /// Names the session, as the order before gave it back. Empty: a new one, at any engine.
    pub memo: Vec<u8>,
    /// What is to be done.
    pub deed: Deed,
}

/// What an engine is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    /// This offer, as the other phone is to get it.
    Offer(Said),
    /// The same of the answer to the last offer.
    Answer(Said),
    /// Whether the session can stay where it is; this member tells the call when it can't any more.
    Attend,
    /// The session is over.
    Free {
        /// The memos of those that go on.
        others: [Vec<u8>; 2],
    },
}

/// A description on its way from one phone to the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Said {
    /// Whose it is.
    pub by: Which,
    /// As it came.
    pub description: String,
    /// The other one wants DTLS-SRTP and ICE.
    pub to_browser: bool,
}

impl Said {
    pub(super) fn new(by: Which, description: &[u8], to_browser: bool) -> Self {
        let description = String::from_utf8_lossy(description).into_owned();
        Self {
            by,
            description,
            to_browser,
        }
    }

    /// Whether it asks for DTLS-SRTP and ICE itself.
    #[must_use]
    pub fn is_browsers(&self) -> bool {
        is_browsers(self.description.as_bytes())
    }

    /// The same for all that differ in nothing but `o=`, in every build.
    fn print(&self) -> u64 {
        let mut hasher = siphasher::sip::SipHasher13::new();
        hasher.write_u8(u8::from(self.by == Which::Caller));
        let lines = self.description.split_inclusive('\n');
        lines
            .filter(|line| !line.starts_with("o="))
            .for_each(|line| hasher.write(line.as_bytes()));
        hasher.finish()
    }
}

pub(super) fn is_browsers(description: &[u8]) -> bool {
    let text = String::from_utf8_lossy(description);
    text.contains(" UDP/TLS/RTP/SAVP") && text.contains("\na=ice-ufrag:")
}

/// Whether a Contact is that of a phone on a WebSocket (RFC 7118 5.2).
pub(super) fn is_web(uri: &str) -> bool {
    let transport = Uri::parse(uri).ok().and_then(|uri| uri.param("transport"));
    transport.is_some_and(|one| one.eq_ignore_ascii_case("ws") || one.eq_ignore_ascii_case("wss"))
}

/// What an engine has of a call.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) memo: Vec<u8>,
    /// Its engine may be gone.
    pub(super) doubted: bool,
    /// The print of what it was given, and what it made of that.
    offer: Option<(u64, String)>,
    answer: Option<(u64, String)>,
}

impl Session {
    pub(super) fn doubt(&mut self) {
        self.doubted = !self.memo.is_empty();
    }

    /// The offer for the other phone, or what the engine has to do first.
    pub(super) fn offer(&self, offer: Said) -> Result<String, Deed> {
        match &self.offer {
            Some((print, made)) if *print == offer.print() => Ok(made.clone()),
            _ => Err(Deed::Offer(offer)),
        }
    }

    /// The same of an offer and its answer.
    pub(super) fn both(&self, offer: Said, answer: Said) -> Result<[String; 2], Deed> {
        let offered = self.offer(offer.clone())?;
        match &self.answer {
            Some((print, made)) if *print == answer.print() => Ok([offered, made.clone()]),
            // The answer before has struck codecs off the offer.
            Some(_) => Err(Deed::Offer(offer)),
            None => Err(Deed::Answer(answer)),
        }
    }

    /// The engine has done that.
    pub(super) fn note(&mut self, deed: &Deed, made: String) {
        match deed {
            Deed::Offer(said) => (self.offer, self.answer) = (Some((said.print(), made)), None),
            Deed::Answer(said) => self.answer = Some((said.print(), made)),
            Deed::Attend | Deed::Free { .. } => {}
        }
    }

    /// It may have done half of something.
    pub(super) fn forget(&mut self) {
        (self.offer, self.answer) = (None, None);
    }
}

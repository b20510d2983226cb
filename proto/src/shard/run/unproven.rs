//! The source of a datagram can be forged, and what we repeat for half a minute then hits somebody
//! else. Until a caller has shown that he receives, by anything that bears our seal, he
//! hears each thing once, and repetitions only up to twice the bytes that he has sent. The 2xx to
//! an INVITE is repeated all the same (RFC 3261 13.3.1.4). Our requests go where our answers do,
//! whatever Contact and Record-Route name.
//!
//! In no record: such a call is over within 64*T1 of its answer.

use bytes::Bytes;
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use super::Running;
use crate::shard::ground::Ground;
use callring_app::Books;
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};
use callring_sip::effect::LegId;
use callring_sip::leg::reply_flow;
use callring_sip::message::Message;

/// Different messages that are said whatever they cost; a final answer always is.
const SAID_MAX: usize = 6;
/// After so long anything may be said: a proxy wants to hear each minute that it still rings.
const QUIET: Duration = Duration::from_secs(50);
/// How often a 2xx is sent in 64*T1.
const SUCCESSES: u8 = 11;

/// A caller who has shown nothing yet.
#[derive(Debug)]
pub(in crate::shard) struct Unproven {
    back: Flow,
    /// Bytes that may be repeated; below zero if first words were more.
    credit: i64,
    successes: u8,
    /// Hashes of what he has heard, and when he did last.
    said: SmallVec<[u64; SAID_MAX]>,
    said_at: Option<Instant>,
}

fn size(bytes: &[u8]) -> u16 {
    u16::try_from(bytes.len()).unwrap_or(u16::MAX)
}

impl Unproven {
    /// None for a peer, and for who has come by a connection.
    pub(in crate::shard) fn of(
        (ground, books): (&Ground, &Books),
        request: &Message,
        flow: &Flow,
    ) -> Option<Box<Self>> {
        let apps = ground.apps();
        let stranger = apps.granted().is_some()
            && !flow.is_stream()
            && apps.peer(books.source_of(flow)).is_none();
        stranger.then(|| {
            Box::new(Self {
                back: reply_flow(request, flow),
                credit: 2 * i64::from(size(request.bytes())),
                said: SmallVec::new(),
                said_at: None,
                successes: 0,
            })
        })
    }

    /// `is_held`: the 2xx waits for a PRACK, so the provisional is repeated in its place. Else one
    /// lost datagram would cost a call that somebody has picked up.
    fn may_say(&mut self, bytes: &[u8], is_held: bool, now: Instant) -> bool {
        let status = bytes.strip_prefix(b"SIP/2.0 ");
        let class = status.and_then(|status| status.first());
        let answers = class == Some(&b'2') || is_held && class == Some(&b'1');
        if answers && self.successes < SUCCESSES {
            self.successes += 1;
            return true;
        }
        let (print, cost) = (SipHasher13::new().hash(bytes), i64::from(size(bytes)));
        let most = if class > Some(&b'2') {
            2 * SAID_MAX
        } else {
            SAID_MAX
        };
        let first = self.said.len() < most && !self.said.contains(&print);
        if first {
            self.said.push(print);
        }
        let may =
            first || self.credit >= cost || self.said_at.is_some_and(|at| now.since(at) >= QUIET);
        if may {
            (self.credit, self.said_at) = (self.credit - cost, Some(now));
        }
        may
    }
}

impl Running<'_> {
    /// Something has come for the call.
    pub(in crate::shard) fn note_proof(&mut self, message: &Message, flow: &Flow) {
        let Some(unproven) = &mut self.call.unproven else {
            return;
        };
        if message.call_id() != self.call.sip.first().dialog().call_id {
            return;
        }
        // Our tag was told to nobody but his address.
        if message.to_tag().is_some() || !message.is_request() {
            self.call.unproven = None;
        } else if flow.remote.ip() == unproven.back.remote.ip() {
            unproven.credit = unproven.credit.max(0) + 2 * i64::from(size(message.bytes()));
        }
    }

    /// Sends what a leg says, if it may be said.
    pub(super) fn send(&mut self, leg: LegId, mut flow: Flow, bytes: Bytes, now: Instant) {
        if let Some(unproven) = self.call.unproven.as_mut().filter(|_| leg == LegId::FIRST) {
            let is_held = self.call.sip.first().holds_success();
            if !unproven.may_say(&bytes, is_held, now) {
                return self.ground.counts.rejected.count("unproven");
            }
            if !bytes.starts_with(b"SIP/2.0 ") {
                flow = unproven.back.clone();
            }
        }
        self.ground.send_sip(Some(self.key), flow, bytes);
    }
}

//! Limits what is sent to a UDP caller whose address is not validated, because retransmissions to a
//! spoofed source would flood a third party.
//!
//! Any message that echoes our tag or branch validates the address. Until then each message is sent
//! once, and retransmissions are capped at twice the bytes received. The 2xx to INVITE is always
//! retransmitted (RFC 3261 13.3.1.4). Our requests go where our responses go, whatever Contact and
//! Record-Route specify.
//!
//! The budget is not replicated, because a call whose caller is never validated ends within 64*T1
//! of being answered.

use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use crate::shard::context::ShardContext;
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};
use callring_sip::leg::reply_flow;
use callring_sip::message::Message;

/// The number of distinct messages that are sent regardless of the budget. Failure responses get
/// twice as many.
const FIRST_SENDS_MAX: usize = 6;
/// After this idle time any message may be sent, because a proxy needs a provisional response every
/// minute.
const IDLE_RESET: Duration = Duration::from_secs(50);
/// The number of times that a 2xx is sent in 64*T1.
const SUCCESS_SENDS_MAX: u8 = 11;

/// The anti-amplification budget of a caller whose address is not yet validated.
#[derive(Debug)]
pub(crate) struct SendBudget {
    /// The flow of our responses, which our requests use too.
    pub(crate) reply_flow: Flow,
    /// The bytes left for retransmissions. Negative if the first transmissions exceeded the budget.
    credit: i64,
    /// How many 2xx have been sent outside the budget.
    success_sends: u8,
    /// Hashes of the messages sent so far. `last_sent` is the time of the latest.
    sent: SmallVec<u64, FIRST_SENDS_MAX>,
    last_sent: Option<Instant>,
}

fn size(bytes: &[u8]) -> u16 {
    u16::try_from(bytes.len()).unwrap_or(u16::MAX)
}

impl SendBudget {
    /// Returns `None` if no budget applies: for a peer, over a connection, or without quotas.
    pub(crate) fn of(cx: &ShardContext, request: &Message, flow: &Flow) -> Option<Box<Self>> {
        let is_unknown = cx.quotas().is_some() && !flow.is_stream() && cx.peer_of(flow).is_none();
        if !is_unknown {
            return None;
        }

        Some(Box::new(Self {
            reply_flow: reply_flow(request, flow),
            credit: 2 * i64::from(size(request.bytes())),
            sent: SmallVec::new(),
            last_sent: None,
            success_sends: 0,
        }))
    }

    /// Adds a message from the caller to its budget. Returns whether it validates the address.
    pub(super) fn on_received(&mut self, message: &Message, flow: &Flow) -> bool {
        if flow.remote.ip() == self.reply_flow.remote.ip() {
            self.credit = self.credit.max(0) + 2 * i64::from(size(message.bytes()));
        }
        // Our tag was sent only to the caller's address.
        message.to_tag().is_some() || !message.is_request()
    }

    /// Returns whether the message may be sent, and charges it. `is_2xx_held` means that the 2xx
    /// waits for a PRACK. A provisional response is then retransmitted outside the budget, as the
    /// 2xx would be. Otherwise one lost datagram would fail an answered call.
    pub(crate) fn try_send(&mut self, bytes: &[u8], is_2xx_held: bool, now: Instant) -> bool {
        let status = bytes.strip_prefix(b"SIP/2.0 ");
        // The first digit of the status code, or `None` for a request.
        let class = status.and_then(|status| status.first());
        let counts_as_success = class == Some(&b'2') || (is_2xx_held && class == Some(&b'1'));
        if counts_as_success && self.success_sends < SUCCESS_SENDS_MAX {
            self.success_sends += 1;
            return true;
        }

        let hash = SipHasher13::new().hash(bytes);
        let cost = i64::from(size(bytes));
        let max = if class > Some(&b'2') {
            2 * FIRST_SENDS_MAX
        } else {
            FIRST_SENDS_MAX
        };
        let is_first = self.sent.len() < max && !self.sent.contains(&hash);
        if is_first {
            self.sent.push(hash);
        }

        let allowed = is_first
            || self.credit >= cost
            || self.last_sent.is_some_and(|at| now.since(at) >= IDLE_RESET);
        if allowed {
            self.credit -= cost;
            self.last_sent = Some(now);
        }
        allowed
    }
}

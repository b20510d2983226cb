//! Remembers the subscriptions that callring has ended, and whose servers still send NOTIFY
//! requests (NAMES.md N26).
//!
//! To move a subscription to another server, callring sends the endpoint a final NOTIFY with the
//! reason `deactivated`. The old server does not know of that, so its later NOTIFYs get 481 here.
//! If this state is lost, they are forwarded, and the endpoint rejects them itself.

use std::collections::{BTreeSet, VecDeque};

use callring_sip::message::Message;
use callring_sip::method::Method;

use crate::shard::context::ShardContext;
use crate::shard::subscriptions::{FINAL_CSEQ, key_of};

/// The maximum number of dialogs that one shard remembers. The oldest is evicted.
const DIALOGS_MAX: usize = 50_000;

/// The ended dialogs, each identified by a keyed hash of its Call-ID and tags.
#[derive(Default)]
pub(super) struct Deactivated {
    all: BTreeSet<u64>,
    /// The same dialogs, oldest first.
    order: VecDeque<u64>,
}

/// Returns the keyed hash of the dialog of a NOTIFY, or of its response. It is also the hash ring
/// position of the subscription's record.
fn position(cx: &ShardContext, notify: &Message) -> u64 {
    key_of(cx, notify.call_id(), [notify.to_tag(), notify.from_tag()]).position
}

impl Deactivated {
    /// Notes the dialog if this is the response to callring's final NOTIFY.
    pub(super) fn on_response(&mut self, cx: &ShardContext, response: &Message) {
        if *response.method() != Method::Notify || response.cseq_number() != FINAL_CSEQ {
            return;
        }

        let dialog = position(cx, response);
        if self.all.insert(dialog) {
            self.order.push_back(dialog);
        }
        if self.order.len() > DIALOGS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
    }

    /// Returns whether a request is a server's NOTIFY in one of the dialogs.
    pub(super) fn contains(&self, cx: &ShardContext, request: &Message) -> bool {
        !self.all.is_empty()
            && *request.method() == Method::Notify
            && request.cseq_number() < FINAL_CSEQ
            && self.all.contains(&position(cx, request))
    }
}

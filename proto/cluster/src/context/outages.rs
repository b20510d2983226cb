//! Notes when links work again after an outage, so that messages can be delayed briefly after a
//! partition (PROTOCOL.md rule 22).
//!
//! If both sides have run a call, the side that loses it reports its state to the owner. The
//! messages that were buffered in the links arrive at the same moment. One that overtook the report
//! would be served from a state that is about to be replaced.

use std::collections::BTreeMap;

use crate::message_queue::{RoutedMessage, is_record_response};
use crate::wire::RelayPayload;
use callring_base::ids::NodeId;
use callring_base::time::{Duration, Instant};

/// The shortest time without a frame that counts as an outage.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
/// How long messages wait after an outage has ended.
const HOLD: Duration = Duration::from_secs(1);
/// The longest wait of one message, if several outages end one after the other.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// The direct link to one node.
#[derive(Debug)]
struct Link {
    session: u64,
    /// When its latest frame arrived.
    received_at: Instant,
    /// When an outage that the session has survived ended. Its buffered frames arrive then.
    resumed_at: Option<Instant>,
}

/// The ends of the outages between this shard and other nodes.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    links: BTreeMap<NodeId, Link>,
    /// When any link last resumed or began a session.
    reconnected_at: Option<Instant>,
}

impl Outages {
    /// Notes a frame on the direct link. `was_unresponsive` distinguishes an outage from an idle
    /// link.
    pub(crate) fn on_frame(
        &mut self,
        from: NodeId,
        session: u64,
        was_unresponsive: impl FnOnce() -> bool,
        now: Instant,
    ) {
        if let Some(link) = self.links.get_mut(&from)
            && link.session == session
        {
            if now.since(link.received_at) >= OUTAGE_MIN && was_unresponsive() {
                link.resumed_at = Some(now);
                self.reconnected_at = Some(now);
            }
            link.received_at = now;
        } else {
            let link = Link {
                session,
                received_at: now,
                resumed_at: None,
            };
            self.links.insert(from, link);
            self.reconnected_at = Some(now);
        }
    }

    /// Returns until when a message must wait if another member may yet report a state of its call.
    pub(crate) fn hold_until(&self, routed: &RoutedMessage, now: Instant) -> Option<Instant> {
        // A SIP message may have been buffered in the link from the node that received it. The
        // response to a call's query, such as for a user's registrations, may contain state that
        // was merged after the partition, over any link.
        let ended_at = match &routed.message {
            RelayPayload::Sip { flow, .. } => self.links.get(&flow.ingress)?.resumed_at?,
            signal if is_record_response(signal) => self.reconnected_at?,
            RelayPayload::Signal { .. } => return None,
        };

        let until = (ended_at + HOLD).min(routed.since + HOLD_MAX);
        (now < until).then_some(until)
    }

    /// Drops the state of a node whose member is gone.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.links.remove(&node);
    }
}

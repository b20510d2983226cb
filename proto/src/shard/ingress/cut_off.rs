//! Handles SIP at a member that is cut off from the others (PROTOCOL.md rules 36 and 39).
//!
//! Such a member *steps aside*: it serves no SIP, because the others may have taken its calls over.
//! It still notes *contact*, which is any sign that endpoints can reach it. Contact distinguishes
//! the last survivor of a cluster from a node that has been unplugged.

use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_base::time::Instant;
use callring_sip::leg::server_key;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::IngressHandler;
use crate::shard::common::is_position_key;

impl IngressHandler<'_> {
    /// Drops or rejects a message while this member has stepped aside. Returns whether it did.
    ///
    /// A datagram is retransmitted, and may then reach another member. A message from a connection
    /// is redelivered here if this member serves again before it closes the connection.
    #[cold]
    pub(super) fn refuse_while_cut_off(
        &mut self,
        message: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let locator = self.cx.ids.locator_of(message);
        if locator.is_some_and(|locator| is_position_key(locator.call)) {
            // A key without a call marks the response to a request of our own, such as a probe, a
            // ping or a trunk REGISTER. It changes no call, so it is handled as usual.
            return false;
        }

        if locator.is_some() || message.method().may_begin() {
            self.note_contact(message, flow, now);
        }

        let is_initial = message.is_request() && message.to_tag().is_none();
        let is_rejected = match message.method() {
            Method::Options => is_initial,
            Method::Invite => is_initial && flow.is_stream() && !self.has_responded_to(message),
            _ => false,
        };
        if is_rejected {
            // The 503 has no Retry-After. A trunk would apply that to our address, and thus also
            // avoid the member to which a virtual IP moves.
            self.cx
                .admission()
                .charge_and_log_rejection(message, flow, 503, "cut_off");
            self.cx.sender().respond(message, flow, 503);
        } else {
            self.cx.stats.rejected.count("cut_off");
        }
        true
    }

    /// Returns whether a call of this shard has responded to the INVITE. Its connection's shard
    /// still redelivers it, because each shard steps aside at its own check.
    fn has_responded_to(&self, invite: &Message) -> bool {
        let key = self.calls.of_invite(&server_key(invite));
        let call = key.and_then(|key| self.calls.get(key));
        call.is_some_and(|call| call.has_responded)
    }

    /// Counts a message of a call, or the response to a probe, as contact.
    pub(super) fn note_contact(&mut self, message: &Message, flow: &Flow, now: Instant) {
        // This member may have resumed service without the majority. A response at its own address
        // then proves nothing, because endpoints also respond to a node whose virtual IP has moved
        // to another node.
        let is_inconclusive = self.cx.cluster.connectivity().has_returned_alone()
            && !message.is_request()
            && self.cx.transport.bypasses_shared_address(flow);
        if !is_internal(flow) && !is_inconclusive {
            self.cx.cluster.connectivity_mut().on_endpoint_contact(now);
        }
    }
}

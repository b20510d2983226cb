//! Validates gossip before it reaches foca, the SWIM library, which trusts all input.
//!
//! Only a responsive member itself can change its incarnation or address. For an unresponsive one,
//! others may report a later incarnation, but no large jump. No number may exceed a ceiling that
//! rises with time, so a victim of false gossip can always move to a higher one. Any member may
//! report another as suspect or down: that is SWIM, and costs a live member only a new incarnation.

use callring_base::ids::{MemberId, NodeId};
use callring_base::time::Instant;
use foca::{Header, Member, Message, State};

use super::{Identity, Membership};

/// The largest jump in incarnation number accepted from a third party.
const STEP_MAX: u32 = 64;
/// With this many nodes known, a new node is accepted only from its own messages.
const NODES_MAX: usize = 4_096;

/// The reason why a gossip entry is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GossipRejection {
    /// The member is responding in another incarnation. The entry may be true if it has just
    /// restarted.
    RespondsAsAnother,
    IncarnationTooHigh,
    AddressChanged,
    TooManyNodes,
}

impl Membership {
    /// Sets the highest incarnation number accepted. It must rise with time and be about equal on
    /// all members.
    pub fn set_ceiling(&mut self, ceiling: u32) {
        self.ceiling = ceiling;
    }

    /// Notes a frame from a member, like [`Membership::on_frame_from_node`], on a link that this
    /// incarnation of the member established.
    pub fn on_frame_from_member(&mut self, member: MemberId, at: Instant) {
        self.roster.set_received(member.node, at);
        let listed = self.roster.identity(member.node);
        if listed.is_some_and(|listed| listed.incarnation.boot == member.incarnation.boot) {
            self.revoke_if_marked_down(member.node, at);
        }
        self.linked.insert(member.node, (member.incarnation, at));
    }

    /// Accepts the identity that the far end of a new link presented, even if gossip about it was
    /// ignored.
    pub fn set_linked(&mut self, remote: Identity, now: Instant) {
        self.on_frame_from_member(remote.member(), now);

        let listed = self.roster.identity(remote.member().node);
        if !self.has_left && listed.is_some_and(|listed| listed.incarnation < remote.incarnation) {
            self.gossip_state(Member::alive(remote));
            self.sync_from_foca(now);
        }
    }

    /// Passes the plausible part of a SWIM message to foca. Returns whether it was accepted.
    pub(super) fn on_swim(&mut self, from: NodeId, message: &[u8], now: Instant) -> bool {
        let Some(filtered) = self.filter_gossip(from, message, now) else {
            return false;
        };

        let result = self.foca.handle_data(&filtered, &mut self.outbox);
        if let Err(error) = &result {
            tracing::debug!(%error, ?from, "gossip message rejected");
        }
        result.is_ok()
    }

    /// Handles a member's announcement that it leaves. Returns whether it was accepted, which it is
    /// only from that member itself.
    pub(super) fn on_leaving(&mut self, from: NodeId, identity: &[u8]) -> bool {
        let Ok(identity) = postcard::from_bytes::<Identity>(identity) else {
            return false;
        };
        let is_own = identity.name == self.foca.identity().name;
        if is_own || identity.member().node != from {
            return false;
        }

        self.last_compared.clear();
        if self.roster.set_leaving(&identity) {
            self.gossip_state(Member::down(identity));
        }
        true
    }

    /// Returns foca's message (a header, a count and that many members) without its implausible
    /// entries, or `None` to reject it.
    fn filter_gossip(&mut self, from: NodeId, message: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (header, body) = postcard::take_from_bytes::<Header<Identity>>(message).ok()?;

        // The certificate identifies the sender, so the message must not name another.
        if header.src.member().node != from {
            return None;
        }

        // `TurnUndead` reports that this node is Down, which makes it raise its incarnation. False
        // gossip must not push it past the ceiling in that way, one number at a time.
        if header.message == Message::TurnUndead && !self.is_below_ceiling() {
            return None;
        }

        if header.src.incarnation.number > self.ceiling {
            self.note_ignored(
                &header.src,
                &header.src,
                GossipRejection::IncarnationTooHigh,
            );
            return None;
        }

        // Send the list of Down nodes ahead of the reply to a joining node. Replies to probes
        // repeat it, in case it is lost.
        if matches!(
            header.message,
            Message::Announce | Message::Feed | Message::Ping(_)
        ) {
            self.report_absentees(&header.src, now);
        }

        // A message without a count has no entries to filter.
        let Some((count, entries)) = body.split_first_chunk() else {
            return Some(message.to_vec());
        };

        let head = message.get(..message.len() - body.len())?;
        let count = u16::from_be_bytes(*count);
        self.filter_entries(&header.src, head, count, entries, now)
    }

    fn is_below_ceiling(&self) -> bool {
        self.identity().incarnation.number < self.ceiling
    }

    /// Rebuilds a message from its encoded header `head`, and the plausible ones among the `count`
    /// entries at the start of `rest`. Returns `None` if an entry is malformed.
    fn filter_entries(
        &mut self,
        sender: &Identity,
        head: &[u8],
        count: u16,
        mut rest: &[u8],
        now: Instant,
    ) -> Option<Vec<u8>> {
        // An entry about this node can make it raise its incarnation.
        let mut may_rise = self.is_below_ceiling();
        let mut kept = Vec::new();
        let mut count_kept = 0_u16;
        let mut to_contact = None;
        for _ in 0..count {
            let (entry, after) = postcard::take_from_bytes::<Member<Identity>>(rest).ok()?;
            let bytes = rest.get(..rest.len() - after.len())?;
            rest = after;

            let is_own = entry.id().name == self.identity().name;
            if let Some(reason) = self.check_entry(entry.id(), now) {
                self.note_ignored(sender, entry.id(), reason);
                if !is_own && entry.state() != State::Down {
                    to_contact = Some(entry.id().clone());
                }
            } else if !is_own || may_rise {
                if is_own {
                    // One message may raise this node's incarnation only once.
                    may_rise = false;
                }
                kept.extend_from_slice(bytes);
                count_kept += 1;
            }
        }

        if let Some(other) = to_contact {
            self.announce_to(other); // If the entry is true, the node will confirm it.
        }

        Some([head, &count_kept.to_be_bytes(), &kept, rest].concat())
    }

    /// Returns the reason to ignore a gossiped identity, if it is implausible.
    fn check_entry(&self, entry: &Identity, now: Instant) -> Option<GossipRejection> {
        let node = entry.member().node;
        let incarnation = entry.incarnation;
        let responds_as_earlier = self.linked.get(&node).is_some_and(|(linked, at)| {
            now.since(*at) <= self.config.contact_window() && *linked < incarnation
        });

        // The first matching arm decides. An older incarnation is harmless, because it loses.
        match self.roster.identity(node) {
            Some(listed) if incarnation < listed.incarnation => None,
            Some(listed) if incarnation == listed.incarnation => {
                (listed.addr != entry.addr).then_some(GossipRejection::AddressChanged)
            }
            Some(listed) if incarnation.number - listed.incarnation.number > STEP_MAX => {
                Some(GossipRejection::IncarnationTooHigh)
            }
            None if self.roster.count() >= NODES_MAX => Some(GossipRejection::TooManyNodes),
            _ if incarnation.number > self.ceiling => Some(GossipRejection::IncarnationTooHigh),
            _ if responds_as_earlier => Some(GossipRejection::RespondsAsAnother),
            _ => None,
        }
    }

    fn note_ignored(&mut self, sender: &Identity, subject: &Identity, reason: GossipRejection) {
        self.counts.implausible += 1;

        let number = subject.incarnation.number;
        if reason == GossipRejection::RespondsAsAnother {
            tracing::debug!(
                by = &*sender.name,
                of = &*subject.name,
                number,
                "ignoring a new incarnation until the member itself announces it"
            );
        } else {
            tracing::warn!(
                by = &*sender.name,
                of = &*subject.name,
                number,
                why = ?reason,
                "ignoring implausible gossip about a node; if this repeats, the sender's private \
                 key may be stolen"
            );
        }
    }
}

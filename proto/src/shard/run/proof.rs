//! Whoever has proven who he is stays that one (FLOWS.md F2.2): tags can be overheard, and a
//! request from elsewhere would move the call there. It may end the call; it changes nothing else
//! before its sender has proven the same. Who has proven nothing is pinned to his address, for as
//! long as somebody answers there.

use super::Running;
use crate::base::flow::{Flow, Transport};
use crate::base::shares::Pin;
use crate::base::time::Instant;
use crate::shard::ground::Ground;
use crate::shard::ground::pins::Old;
use crate::sip::dialog::leads_to;
use crate::sip::digest::Shown;
use crate::sip::message::Message;

impl Running<'_> {
    /// Whether a request inside the call comes from whom it should. If not it has been answered.
    pub(in crate::shard) fn is_proven(
        &mut self,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let id = self.call.sip.leg_of(request);
        let Some(leg) = self.call.sip.leg(id) else {
            return true;
        };
        let known = &leg.dialog().flow;
        if known == flow {
            return true;
        }
        if !proves_the_same(known, flow) {
            return refuse(self.ground, request, flow);
        }
        let address = flow.remote.ip().to_canonical();
        // Phones change between UDP and TCP as sizes demand; nobody leaves TLS for datagrams.
        let forgeable =
            !flow.is_stream() && !matches!(known.transport(), Transport::Udp | Transport::Tcp);
        if known.remote.ip().to_canonical() == address && !forgeable {
            return true;
        }
        if let Some((_, user)) = self.call.user.as_deref().filter(|(leg, _)| *leg == id) {
            return shows_password(self.ground, user, request, flow);
        }
        let (apps, books) = (self.ground.apps(), &*self.books);
        let peer = apps.peer(books.source_of(known));
        let pin = pin_of(self.ground, peer, known);
        if pin == Some(Pin::None) {
            return true;
        }
        if peer.is_some() && peer != apps.peer(books.source_of(flow)) {
            return refuse(self.ground, request, flow);
        }
        // A proxy may have brought the call, and stay out of its way.
        let dialog = leg.dialog();
        let named = leads_to(dialog).address.ip().to_canonical() == address && !forgeable;
        if pin.is_none()
            || named
            || leg.is_stranded()
            || leg.ended().is_some()
            || self.ground.has_lost(known)
        {
            return true;
        }
        match self
            .ground
            .ask_old((self.key, id), dialog, (request, flow), now)
        {
            Old::Silent => true,
            Old::Asked => false,
            Old::There => {
                self.ground.turn_down(request, flow, 403, "pinned");
                self.ground.answer_bare(request, flow, 403, None, &[]);
                false
            }
        }
    }
}

/// What holds for who came by `flow`. None: a peer may speak from each of its addresses.
fn pin_of(ground: &Ground, peer: Option<&str>, flow: &Flow) -> Option<Pin> {
    let shares = ground.apps().granted()?;
    if let Some(peer) = peer {
        return shares
            .pins
            .iter()
            .find(|(name, _)| name == peer)
            .map(|(_, pin)| *pin);
    }
    let unpinned = ground
        .listener_like(flow)
        .is_some_and(|place| shares.unpinned.contains(&place));
    Some(if unpinned { Pin::None } else { Pin::Source })
}

/// Answers who has not proven that he is the one; false, for he is not.
fn refuse(ground: &mut Ground, request: &Message, flow: &Flow) -> bool {
    ground.turn_down(request, flow, 403, "not_proven");
    ground.answer_bare(request, flow, 403, None, &[]);
    false
}

/// Whether `request` shows the password of `user`. If not its sender has been asked for it.
fn shows_password(ground: &mut Ground, user: &str, request: &Message, flow: &Flow) -> bool {
    if !ground.can_judge(request, flow) {
        return false;
    }
    let (shown, name) = ground.shown(request, flow);
    if name.as_deref() == Some(user) {
        return true;
    }
    // Another user's password is as good as none.
    let shown = match shown {
        Shown::Known { user, .. } => Shown::Wrong { user },
        shown => shown,
    };
    !ground.ask_who(request, flow, &shown)
}

/// Whether who is at the other end of `flow` has shown a certificate for a name of who was at
/// `known`, if that one has. Of a connection of ours we know who is there.
fn proves_the_same(known: &Flow, flow: &Flow) -> bool {
    let names = |flow: &Flow| {
        let connection = flow.connection.clone();
        connection.map_or_else(Vec::new, |one| one.proven.tls_names.clone())
    };
    let wanted = names(known);
    if wanted.is_empty() || known.is_ours() || flow.is_ours() {
        return true;
    }
    let same = |name: &String| wanted.iter().any(|one| one.eq_ignore_ascii_case(name));
    names(flow).iter().any(same)
}

//! Whoever has proven who he is stays that one (FLOWS.md F2.2): tags can be overheard, and a
//! request from elsewhere would move the call there. It may end the call; it changes nothing else
//! before its sender has proven the same. Who has proven nothing is pinned to his address, for as
//! long as somebody answers there.

use super::Running;
use crate::shard::ground::Ground;
use crate::shard::ground::pins::Old;
use callring_app::Books;
use callring_base::flow::{Flow, Transport};
use callring_base::shares::Pin;
use callring_base::time::Instant;
use callring_sip::dialog::next_hop_of;
use callring_sip::digest::Shown;
use callring_sip::message::Message;

impl Running<'_> {
    /// Whether a request inside the call comes from whom it should. If not it is dealt with:
    /// answered, dropped, or kept until more is known.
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
        // It is told 481. Whoever was at a leg that is gone is not who is at the one that is left.
        if self.call.lingering.is_some() && !leg.dialog().matches(request) {
            return true;
        }
        if !proves_the_same(known, flow) {
            return refuse(self.ground, request, flow);
        }
        if is_same_place(known, flow) {
            return true;
        }
        if self.ground.sources.is_banned(flow, now) {
            return false; // only calls of its own go on
        }
        if let Some((_, user)) = self.call.user.as_deref().filter(|(leg, _)| *leg == id) {
            return shows_password(self.ground, user, request, flow);
        }
        match pin_of((self.ground, self.books), known, flow) {
            Some(Pin::None) => true,
            None => refuse(self.ground, request, flow),
            Some(Pin::Source) => {
                let old = self.has_left(request, flow, now);
                if old == Old::There {
                    self.ground.turn_down(request, flow, 403, "pinned");
                    self.ground.answer_bare(request, flow, 403, None, &[]);
                }
                old == Old::Silent
            }
        }
    }

    /// The same for what can't be refused or asked for a password, and yet leads something away: a
    /// repetition has the answers go its way, and an ACK may say where the media go.
    pub(in crate::shard) fn is_believed(
        &mut self,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let leg = self.call.sip.leg(self.call.sip.leg_of(request));
        let Some(known) = leg.map(|leg| &leg.dialog().flow) else {
            return true;
        };
        is_same_place(known, flow)
            || self.ground.apps().granted().is_none()
            || pin_of((self.ground, self.books), known, flow) == Some(Pin::None)
            || self.has_left(request, flow, now) == Old::Silent
    }

    /// Whether a leg's peer has left its address for that of `flow`.
    fn has_left(&mut self, request: &Message, flow: &Flow, now: Instant) -> Old {
        let id = self.call.sip.leg_of(request);
        let Some(leg) = self.call.sip.leg(id) else {
            return Old::Silent;
        };
        // A proxy may have brought the call, and stay out of its way.
        let dialog = leg.dialog();
        let named = next_hop_of(&dialog.remote_target, &dialog.route_set).address();
        let named =
            named.is_some_and(|one| one.ip().to_canonical() == flow.remote.ip().to_canonical());
        let gone = leg.is_stranded() || leg.ended().is_some() || self.ground.has_lost(&dialog.flow);
        if gone || named && !is_weaker(&dialog.flow, flow) {
            return Old::Silent;
        }
        self.ground
            .ask_old((self.key, id), dialog, (request, flow), now)
    }
}

/// Phones change between UDP and TCP as sizes demand; nobody leaves TLS for datagrams.
fn is_weaker(known: &Flow, flow: &Flow) -> bool {
    !flow.is_stream() && !matches!(known.transport(), Transport::Udp | Transport::Tcp)
}

fn is_same_place(known: &Flow, flow: &Flow) -> bool {
    known.remote.ip().to_canonical() == flow.remote.ip().to_canonical() && !is_weaker(known, flow)
}

/// What holds for a move from `known` to `flow`. None: it leaves the addresses of a peer.
fn pin_of((ground, books): (&Ground, &Books), known: &Flow, flow: &Flow) -> Option<Pin> {
    let (apps, shares) = (ground.apps(), ground.apps().granted());
    let Some(peer) = apps.peer(books.source_of(known)) else {
        let place = ground.listener_like(known).unwrap_or_default();
        let pinned = shares.is_some_and(|shares| !shares.unpinned.contains(&place));
        return Some(if pinned { Pin::Source } else { Pin::None });
    };
    let mut pins = shares.iter().flat_map(|shares| &shares.pins);
    let pin = pins.find(|(name, _)| name == peer).map(|(_, pin)| *pin);
    match apps.peer(books.source_of(flow)) == Some(peer) {
        true => pin.or(Some(Pin::None)),
        false => pin.filter(|pin| *pin == Pin::None),
    }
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

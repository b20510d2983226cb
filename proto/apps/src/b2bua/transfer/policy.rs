//! Decides whether callring executes a REFER or a 3xx, or passes it to the other party (SIP.md
//! S13).
//!
//! The recipient of a passed message dials the target with its own rights. Unless the sender's peer
//! or the route sets `transfers`, the message is therefore executed if it would reach one of the
//! registrar's phones from a party with other rights. The opposite direction is executed too,
//! because an extension means nothing to a trunk.

use callring_app::{Callee, LegId, Source};
use callring_sip::Uri;

use crate::b2bua::legs::{source_of, user_of};
use crate::b2bua::state::Call;
use crate::common::{peer_table, uri_of};
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::dialog_lookup::FoundDialog;
use crate::routing::{Router, TransferRules};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// A user of callring's registrar.
    Phone,
    /// See [`TransferRules::own_servers`].
    Server,
    /// Any other party, such as a trunk.
    Outsider,
    /// A party that this call cannot identify or cannot pass the message to.
    Unknown,
}

/// The sender or the recipient of a REFER or a 3xx.
struct Endpoint {
    role: Role,
    peer: Option<String>,
}

impl Endpoint {
    const UNKNOWN: Self = Self {
        role: Role::Unknown,
        peer: None,
    };

    fn is_in(&self, peers: &std::collections::BTreeSet<String>) -> bool {
        self.peer.as_ref().is_some_and(|peer| peers.contains(peer))
    }
}

/// The router's rules, applied to one call.
struct Policy<'p, 'c> {
    router: &'p dyn Router,
    rules: &'p TransferRules,
    call: &'p Call<'c>,
}

impl<'p, 'c> Policy<'p, 'c> {
    /// Returns `None` if the router has no party whose transfers could be executed.
    fn new(router: &'p dyn Router, call: &'p Call<'c>) -> Option<Self> {
        let rules = router.transfer_rules()?;
        (rules.has_phones || !rules.executing.is_empty()).then_some(Self {
            router,
            rules,
            call,
        })
    }

    fn endpoint(&self, peer: Option<&str>, is_phone: bool) -> Endpoint {
        let role = match peer {
            Some(peer) if self.rules.own_servers.contains(peer) => Role::Server,
            _ if is_phone => Role::Phone,
            _ => Role::Outsider,
        };
        Endpoint {
            role,
            peer: peer.map(str::to_owned),
        }
    }

    fn at_source(&self, source: Source<'_>) -> Endpoint {
        self.endpoint(self.router.peer_from(source), source.user.is_some())
    }

    fn at_target(&self, target: &str) -> Endpoint {
        let peer = self.router.peer_of_callee(target);
        self.endpoint(peer, Callee::of(target).is_some())
    }

    fn at_leg(&self, leg: LegId) -> Endpoint {
        let source = source_of(self.call, leg);
        let Some(source) = source.filter(|_| !is_internal_leg(self.call, leg)) else {
            return Endpoint::UNKNOWN;
        };

        let user = user_of(self.call, leg);
        let mut endpoint = self.at_source(Source {
            user: user.as_deref(),
            ..source
        });
        if endpoint.role == Role::Outsider && endpoint.peer.is_some() && self.calls_as_user(leg) {
            endpoint.role = Role::Phone;
        }
        endpoint
    }

    /// Returns whether a caller that is identified by its address appears to be a phone: its From
    /// names the registrar, and no route leads to its peer. A forged From gains no rights, because
    /// the caller keeps its peer.
    fn calls_as_user(&self, leg: LegId) -> bool {
        let leg = self.call.context().legs.leg(leg);
        let Some(leg) = leg.filter(|leg| !leg.is_outgoing()) else {
            return false;
        };
        let dialog = leg.dialog();
        let Ok(from) = Uri::parse(uri_of(&dialog.remote_uri)) else {
            return false;
        };

        let host = from.host.as_str();
        let port = dialog.flow.advertise.strip_prefix(host);
        let is_node = port.is_some_and(|port| port.is_empty() || port.starts_with(':'));
        let names_registrar = is_node || peer_table(self.call).local_domain(host).is_some();
        names_registrar
            && !self
                .router
                .is_server(&format!("sip:{}", dialog.flow.remote))
    }

    /// Returns the party to which the requests of `leg` are forwarded, or are about to be.
    fn partner_of(&self, leg: LegId) -> Option<Endpoint> {
        let state = &*self.call.state;
        if let Some(other) = state.other_leg(leg) {
            return Some(self.at_leg(other));
        }

        let has_target = leg == state.caller && !state.current_target.is_empty();
        has_target.then(|| self.at_target(&state.current_target))
    }

    /// Returns the party that would receive a target's 3xx. The transferee of a transfer has no
    /// INVITE to which it could be a response.
    fn caller(&self) -> Endpoint {
        match self.call.state.transfer() {
            Some(_) => Endpoint::UNKNOWN,
            None => self.at_leg(self.call.state.caller),
        }
    }

    /// Returns whether no `transfers = "pass"` keeps the default from applying to `sender`.
    fn has_default(&self, sender: &Endpoint) -> bool {
        self.rules.has_phones
            && !self.call.state.passes_transfers
            && !sender.is_in(&self.rules.passing)
    }

    fn executes(&self, sender: &Endpoint, recipient: Option<Endpoint>) -> bool {
        if sender.is_in(&self.rules.executing) {
            return true;
        }
        let Some(recipient) = recipient.filter(|_| self.has_default(sender)) else {
            return false;
        };

        match (sender.role, recipient.role) {
            (Role::Server, _) | (_, Role::Server) => false,
            (Role::Phone, Role::Phone) => sender.peer != recipient.peer,
            // A phone has connected these two, so no route lets one of them direct the other.
            (Role::Outsider, Role::Outsider) => self.call.state.is_rerouted,
            _ => true,
        }
    }
}

/// Returns whether the route executes the transfers of both parties, or `applies` holds.
fn decide(
    router: &dyn Router,
    call: &Call<'_>,
    applies: impl FnOnce(&Policy<'_, '_>) -> bool,
) -> bool {
    call.state.executes_transfers
        || Policy::new(router, call).is_some_and(|policy| applies(&policy))
}

/// Returns whether callring executes a REFER from the current leg. Only the call at the other end
/// of an internal leg knows the rights of its UA.
pub(in crate::b2bua) fn executes_refer(router: &dyn Router, call: &Call<'_>) -> bool {
    let leg = call.leg();
    decide(router, call, |policy| {
        policy.executes(&policy.at_leg(leg), policy.partner_of(leg))
    }) && !is_internal_leg(call, leg)
}

/// Like [`executes_refer`], for a REFER whose Replaces names the dialog `found`. An attended
/// transfer between two phones is executed if the transfers in that other call are. The transferee
/// would otherwise send its INVITE with Replaces to a trunk.
pub(in crate::b2bua) fn executes_refer_to(
    router: &dyn Router,
    call: &Call<'_>,
    found: Option<&FoundDialog>,
) -> bool {
    executes_refer(router, call)
        || (found.is_some_and(|found| found.executes_transfers) && is_between_phones(router, call))
}

/// Returns whether this leg's REFER would be passed from one phone to another by default.
pub(in crate::b2bua) fn is_between_phones(router: &dyn Router, call: &Call<'_>) -> bool {
    Policy::new(router, call).is_some_and(|policy| {
        let sender = policy.at_leg(call.leg());
        let recipient = policy.partner_of(call.leg());
        policy.has_default(&sender)
            && sender.role == Role::Phone
            && recipient.is_some_and(|recipient| recipient.role == Role::Phone)
    })
}

/// Returns whether callring executes a 3xx to the initial INVITE from the callee at `source`.
pub(in crate::b2bua) fn executes_redirect(
    router: &dyn Router,
    call: &Call<'_>,
    source: Source<'_>,
) -> bool {
    decide(router, call, |policy| {
        policy.executes(&policy.at_source(source), Some(policy.caller()))
    })
}

/// Returns whether callring would execute the transfers of `target`, which has not responded yet.
pub(super) fn executes_for_target(router: &dyn Router, call: &Call<'_>, target: &str) -> bool {
    decide(router, call, |policy| {
        let caller = policy.at_leg(call.state.caller);
        policy.executes(&policy.at_target(target), Some(caller))
    })
}

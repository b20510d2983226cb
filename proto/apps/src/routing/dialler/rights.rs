//! Starts every outgoing leg of the built-in applications, and checks it against the rights of the
//! party that has asked for it. docs/security.md has the table of these rights.
//!
//! The rights depend on where the target came from, which [`ChosenBy`] records. The dial plan may
//! call anything. A URI that an endpoint has supplied, in a redirect, a REFER, a Path or a Contact,
//! could otherwise make callring place a call at the operator's expense.

use std::fmt;

use callring_app::{Binding, Call, Callee, Command, Dial, EndedBy, LegId, Reason, internal_dialog};
use callring_base::peer::is_sips;
use callring_sip::dialog::{next_hop_of, next_hop_uri};
use regex_lite::Regex;

use super::tls;
use crate::common::{peer_table, uri_of};
use crate::routing::Router;

/// The party that has chosen a target, with the source of its rights.
#[derive(Clone, Copy)]
pub(crate) enum ChosenBy<'a> {
    /// The dial plan or its webhook, for the party that has dialled, transferred or forwarded.
    Route,
    /// A server's 3xx, on a route that follows redirects.
    Redirect,
    /// An application, which may dial anything if it has no patterns.
    Application { dial_to: &'a [Regex] },
    /// A client on another machine, in a document that it has given to an application's call. Its
    /// token may be stolen, so a pattern must allow the target, as it must for a new call.
    ApiClient { dial_to: &'a [Regex] },
    /// An endpoint that transfers an application's call. The operator pays for the new leg, so a
    /// pattern must allow it.
    Transferor { dial_to: &'a [Regex] },
    /// The UA that has registered this binding of a user whom the party may call.
    Registration(&'a Binding),
    /// The UA of a dialog that is replaced or joined, in its Contact and Record-Route.
    Dialog { routes: &'a [String] },
    /// Another call, which has offered an internal dialog, or a route to an application. The leg
    /// does not leave the cluster.
    OtherCall,
}

/// Why a party may not call a target.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Denial {
    /// No `dial_to` pattern matches the target.
    NoPattern,
    /// A redirect leads to an address that the router does not allow.
    UnknownAddress,
    /// An endpoint has supplied a URI that only a route may call.
    NeedsRoute,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoPattern => "matches no pattern of dial_to",
            Self::UnknownAddress => "is neither at a peer nor the target of a route",
            Self::NeedsRoute => "was chosen by an endpoint, and leads to a peer or a server",
        })
    }
}

/// A target, together with the party that has chosen it.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// A SIP URI, which may end in `;peer=NAME`, or a `registered:` user.
    pub(crate) uri: &'a str,
    pub(crate) chosen_by: ChosenBy<'a>,
    /// Whether the target stands for a `sips:` URI, and so must be reached over TLS.
    is_secure: bool,
}

/// The priority of a leg when its peer is at a call or rate limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    NewCall,
    /// The host of the queues has granted the leg a channel of its peer.
    Paced,
    /// The leg replaces a lost one of an answered call, and takes precedence over new calls.
    Redial,
    /// The peer decides whether it can take the call, whatever its limits and its health are.
    Emergency,
}

impl<'a> Target<'a> {
    pub(crate) const fn new(uri: &'a str, chosen_by: ChosenBy<'a>) -> Self {
        Self {
            uri,
            chosen_by,
            is_secure: false,
        }
    }

    /// Sets the URI that the party has dialled, and that has led to this target.
    pub(crate) fn dialled_as(self, uri: &str) -> Self {
        Self {
            is_secure: is_sips(uri),
            ..self
        }
    }

    /// Applies the party's rights.
    pub(crate) fn check(self, router: &dyn Router) -> Result<(), Denial> {
        let (is_allowed, denial) = match self.chosen_by {
            ChosenBy::Route | ChosenBy::OtherCall | ChosenBy::Application { dial_to: [] } => {
                return Ok(());
            }
            ChosenBy::Application { dial_to }
            | ChosenBy::ApiClient { dial_to }
            | ChosenBy::Transferor { dial_to } => (is_listed(dial_to, self.uri), Denial::NoPattern),
            ChosenBy::Redirect => {
                let address = next_hop_of(self.uri, &[]).address();
                let is_permitted =
                    address.is_some_and(|address| router.may_call(self.uri, address));
                (is_permitted, Denial::UnknownAddress)
            }
            ChosenBy::Registration(binding) => {
                (!has_foreign_server(router, binding), Denial::NeedsRoute)
            }
            ChosenBy::Dialog { routes } => {
                (is_endpoint(router, self.uri, routes), Denial::NeedsRoute)
            }
        };

        if is_allowed { Ok(()) } else { Err(denial) }
    }

    /// Starts a leg to the target, which counts as a call of its peer.
    ///
    /// # Errors
    /// The status of the attempt: 403 without the right, or 503 if the peer is down or at a limit.
    pub(crate) fn start_leg<S>(
        self,
        call: &mut Call<'_, S>,
        router: &dyn Router,
        mut dial: Dial,
        priority: Priority,
    ) -> Result<LegId, u16> {
        if let Err(denial) = self.check(router) {
            let text = format!("target skipped: {} {denial}", dial.target);
            tracing::warn!(key = ?call.id(), "{text}");
            call.push_command(Command::Warning(text));
            return Err(403);
        }

        dial.is_emergency = priority == Priority::Emergency;
        let context = call.context();
        let peer = match self.chosen_by {
            ChosenBy::OtherCall => {
                dial.flow = Some(Box::new(internal_dialog::flow(context.owner.node)));
                if !internal_dialog::has_marker(&dial.target) {
                    dial.routes = vec![internal_dialog::route()];
                }
                None
            }
            _ => router.peer_of(self.uri),
        };

        // An emergency call must not fail for lack of TLS.
        let needs_tls = !matches!(self.chosen_by, ChosenBy::OtherCall)
            && priority != Priority::Emergency
            && (self.is_secure || tls::is_required(call));
        if needs_tls && !tls::secure(call, peer, &mut dial) {
            let text = format!(
                "target skipped: a sips: call requires TLS, and {} is reached without it",
                dial.target
            );
            tracing::warn!(key = ?call.id(), "{text}");
            call.push_command(Command::Warning(text));
            call.explain_failure(tls::NOT_SECURE, Reason::Unreachable.by(EndedBy::Callring));
            return Err(tls::NOT_SECURE);
        }

        let leg = match peer {
            Some(peer) => dial_peer(call, router, peer, dial, priority)?,
            None => call.dial(dial),
        };
        if let (ChosenBy::Registration(_), Some(callee)) = (self.chosen_by, Callee::of(self.uri)) {
            let command = Command::NameCallee(callee.user.to_owned());
            call.at(leg).push_command(command);
        }
        Ok(leg)
    }
}

/// Starts a leg that counts as a call of `peer`, unless that is down or at a limit.
fn dial_peer<S>(
    call: &mut Call<'_, S>,
    router: &dyn Router,
    peer: &str,
    mut dial: Dial,
    priority: Priority,
) -> Result<LegId, u16> {
    // A redial checks the peer's limits directly: `room` tests whether one more call fits, with
    // 0 other calls pending. `Command::Enter` then counts the new leg as a call of that peer.
    if priority == Priority::Redial {
        peer_table(call)
            .check_limits(peer, 0, call.context().now)
            .or(Err(503_u16))?;
    }
    if matches!(priority, Priority::Redial | Priority::Emergency) {
        let leg = call.dial(dial);
        call.at(leg).push_command(Command::Enter(peer.to_owned()));
        return Ok(leg);
    }

    // A peer that is down is not dialled, unless the INVITE has a flow of its own. The
    // parameter `peer` selects the outbound proxy, if several peers share the host.
    let hop = format!("{};peer={peer}", next_hop_uri(&dial.target, &dial.routes));
    if dial.flow.is_none() && call.is_target_down(&hop) {
        let is_stalled_pbx = peer_table(call).is_target_stalled(&hop) && router.is_pbx(&hop);
        if !is_stalled_pbx {
            call.explain_failure(503, Reason::PeerDown.by(EndedBy::Callring));
            call.skip_target(peer, dial);
            return Err(503);
        }
        // A PBX that has only just stopped responding may merely be slow. The INVITE waits for
        // it: clearing `others` disables the short timeout that leads to another target.
        dial.has_alternative = false;
    }

    if priority == Priority::Paced {
        let leg = call.dial(dial);
        call.at(leg)
            .push_command(Command::EnterPaced(peer.to_owned()));
        return Ok(leg);
    }
    call.dial_peer(peer, dial).or(Err(503))
}

/// Returns whether one of the `dial_to` patterns allows the target.
fn is_listed(patterns: &[Regex], target: &str) -> bool {
    // A URI with more than one `@` is rejected. Its real host follows the first `@`, but a pattern
    // such as `@example\.com$` would match the text after the second.
    let is_ambiguous = Callee::of(target).is_none() && target.matches('@').count() > 1;
    !is_ambiguous && patterns.iter().any(|pattern| pattern.is_match(target))
}

/// Returns every URI that a request passes: its routes, and then its target.
fn hops<'a>(target: &'a str, routes: &'a [String]) -> impl Iterator<Item = &'a str> {
    let routes = routes.iter().map(|route| uri_of(route));
    routes.chain([target])
}

/// Returns whether a binding's Path leads to a server other than the one that has sent its
/// REGISTER. Without a Path, the INVITE goes to the source of the REGISTER.
fn has_foreign_server(router: &dyn Router, binding: &Binding) -> bool {
    let source = binding.flow.remote.ip().to_canonical();
    let is_foreign = |hop: &str| {
        let address = next_hop_of(hop, &[]).address();
        let is_source = address.is_some_and(|address| address.ip().to_canonical() == source);
        let peer = router.peer_of(hop);
        let is_same_peer = peer.is_some() && peer == router.peer_at(source);
        !is_source && !is_same_peer && router.is_server(hop)
    };

    !binding.routes.is_empty() && hops(&binding.uri, &binding.routes).any(is_foreign)
}

/// Returns whether a dialog's remote target is an ordinary endpoint, reached through no peer or
/// server. A trunk that ignores Replaces would place a new call to the number in the target. The
/// next hop must also be an IP address or a registered user, because a host name may resolve to a
/// trunk.
fn is_endpoint(router: &dyn Router, target: &str, routes: &[String]) -> bool {
    let is_user = Callee::of(target).is_some();
    let has_address = next_hop_of(target, routes).address().is_some();
    let is_trunk = |hop| router.peer_of(hop).is_some() || router.is_server(hop);

    (has_address || (is_user && routes.is_empty())) && !hops(target, routes).any(is_trunk)
}

//! Resolves the target of a party's REFER through the dial plan, and applies the party's rights to
//! the result.
//!
//! The target is routed as if the party had dialled it. `dial_to` limits the result, unless that is
//! an application. Without `dial_to`, only users and the peers in `refer_from` may transfer, to
//! whatever their own routes lead to.

use callring_app::{Callee, Source};
use callring_sip::Uri;
use callring_sip::uri::user_address;

use super::commands::Dial;
use super::context::EventContext;
use super::party::PartyId;
use super::routed;
use crate::common::uri_of;
use crate::routing::dialler::internal::{InternalTarget, is_internal_leg};
use crate::routing::dialler::resolve_local;
use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::dialler::ringing::is_public_number;
use crate::routing::synthetic_invite::invite_for;

/// What a party may transfer a call to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Its own routes, within `dial_to` if that is set.
    Routes,
    /// The targets within `dial_to`.
    Listed,
    /// The same, except public telephone numbers.
    ListedInternal,
    Nothing,
}

/// The result of resolving a target.
#[derive(Default)]
pub(super) struct Resolved {
    /// The targets, with the addresses and header fields of their route. It has none if the party
    /// may not call the target.
    pub(super) dial: Dial,
    /// The application, which is then the last target.
    pub(super) application: Option<InternalTarget>,
}

impl EventContext<'_> {
    /// Returns the user at the party's endpoint: the one that has authenticated, or was dialled.
    fn user_of(&mut self, party_id: PartyId) -> Option<String> {
        let party = &self.state.parties[party_id];
        let leg = party.leg.filter(|leg| !is_internal_leg(&self.call, *leg))?;
        if party.cdr.incoming {
            return self.call.at(leg).source().user.map(str::to_owned);
        }

        match Callee::of(&party.cdr.to) {
            Some(callee) => Some(callee.user.to_owned()),
            None => self.router.user_at(&party.cdr.to),
        }
    }

    /// Returns what the party may transfer a call to. Anybody can be a caller, or answer a public
    /// number, so such a party must not place a call that the operator pays for.
    pub(super) fn reach_of(&mut self, party_id: PartyId) -> Reach {
        let is_user = self.user_of(party_id).is_some();
        let party = &self.state.parties[party_id];
        let peer = party.cdr.peer.as_deref();
        let mut listed = self.refer_from.iter();

        if is_user || listed.any(|name| name == "*" || Some(name.as_str()) == peer) {
            Reach::Routes
        } else if self.settings.dial_to.is_empty() {
            Reach::Nothing
        } else if party.cdr.incoming || is_public_number(&party.cdr.to) {
            Reach::ListedInternal
        } else {
            Reach::Listed
        }
    }

    /// Resolves the URI `to`, to which the party transfers its call.
    pub(super) fn resolve_target(&mut self, party_id: PartyId, to: &str) -> Resolved {
        let reach = self.reach_of(party_id);
        let is_barred = |uri: &str| reach == Reach::ListedInternal && is_public_number(uri);
        let leg = self.state.parties[party_id].leg;
        let Some(leg) = leg.filter(|_| reach != Reach::Nothing && !is_barred(to)) else {
            return Resolved::default();
        };
        let user = self.user_of(party_id);

        let router = self.router;
        let dial_to = &self.settings.dial_to;
        let call = self.call.at(leg);
        let is_listed = |uri: &str| {
            let uri = resolve_local(&call, uri.to_owned());
            let target = Target::new(&uri, ChosenBy::Transferor { dial_to });
            target.check(router).is_ok()
        };
        let mut unrouted = Resolved::default();
        unrouted
            .dial
            .to
            .0
            .extend(is_listed(to).then(|| to.to_owned()));

        // A URI of another server is dialled as it is, if `dial_to` allows that.
        let dialog = call.dialog();
        let is_local = router.user_at(to).is_some() || has_host(to, &dialog.flow.advertise);
        if (!is_local && is_listed(to)) || is_internal_leg(&call, leg) {
            return unrouted;
        }

        let from = match &user {
            Some(user) => user_address(user),
            None => format!("<{}>", uri_of(&dialog.remote_uri)),
        };
        let fields = vec![("Referred-By".to_owned(), from.clone())];
        let Some(request) = invite_for(to, &from, &fields, &[]) else {
            return Resolved::default();
        };
        let source = Source {
            user: user.as_deref(),
            ..call.source()
        };

        if let Some(route) = router.application_route(&request, source) {
            // A route that takes any number must not hide the users, so those are tried first.
            let mut resolved = match route.is_catch_all {
                false => Resolved::default(),
                true if is_local && reach != Reach::ListedInternal => unrouted,
                true => return unrouted,
            };
            resolved.dial.to.0.retain(|to| router.user_at(to).is_some());
            resolved.dial.headers.0 = fields;
            resolved.application = InternalTarget::application(route, to);
            let uri = resolved.application.as_ref().map(|app| app.uri.clone());
            resolved.dial.to.0.extend(uri);
            return resolved;
        }

        // A route's webhook may reject the call, so its targets alone give no right.
        let plan = router.route(&request, source).ok();
        let Some(plan) = plan.filter(|plan| plan.webhook.is_none()) else {
            return unrouted;
        };

        let mut routed = Resolved::default();
        routed::apply_plan(&mut routed.dial, plan, call.random(0));
        let targets = &mut routed.dial.to.0;
        targets.retain(|target| (dial_to.is_empty() || is_listed(target)) && !is_barred(target));
        if targets.is_empty() { unrouted } else { routed }
    }
}

/// Returns whether a URI has the host of `address`, which is a host with an optional port, and no
/// other port.
fn has_host(uri: &str, address: &str) -> bool {
    let address = format!("sip:{address}");
    let (Ok(uri), Ok(own)) = (Uri::parse(uri), Uri::parse(&address)) else {
        return false;
    };

    let is_same_port = uri.port.is_none() || uri.port == own.port.or(Some(5060));
    uri.host.as_str().eq_ignore_ascii_case(own.host.as_str()) && is_same_port
}

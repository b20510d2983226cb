//! Proxies an endpoint's REGISTER to a server of its PBX, and hides a spare's refusal
//! (NAMES.md N25).
//!
//! The endpoint's Contact is replaced by a *token* at our own address, so the servers reach the
//! endpoint through the cluster. After a server's 2xx, the binding is stored in the user's record,
//! whose owner sends the endpoint its 200.
//!
//! A spare's refusal must not reach an endpoint that the active server has accepted, because the
//! endpoint might stop registering. [`super::turns`] decides which server gets each REGISTER.

use bytes::Bytes;
use callring_app::ProxyRoute;
use callring_base::flow::Flow;
use callring_base::time::Instant;
use callring_sip::digest::relay::server_id;
use callring_sip::header::{HeaderName, NameAddr};
use callring_sip::message::Message;
use callring_sip::registrar::{PushParams, aor_of, proxied};

use super::turns::{Destination, Refresh};
use super::{BAD_REQUEST, NO_ROUTE, Proxy, Rejection, Routing};
use crate::shard::context::ShardContext;
use crate::shard::registrar::{AcceptedRegister, ServerOutcome, ServerVerdict, store_accepted};

/// The expiry of a Contact that names none (RFC 3261 10.2.1.1).
const DEFAULT_EXPIRY_S: u32 = 3_600;

/// The servers of a REGISTER's route.
pub(super) struct Servers {
    /// The name of the PBX's peer.
    peer: String,
    /// The servers' URIs, most preferred first.
    pub(super) targets: Vec<String>,
    /// Whether one server gets all calls. Otherwise the route spreads them.
    has_spares: bool,
}

impl Servers {
    pub(super) fn of(route: &ProxyRoute) -> Result<Self, Rejection> {
        Ok(Self {
            peer: route.peer.clone().ok_or(NO_ROUTE)?,
            targets: route.targets.clone(),
            has_spares: route.has_spares,
        })
    }
}

/// An endpoint's REGISTER that has been sent to a server.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) request: &'a Message,
    pub(super) flow: &'a Flow,
    pub(super) servers: &'a Servers,
    /// The `server_id` of the recipient.
    pub(super) server: u32,
}

impl Attempt<'_> {
    fn refresh(&self, cx: &ShardContext) -> Option<Refresh> {
        read_refresh(cx, self.request, self.flow, self.servers)
    }

    /// Returns the recipient's URI in the route.
    fn target(&self) -> Option<&String> {
        self.servers
            .targets
            .iter()
            .find(|target| server_id(target) == self.server)
    }

    /// Returns whether the recipient is the active server, or no server is active.
    fn went_to_active_server(&self, cx: &ShardContext) -> bool {
        let targets = &self.servers.targets;
        cx.peers
            .active_target(targets)
            .is_none_or(|index| server_id(&targets[index]) == self.server)
    }

    /// Returns the first server that is not *lost*, which means down for so long that its endpoints
    /// no longer wait for it. Returns `None` if that is the recipient.
    fn other_preferred_server(&self, cx: &ShardContext) -> Option<&String> {
        self.servers
            .targets
            .iter()
            .find(|target| !cx.peers.is_target_lost(target))
            .filter(|target| server_id(target) != self.server)
    }

    /// Passes the request to the owner of the user's bindings, which sends the response. Returns
    /// `None` if To has no address-of-record.
    fn send_to_record_owner(
        &self,
        cx: &mut ShardContext,
        max_s: u32,
        outcome: Option<&ServerOutcome>,
        now: Instant,
    ) -> Option<()> {
        let accepted = AcceptedRegister {
            user: proxied::user_at(&aor(self.request)?, &self.servers.peer),
            flow: self.flow.clone(),
            bytes: Bytes::copy_from_slice(self.request.bytes()),
            max_s,
            requested_s: first_bound_contact(self.request).map_or(1, |(_, seconds)| seconds),
        };
        store_accepted(cx, accepted, outcome, now);
        Some(())
    }
}

fn aor(request: &Message) -> Option<String> {
    aor_of(&request.to().ok()?.uri)
}

fn contacts(message: &Message) -> impl Iterator<Item = NameAddr<'_>> {
    message
        .values(HeaderName::Contact)
        .flat_map(NameAddr::parse)
}

/// Returns the expiry of a Contact: its own parameter, or else the Expires header.
fn expiry(message: &Message, contact: &NameAddr<'_>) -> Option<u32> {
    let own = contact
        .params
        .value("expires")
        .and_then(|value| value.parse().ok());
    own.or_else(|| message.expires())
}

/// Returns the token and the requested expiry of the first Contact that a REGISTER adds or
/// refreshes.
fn first_bound_contact(request: &Message) -> Option<(String, u32)> {
    for contact in contacts(request) {
        let seconds = expiry(request, &contact).unwrap_or(DEFAULT_EXPIRY_S);
        if seconds > 0 {
            return Some((proxied::token(&aor(request)?, &contact), seconds));
        }
    }
    None
}

/// Replaces the endpoint's Contacts with tokens at our address, and removes the extensions that end
/// here. Returns `None` if To has no address-of-record.
pub(super) fn rewrite(
    request: &Message,
    out: &Flow,
    headers: &mut Vec<(String, String)>,
) -> Option<()> {
    let aor = aor(request)?;
    headers.retain(
        |(name, value)| match HeaderName::from_bytes(name.as_bytes()) {
            HeaderName::Contact => value.trim() == "*",
            HeaderName::Supported
            | HeaderName::Require
            | HeaderName::RecordRoute
            | HeaderName::Path => false,
            _ => true,
        },
    );

    let bound = first_bound_contact(request).map(|(token, _)| token);
    for contact in contacts(request) {
        let token = proxied::token(&aor, &contact);
        // An endpoint that has moved removes its old Contact, which may have the same token.
        if expiry(request, &contact) == Some(0) && bound.as_ref() == Some(&token) {
            continue;
        }

        let mut value = format!("<{}>", proxied::contact_uri(&token, out));
        for param in contact
            .params
            .iter()
            .filter(|param| param.is("expires") || param.is("q"))
        {
            value.extend([";", param.raw]);
        }
        headers.push(("Contact".to_owned(), value));
    }
    Some(())
}

/// Returns the last part of a token, which identifies the endpoint among those of its user.
fn endpoint_id(token: &str) -> &str {
    token.rsplit('~').next().unwrap_or_default()
}

/// Returns the hash under which the turns of a user at this PBX are kept.
fn user_key(cx: &ShardContext, aor: &str, servers: &Servers) -> u64 {
    cx.ids.keyed_hash(&proxied::user_at(aor, &servers.peer))
}

/// Extracts what decides which server gets a REGISTER. Returns `None` unless the request binds a
/// Contact on a route with several servers.
fn read_refresh(
    cx: &ShardContext,
    request: &Message,
    flow: &Flow,
    servers: &Servers,
) -> Option<Refresh> {
    if servers.targets.len() <= 1 {
        return None;
    }

    let (token, requested_s) = first_bound_contact(request)?;
    let aor = aor(request)?;
    let (removed, bound): (Vec<_>, Vec<_>) =
        contacts(request).partition(|contact| expiry(request, contact) == Some(0));

    let mut contents = format!("{} {:?}", flow.remote, flow.id());
    let uris = bound.iter().map(|contact| contact.uri.as_str());
    for part in uris.chain(request.values(HeaderName::Path)) {
        contents.extend([" ", part]);
    }

    Some(Refresh {
        user: user_key(cx, &aor, servers),
        call_id: cx.ids.keyed_hash(request.call_id()),
        contents: cx.ids.keyed_hash(&contents),
        endpoint_id: endpoint_id(&token).to_owned(),
        cseq: request.cseq_number(),
        requested_s,
        removes_contact: !removed.is_empty(),
        is_woken_by_push: cx.apps.urls().push.is_some()
            && PushParams::of(bound.first()?.uri.as_str()).is_some(),
    })
}

impl Proxy<'_> {
    /// Returns the server that gets this REGISTER, or `None` if the request needs no server any
    /// longer. That is the active server, unless a spare has its turn, in which one refresh goes to
    /// it. A retry with credentials goes to the server that has sent the challenge.
    pub(super) fn select_server(
        &mut self,
        request: &Message,
        flow: &Flow,
        route: &ProxyRoute,
        active: String,
        now: Instant,
    ) -> Result<Option<String>, Rejection> {
        let servers = &Servers::of(route)?;
        let targets = &route.targets;
        let refresh = read_refresh(self.cx, request, flow, servers);

        // An endpoint that has one CSeq counter for all its requests may skip a number, so that its
        // retry is not recognised by the CSeq. A turn that waits for credentials identifies it too.
        let open_turn = refresh
            .as_ref()
            .and_then(|refresh| self.state.turns.open_turn(refresh, now));
        let credentials = self.digest_relay(request, flow).credentials();
        let challenger = match credentials {
            Some(marked) if marked.is_retry || open_turn == Some(marked.server) => targets
                .iter()
                .find(|target| server_id(target) == marked.server)
                .filter(|target| !self.cx.peers.is_target_lost(target)),
            _ => None,
        };

        let Some(refresh) = refresh else {
            return Ok(Some(challenger.cloned().unwrap_or(active)));
        };

        match self
            .state
            .turns
            .select(&self.cx.peers, &refresh, targets, challenger, now)
        {
            Some(Destination::Server(target)) => Ok(Some(target.clone())),
            Some(Destination::TimedOut(spare)) => {
                // Forget the transaction, and treat the spare's silence as a refusal with 408.
                let via = request.top_via().map_err(|_| BAD_REQUEST)?;
                let key = self.cx.ids.keyed_hash(&self.proxy_branch(request, &via));
                self.state.transactions.remove(key);

                let attempt = Attempt {
                    request,
                    flow,
                    servers,
                    server: server_id(spare),
                };
                if self.hide_refusal(attempt, 408, now) {
                    Ok(None)
                } else {
                    Ok(Some(active))
                }
            }
            None => Ok(Some(active)),
        }
    }

    /// Handles a server's 2xx.
    pub(super) fn on_registered(&mut self, attempt: Attempt<'_>, response: &Message, now: Instant) {
        self.forget_removed(attempt);
        let Some((token, requested_s)) = first_bound_contact(attempt.request) else {
            // The request only removes or queries bindings.
            attempt.send_to_record_owner(self.cx, DEFAULT_EXPIRY_S, None, now);
            return;
        };

        let name = callring_sip::uri::unescape(&token);
        let own_contact =
            contacts(response).find(|contact| contact.uri.user_text().as_ref() == Some(&name));
        let granted = own_contact
            .as_ref()
            .and_then(|contact| expiry(response, contact));
        let seconds = granted
            .or_else(|| response.expires())
            .unwrap_or(requested_s)
            .max(1);

        let Some(refresh) = attempt.refresh(self.cx) else {
            // The route has only one server, so there are no turns to plan.
            attempt.send_to_record_owner(self.cx, seconds, None, now);
            return;
        };

        // The server's list of Contacts is trusted only if it includes the one just registered.
        let tokens = contacts(response).filter_map(|contact| contact.uri.user_text());
        let listed =
            own_contact.map(|_| tokens.map(|token| endpoint_id(&token).to_owned()).collect());
        let verdict = ServerVerdict::Accepted { seconds, listed };
        self.record_verdict_and_store(attempt, &refresh, verdict, now);
    }

    /// Forgets the turns of the endpoints that the REGISTER has removed.
    fn forget_removed(&mut self, attempt: Attempt<'_>) {
        let request = attempt.request;
        let Some(aor) = aor(request) else {
            return;
        };

        let removes_all = request
            .values(HeaderName::Contact)
            .any(|value| value.trim() == "*");
        let removed = contacts(request).filter(|contact| expiry(request, contact) == Some(0));
        let tokens = Vec::from_iter(removed.map(|contact| proxied::token(&aor, &contact)));

        let is_removed =
            |id: &str| removes_all || tokens.iter().any(|token| endpoint_id(token) == id);
        self.state
            .turns
            .forget(user_key(self.cx, &aor, attempt.servers), is_removed);
    }

    /// Accepts a request that a spare has refused, if it only repeats what the active server has
    /// accepted. Returns whether it has accepted the request. The refusal then does not count as a
    /// failed login.
    pub(super) fn hide_refusal(&mut self, attempt: Attempt<'_>, status: u16, now: Instant) -> bool {
        let refresh = attempt.refresh(self.cx);
        let Some(refresh) = refresh.filter(|refresh| self.state.turns.is_repetition(refresh, now))
        else {
            return false;
        };

        // A spare that is active in place of the first server, and has not accepted this endpoint
        // before, may just have an outdated configuration. Its refusal is hidden too, because it
        // could make the endpoint stop registering, and the first server may return soon.
        let first = attempt.servers.targets.first();
        let is_outdated_spare = attempt.servers.has_spares
            && attempt.target() != first
            && !self.state.turns.is_accepted_at(&refresh, attempt.server);
        let is_final = attempt.went_to_active_server(self.cx)
            && attempt.other_preferred_server(self.cx).is_none()
            && !is_outdated_spare;
        if is_final {
            self.state
                .turns
                .forget(refresh.user, |id| id == refresh.endpoint_id);
            return false;
        }

        self.record_verdict_and_store(attempt, &refresh, ServerVerdict::Refused(status), now)
            .is_some()
    }

    /// Sends a request whose refusal by a spare cannot be hidden to the preferred server instead.
    /// Credentials in it are for the spare's nonce, so they are stale there. Returns false if the
    /// refusal is final.
    pub(super) fn retry_at_preferred(&mut self, attempt: Attempt<'_>, now: Instant) -> bool {
        let Attempt { request, flow, .. } = attempt;
        let Some(target) = attempt.other_preferred_server(self.cx).cloned() else {
            return false;
        };
        let Routing::Proxy(route) = self.route(request, flow) else {
            return false;
        };

        self.proxy_to(request, flow, target, route, now).is_ok()
    }

    /// Records a server's verdict, and passes the request on to be stored and answered with 200.
    /// Returns `None` if it could not be passed on.
    fn record_verdict_and_store(
        &mut self,
        attempt: Attempt<'_>,
        refresh: &Refresh,
        verdict: ServerVerdict,
        now: Instant,
    ) -> Option<()> {
        let target = attempt.target()?;
        let targets = &attempt.servers.targets;
        // The expiry at the active server, if that one has just accepted the request.
        let active_s = match verdict {
            ServerVerdict::Accepted { seconds, .. } if attempt.went_to_active_server(self.cx) => {
                Some(seconds)
            }
            _ => None,
        };

        let turns = &mut self.state.turns;
        if let Some(seconds) = active_s {
            turns.on_accepted_by_active(refresh, seconds, now);
        }
        turns.note_verdict(refresh, target, &verdict, now);
        let granted_s = match active_s {
            Some(seconds) => {
                turns.grant_after_active(&self.cx.peers, refresh, targets, seconds, now)
            }
            None => turns.grant_after_spare(refresh, targets),
        };

        // A sleeping endpoint is woken to refresh shortly before its binding ends. Its binding must
        // therefore end with the expiry in our 200 (`granted_s`), and not with the active server's
        // longer expiry.
        let needs_push =
            refresh.is_woken_by_push && matches!(verdict, ServerVerdict::Accepted { .. });
        let outcome = ServerOutcome {
            endpoint: refresh.endpoint_id.clone(),
            targets: targets.clone(),
            has_spares: attempt.servers.has_spares,
            target: target.clone(),
            is_active: active_s.is_some(),
            verdict,
            granted_s,
            binding_s: if needs_push {
                Some(granted_s)
            } else {
                active_s
            },
        };
        attempt.send_to_record_owner(self.cx, granted_s, Some(&outcome), now)
    }
}

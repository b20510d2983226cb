//! Connection authentication: a UA that has registered over a connection is not challenged on it
//! again (NAMES.md N20).
//!
//! Only the shard that holds the connection knows of the login, but another member may serve the
//! request. That shard therefore adds an *assertion*: an Authorization field with a MAC over the
//! connection, the user and the request's identifiers. Any member can verify that field, and none
//! forwards it, as with all credentials for our realms.

use std::collections::BTreeMap;

use super::state::{AuthState, full_name};
use crate::shard::common::{Identifiers, LocalNode};
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};
use callring_sip::digest::{Source, nonce_of};
use callring_sip::header::{HeaderName, NameAddr};
use callring_sip::htdigest::Users;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::{aor_among, aor_in};
use callring_sip::stateless_proxy::with_field;

/// An address-of-record that a connection may use without credentials, until its binding expires.
#[derive(Clone, Copy, Debug)]
struct RegisteredAor {
    /// See [`aor_hash`].
    hash: u64,
    expires_at: Instant,
}

/// The authentication state of one connection.
#[derive(Debug, Default)]
struct ConnectionLogin {
    /// A hash of the Contact in the last REGISTER.
    contact: u64,
    /// The binding that was registered over the connection, if it has one.
    binding: Option<RegisteredAor>,
    /// A hash of the last nonce with which a REGISTER was challenged on this connection.
    nonce: Option<u64>,
    /// Set if the connection has registered for another party, as a proxy does, or used a nonce
    /// that was issued elsewhere and may have been sniffed.
    untrusted: bool,
}

/// The authentication state by connection number.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLogins(BTreeMap<u64, ConnectionLogin>);

impl ConnectionLogins {
    /// Removes a closed connection.
    pub(crate) fn forget(&mut self, flow: &Flow) {
        if let Some(id) = flow.id() {
            self.0.remove(&id.number);
        }
    }

    /// Notes a REGISTER that has arrived on one of this shard's connections.
    pub(crate) fn on_request(
        &mut self,
        auth: &AuthState,
        ids: &Identifiers,
        request: &Message,
        flow: &Flow,
    ) -> Option<()> {
        if !request.is_request() || *request.method() != Method::Register {
            return None;
        }

        let users = auth.users.as_ref()?;
        let login = self.0.entry(flow.id()?.number).or_default();
        let server = auth.digest_server(&ids.sealer, request)?;
        let address = flow.remote.ip();
        let claim = server.claim(&Source { request, address })?;

        let user = full_name(&claim.user, server.realm);
        let nonce = ids.position(&claim.nonce);
        let is_own_address = aor_in(request, users.domains())?.strip_prefix("sip:") == Some(&user);
        let contact = request
            .contact()
            .map(|contact| ids.position(contact.uri.as_str()));

        login.untrusted |= !is_own_address || is_proxied(request) || login.nonce != Some(nonce);
        login.contact = contact.unwrap_or(login.contact);
        Some(())
    }

    /// Notes the nonce or the binding's expiry in a REGISTER response sent on such a connection.
    pub(crate) fn on_response(
        &mut self,
        auth: &AuthState,
        ids: &Identifiers,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) -> Option<()> {
        if *response.method() != Method::Register {
            return None;
        }

        if response.status() == Some(401) {
            let nonce = nonce_of(response.header(HeaderName::WwwAuthenticate)?)?;
            let login = self.0.get_mut(&flow.id()?.number)?;
            login.nonce = Some(ids.position(nonce));
        }
        if !matches!(response.status(), Some(200 | 403)) {
            return None;
        }

        let users = auth.users.as_ref()?;
        let aor = aor_hash(users, ids, &aor_in(response, users.domains())?);
        let login = self.0.get_mut(&flow.id()?.number)?;
        let seconds = response
            .values(HeaderName::Contact)
            .flat_map(NameAddr::parse)
            .find(|contact| ids.position(contact.uri.as_str()) == login.contact)
            .and_then(|contact| contact.params.value("expires")?.parse().ok());
        login.binding = seconds.map(|seconds| RegisteredAor {
            hash: aor,
            expires_at: now + Duration::from_secs(seconds),
        });
        Some(())
    }

    /// Returns an out-of-dialog request with the assertion added, if its sender has registered over
    /// this connection.
    pub(crate) fn assert_identity(
        &self,
        auth: &AuthState,
        ids: &Identifiers,
        node: &LocalNode,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> Option<Message> {
        let is_eligible = request.method().may_begin() || *request.method() == Method::Message;
        if !is_eligible || !node.holds_connection(flow) {
            return None;
        }

        let login = self.0.get(&flow.id()?.number)?;
        let has_credentials = request.header(HeaderName::Authorization).is_some();
        if login.untrusted || has_credentials || is_proxied(request) {
            return None;
        }

        let registered = login.binding?;
        let users = auth.users.as_ref()?;
        let (aor, value) = identity_assertion(users, &ids.sealer, request, flow)?;
        if now >= registered.expires_at || aor_hash(users, ids, &aor) != registered.hash {
            return None;
        }
        Message::parse(with_field(request, "Authorization", &value)).ok()
    }
}

fn is_proxied(request: &Message) -> bool {
    request.values(HeaderName::Via).nth(1).is_some()
}

/// Hashes an address-of-record with the current user table, so that any password change invalidates
/// all connection logins.
fn aor_hash(users: &Users, ids: &Identifiers, aor: &str) -> u64 {
    ids.position(aor) ^ users.fingerprint()
}

/// Returns the From address, and the Authorization value that asserts it for this request on
/// this connection.
fn identity_assertion(
    users: &Users,
    sealer: &Sealer,
    request: &Message,
    flow: &Flow,
) -> Option<(String, String)> {
    let aor = aor_among(&request.from().ok()?.uri, users.domains())?;
    let call_id = request.call_id();
    let tag = request.from_tag();
    let cseq = request.cseq_number();
    let covered = (flow.id()?, &aor, call_id, tag, cseq);
    let seal = sealer.fingerprint(&[b"vouched", &postcard::to_stdvec(&covered).ok()?]);

    let (_, realm) = aor.rsplit_once('@')?;
    let value = format!("Digest realm=\"{realm}\", vouched={seal:x}");
    Some((aor, value))
}

/// Verifies a member's assertion. Returns the user, and a number that identifies the request as
/// a nonce would.
pub(super) fn asserted_identity(
    users: &Users,
    sealer: &Sealer,
    request: &Message,
    flow: &Flow,
) -> Option<(String, u64)> {
    let header = request.header(HeaderName::Authorization);
    let header = header.filter(|header| header.contains("vouched="))?;
    let (aor, value) = identity_assertion(users, sealer, request, flow)?;

    // Compare keyed hashes, so that the timing reveals nothing.
    let hash = |text: &str| sealer.fingerprint(&[text.as_bytes()]);
    if hash(header) != hash(&value) {
        return None;
    }

    let user = aor.strip_prefix("sip:")?;
    Some((user.to_owned(), sealer.position(value.as_bytes())))
}

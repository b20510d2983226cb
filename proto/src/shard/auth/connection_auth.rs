//! Connection authentication: a UA that has registered over a connection is not challenged on it
//! again (NAMES.md N20).
//!
//! Only the shard that holds the connection knows of the login, but another member may serve the
//! request. The shard with the connection therefore adds an *assertion*: an Authorization field
//! with a MAC over the connection, the user and the request's identifiers. Any member can verify
//! that field, and none forwards it, as with all credentials for our realms.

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
    ) {
        if !request.is_request() || *request.method() != Method::Register {
            return;
        }
        let (Some(users), Some(connection)) = (&auth.users, flow.id()) else {
            return;
        };
        let login = self.0.entry(connection.number).or_default();

        // Only a REGISTER with credentials for one of our addresses can lead to a login.
        let Some(server) = auth.digest_server(&ids.sealer, request) else {
            return;
        };
        let address = flow.remote.ip();
        let Some(claim) = server.claim(&Source { request, address }) else {
            return;
        };
        let Some(aor) = aor_in(request, users.domains()) else {
            return;
        };

        let user = full_name(&claim.user, server.realm);
        let is_own_address = aor.strip_prefix("sip:") == Some(&user);
        let is_own_nonce = login.nonce == Some(ids.keyed_hash(&claim.nonce));
        login.untrusted |= !is_own_address || is_proxied(request) || !is_own_nonce;

        if let Some(contact) = request.contact() {
            login.contact = ids.keyed_hash(contact.uri.as_str());
        }
    }

    /// Notes the nonce or the binding's expiry in a REGISTER response sent on such a connection.
    pub(crate) fn on_response(
        &mut self,
        auth: &AuthState,
        ids: &Identifiers,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) {
        if *response.method() != Method::Register {
            return;
        }
        let Some(login) = flow.id().and_then(|id| self.0.get_mut(&id.number)) else {
            return;
        };

        match response.status() {
            Some(401) => {
                let challenge = response.header(HeaderName::WwwAuthenticate);
                if let Some(nonce) = challenge.and_then(nonce_of) {
                    login.nonce = Some(ids.keyed_hash(nonce));
                }
            }
            // A response that does not list the UA's Contact ends the login.
            Some(200 | 403) => {
                if let Some(users) = &auth.users
                    && let Some(aor) = aor_in(response, users.domains())
                {
                    let seconds = granted_expiry(ids, response, login.contact);
                    login.binding = seconds.map(|seconds| RegisteredAor {
                        hash: aor_hash(users, ids, &aor),
                        expires_at: now + Duration::from_secs(seconds),
                    });
                }
            }
            _ => {}
        }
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

/// Returns the seconds that a REGISTER response grants to the Contact with this hash.
fn granted_expiry(ids: &Identifiers, response: &Message, contact_hash: u64) -> Option<u64> {
    let contact = response
        .values(HeaderName::Contact)
        .flat_map(NameAddr::parse)
        .find(|contact| ids.keyed_hash(contact.uri.as_str()) == contact_hash)?;
    contact.params.value("expires")?.parse().ok()
}

fn is_proxied(request: &Message) -> bool {
    request.values(HeaderName::Via).nth(1).is_some()
}

/// Hashes an address-of-record with the current user table, so that any password change invalidates
/// all connection logins.
fn aor_hash(users: &Users, ids: &Identifiers, aor: &str) -> u64 {
    ids.keyed_hash(aor) ^ users.fingerprint()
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
    let seal = sealer.fingerprint(&[b"vouched", &postcard::to_vec(&covered).ok()?]);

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

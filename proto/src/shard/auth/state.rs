//! The users, realms and nonce epoch against which requests are authenticated.
//!
//! A nonce is valid for two [nonce epochs](crate::io::Input::NonceEpoch) (FLOWS.md F8.4). The
//! realms are the domains of the user table. Challenges and credentials for those realms are
//! removed from every message that is passed on.

use std::sync::Arc;

use callring_app::{Apps, Command};
use callring_base::flow::Flow;
use callring_sip::digest::{ClaimedIdentity, DigestServer, Source, realm_of};
use callring_sip::header::HeaderName;
use callring_sip::htdigest::Users;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::aor_among;
use callring_sip::registrar::proxied::is_proxied;

use super::http_directory::{Account, Directory, UserQuery, request_hash};

/// The header fields that carry challenges or credentials.
const AUTH_HEADERS: [HeaderName; 4] = [
    HeaderName::Authorization,
    HeaderName::ProxyAuthorization,
    HeaderName::WwwAuthenticate,
    HeaderName::ProxyAuthenticate,
];

/// The state that digest authentication uses.
#[derive(Default)]
pub(crate) struct AuthState {
    /// The user table. `None` disables authentication.
    pub(crate) users: Option<Arc<Users>>,
    /// The cluster's nonce epoch, by which nonces expire.
    nonce_epoch: u32,
    /// The HTTP directory of further users.
    pub(crate) directory: Option<Directory>,
}

impl AuthState {
    /// Enables or disables authentication and the directory, as `apps` has them. An installed user
    /// table is kept, because it may be newer than the one in `apps`.
    pub(crate) fn configure(&mut self, apps: &Apps) {
        let installed = self.users.take();
        self.users = apps
            .initial_users()
            .map(|initial| installed.unwrap_or(initial));

        match &apps.urls().users {
            Some(url) => self.directory.get_or_insert_default().set_url(url),
            None => self.directory = None,
        }
    }

    /// Returns whether a user such as `alice@example.com` exists. Only such users can register or
    /// keep bindings (NAMES.md N11). With an HTTP directory, or at a server, any user may exist.
    pub(crate) fn has_user(&self, user: &str) -> bool {
        let users_and_name = self.users.as_ref().zip(user.rsplit_once('@'));
        self.directory.is_some()
            || is_proxied(user)
            || users_and_name
                .is_some_and(|(users, (name, domain))| users.get(name, domain).is_some())
    }

    /// Starts a new nonce epoch.
    pub(crate) fn set_nonce_epoch(&mut self, epoch: u32) {
        self.nonce_epoch = epoch;
        if let Some(directory) = &mut self.directory {
            directory.on_new_epoch();
        }
    }

    /// Returns whether an authenticated user has put another user's address in From. A peer may,
    /// because it forwards calls.
    pub(crate) fn is_impersonating(
        &self,
        apps: &Apps,
        sealer: &Sealer,
        request: &Message,
        flow: &Flow,
        source: callring_app::Source<'_>,
    ) -> bool {
        let (Some(user), Some(users)) = (source.user, &self.users) else {
            return false;
        };

        let from = request.from().ok();
        let from = from.and_then(|from| aor_among(&from.uri, users.domains()));
        let Some(aor) = from.filter(|aor| aor.strip_prefix("sip:") != Some(user)) else {
            return false;
        };

        let named = aor.trim_start_matches("sip:").rsplit_once('@');
        let is_listed = named.is_some_and(|(name, domain)| users.get(name, domain).is_some());
        let account = self.account(sealer, request, flow);
        let allowed = account.and_then(|account| account.may_use(&aor));

        // The exemption needs a peer that is identified by its address or by this particular user
        // name. A peer that matches every authenticated user, and thus also the empty name, does
        // not qualify.
        let peer = |user| apps.peer(callring_app::Source { user, ..source });
        let may_use_address = allowed.unwrap_or(!is_listed);
        !may_use_address && peer(None).is_none() && peer(Some(user)) == peer(Some(""))
    }

    /// Returns the digest server for the request's realm, if authentication is enabled.
    pub(super) fn digest_server<'a>(
        &'a self,
        sealer: &'a Sealer,
        request: &Message,
    ) -> Option<DigestServer<'a>> {
        Some(DigestServer {
            realm: self.users.as_ref()?.realm(request)?,
            epoch: self.nonce_epoch,
            sealer,
        })
    }

    /// Returns the identity that `request` claims, if only the directory can know that user.
    pub(super) fn directory_claim(
        &self,
        sealer: &Sealer,
        request: &Message,
        flow: &Flow,
    ) -> Option<ClaimedIdentity> {
        self.directory.as_ref()?;
        let users = self.users.as_ref()?;
        let server = self.digest_server(sealer, request)?;

        let address = flow.remote.ip();
        let claim = server.claim(&Source { request, address })?;
        let is_listed = users.get(&claim.user, server.realm).is_some();
        (!is_listed).then_some(claim)
    }

    /// Returns the directory's cached entry for exactly this request.
    pub(crate) fn account(
        &self,
        sealer: &Sealer,
        request: &Message,
        flow: &Flow,
    ) -> Option<&Account> {
        let directory = self.directory.as_ref()?;
        let hash = request_hash(sealer, request, flow);
        directory.account(hash)
    }

    pub(super) fn user_query(
        &self,
        sealer: &Sealer,
        request: &Message,
        flow: &Flow,
    ) -> Option<UserQuery> {
        // Require our nonce, so that a spoofed source cannot cause a lookup.
        let claim = self.directory_claim(sealer, request, flow);
        let claim = claim.filter(|claim| claim.has_valid_nonce)?;

        let users = self.users.as_ref()?;
        let party = match request.method() {
            Method::Register => request.to(),
            _ => request.from(),
        };
        let party = party.ok();
        Some(UserQuery {
            user: claim.user,
            realm: users.realm(request)?.to_owned(),
            aor: party.and_then(|party| aor_among(&party.uri, users.domains())),
            source: flow.remote.ip().to_canonical(),
        })
    }

    /// Removes challenges and credentials for our own realms, so that they are not leaked and no
    /// other party can challenge in our name.
    pub(crate) fn strip_own_auth(&self, fields: &mut Vec<(String, String)>) {
        let Some(users) = &self.users else {
            return;
        };

        let is_own_realm = |value: &str| {
            let realm = realm_of(value);
            users
                .domains()
                .iter()
                .any(|domain| realm.is_some_and(|realm| realm.eq_ignore_ascii_case(domain)))
        };
        fields.retain(|(name, value)| {
            let name = HeaderName::from_bytes(name.as_bytes());
            !(AUTH_HEADERS.contains(&name) && is_own_realm(value))
        });
    }

    /// Applies `strip_own_auth` to the header fields of an application's command.
    pub(crate) fn sanitize_command(&self, mut command: Command) -> Command {
        match &mut command {
            Command::Dial(dial) => self.strip_own_auth(&mut dial.headers),
            Command::Request(_, request) => self.strip_own_auth(&mut request.headers),
            Command::HangUp(options) => self.strip_own_auth(&mut options.headers),
            Command::Respond(_, reply) => {
                let before = reply.headers.len();
                self.strip_own_auth(&mut reply.headers);
                // A 401 or 407 without a challenge is invalid (RFC 3261 21.4.2), so send 403.
                if reply.headers.len() < before && matches!(reply.status, 401 | 407) {
                    reply.status = 403;
                }
            }
            _ => {}
        }
        command
    }
}

/// Returns `name@realm`. Some UAs already include the domain in their user name.
pub(super) fn full_name(user: &str, realm: &str) -> String {
    let name = match user.rsplit_once('@') {
        Some((name, domain)) if domain == realm => name,
        _ => user,
    };
    format!("{name}@{realm}")
}

//! Digest authentication of incoming requests (FLOWS.md F8.4). Any member can verify the response
//! to another member's challenge. Authorisation is left to the callers.
//!
//! A nonce needs no shared state: it is authenticated under the cluster key, and covers the
//! Call-ID, the source address and the [nonce epoch](crate::io::Input::NonceEpoch). The password
//! hash comes from the user table or, for a user who is not listed there, from the HTTP directory.
//! A caller must therefore run [`Authenticator::look_up_user_or_reject`] before
//! [`Authenticator::authenticate`]. That step also rejects a login that has failed too often.

use callring_base::flow::Flow;
use callring_base::reason::{EndedBy, Reason};
use callring_sip::digest::relay::LoginOutcome;
use callring_sip::digest::{AuthResult, Source};
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::connection_auth::asserted_identity;
use super::http_directory::{Account, LookupStatus};
use super::state::{AuthState, full_name};
use crate::shard::admission::{Admission, AdmissionControl};
use crate::shard::transport::Sender;

/// Borrows the shard state that is needed to verify credentials and to send challenges.
pub(crate) struct Authenticator<'a> {
    pub(crate) state: &'a mut AuthState,
    pub(crate) admission_state: &'a mut Admission,
    /// Whether trace events are enabled.
    pub(crate) is_tracing: bool,
    pub(crate) sender: Sender<'a>,
}

impl Authenticator<'_> {
    /// Verifies a request's credentials. Returns the result, and on success the user as
    /// `name@realm`.
    pub(crate) fn authenticate(
        &mut self,
        request: &Message,
        flow: &Flow,
    ) -> (AuthResult, Option<String>) {
        if request.header(HeaderName::Authorization).is_none() {
            return (AuthResult::Nothing, None);
        }
        let state = &*self.state;
        let sealer = &*self.sender.ids.sealer;
        let Some(users) = state.users.as_deref() else {
            return (AuthResult::Nothing, None);
        };

        if let Some((user, nonce)) = asserted_identity(users, sealer, request, flow) {
            let name = Some(user.clone());
            return (AuthResult::Known { user, nonce }, name);
        }

        let Some(server) = state.digest_server(sealer, request) else {
            return (AuthResult::Nothing, None);
        };
        let address = flow.remote.ip();
        let source = Source { request, address };
        let account = state.account(sealer, request, flow);
        if let Some(claim) = state.directory_claim(sealer, request, flow) {
            // The directory has the user's password hash for one algorithm. If the UA has used
            // another, or no lookup result is cached, a stale nonce makes the UA try again.
            let is_other_algorithm =
                |account: &Account| account.hash().is_some_and(|hash| hash != claim.hash);
            if account.is_none_or(is_other_algorithm) {
                return (AuthResult::Stale, None);
            }
        }

        let secret = |user: &str, hash| {
            let listed = users.secret(user, server.realm, hash);
            listed.or(account.and_then(Account::secret)).cloned()
        };
        let auth = server.check(&source, HeaderName::Authorization, secret);
        match &auth {
            AuthResult::Known { user, .. } => {
                let name = full_name(user, server.realm);
                self.sender.stats.auth.count("right");
                if *request.method() == Method::Register {
                    self.count_login(request, flow, &name, LoginOutcome::Accepted);
                }
                (auth, Some(name))
            }
            // This is counted even if no challenge follows, because a sender that needs no login
            // could still see whether it has gained the user's rights.
            AuthResult::Wrong { user } => {
                let name = full_name(user, server.realm);
                self.count_login(request, flow, &name, LoginOutcome::Wrong);
                (auth, None)
            }
            AuthResult::Nothing | AuthResult::Stale => (auth, None),
        }
    }

    fn count_login(&mut self, request: &Message, flow: &Flow, user: &str, outcome: LoginOutcome) {
        let now = self.admission_state.now;
        let mut admission = self.admission();
        let login = admission.login_of_user(user);
        admission.count_login(request, flow, login, outcome, now);
    }

    /// Returns whether the request answers a challenge for a login that has failed too often.
    fn is_blocked(&mut self, request: &Message, flow: &Flow) -> bool {
        if !self.admission_state.has_failed_logins(flow) {
            return false;
        }
        let Some(server) = self.state.digest_server(&self.sender.ids.sealer, request) else {
            return false;
        };
        let address = flow.remote.ip();
        let claim = server.claim(&Source { request, address });
        let Some(claim) = claim.filter(|claim| claim.has_valid_nonce) else {
            return false;
        };

        let user = full_name(&claim.user, server.realm);
        let now = self.admission_state.now;
        let admission = self.admission();
        admission.blocks_user(flow, admission.login_of_user(&user), now)
    }

    /// Sends a 401 challenge that fits the result `auth`. Returns false if authentication is not
    /// configured.
    pub(crate) fn challenge(&mut self, request: &Message, flow: &Flow, auth: &AuthResult) -> bool {
        let state = &*self.state;
        let Some(users) = &state.users else {
            return false;
        };
        let mut rng = self.sender.ids.fork_rng();
        let sealer = &*self.sender.ids.sealer;
        let Some(server) = state.digest_server(sealer, request) else {
            return false;
        };

        let address = flow.remote.ip();
        let source = Source { request, address };
        // A user of the directory has a hash for only one algorithm, so only that is offered.
        let account_hash = state.account(sealer, request, flow).and_then(Account::hash);
        let hashes =
            account_hash.map_or_else(|| users.hashes(request, server.realm), |hash| vec![hash]);
        let stale = *auth == AuthResult::Stale;
        let challenges = server.challenges(&source, &hashes, stale, &mut rng);

        let result = match auth {
            AuthResult::Nothing | AuthResult::Known { .. } => "asked",
            AuthResult::Stale => "stale",
            AuthResult::Wrong { user } => {
                let is_listed = |hash: &_| users.secret(user, server.realm, *hash).is_some();
                let exists = account_hash.is_some() || hashes.iter().any(is_listed);
                let reason = if exists {
                    Reason::WrongPassword
                } else {
                    Reason::UnknownLogin
                };
                self.on_failed_login(request, flow, user, reason);
                "wrong"
            }
        };
        self.sender.stats.auth.count(result);

        let fields: Vec<_> = challenges
            .iter()
            .map(|value| ("WWW-Authenticate", value))
            .collect();
        self.sender.respond_with(request, flow, 401, None, &fields);
        true
    }

    /// Counts, logs and reports a failed login. The response does not reveal the `reason`.
    fn on_failed_login(&mut self, request: &Message, flow: &Flow, user: &str, reason: Reason) {
        self.admission_state.count_rejection(flow, "login");
        tracing::warn!(
            target: "callring::login",
            method = %request.method(),
            source = %flow.remote,
            user,
            reason = %reason.code(),
            ended_by = %EndedBy::Callring.code(),
            "a login failed: {}",
            reason.text()
        );
        self.admission()
            .count_and_trace_rejection(request, flow, 401, reason, reason.text());
    }

    fn admission(&mut self) -> AdmissionControl<'_> {
        AdmissionControl {
            admission_state: self.admission_state,
            apps: self.sender.apps,
            peers: self.sender.peers,
            node: self.sender.node,
            sealer: &self.sender.ids.sealer,
            is_tracing: self.is_tracing,
            stats: self.sender.stats,
            outbox: self.sender.outbox,
        }
    }

    /// Starts a directory lookup if the request's user is not known locally. Responds with 503 if
    /// the login is blocked, whatever its password.
    pub(crate) fn look_up_user(&mut self, request: &Message, flow: &Flow) -> LookupStatus {
        if self.is_blocked(request, flow) {
            self.admission()
                .charge_and_log_rejection(request, flow, 503, "login_blocked");
            self.sender.respond_unavailable(request, flow);
            return LookupStatus::Blocked;
        }

        let sealer = &self.sender.ids.sealer;
        let query = self.state.user_query(sealer, request, flow);
        match (query, &mut self.state.directory) {
            (Some(query), Some(directory)) => {
                directory.look_up(&mut self.sender, &query, request, flow)
            }
            _ => LookupStatus::Ready,
        }
    }

    /// Like [`Authenticator::look_up_user`], but also responds with 503 if the lookup has failed.
    /// Unless the status is `Ready`, the caller must stop processing the request.
    #[must_use]
    pub(crate) fn look_up_user_or_reject(
        &mut self,
        request: &Message,
        flow: &Flow,
    ) -> LookupStatus {
        let status = self.look_up_user(request, flow);
        if status == LookupStatus::Failed {
            self.reject_unverifiable(request, flow);
        }
        status
    }

    /// Responds with 503 when credentials cannot be checked. After a 401 or 403, a UA would treat
    /// its password as wrong and stop retrying.
    pub(crate) fn reject_unverifiable(&mut self, request: &Message, flow: &Flow) {
        self.sender.stats.auth.count("unknown");
        self.admission()
            .log_uncharged_rejection(request, flow, 503, Reason::DirectoryFailed);
        self.sender.respond_unavailable(request, flow);
    }
}

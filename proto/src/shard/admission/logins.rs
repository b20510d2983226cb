//! Limits wrong passwords, whether this cluster or a PBX's server checks them (FLOWS.md F8.6).
//!
//! A source's requests reach different shards and members. A shard therefore reports each failure
//! to all others, and every shard derives the same blocks from its own [`LoginTable`].
//!
//! [`LoginTable`]: super::login_table::LoginTable

use std::sync::Arc;

use callring_base::flow::Flow;
use callring_base::quota::{Net, Quotas};
use callring_base::time::{Instant, millis};
use callring_cluster::wire::{
    Address, Frame, LoginEndpoint, LoginEvent, LoginFailure, LoginReport,
};
use callring_sip::digest::relay::LoginOutcome;
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::failed_logins::Block;
use super::heavy_hitters::SourceClass;
use super::login_table::{Verifier, prefix_of};
use super::registered_endpoints::Learnt;
use super::{Admission, AdmissionControl, classify};
use crate::io::Input;

fn endpoint_of(flow: &Flow, login: u64) -> LoginEndpoint {
    LoginEndpoint {
        source: Net::source(flow.remote.ip()),
        port: flow.remote.port(),
        login,
    }
}

impl Admission {
    /// Returns false if no login from this flow can be blocked. This needs no credentials.
    pub(crate) fn has_failed_logins(&self, flow: &Flow) -> bool {
        self.logins.has_failures(Net::source(flow.remote.ip()))
    }
}

impl AdmissionControl<'_> {
    fn hash(&self, parts: &[&[u8]]) -> u64 {
        u64::try_from(self.sealer.fingerprint(parts) >> 64).expect("64 bits are left")
    }

    /// Returns the hash that identifies one of the cluster's own users, given as `name@realm`.
    pub(crate) fn login_of_user(&self, user: &str) -> u64 {
        // An HTTP directory may ignore the case of a name.
        self.hash(&[b"login", user.to_lowercase().as_bytes()])
    }

    /// Returns whether the password of one of the cluster's own users must not be checked now.
    pub(crate) fn blocks_user(&self, flow: &Flow, login: u64, now: Instant) -> bool {
        let logins = &self.admission_state.logins;
        logins.blocks(endpoint_of(flow, login), Verifier::Cluster, now)
    }

    /// Returns whether a request with credentials must not reach a server now.
    pub(super) fn blocks_at_server(
        &self,
        request: &Message,
        flow: &Flow,
        login: u64,
        now: Instant,
    ) -> bool {
        let method = self.method_hash(request);
        let logins = &self.admission_state.logins;
        logins.blocks(endpoint_of(flow, login), Verifier::Server { method }, now)
    }

    fn method_hash(&self, request: &Message) -> u64 {
        self.hash(&[b"method", request.method().as_str().as_bytes()])
    }

    /// See [`LoginFailure::request`].
    fn request_hash(&self, request: &Message) -> u64 {
        let to = request.to().map_or("", |to| to.uri.as_str());
        self.hash(&[request.method().as_str(), request.request_uri(), to].map(str::as_bytes))
    }

    /// See [`LoginFailure::attempt`].
    fn attempt_hash(&self, request: &Message) -> u64 {
        let cseq = request.cseq_number().to_be_bytes();
        let mut parts = vec![request.call_id().as_bytes(), &cseq];
        parts.extend(request.branch().map(str::as_bytes));
        for name in [HeaderName::Authorization, HeaderName::ProxyAuthorization] {
            parts.extend(request.headers(name).map(str::as_bytes));
        }
        self.hash(&parts)
    }

    /// Counts the result of a login. The request must answer a challenge that was sent to its
    /// source address, or else a forged packet could get that address blocked.
    pub(crate) fn count_login(
        &mut self,
        request: &Message,
        flow: &Flow,
        login: u64,
        outcome: LoginOutcome,
        now: Instant,
    ) {
        self.admission_state.logins.expire(now);
        let endpoint = endpoint_of(flow, login);
        match outcome {
            LoginOutcome::Accepted => self.count_success(request, endpoint, now),
            LoginOutcome::Wrong => self.count_failure(request, flow, endpoint, None, now),
            LoginOutcome::Forbidden => {
                let method = Some(self.method_hash(request));
                self.count_failure(request, flow, endpoint, method, now);
            }
            LoginOutcome::OtherFailure => {}
        }
    }

    fn count_success(&mut self, request: &Message, endpoint: LoginEndpoint, now: Instant) {
        if let Some(entry) = self.admission_state.table.find(endpoint.source) {
            entry.current.has_logged_in = true;
        }

        let logins = &mut self.admission_state.logins;
        if *request.method() == Method::Register {
            logins.registered.insert(endpoint, Learnt::Directly, now);
        }
        if !logins.has_failures(endpoint.source) {
            return;
        }

        let request = self.request_hash(request);
        if self.admission_state.logins.cancel(endpoint, request) {
            self.report(vec![(endpoint, LoginEvent::Accepted { request })]);
        }
    }

    fn count_failure(
        &mut self,
        request: &Message,
        flow: &Flow,
        endpoint: LoginEndpoint,
        forbidden_method: Option<u64>,
        now: Instant,
    ) {
        let configured = self.apps.configured_quotas().and_then(|quotas| quotas.ban);
        let block_time = configured.unwrap_or(Quotas::BAN);
        if block_time.is_zero() {
            return;
        }

        let is_per_account = match classify(self.apps, self.peers, flow) {
            SourceClass::Unknown => false,
            SourceClass::Loopback => configured.is_none(),
            SourceClass::Peer(_) => true,
        };
        let failure = LoginFailure {
            attempt: self.attempt_hash(request),
            request: self.request_hash(request),
            forbidden_method,
            is_per_account,
            block_ms: millis(block_time),
        };
        self.report(vec![(endpoint, LoginEvent::Failed(failure))]);
        let Some(block) = self.add_failure(endpoint, failure, now) else {
            return;
        };

        if block == Block::Source && forbidden_method.is_none() {
            // The ban's duration depends on the source's class, so its entry must exist first.
            let tick = self.admission_state.tick(now);
            self.entry(flow, tick);
            return self.ban_automatically(flow, "too many of its logins have failed", now);
        }
        let blocked = match block {
            Block::Endpoint => "this login",
            Block::Source => "this method for all logins of the source",
            Block::Prefix => "all logins of the source's /48",
        };
        tracing::warn!(
            target: "callring::refused",
            source = %flow.remote,
            method = %request.method(),
            seconds = block_time.as_secs(),
            blocked,
            "login blocked after too many failures"
        );
    }

    /// Adds a failure to this shard's table, and reports the endpoints that a new block exempts.
    fn add_failure(
        &mut self,
        endpoint: LoginEndpoint,
        failure: LoginFailure,
        now: Instant,
    ) -> Option<Block> {
        let logins = &mut self.admission_state.logins;
        let block = logins.add_failure(endpoint, failure, now)?;

        let net = match block {
            Block::Endpoint | Block::Source => endpoint.source,
            Block::Prefix => prefix_of(endpoint.source).unwrap_or(endpoint.source),
        };
        let login = (block == Block::Endpoint).then_some(endpoint.login);
        self.report_registered(net, login, now);
        Some(block)
    }

    /// Reports the endpoints in `net` that have registered through this shard, or only those of
    /// one `login`.
    pub(super) fn report_registered(&mut self, net: Net, login: Option<u64>, now: Instant) {
        let endpoints = self.admission_state.logins.registered.to_report(net, now);
        let events: Vec<_> = endpoints
            .into_iter()
            .filter(|endpoint| login.is_none_or(|login| endpoint.login == login))
            .map(|endpoint| (endpoint, LoginEvent::Registered))
            .collect();
        if !events.is_empty() {
            self.report(events);
        }
    }

    /// Sends events to the other shards of this node, and to one shard of each other member.
    fn report(&mut self, events: Vec<(LoginEndpoint, LoginEvent)>) {
        let node = self.node;
        let report = Arc::new(LoginReport { events });
        self.outbox
            .broadcast(node, || Input::Logins(Arc::clone(&report)));

        let frame = Frame::Logins(Arc::unwrap_or_clone(report));
        for info in node.view.live() {
            if info.id == node.me() || info.meta.is_release_0_1() {
                continue;
            }
            let address = Address {
                from_shard: node.shard,
                to_shard: node.shard % info.meta.shards.max(1),
            };
            self.outbox.send_frame(info.id, address, &frame);
        }
    }

    /// Applies another member's report, and passes it to the other shards of this node.
    pub(crate) fn on_member_logins(&mut self, report: LoginReport, now: Instant) {
        let report = Arc::new(report);
        self.outbox
            .broadcast(self.node, || Input::Logins(Arc::clone(&report)));
        self.on_logins(&report, now);
    }

    /// Applies another shard's report.
    pub(crate) fn on_logins(&mut self, report: &LoginReport, now: Instant) {
        self.admission_state.logins.expire(now);
        for &(endpoint, event) in &report.events {
            let logins = &mut self.admission_state.logins;
            match event {
                LoginEvent::Failed(failure) => {
                    self.add_failure(endpoint, failure, now);
                }
                LoginEvent::Accepted { request } => {
                    logins.cancel(endpoint, request);
                }
                LoginEvent::Registered => {
                    logins.registered.insert(endpoint, Learnt::FromReport, now);
                }
            }
        }
    }
}

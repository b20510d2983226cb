//! The REGISTER client, for trunks that require registration (RFC 3261 10.2; NAMES.md N23, N24).
//!
//! One cluster member at a time maintains each registration. The remote registrar lists the current
//! bindings in its responses, so a member that takes over needs no replicated state: it registers
//! its own Contact and removes the *stale* ones, which lead to other members.
//!
//! An *attempt* is the series of requests that starts when [`RegisterClient::due`] is reached. A
//! challenge, a 423 or a stale contact adds a request to it. It ends with a scheduled refresh or a
//! backoff. The caller chooses the flow (the transport path to the registrar) and sends each
//! request, then reports the result and follows the returned [`RegisterAction`]: retry (`Again`),
//! fail over (`Elsewhere`) or wait (`Rest`).

use std::sync::Arc;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::peer::Registration;
use callring_base::time::{Duration, Instant};

use crate::digest::{ChallengeOutcome, DigestClient, Login, SignedRequest};
use crate::header::{HeaderName, NameAddr};
use crate::message::Message;
use crate::method::Method;
use crate::resolve::retry_after;
use crate::transaction::timer::after;
use crate::uri::Uri;
use crate::write::RequestBuilder;

/// The range within which the backoff doubles.
#[derive(Clone, Copy)]
struct BackoffRange {
    min: Duration,
    max: Duration,
}

/// The backoff after a rejection that needs operator action.
const REJECTED_BACKOFF: BackoffRange = BackoffRange {
    min: Duration::from_secs(600),
    max: Duration::from_secs(3_600),
};
/// The backoff after a timeout or transient failure.
const TRANSIENT_BACKOFF: BackoffRange = BackoffRange {
    min: Duration::from_secs(30),
    max: Duration::from_secs(1_800),
};
/// The longest Retry-After that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(24);
/// The delay before registering again after a connection closes, long enough for a restart.
pub const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// A registration with less than this time left counts as lost.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);
/// The maximum number of requests in one attempt, which bounds loops with a misbehaving registrar.
const REQUESTS_MAX: u8 = 8;
/// The maximum number of stale contacts removed in one request.
const STALE_MAX: usize = 8;
/// The status that is recorded when the registrar did not respond.
const NO_RESPONSE: u16 = 0;

/// What the caller must do after a response or timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterAction {
    /// Send another request immediately.
    Again,
    /// Fail over to the next target, if there is one.
    Elsewhere,
    /// Wait until [`RegisterClient::due`].
    Rest,
}

/// The state of an outbound registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegistrationState {
    /// The first attempt has not completed yet, so there is no result.
    Tried,
    /// Registered until this time.
    Registered(Instant),
    /// Failed with this status code and reason phrase. Status 0 means no response.
    Refused(u16, String),
}

/// The progress of handing the registration over to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handover {
    NotStarted,
    /// This member must remove its binding.
    Pending,
    /// The unregistering request has been sent.
    Sent,
}

/// Maintains one registration with a remote registrar.
#[derive(Debug)]
pub struct RegisterClient {
    handover: Handover,
    config: Registration,
    /// The expiry to request. It starts as configured, and a 423 raises it.
    expires_s: u32,
    call_id: String,
    /// The CSeq of the latest request; 0 before the first.
    cseq: u32,
    /// The digest authentication state; `None` if the trunk has no user name and password.
    digest: Option<DigestClient>,
    /// Contacts of members that are no longer responsible for this registration.
    stale: Vec<String>,
    /// Set if the registrar seems to accept only one Contact per request. Stale contacts are then
    /// left to expire.
    single_contact: bool,
    /// The number of final responses in the current attempt, limited by [`REQUESTS_MAX`].
    responses: u8,
    /// The most recent backoff.
    backoff: Duration,
    /// When the next attempt starts.
    due: Instant,
    /// The end of the registrar's Retry-After period.
    not_before: Instant,
    state: RegistrationState,
}

/// The Contacts in a 2xx, grouped by who registered them.
#[derive(Default)]
struct ListedContacts {
    /// The expiries of this member's Contact.
    own_expiries: Vec<u32>,
    /// The expiries of Contacts that belong to no member. One may be ours, rewritten by a NAT.
    foreign_expiries: Vec<u32>,
    /// The unexpired Contacts of other members.
    stale: Vec<String>,
}

/// The URI's `host:port`, in the form that a listener advertises.
fn host_port(uri: &Uri<'_>) -> String {
    let host = uri.host.as_str();
    uri.port
        .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Whether a failure with this status may clear without operator action.
const fn is_transient(status: u16) -> bool {
    matches!(status, NO_RESPONSE | 408 | 430 | 500..)
}

/// Returns the expiry of our binding in seconds (RFC 3261 10.2.4), from a 2xx. `own` are the
/// expiries of the listed Contacts that match ours, `others` are those of the Contacts that belong
/// to no member, and `header` is the Expires header.
///
/// If our Contact is missing or expired, a NAT or SBC may have rewritten it, so that it is among
/// the others. The shortest time then applies, because an early refresh is harmless.
fn granted_expiry(own: &[u32], others: &[u32], header: Option<u32>, requested: u32) -> u32 {
    let shortest = |all: &[u32]| all.iter().copied().filter(|seconds| *seconds > 0).min();
    if let Some(seconds) = shortest(own) {
        return seconds;
    }
    if let Some(other) = shortest(others) {
        return shortest(&[other, header.unwrap_or(0), requested]).unwrap_or(other);
    }

    let is_listed_as_expired = !own.is_empty();
    if is_listed_as_expired {
        return 0;
    }
    header.unwrap_or(requested)
}

impl RegisterClient {
    /// Creates a client whose first REGISTER is due immediately. `former` lists the `host:port` of
    /// departed members, whose contacts that request also removes. `identity` is the login and the
    /// Call-ID.
    #[must_use]
    pub fn new(
        config: &Registration,
        identity: (Option<Arc<Login>>, String),
        former: &[String],
        now: Instant,
    ) -> Self {
        let (login, call_id) = identity;
        let user = config.user();

        Self {
            handover: Handover::NotStarted,
            stale: former
                .iter()
                .take(STALE_MAX)
                .map(|address| format!("<sip:{user}@{address}>"))
                .collect(),
            expires_s: config.expires_s,
            config: config.clone(),
            call_id,
            cseq: 0,
            single_contact: false,
            digest: login.map(DigestClient::new),
            responses: 0,
            backoff: Duration::ZERO,
            due: now,
            not_before: now,
            state: RegistrationState::Tried,
        }
    }

    /// Hands the registration over to another member, and schedules removal of this member's
    /// binding for `at`. This member must remove the binding itself: if both registered at the same
    /// time, the other member may not have seen it.
    pub fn leave(&mut self, at: Instant) {
        if self.handover == Handover::NotStarted {
            self.handover = Handover::Pending;
            self.responses = 0;
            self.due = at;
        }
    }

    /// Whether another member has taken over the registration.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.handover != Handover::NotStarted
    }

    /// Whether the handover is complete, so that nothing remains to unregister.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let refused = matches!(self.state, RegistrationState::Refused(..));
        match self.handover {
            Handover::NotStarted => false,
            // Nothing needs removing if the registration failed or no request was ever sent.
            Handover::Pending => refused || self.cseq == 0,
            Handover::Sent => true,
        }
    }

    /// Schedules a refresh because the registration's connection, on which calls would arrive, has
    /// closed.
    pub fn on_lost(&mut self, now: Instant) {
        if matches!(self.state, RegistrationState::Registered(_)) {
            self.due = self.due.min(after(now, RECONNECT_DELAY));
        }
    }

    /// Schedules a refresh at once, because the registrar may have lost the registration.
    pub fn renew(&mut self, now: Instant) {
        if matches!(self.state, RegistrationState::Registered(_)) && !self.is_leaving() {
            // The request may go to another server, at which the nonce is invalid.
            self.reset_digest();
            self.due = self.due.min(now);
        }
    }

    /// Schedules a REGISTER because the registrar is reachable again and may have lost its
    /// bindings. The backoff after a permanent rejection, such as a wrong password, still applies.
    pub fn on_reachable(&mut self, now: Instant) {
        let is_rejected =
            matches!(self.state, RegistrationState::Refused(status, _) if !is_transient(status));
        if !is_rejected {
            self.due = self.due.min(now.max(self.not_before));
            self.backoff = Duration::ZERO;
        }
    }

    /// When the next REGISTER is due.
    #[must_use]
    pub fn due(&self) -> Instant {
        self.due
    }

    /// The Call-ID of all its requests.
    #[must_use]
    pub fn call_id(&self) -> &str {
        &self.call_id
    }

    /// The CSeq of the latest request.
    #[must_use]
    pub fn cseq(&self) -> u32 {
        self.cseq
    }

    /// The state of the registration.
    #[must_use]
    pub fn state(&self) -> &RegistrationState {
        &self.state
    }

    /// The local Contact for `flow`.
    fn contact(&self, flow: &Flow) -> String {
        let transport = match flow.transport().uri_name() {
            "udp" => String::new(),
            other => format!(";transport={other}"),
        };
        format!("<sip:{}@{}{transport}>", self.config.user(), flow.advertise)
    }

    /// Builds the next REGISTER. Returns `None` if it cannot be built.
    pub fn request(&mut self, flow: &Flow, branch: &str, tag: u64) -> Option<Bytes> {
        self.request_through(None, flow, branch, tag)
    }

    /// Like [`RegisterClient::request`], with the Route value of an outbound proxy.
    pub fn request_through(
        &mut self,
        route: Option<&str>,
        flow: &Flow,
        branch: &str,
        tag: u64,
    ) -> Option<Bytes> {
        let domain = self.config.domain();
        let uri = format!("sip:{domain}");
        self.cseq = self.cseq.saturating_add(1);

        let signed = SignedRequest {
            method: Method::Register.as_str(),
            uri: &uri,
            body: b"",
        };
        let credentials = self
            .digest
            .as_mut()
            .map(|digest| digest.authorization_fields(&signed, branch));

        let aor = format!("<{}>", self.config.aor);
        let own = self.contact(flow);
        let expires = if self.is_leaving() { 0 } else { self.expires_s };
        if self.is_leaving() {
            self.handover = Handover::Sent;
        }

        let mut request = RequestBuilder::new(Method::Register, uri.as_str())
            .via(flow.transport(), flow.advertise.as_ref(), branch)
            .routes(route)
            .from(format!("{aor};tag={tag:016x}"))
            .to(aor.as_str())
            .call_id(self.call_id.as_str())
            .cseq(self.cseq)
            .header("Contact", format!("{own};expires={expires}"));
        if !self.is_leaving() {
            for stale in self.stale.iter().filter(|stale| **stale != own) {
                request = request.header("Contact", format!("{stale};expires=0"));
            }
        }

        request.headers(credentials.iter().flatten()).build().ok()
    }

    /// Handles the final response to a request sent on `flow`. `is_member` tests whether a
    /// `host:port` belongs to a cluster member. `random` selects the jitter of the refresh.
    pub fn on_response(
        &mut self,
        response: &Message,
        flow: &Flow,
        is_member: impl Fn(&str) -> bool,
        random: u64,
        now: Instant,
    ) -> RegisterAction {
        self.responses = self.responses.saturating_add(1);
        let status = response.status().unwrap_or_default();
        let may_retry = self.responses < REQUESTS_MAX;

        if matches!(status, 401 | 407) && self.responses == 1 {
            // A challenge to the first request only means that the previous nonce has expired.
            self.reset_digest();
        }

        match status {
            200..=299 => self.on_success(response, flow, is_member, random, now),
            401 | 407 if may_retry => self.on_challenge(response, now),
            423 if may_retry => self.on_interval_too_brief(response, now),
            // The registrar may have rejected the request for having several Contacts.
            400 | 403 if may_retry && self.lists_stale_contacts(flow) => {
                self.single_contact = true;
                self.stale = Vec::new();
                match status {
                    400 => RegisterAction::Again,
                    // A 403 may also mean a wrong password, so it is not retried at once.
                    _ => self.on_rejection(response, REJECTED_BACKOFF, now),
                }
            }
            _ if is_transient(status) => self.on_transient_failure(response, now),
            _ => self.on_rejection(response, REJECTED_BACKOFF, now),
        }
    }

    /// Whether a request on `flow` carries stale Contacts besides our own.
    fn lists_stale_contacts(&self, flow: &Flow) -> bool {
        !self.is_leaving() && self.stale.iter().any(|stale| *stale != self.contact(flow))
    }

    /// Handles a 401 or 407: retries with credentials, unless there are none or they were rejected.
    fn on_challenge(&mut self, response: &Message, now: Instant) -> RegisterAction {
        match self
            .digest
            .as_mut()
            .map(|digest| digest.on_challenge(response))
        {
            Some(ChallengeOutcome::Asked) => RegisterAction::Again,
            _ => self.on_rejection(response, REJECTED_BACKOFF, now),
        }
    }

    /// Handles a 423: retries with its Min-Expires, if that is more than we requested.
    fn on_interval_too_brief(&mut self, response: &Message, now: Instant) -> RegisterAction {
        let min_expires_s = response
            .header_named("Min-Expires")
            .and_then(|text| text.trim().parse::<u32>().ok());

        match min_expires_s {
            Some(seconds) if seconds > self.expires_s => {
                self.expires_s = seconds;
                RegisterAction::Again
            }
            _ => self.on_rejection(response, REJECTED_BACKOFF, now),
        }
    }

    /// Backs off, for at least the response's Retry-After, and requests a failover.
    fn on_transient_failure(&mut self, response: &Message, now: Instant) -> RegisterAction {
        self.on_rejection(response, TRANSIENT_BACKOFF, now);
        if let Some(wait) = retry_after(response) {
            self.not_before = after(now, wait.min(RETRY_AFTER_MAX));
            self.due = self.due.max(self.not_before);
        }

        RegisterAction::Elsewhere
    }

    /// Handles a 2xx: reads the granted expiry and looks for other members' stale contacts.
    fn on_success(
        &mut self,
        response: &Message,
        flow: &Flow,
        is_member: impl Fn(&str) -> bool,
        random: u64,
        now: Instant,
    ) -> RegisterAction {
        if self.is_leaving() {
            // The request removed our binding. There is no state for "unregistered", so this is
            // recorded as a registration that expires now.
            self.state = RegistrationState::Registered(now);
            return RegisterAction::Rest;
        }

        if let Some(digest) = &mut self.digest {
            digest.on_accepted();
        }

        let mut listed = self.listed_contacts(response, flow, is_member);
        let stale_max = if self.single_contact { 0 } else { STALE_MAX };
        listed.stale.truncate(stale_max);
        self.stale = listed.stale;

        let granted_s = granted_expiry(
            &listed.own_expiries,
            &listed.foreign_expiries,
            response.expires(),
            self.expires_s,
        );
        if granted_s == 0 {
            let reason = "registration granted with an expiry of 0".to_owned();
            self.state = RegistrationState::Refused(200, reason);
            self.back_off(TRANSIENT_BACKOFF, now);
            return RegisterAction::Rest;
        }

        self.state =
            RegistrationState::Registered(after(now, Duration::from_secs(granted_s.into())));
        if !self.stale.is_empty() && self.responses < REQUESTS_MAX {
            return RegisterAction::Again; // remove another member's binding
        }

        // Refresh after a random 75 to 90 % of the granted time (NAMES.md N24).
        let permille = u32::try_from(random % 151).unwrap_or(0).saturating_add(750);
        // Seconds times thousandths gives milliseconds.
        let refresh_in = Duration::from_millis(u64::from(granted_s.saturating_mul(permille)));
        self.responses = 0;
        self.backoff = Duration::ZERO;
        self.due = after(now, refresh_in);
        RegisterAction::Rest
    }

    /// Groups the Contacts of a 2xx to a request that was sent on `flow`.
    fn listed_contacts(
        &self,
        response: &Message,
        flow: &Flow,
        is_member: impl Fn(&str) -> bool,
    ) -> ListedContacts {
        let aor = Uri::parse(&self.config.aor).ok();
        let user = aor.as_ref().and_then(Uri::user_text);
        let contacts = response
            .values(HeaderName::Contact)
            .filter_map(|value| NameAddr::parse(value).ok());

        let mut listed = ListedContacts::default();
        for contact in contacts {
            let address = host_port(&contact.uri);
            let is_our_user = contact.uri.user_text() == user;
            let expires_param = contact
                .params
                .value("expires")
                .and_then(|text| text.parse::<u32>().ok());
            let expires = expires_param.or(response.expires());

            if is_our_user && address.eq_ignore_ascii_case(&flow.advertise) {
                listed.own_expiries.push(expires.unwrap_or(self.expires_s));
            } else if !is_our_user || !is_member(&address) {
                listed.foreign_expiries.extend(expires);
            } else if expires_param != Some(0) {
                listed.stale.push(format!("<{}>", contact.uri.as_str()));
            }
        }

        listed
    }

    /// Handles a request that got no response, because of a timeout or an unreachable registrar.
    pub fn on_no_response(&mut self, now: Instant) -> RegisterAction {
        // The next request may go to another server.
        self.reset_digest();

        // While the registration is still valid, retry before it expires.
        if let RegistrationState::Registered(until) = self.state
            && until.since(now) > EXPIRY_MARGIN
        {
            self.responses = 0;
            let wait = until.since(now).checked_div(3).unwrap_or(EXPIRY_MARGIN);
            self.due = after(now, wait);
            return RegisterAction::Elsewhere;
        }

        self.state = RegistrationState::Refused(NO_RESPONSE, "no response".to_owned());
        self.back_off(TRANSIENT_BACKOFF, now);
        RegisterAction::Elsewhere
    }

    /// Records a failure response and ends the attempt with a backoff.
    fn on_rejection(
        &mut self,
        response: &Message,
        backoff: BackoffRange,
        now: Instant,
    ) -> RegisterAction {
        let status = response.status().unwrap_or_default();
        self.state = RegistrationState::Refused(status, response.reason().to_owned());
        self.reset_digest();
        self.back_off(backoff, now);
        RegisterAction::Rest
    }

    /// Discards the nonces, so that the next request starts with a fresh challenge.
    fn reset_digest(&mut self) {
        if let Some(digest) = &mut self.digest {
            digest.reset();
        }
    }

    /// Doubles the backoff, within the given bounds, and schedules the next attempt.
    fn back_off(&mut self, range: BackoffRange, now: Instant) {
        self.responses = 0;
        self.backoff = self.backoff.saturating_mul(2).clamp(range.min, range.max);
        self.due = after(now, self.backoff);
    }
}

#[cfg(test)]
mod tests {
    use super::RegisterAction::{Again, Elsewhere, Rest};
    use super::*;
    use crate::testing::udp_flow;
    use crate::write::ResponseBuilder;

    fn flow() -> Flow {
        udp_flow("198.51.100.7:5060", "192.0.2.1:5060")
    }

    struct Trunk {
        client: RegisterClient,
        now: Instant,
        request: Message,
    }

    impl Trunk {
        fn new(former: &[&str]) -> Self {
            let config = Registration {
                aor: "sip:acct@carrier.example".to_owned(),
                expires_s: 600,
            };
            let now = Instant::from_nanos(5);
            let login = Login::new("acct", "secret").unwrap();
            let named = (Some(Arc::new(login)), "id".to_owned());
            let former: Vec<String> = former.iter().map(|address| (*address).to_owned()).collect();
            let mut client = RegisterClient::new(&config, named, &former, now);
            let request = next_request(&mut client);
            Self {
                client,
                now,
                request,
            }
        }

        /// Delivers a response, and builds the next request if one is due immediately.
        fn respond(&mut self, status: u16, fields: &[(&str, &str)]) -> RegisterAction {
            let response = ResponseBuilder::new(&self.request, status).to_tag("r");
            let response = fields.iter().fold(response, |response, (name, value)| {
                response.header(*name, *value)
            });
            let response = Message::parse(response.build().unwrap()).unwrap();
            let ours = |host: &str| host.starts_with("192.0.2.");
            let client = &mut self.client;
            let next = client.on_response(&response, &flow(), ours, 0, self.now);
            if next == Again {
                self.request = next_request(client);
            }
            next
        }

        fn contacts(&self) -> Vec<&str> {
            self.request.values(HeaderName::Contact).collect()
        }

        /// Seconds until the next request.
        fn delay_s(&self) -> u64 {
            self.client.due().since(self.now).as_secs()
        }
    }

    fn next_request(client: &mut RegisterClient) -> Message {
        let bytes = client.request(&flow(), "z9hG4bKx", 1).unwrap();
        Message::parse(bytes).unwrap()
    }

    const CHALLENGE: (&str, &str) = (
        "WWW-Authenticate",
        "Digest realm=\"carrier\", nonce=\"n\", qop=\"auth\"",
    );
    const OWN: &str = "<sip:acct@192.0.2.1:5060>;expires=100";

    #[test]
    fn registers_and_refreshes_before_expiry() {
        let mut trunk = Trunk::new(&[]);
        assert_eq!(trunk.request.request_uri(), "sip:carrier.example");
        assert_eq!(trunk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=600"]);
        assert_eq!(trunk.respond(401, &[CHALLENGE]), Again);
        let credentials = trunk.request.header_named("Authorization").unwrap();
        assert!(credentials.contains("username=\"acct\""), "{credentials}");
        assert_eq!(trunk.request.cseq_number(), 2);
        assert_eq!(trunk.respond(200, &[("Contact", OWN)]), Rest);
        assert_eq!(trunk.delay_s(), 75, "75 % of the granted 100 s");
        // The refresh carries credentials without waiting for a challenge.
        let next = next_request(&mut trunk.client);
        assert!(next.header_named("Authorization").is_some());
    }

    /// A failed member's contact is removed in the first request, and a live member's as soon as
    /// the registrar lists it. Other user agents' contacts are left alone.
    #[test]
    fn bindings_of_other_members_are_removed() {
        let mut trunk = Trunk::new(&["192.0.2.2:5060"]);
        let dead = "<sip:acct@192.0.2.2:5060>;expires=0";
        assert_eq!(trunk.contacts()[1..], [dead]);
        trunk.respond(401, &[CHALLENGE]);
        assert_eq!(trunk.contacts()[1..], [dead], "also with credentials");
        let all = [
            ("Contact", OWN),
            ("Contact", "<sip:acct@192.0.2.3:5060>;expires=50"),
            ("Contact", "<sip:acct@203.0.113.9>;expires=50"),
            ("Contact", "<sip:other@192.0.2.3:5060>;expires=50"),
        ];
        assert_eq!(trunk.respond(200, &all), Again);
        assert_eq!(
            trunk.contacts()[1..],
            ["<sip:acct@192.0.2.3:5060>;expires=0"]
        );
        assert_eq!(trunk.respond(200, &all[..1]), Rest);
        // Retries are bounded if the registrar keeps listing the contact.
        let mut trunk = Trunk::new(&[]);
        let retries = (0..50).take_while(|_| trunk.respond(200, &all) == Again);
        assert_eq!(retries.count(), usize::from(REQUESTS_MAX) - 1);
    }

    #[test]
    fn wrong_password_backs_off_exponentially() {
        let mut trunk = Trunk::new(&[]);
        let mut delays = Vec::new();
        for _ in 0..5 {
            assert_eq!(trunk.respond(401, &[CHALLENGE]), Again);
            assert_eq!(trunk.respond(401, &[CHALLENGE]), Rest);
            delays.push(trunk.delay_s());
            trunk.now = trunk.client.due();
            trunk.request = next_request(&mut trunk.client);
        }
        assert_eq!(delays, [600, 1_200, 2_400, 3_600, 3_600]);
        let refused = RegistrationState::Refused(401, "Unauthorized".to_owned());
        assert_eq!(*trunk.client.state(), refused);
    }

    #[test]
    fn timeout_or_503_fails_over_and_backs_off() {
        let mut trunk = Trunk::new(&[]);
        assert_eq!(trunk.client.on_no_response(trunk.now), Elsewhere);
        assert_eq!(trunk.delay_s(), 30);
        assert_eq!(trunk.respond(503, &[]), Elsewhere);
        assert_eq!(trunk.delay_s(), 60);
        let later = [("Retry-After", "500 (busy)")];
        assert_eq!(trunk.respond(503, &later), Elsewhere);
        assert_eq!(trunk.delay_s(), 500);
        assert_eq!(trunk.respond(403, &[]), Rest);
        assert_eq!(trunk.delay_s(), 600);
    }

    #[test]
    fn min_expires_is_applied_once() {
        let mut trunk = Trunk::new(&[]);
        assert_eq!(trunk.respond(423, &[("Min-Expires", "900")]), Again);
        assert_eq!(trunk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=900"]);
        assert_eq!(trunk.respond(423, &[("Min-Expires", "900")]), Rest);
    }

    /// Two members that start together both register. The one that is not responsible must
    /// unregister.
    #[test]
    fn handover_removes_own_binding() {
        let mut trunk = Trunk::new(&[]);
        let own = "<sip:acct@192.0.2.1:5060>;expires=600";
        assert_eq!(trunk.respond(200, &[("Contact", own)]), Rest);
        trunk.client.on_lost(trunk.now);
        assert_eq!(trunk.delay_s(), 1, "calls need the connection");
        trunk.client.leave(trunk.now + Duration::from_secs(3));
        assert!(!trunk.client.has_left());
        assert_eq!(trunk.delay_s(), 3);
        trunk.request = next_request(&mut trunk.client);
        assert_eq!(trunk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=0"]);
        assert_eq!(trunk.respond(200, &[]), Rest);
        assert!(trunk.client.has_left());

        let mut never = Trunk::new(&[]);
        never.client.leave(never.now);
        assert!(!never.client.has_left(), "the REGISTER may still succeed");
        assert_eq!(never.respond(403, &[]), Rest);
        assert!(never.client.has_left());
    }

    /// Some registrars send an Expires header and omit the `expires` parameter.
    #[test]
    fn expires_header_is_used_without_contact_parameter() {
        for contact in ["<sip:acct@192.0.2.1:5060>", "<sip:somebody@198.51.100.9>"] {
            let mut trunk = Trunk::new(&[]);
            let fields = [("Contact", contact), ("Expires", "20")];
            assert_eq!(trunk.respond(200, &fields), Rest);
            assert_eq!(trunk.delay_s(), 15);
        }
    }

    /// The nonce may have expired at every refresh, which does not mean that the password is wrong.
    #[test]
    fn expired_nonce_at_refresh_is_not_a_rejection() {
        let mut trunk = Trunk::new(&[]);
        let challenge_with =
            |nonce: &str, more: &str| format!("Digest realm=\"r\", nonce=\"{nonce}\"{more}");
        for nonce in ["a", "b", "c", "d"] {
            for more in ["", ", stale=true"] {
                let challenge = challenge_with(nonce, more);
                assert_eq!(trunk.respond(401, &[(CHALLENGE.0, &challenge)]), Again);
                assert_eq!(trunk.respond(200, &[]), Rest);
                trunk.request = next_request(&mut trunk.client);
            }
        }
        for next in [Again, Rest] {
            let challenge = challenge_with("e", "");
            assert_eq!(trunk.respond(401, &[(CHALLENGE.0, &challenge)]), next);
        }
    }

    #[test]
    fn proxy_may_challenge_every_refresh() {
        for more in ["", ", stale=true"] {
            let mut trunk = Trunk::new(&[]);
            for nonce in 0..20 {
                let challenge = format!("Digest realm=\"r\", nonce=\"{nonce}\"{more}");
                assert_eq!(
                    trunk.respond(407, &[("Proxy-Authenticate", &challenge)]),
                    Again
                );
                assert_eq!(trunk.respond(200, &[]), Rest);
                trunk.request = next_request(&mut trunk.client);
            }
        }
    }

    #[test]
    fn nonce_of_silent_server_is_not_sent_to_the_next() {
        let mut trunk = Trunk::new(&[]);
        trunk.respond(401, &[CHALLENGE]);
        assert_eq!(trunk.client.on_no_response(trunk.now), Elsewhere);
        let next = next_request(&mut trunk.client);
        assert_eq!(next.header_named("Authorization"), None);
    }

    #[test]
    fn rewritten_contact_is_refreshed_before_it_expires() {
        let (own, nat) = ("<sip:acct@192.0.2.1:5060>", "<sip:acct@203.0.113.9:1024>");
        let sbc = "<sip:acct-k3j9@203.0.113.9>";
        for (contacts, delay) in [
            (format!("{own};expires=0, {nat};expires=20"), 15),
            (format!("{own};expires=20, {own};expires=0"), 15),
            (format!("{sbc};expires=20"), 15),
            (format!("{nat};expires=3600, {sbc};expires=20"), 15),
            (format!("{nat};expires=4, {own};expires=20"), 15),
            (format!("{nat};expires=3600"), 450),
            (
                format!("{own};expires=20, <sip:acct@192.0.2.2:5060>;expires=0"),
                15,
            ),
        ] {
            let mut trunk = Trunk::new(&[]);
            assert_eq!(trunk.respond(200, &[("Contact", &contacts)]), Rest);
            assert_eq!(trunk.delay_s(), delay, "{contacts}");
        }
    }

    #[test]
    fn escaped_user_is_recognised() {
        let mut trunk = Trunk::new(&[]);
        trunk.client.config.aor = "sip:%239@carrier.example".to_owned();
        trunk.request = next_request(&mut trunk.client);
        assert_eq!(trunk.contacts(), ["<sip:%239@192.0.2.1:5060>;expires=600"]);
        let granted = ("Contact", "<sip:%239@192.0.2.1:5060>;expires=1000");
        trunk.respond(200, &[granted]);
        assert_eq!(trunk.delay_s(), 750);
    }

    #[test]
    fn failed_refresh_is_retried_before_expiry() {
        let mut trunk = Trunk::new(&[]);
        assert_eq!(trunk.respond(200, &[("Expires", "60")]), Rest);
        trunk.now = after(trunk.now, Duration::from_secs(45));
        assert_eq!(trunk.client.on_no_response(trunk.now), Elsewhere);
        assert_eq!(trunk.delay_s(), 5);
        let state = trunk.client.state();
        assert!(matches!(state, RegistrationState::Registered(_)));
        trunk.now = after(trunk.now, Duration::from_secs(13));
        trunk.client.on_no_response(trunk.now);
        assert_eq!(trunk.delay_s(), 30);
    }

    #[test]
    fn unusual_responses_give_sensible_delays() {
        for (status, field, delays) in [
            (
                200,
                ("Contact", "<sip:acct@203.0.113.9:777>;expires=20"),
                15,
            ),
            (200, ("Contact", "<sip:acct@192.0.2.1:5060>;expires=0"), 30),
            (503, ("Retry-After", "4294967295"), 86_400),
        ] {
            let mut trunk = Trunk::new(&[]);
            trunk.respond(status, &[field]);
            assert_eq!(trunk.delay_s(), delays, "{field:?}");
        }
    }

    #[test]
    fn rejection_of_multiple_contacts_falls_back_to_one() {
        for (status, delays) in [(400, 0), (403, 600)] {
            let mut trunk = Trunk::new(&["192.0.2.2:5060"]);
            trunk.respond(status, &[]);
            assert_eq!(trunk.delay_s(), delays);
            trunk.request = next_request(&mut trunk.client);
            assert_eq!(trunk.contacts().len(), 1);
            let dead = ("Contact", "<sip:acct@192.0.2.2:5060>;expires=50");
            assert_eq!(trunk.respond(200, &[("Contact", OWN), dead]), Rest);
        }
    }
}

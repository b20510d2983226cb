//! A phone that registers at a PBX and keeps one subscription. It asks for expiries that outlast
//! the run, so its own refreshes repair nothing that the cluster has lost.

use callring_observer::Exemption;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{HeaderName, Message, Method};
use callring_test_ua::{Outcome, TransactionNo};

use super::endpoint::{Dialog, Endpoint};
use super::{DOMAIN, EXPIRES};
use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::plan::{CALLS_START, Fault};
use crate::ua::Host;

/// The time after which a failed request is sent again.
const RETRY: Duration = Duration::from_secs(1);
/// The interval at which a registered phone calls its own number.
const CALL_INTERVAL: Duration = Duration::from_secs(5);

/// A request that is repeated until it succeeds.
struct Attempt {
    due: Option<Instant>,
    pending: Option<TransactionNo>,
    /// The credentials for the latest challenge.
    credentials: String,
    expires: &'static str,
}

pub(super) struct Phone {
    pub(super) endpoint: Endpoint,
    register: Attempt,
    subscribe: Attempt,
    pub(super) subscription: Dialog,
    subscriptions: u32,
    /// When the latest subscription was accepted.
    pub(super) subscribed_at: Instant,
    /// The state in the latest NOTIFY.
    pub(super) lamp: String,
    repeats_credentials: bool,
    /// When it unregisters, and registers again under a new Call-ID.
    pub(super) restarts_at: Option<Instant>,
    restarts: u32,
    /// Whether the first server runs throughout, apart from a stall.
    pub(super) needs_no_spare: bool,
    /// Whether the run has had a false outage of the first server.
    pub(super) may_notice_spare: bool,
    /// Whether a REGISTER was open during a power cut. The user's record may then lack the spare's
    /// registration.
    registered_in_power_cut: bool,
    next_call: Option<Instant>,
    call: Option<TransactionNo>,
    /// The server that has connected the latest call.
    pub(super) served_by: String,
}

fn is_power_cut(env: &Env) -> bool {
    env.plan.faults.iter().any(|(at, fault)| {
        let Fault::PowerCut {
            restart_after: Some(span),
            ..
        } = fault
        else {
            return false;
        };
        let began = CALLS_START + *at;
        (began..began + *span).contains(&env.now)
    })
}

impl Attempt {
    const fn at(due: Instant) -> Self {
        Self {
            due: Some(due),
            pending: None,
            credentials: String::new(),
            expires: EXPIRES,
        }
    }

    /// Returns the 2xx if it has arrived, and schedules a retry after any other outcome.
    fn poll(&mut self, endpoint: &Endpoint, now: Instant) -> Option<Message> {
        let outcome = endpoint.outcome(self.pending?)?;
        self.pending = None;
        self.due = Some(now + RETRY);
        let Outcome::Answered(response) = outcome else {
            return None;
        };

        if let Some(challenge) = response.message.header(HeaderName::WwwAuthenticate) {
            self.credentials = format!("{challenge}, username=\"{}\"", endpoint.label);
            self.due = Some(now);
        }
        self.due.take_if(|_| response.status < 300)?;
        Some(response.message.clone())
    }

    fn send(&mut self, env: &mut Env, endpoint: &mut Endpoint, method: Method, dialog: &Dialog) {
        let mut headers = vec![("Expires", self.expires), ("Event", "dialog")];
        if !self.credentials.is_empty() {
            headers.push(("Authorization", &self.credentials));
        }
        self.due = None;
        self.pending = Some(endpoint.request(env, method, dialog, &headers));
    }
}

impl Phone {
    pub(super) fn new(index: usize, starts_at: Instant) -> Self {
        Self {
            endpoint: Endpoint::new(Host::Callers.address(index), format!("phone{index}")),
            register: Attempt::at(starts_at),
            subscribe: Attempt::at(starts_at),
            subscription: Dialog::default(),
            subscriptions: 0,
            subscribed_at: starts_at,
            lamp: String::new(),
            repeats_credentials: index.is_multiple_of(2),
            restarts_at: None,
            restarts: 0,
            needs_no_spare: false,
            may_notice_spare: false,
            registered_in_power_cut: false,
            next_call: None,
            call: None,
            served_by: String::new(),
        }
    }

    fn new_dialog(&self, call_id: String, target: String) -> Dialog {
        let aor = format!("<sip:{}@{DOMAIN}>", self.endpoint.label);
        Dialog {
            call_id,
            local: format!("{aor};tag=p"),
            remote: aor,
            target,
            routes: Vec::new(),
        }
    }

    /// Refreshes the registration by this time, as if its expiry were shorter.
    pub(super) fn refresh_by(&mut self, latest: Instant) {
        self.register.due = self.register.due.map(|due| due.min(latest));
    }

    fn report(&self, env: &mut Env, exemption: Option<Exemption>, violation: &str) {
        if self.may_notice_spare {
            return;
        }
        env.report_unless(
            exemption,
            Invariant::SpareInvisible,
            format!("{} {violation}", self.endpoint.label),
        );
    }

    fn run_registration(&mut self, env: &mut Env) {
        self.registered_in_power_cut |= self.register.pending.is_some() && is_power_cut(env);

        let outcome = self
            .register
            .pending
            .and_then(|number| self.endpoint.outcome(number));
        if matches!(outcome, Some(Outcome::Answered(response)) if response.status == 403) {
            self.report(env, None, "is refused");
        }

        if let Some(response) = self.register.poll(&self.endpoint, env.now) {
            if !self.repeats_credentials {
                self.register.credentials.clear();
            }
            if self.register.expires == EXPIRES {
                let contact = response.contact().expect("the 200 lists the binding");
                let seconds = contact.params.value("expires").expect("an expiry").parse();
                self.register.due =
                    Some(env.now + Duration::from_secs(seconds.expect("a number")) / 2);
                self.next_call = Some(env.now);
                env.exercise.pbx_registrations += 1;
            } else {
                self.register.expires = EXPIRES;
                self.register.due = Some(env.now);
                self.restarts += 1;
            }
        }

        if self.register.due > Some(env.now)
            && self.next_call.is_some()
            && env.is_due(self.restarts_at)
        {
            self.restarts_at = None;
            self.next_call = None;
            self.call = None;
            self.register.expires = "0";
            self.register.due = Some(env.now);
        }

        if env.is_due(self.register.due) {
            let call_id = format!("register-{}-{}", self.endpoint.label, self.restarts);
            let dialog = self.new_dialog(call_id, format!("sip:{DOMAIN}"));
            self.register
                .send(env, &mut self.endpoint, Method::Register, &dialog);
        }
    }

    fn run_calls(&mut self, env: &mut Env) {
        if let Some(outcome) = self.call.and_then(|number| self.endpoint.outcome(number)) {
            self.call = None;
            if let Outcome::Answered(response) = outcome
                && let Some(server) = response.message.header(HeaderName::Subject)
            {
                server.clone_into(&mut self.served_by);
                // The first server may have failed before the spare's first turn.
                if response.status == 404 && (self.needs_no_spare || server == "server0") {
                    let is_unrecorded = self.registered_in_power_cut && !self.needs_no_spare;
                    let exemption = is_unrecorded.then_some(Exemption::OpenDuringPowerCut);
                    self.report(env, exemption, &format!("cannot be called at {server}"));
                }
            }
        }

        if self.call.is_none() && env.is_due(self.next_call) {
            let label = &self.endpoint.label;
            let dialog = self.new_dialog(format!("call-{label}"), format!("sip:{label}@{DOMAIN}"));
            self.call = Some(self.endpoint.request(env, Method::Options, &dialog, &[]));
            self.next_call = Some(env.now + CALL_INTERVAL);
        }
    }

    pub(super) fn run(&mut self, env: &mut Env) {
        self.endpoint.run(env);
        self.run_registration(env);
        self.run_calls(env);

        let label = self.endpoint.label.clone();
        if self.subscribe.poll(&self.endpoint, env.now).is_some() {
            self.subscribed_at = env.now;
        }

        if env.is_due(self.subscribe.due) {
            self.subscriptions += 1;
            let call_id = format!("subscribe-{label}-{}", self.subscriptions);
            self.subscription = self.new_dialog(call_id, format!("sip:{label}@{DOMAIN}"));
            self.subscribe.send(
                env,
                &mut self.endpoint,
                Method::Subscribe,
                &self.subscription,
            );
        }
    }

    pub(super) fn on_request(&mut self, env: &mut Env, node: usize, request: &Message) {
        if request.header(HeaderName::Event) == Some("message-summary") {
            if self.needs_no_spare && request.header(HeaderName::Subject) != Some("server0") {
                self.report(env, None, "gets a NOTIFY of the spare");
            }
            return self.endpoint.respond(env, node, request, 200, &[]);
        }

        let is_notify = *request.method() == Method::Notify;
        if is_notify && request.call_id() != self.subscription.call_id {
            return self.endpoint.respond(env, node, request, 481, &[]);
        }

        let state = request.header(HeaderName::SubscriptionState);
        if state.is_some_and(|state| state.starts_with("terminated")) {
            self.subscribe.pending = None;
            self.subscribe.due = Some(env.now);
            env.exercise.pbx_resubscriptions += 1;
        } else if let Some(lamp) = request.header(HeaderName::Subject) {
            lamp.clone_into(&mut self.lamp);
        }
        let name = [("Subject", &*self.endpoint.label)];
        self.endpoint.respond(env, node, request, 200, &name);
    }
}

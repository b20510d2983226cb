//! A PBX that challenges REGISTER and SUBSCRIBE, and shares nothing with the other one.

use std::collections::{BTreeMap, BTreeSet};

use callring_proto::sip::{HeaderName, Message, Method};
use callring_test_ua::TransactionNo;

use super::EXPIRES;
use super::endpoint::{Dialog, Endpoint};
use crate::cluster::env::Env;
use crate::ua::Host;

pub(super) struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) is_up: bool,
    /// The Contact of each user.
    pub(super) bindings: BTreeMap<String, String>,
    /// The CSeq of each user's latest REGISTER.
    sequences: BTreeMap<String, u32>,
    /// The users that have no account here.
    pub(super) refused: BTreeSet<String>,
    /// How often each user's REGISTER was challenged since it last had valid credentials.
    pub(super) challenges: BTreeMap<String, u32>,
    /// By Call-ID.
    pub(super) subscriptions: BTreeMap<String, Dialog>,
}

fn user_of(request: &Message) -> &str {
    let to = request.to().expect("a request has To");
    to.uri.user.expect("To has a user")
}

impl Server {
    pub(super) fn new(index: usize) -> Self {
        Self {
            endpoint: Endpoint::new(Host::Servers.address(index), format!("server{index}")),
            is_up: true,
            bindings: BTreeMap::new(),
            sequences: BTreeMap::new(),
            refused: BTreeSet::new(),
            challenges: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
        }
    }

    pub(super) fn on_request(&mut self, env: &mut Env, node: usize, request: &Message) {
        let method = request.method();
        let challenge = format!("Digest realm=\"pbx\", nonce=\"{}\"", self.endpoint.label);
        let credentials = request.header(HeaderName::Authorization);
        // The node has removed its mark, and any credentials for the other server.
        let is_valid = |value: &str| value.starts_with(&challenge) && !value.contains("opaque");

        if *method == Method::Options {
            // One with a user stands for a call.
            let callee = request.uri().ok().and_then(|uri| uri.user);
            let is_known = callee.is_none_or(|user| self.bindings.contains_key(user));
            let status = if is_known { 200 } else { 404 };
            self.endpoint.respond(
                env,
                node,
                request,
                status,
                &[("Subject", &self.endpoint.label)],
            );
        } else if !credentials.is_some_and(is_valid) {
            if *method == Method::Register {
                *self
                    .challenges
                    .entry(user_of(request).to_owned())
                    .or_default() += 1;
            }
            self.endpoint
                .respond(env, node, request, 401, &[("WWW-Authenticate", &challenge)]);
        } else if *method == Method::Register {
            self.on_register(env, node, request);
        } else {
            let headers = [("Expires", EXPIRES), ("Contact", &self.endpoint.contact())];
            self.endpoint.respond(env, node, request, 200, &headers);
            let resource = request.header(HeaderName::To).unwrap_or_default();
            let mut dialog = Dialog {
                call_id: request.call_id().to_owned(),
                local: format!("{resource};tag={}", self.endpoint.label),
                ..Dialog::default()
            };

            dialog.establish(request);
            if self
                .subscriptions
                .insert(dialog.call_id.clone(), dialog.clone())
                .is_none()
            {
                self.notify(env, &dialog, "first");
            }
        }
    }

    fn on_register(&mut self, env: &mut Env, node: usize, request: &Message) {
        let user = user_of(request);
        self.challenges.remove(user);
        if self.refused.contains(user) {
            return self.endpoint.respond(env, node, request, 403, &[]);
        }

        self.endpoint
            .respond(env, node, request, 200, &[("Expires", EXPIRES)]);

        let latest = self.sequences.entry(user.to_owned()).or_default();
        if request.cseq_number() < *latest {
            return;
        }

        *latest = request.cseq_number();
        if request.expires() == Some(0) {
            self.bindings.remove(user);
            return;
        }

        let contact = request.contact().expect("a REGISTER has a Contact").uri;
        self.bindings
            .insert(user.to_owned(), contact.as_str().to_owned());
        let dialog = self.dialog_with(user, contact.as_str().to_owned());
        let label = self.endpoint.label.clone();
        let headers = [("Event", "message-summary"), ("Subject", &label)];
        self.endpoint
            .request(env, Method::Notify, &dialog, &headers);
    }

    pub(super) fn notify(&mut self, env: &mut Env, dialog: &Dialog, lamp: &str) {
        let state = ("Subscription-State", "active");
        let headers = [("Event", "dialog"), state, ("Subject", lamp)];
        self.endpoint.request(env, Method::Notify, dialog, &headers);
    }

    /// Sends OPTIONS to a Contact, as Asterisk does to qualify it.
    pub(super) fn qualify(&mut self, env: &mut Env, user: &str, target: String) -> TransactionNo {
        let dialog = self.dialog_with(user, target);
        self.endpoint.request(env, Method::Options, &dialog, &[])
    }

    fn dialog_with(&self, user: &str, target: String) -> Dialog {
        Dialog {
            call_id: format!("qualify-{user}-{}", self.endpoint.label),
            local: format!("{};tag=q", self.endpoint.contact()),
            remote: format!("<{target}>"),
            target,
            routes: Vec::new(),
        }
    }
}

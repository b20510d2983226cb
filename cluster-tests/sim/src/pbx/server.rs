//! A PBX that challenges REGISTER and SUBSCRIBE, and shares nothing with the other one.

use std::collections::BTreeMap;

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
    /// By Call-ID.
    pub(super) subscriptions: BTreeMap<String, Dialog>,
}

impl Server {
    pub(super) fn new(index: usize) -> Self {
        Self {
            endpoint: Endpoint::new(Host::Servers.address(index), format!("server{index}")),
            is_up: true,
            bindings: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
        }
    }

    pub(super) fn on_request(&mut self, env: &mut Env, node: usize, request: &Message) {
        let (method, to) = (request.method(), (node, request));
        let challenge = format!("Digest realm=\"pbx\", nonce=\"{}\"", self.endpoint.label);
        let credentials = request.header(HeaderName::Authorization);
        // The node has removed its mark, and any credentials for the other server.
        let is_valid = |one: &str| one.starts_with(&challenge) && !one.contains("opaque");
        if *method == Method::Options {
            self.endpoint.respond(env, to, 200, &[]);
        } else if !credentials.is_some_and(is_valid) {
            self.endpoint
                .respond(env, to, 401, &[("WWW-Authenticate", &challenge)]);
        } else if *method == Method::Register {
            let user = request.to().ok().and_then(|one| one.uri.user);
            let contact = request.contact().expect("a REGISTER has a Contact").uri;
            let user = user.expect("To has a user").to_owned();
            self.bindings.insert(user, contact.as_str().to_owned());
            self.endpoint.respond(env, to, 200, &[("Expires", EXPIRES)]);
        } else {
            let headers = [("Expires", EXPIRES), ("Contact", &self.endpoint.contact())];
            self.endpoint.respond(env, to, 200, &headers);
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

    pub(super) fn notify(&mut self, env: &mut Env, dialog: &Dialog, lamp: &str) {
        let state = ("Subscription-State", "active");
        let headers = [("Event", "dialog"), state, ("Subject", lamp)];
        self.endpoint
            .request(env, (Method::Notify, dialog), &headers);
    }

    /// Sends OPTIONS to a Contact, as Asterisk does to qualify it.
    pub(super) fn qualify(&mut self, env: &mut Env, user: &str, target: String) -> TransactionNo {
        let dialog = Dialog {
            call_id: format!("qualify-{user}-{}", self.endpoint.label),
            local: format!("{};tag=q", self.endpoint.contact()),
            remote: format!("<{target}>"),
            target,
            routes: Vec::new(),
        };
        self.endpoint.request(env, (Method::Options, &dialog), &[])
    }
}

//! The transactions and subscription dialogs of a phone or a server.

use std::net::SocketAddr;

use callring_proto::base::flow::Transport;
use callring_proto::base::time::Instant;
use callring_proto::sip::Uri;
use callring_proto::sip::header::NameAddr;
use callring_proto::sip::{HeaderName, Message, Method, RequestBuilder, ResponseBuilder};
use callring_test_ua::{Agent, Outcome, TransactionNo};

use crate::cluster::env::Env;
use crate::log::first_line;

pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) label: String,
    /// It retransmits the requests. The owner of the endpoint responds to those that arrive.
    agent: Agent,
    sent: u32,
}

/// One side's view of a dialog, or of a request outside of one.
#[derive(Clone, Default)]
pub(super) struct Dialog {
    pub(super) call_id: String,
    pub(super) local: String,
    pub(super) remote: String,
    pub(super) target: String,
    pub(super) routes: Vec<String>,
}

impl Dialog {
    /// Takes the remote side from the request or response that establishes the dialog.
    pub(super) fn establish(&mut self, message: &Message) {
        let remote = [HeaderName::To, HeaderName::From][usize::from(message.is_request())];
        message
            .header(remote)
            .unwrap_or_default()
            .clone_into(&mut self.remote);

        let contact = message.contact().expect("a dialog needs a Contact");
        contact.uri.as_str().clone_into(&mut self.target);
        let routes = message.values(HeaderName::RecordRoute);
        self.routes = routes.map(str::to_owned).collect();
        if !message.is_request() {
            self.routes.reverse();
        }
    }

    /// Returns the address of the first route, or else that of the target.
    pub(super) fn next_hop(&self) -> Option<SocketAddr> {
        let uri = match self.routes.first() {
            Some(route) => NameAddr::parse(route).ok()?.uri,
            None => Uri::parse(&self.target).ok()?,
        };
        Some(SocketAddr::new(uri.host.ip()?, uri.port.unwrap_or(5060)))
    }
}

impl Endpoint {
    pub(super) fn new(address: SocketAddr, label: String) -> Self {
        Self {
            address,
            agent: Agent::new(address, &label),
            label,
            sent: 0,
        }
    }

    pub(super) fn contact(&self) -> String {
        format!("<sip:{}@{}>", self.label, self.address)
    }

    /// Sends a request to the dialog's next hop, or to the cluster if that is a domain.
    pub(super) fn request(
        &mut self,
        env: &mut Env,
        method: Method,
        dialog: &Dialog,
        headers: &[(&str, &str)],
    ) -> TransactionNo {
        self.sent += 1;
        let branch = format!("z9hG4bK{}.{}", self.label, self.sent);
        let request = RequestBuilder::new(method, &dialog.target)
            .via(Transport::Udp, self.address.to_string(), branch)
            .routes(&dialog.routes)
            .from(&dialog.local)
            .to(&dialog.remote)
            .call_id(&dialog.call_id)
            .cseq(self.sent)
            .contact(self.contact());
        let request = headers
            .iter()
            .fold(request, |all, (name, value)| all.header(*name, *value));
        let request = Message::parse(request.build().expect("a request can be written"));
        let request = request.expect("a UA's own request can be parsed");
        let to = dialog.next_hop().unwrap_or_else(|| env.entry_address());
        let clock = env.now.since(Instant::START);
        let number = self.agent.send_request(clock, to, &request);
        self.run(env);

        number
    }

    /// Sends a response to the source of a request.
    pub(super) fn respond(
        &self,
        env: &mut Env,
        node: usize,
        request: &Message,
        status: u16,
        headers: &[(&str, &str)],
    ) {
        let response = ResponseBuilder::new(request, status)
            .to_tag(&self.label)
            .with_record_route();
        let response = headers
            .iter()
            .fold(response, |all, (name, value)| all.header(*name, *value));
        let bytes = response.build().expect("a response can be written");
        let to = env.plan.addressing.address(node);
        env.send_to_address(format_args!("{}", self.label), self.address, to, &bytes);
    }

    /// Handles a response, and returns whether the message is a request instead.
    pub(super) fn receive(&mut self, env: &Env, node: usize, message: &Message) -> bool {
        let label = &self.label;
        let call = message.call_id();
        env.log(|| format!("{label} <- {} of {call}", first_line(message)));
        if !message.is_request() {
            let clock = env.now.since(Instant::START);
            let source = env.plan.addressing.address(node);
            self.agent
                .on_datagram(clock, source, message.bytes().clone());
        }

        message.is_request()
    }

    /// Returns the outcome of a transaction that has ended.
    pub(super) fn outcome(&self, number: TransactionNo) -> Option<&Outcome> {
        self.agent.exchange(number).outcome.as_ref()
    }

    /// Sends the transmissions that are due.
    pub(super) fn run(&mut self, env: &mut Env) {
        self.agent.on_time(env.now.since(Instant::START));
        while let Some(out) = self.agent.poll_send() {
            env.send_to_address(
                format_args!("{}", self.label),
                self.address,
                out.to,
                &out.bytes,
            );
        }
    }
}

//! Two servers with their own bindings, and phones that respond to one challenge per REGISTER.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_proto::app::Message;
use callring_proto::base::peer::merge_reports;
use callring_proto::base::time::Instant;
use callring_proto::io::Input;
use callring_proto::sip::HeaderName;
use callring_testkit::{MS, SECOND, Sent, World};

use super::{CHALLENGE, SERVERS, Site};

#[derive(Default)]
pub(super) struct Server {
    pub(super) is_silent: bool,
    /// Its response to a REGISTER with credentials, if that is not 200. 100 leaves it open.
    pub(super) refusal: Option<u16>,
    /// The only Contact of each user, and its end.
    pub(super) contacts: BTreeMap<String, (String, Instant)>,
}

#[derive(Default)]
pub(super) struct Phone {
    pub(super) user: String,
    pub(super) call_id: u32,
    pub(super) cseq: u32,
    /// The CSeq numbers that it skips after a challenge.
    pub(super) skipped: u32,
    pub(super) is_unplugged: bool,
    pub(super) repeats_credentials: bool,
    /// The status of each completed registration, and each NOTIFY's Subscription-State.
    pub(super) outcomes: Vec<u16>,
    pub(super) notified: Vec<String>,
    pub(super) refresh_at: Option<Instant>,
    credentials: String,
    challenges: u32,
    expires: u32,
    retransmit_at: Option<Instant>,
}

pub(super) struct Office {
    pub(super) world: World,
    /// The node that gets the requests.
    pub(super) node: usize,
    pub(super) servers: [Server; 2],
    pub(super) phones: Vec<Phone>,
    /// The server that has taken each INVITE or SUBSCRIBE, by Call-ID.
    pub(super) served: BTreeMap<String, usize>,
    requests: u32,
}

pub(super) fn address(phone: usize) -> String {
    format!("198.51.100.{}:5060", 100 + phone)
}

impl Office {
    /// Starts an office whose phones have registered at both servers.
    pub(super) fn new(nodes: usize, users: &[&str]) -> Self {
        let mut office = Self {
            world: Site::new(nodes).world,
            node: 0,
            servers: Default::default(),
            phones: Vec::new(),
            served: BTreeMap::new(),
            requests: 0,
        };
        for user in users {
            office.add_phone(user);
        }
        office.run(20);
        office
    }

    pub(super) fn add_phone(&mut self, user: &str) -> usize {
        let index = self.phones.len();
        self.phones.push(Phone {
            user: user.to_owned(),
            call_id: 100 * u32::try_from(index).unwrap(),
            ..Phone::default()
        });
        self.register(index, 3_600);
        index
    }

    pub(super) fn register(&mut self, index: usize, expires: u32) {
        self.begin_register(index, expires);
        self.run(1);
    }

    fn begin_register(&mut self, index: usize, expires: u32) {
        let phone = &mut self.phones[index];
        (phone.expires, phone.challenges, phone.refresh_at) = (expires, 0, None);
        phone.cseq += 1;
        if !phone.repeats_credentials {
            phone.credentials.clear();
        }
        self.transmit(index);
    }

    fn transmit(&mut self, index: usize) {
        self.phones[index].retransmit_at = Some(self.world.now + SECOND);
        let Phone {
            user,
            call_id,
            cseq,
            expires,
            credentials,
            ..
        } = &self.phones[index];
        let from = address(index);
        let text = format!(
            "REGISTER sip:a.pbx.example SIP/2.0\n\
             Via: SIP/2.0/UDP {from};branch=z9hG4bK{call_id}.{cseq}\n\
             From: <sip:{user}@a.pbx.example>;tag=p\nTo: <sip:{user}@a.pbx.example>\n\
             Call-ID: r{call_id}\nCSeq: {cseq} REGISTER\nContact: <sip:{user}@{from}>\n\
             Expires: {expires}\n{credentials}Content-Length: 0\n\n"
        );
        self.world
            .packet_from(&from, self.node, text.replace('\n', "\r\n").into());
    }

    /// Sends a request, and returns its Call-ID.
    pub(super) fn send(&mut self, from: &str, method: &str, uri: &str) -> String {
        self.requests += 1;
        let id = format!("c{}", self.requests);
        let text = format!(
            "{method} {uri} SIP/2.0\nVia: SIP/2.0/UDP {from};branch=z9hG4bK{id}\n\
             From: <sip:201@a.pbx.example>;tag=p\nTo: <{uri}>\nCall-ID: {id}\n\
             CSeq: 1 {method}\nContact: <sip:201@{from}>\nEvent: message-summary\n\
             Content-Length: 0\n\n"
        );
        self.world
            .packet_from(from, self.node, text.replace('\n', "\r\n").into());
        id
    }

    /// Sends a server's request to the Contact that it has for a user.
    pub(super) fn send_to_contact(&mut self, server: usize, method: &str, user: &str) {
        let contact = self.servers[server].contacts[user].0.clone();
        self.send(SERVERS[server], method, &contact);
        self.run(1);
    }

    /// Sends a request of the first phone, and returns its key in `served`.
    pub(super) fn request(&mut self, method: &str) -> String {
        let uri = format!("sip:c{}@a.pbx.example", self.requests + 1);
        self.send(&address(0), method, &uri)
    }

    /// Returns the server that gets a new call within a second.
    pub(super) fn active(&mut self) -> usize {
        let call = self.request("INVITE");
        self.run(1);
        self.served[&call]
    }

    pub(super) fn knows(&self, server: usize, user: &str) -> bool {
        let contact = self.servers[server].contacts.get(user);
        contact.is_some_and(|(_, end)| *end > self.world.now)
    }

    /// Returns what the status lists as missing.
    pub(super) fn missing(&mut self) -> Vec<String> {
        let nodes = self.world.live().into_iter();
        let all = nodes.flat_map(|node| self.world.summary(node).missing_registrations);
        all.map(|entry| format!("{} {} {:?}", entry.server, entry.user, entry.status))
            .collect()
    }

    pub(super) fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.world.advance(100 * MS);
            self.gossip();

            for sent in std::mem::take(&mut self.world.sent) {
                let to = sent.to.to_string();
                if let Some(server) = SERVERS.iter().position(|server| *server == to) {
                    self.at_server(server, &sent);
                } else if let Some(phone) = (0..self.phones.len()).find(|at| address(*at) == to) {
                    self.at_phone(phone, &sent);
                }
            }

            for index in 0..self.phones.len() {
                let (phone, now) = (&self.phones[index], self.world.now);
                if phone.refresh_at.is_some_and(|at| at <= now) && !phone.is_unplugged {
                    self.begin_register(index, phone.expires);
                } else if phone.retransmit_at.is_some_and(|at| at <= now) {
                    self.transmit(index);
                }
            }
        }
    }

    fn gossip(&mut self) {
        let live = self.world.live();
        for node in &live {
            let others = live.iter().filter(|other| *other != node);
            let sum = merge_reports(others.filter_map(|other| self.world.peer_reports.get(other)));
            self.world.input(*node, Input::Peers(Arc::new(sum)));
        }
    }

    fn at_server(&mut self, index: usize, sent: &Sent) {
        let (server, request) = (&mut self.servers[index], &sent.message);
        let (status, fields) = match &*sent.label() {
            _ if server.is_silent => return,
            "OPTIONS" => (200, String::new()),
            "REGISTER" => server.register(request, self.world.now),
            method @ ("INVITE" | "SUBSCRIBE") => {
                let user = request.uri().unwrap().user.unwrap().to_owned();
                self.served.insert(user, index);
                let status = if method == "INVITE" { 486 } else { 200 };
                (status, "Expires: 3600\n".to_owned())
            }
            _ => return,
        };
        self.world.respond_on_flow(sent, status, &fields, "");
    }

    fn at_phone(&mut self, index: usize, sent: &Sent) {
        let (phone, message) = (&mut self.phones[index], &sent.message);
        if message.is_request() && !phone.is_unplugged {
            let state = message
                .header(HeaderName::SubscriptionState)
                .unwrap_or_default();
            phone
                .notified
                .extend((sent.label() == "NOTIFY").then(|| state.to_owned()));
            return self.world.respond_on_flow(sent, 200, "", "");
        }
        let is_current = sent.label().ends_with("REGISTER") && message.cseq_number() == phone.cseq;
        if !is_current || phone.retransmit_at.take().is_none() {
            return;
        }

        if let Some(challenge) = message.header(HeaderName::WwwAuthenticate)
            && phone.challenges == 0
        {
            phone.credentials =
                format!("Authorization: {challenge}, username=\"{}\"\n", phone.user);
            (phone.challenges, phone.cseq) = (1, phone.cseq + 1 + phone.skipped);
            return self.transmit(index);
        }

        phone.outcomes.extend(message.status());
        let own = message
            .values(HeaderName::Contact)
            .find(|value| value.contains(&address(index)));
        let seconds = own.and_then(|value| value.rsplit('=').next()?.parse::<u32>().ok());
        phone.refresh_at = seconds.map(|seconds| self.world.now + SECOND * seconds * 4 / 5);
    }
}

impl Server {
    fn register(&mut self, request: &Message, now: Instant) -> (u16, String) {
        if request.header(HeaderName::Authorization).is_none() || self.refusal == Some(401) {
            return (401, CHALLENGE.to_owned());
        }
        if let Some(status) = self.refusal {
            return (status, String::new());
        }

        let user = request.to().unwrap().uri.user.unwrap().to_owned();
        let contact = request.contact().unwrap().uri.as_str().to_owned();
        let seconds = request.expires().unwrap();
        let field = format!("Contact: <{contact}>;expires={seconds}\n");
        self.contacts
            .insert(user, (contact, now + SECOND * seconds));
        (200, field)
    }
}

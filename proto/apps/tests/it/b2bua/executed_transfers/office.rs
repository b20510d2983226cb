//! Three nodes between a carrier and three extensions. Only the first two may dial the carrier.
//! None of the UAs supports Replaces.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::b2bua::B2bua;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::routing::{Balance, DialPlan, Peer, Redirects, RoutingConfig, Transfers};
use callring_proto::app::{Apps, CdrSink, Login, Message, Method, RegistrationLimits, Users};
use callring_proto::base::cdr::{CdrReceipt, RevisedCdr};
use callring_proto::base::ids::CallId;
use callring_proto::cluster::policy::Replication;
use callring_proto::sip::digest::{DigestClient, Hash, SignedRequest};
use callring_testkit::{
    AudioPath, CALLEE, CALLER, MS, MediaAddress, MediaEngines, OTHER, Request, SECOND, Sent, World,
    request, response,
};

use super::application;
use super::hooks::Metered;
use super::site::{self, Site};
use crate::b2bua::endpoint::Endpoint;
use crate::b2bua::peers::route_to;
use crate::b2bua::relayed::{execute, host, sdp};
use crate::registrar_fixture::REALM;

/// The indexes of the UAs. Extension 20N has the index N + 1.
pub(super) const CARRIER: usize = 0;
pub(super) const DESK: usize = 1;
pub(super) const COLLEAGUE: usize = 2;
pub(super) const THIRD: usize = 3;
pub(super) const ADDRESSES: [&str; 4] = [CALLER, CALLEE, OTHER, "192.0.2.40:5060"];

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Setup {
    pub(super) relays: bool,
    /// Whether a dead node's address moves to another node.
    pub(super) virtual_ip: bool,
    /// The peers whose transfers are executed, if they are not those of the extensions.
    pub(super) transferring: Option<&'static [&'static str]>,
    /// The peers with `transfers = "pass"`.
    pub(super) passing_peers: &'static [&'static str],
    /// The UAs whose routes have `transfers = "pass"`.
    pub(super) passing_routes: &'static [usize],
    /// The UAs whose routes balance their calls.
    pub(super) balanced: &'static [usize],
    /// The UAs whose routes redial lost calls.
    pub(super) redialled: &'static [usize],
    /// Whether the extensions are registered users.
    pub(super) has_registrar: bool,
    /// Whether the carrier is no peer.
    pub(super) omits_carrier: bool,
    pub(super) redirects: Redirects,
    /// If set, hooks route the calls, and give them this limit on their duration.
    pub(super) max_duration: Option<Duration>,
    /// If set, a webhook application with these patterns serves the calls.
    pub(super) dial_to: Option<&'static [&'static str]>,
    /// Whether routes also lead to the applications of [`site`]. `dial_to` then applies to those.
    pub(super) has_applications: bool,
    /// Whether the routes of [`site::trunk_routes`] precede the others.
    pub(super) has_trunk_identity: bool,
}

impl Setup {
    fn dial_plan(self, mut table: RoutingConfig) -> DialPlan {
        for (ua, route) in table.routes.iter_mut().enumerate() {
            route.redials = self.redialled.contains(&ua);
            if self.balanced.contains(&ua) {
                route.balance = Balance::LeastCalls;
            }
            if self.passing_routes.contains(&ua) {
                route.transfers = Transfers::Pass;
            }
        }

        if self.has_trunk_identity {
            table
                .routes
                .splice(..0, site::trunk_routes(&table.routes[CARRIER]));
        }
        if self.has_applications {
            table.routes.extend(site::routes());
        }

        let transferring = self.transferring.unwrap_or(&["phones", "guests"]);
        for peer in &mut table.peers {
            let name = peer.rules.name.as_str();
            if transferring.contains(&name) {
                peer.transfers = Transfers::Execute;
            } else if self.passing_peers.contains(&name) {
                peer.transfers = Transfers::Pass;
            }
        }

        DialPlan::new(table)
    }

    fn apps(self) -> Apps {
        let peer = |name: &str, addresses: &[&'static str]| {
            let mut peer = Peer::default();
            peer.rules.name = name.to_owned();
            let network = |address: &&'static str| {
                format!("{}/32", Endpoint::new(address).host())
                    .parse()
                    .unwrap()
            };
            peer.sources = addresses.iter().map(network).collect();
            peer
        };
        let routes = ADDRESSES.iter().enumerate().map(|(at, address)| {
            let mut route = route_to(vec![format!("sip:ua@{address}")]);
            let user = at
                .checked_sub(1)
                .map_or("0".to_owned(), |index| format!("20{index}"));
            if self.has_registrar && at != CARRIER {
                route.targets = vec![format!("registered:{user}")];
            }
            route.matches.uri = Some(format!("^sip:{user}").parse().unwrap());
            route.matches.peer = (at == CARRIER).then(|| "phones".to_owned());
            (route.redirects, route.ring_timeout) = (self.redirects, SECOND * 50);
            route
        });
        let mut table = RoutingConfig {
            routes: routes.collect(),
            peers: vec![
                peer("carrier", &[CALLER]),
                peer("phones", &ADDRESSES[DESK..THIRD]),
                peer("guests", &ADDRESSES[THIRD..]),
            ],
            ..RoutingConfig::default()
        };
        if self.omits_carrier {
            table.peers.remove(CARRIER);
        }
        if self.has_registrar {
            table.domains.push(REALM.to_owned());
        }
        let plan = self.dial_plan(table);
        let mut apps = match self.dial_to {
            dial_to if self.has_applications => site::apps(plan, dial_to, self.relays),
            Some(dial_to) => application::new(plan, dial_to, self.relays),
            None if self.relays => {
                let app = B2bua::new(plan);
                Apps::from(Relay(app.clone())).with(app)
            }
            None => match self.max_duration {
                Some(limit) => B2bua::with_hooks(Metered { plan, limit }).into(),
                None => B2bua::new(plan).into(),
            },
        };
        if self.has_registrar {
            let line = |user| format!("{user}:{REALM}:{}\n", Hash::Md5.secret(user, REALM, user));
            let lines = ["200", "201", "202"].map(line).concat();
            let users = Users::read(&lines, &[REALM.to_owned()]).unwrap();
            apps = apps
                .registrar(RegistrationLimits::default())
                .users(users.into());
        }

        let login = Arc::new(Login::new("office", "secret").unwrap());
        let carrier: SocketAddr = CALLER.parse().unwrap();
        let apps =
            apps.logins(move |source| (source.address == carrier.ip()).then(|| login.clone()));
        apps.cdrs([CdrSink::File])
    }
}

/// One UA's dialog with the cluster.
#[derive(Clone, Debug)]
pub(super) struct Dialog {
    ua: usize,
    pub(super) call_id: String,
    /// The INVITE, if the UA has received it.
    invite: Option<Message>,
}

pub(super) struct Office {
    pub(super) world: World,
    pub(super) uas: [Endpoint; 4],
    pub(super) engines: MediaEngines,
    pub(super) site: Site,
    pub(super) cdrs: Vec<RevisedCdr>,
    /// The node to which the UAs send their requests while they reach it.
    pub(super) ingress: usize,
    /// A node that exchanges no SIP messages.
    pub(super) unplugged: Option<usize>,
    /// The payload types that the UAs offer in their calls.
    pub(super) formats: &'static str,
    /// The SDES key with which the UAs offer SRTP in their calls.
    pub(super) srtp_key: Option<&'static str>,
    /// The address to which the UA of each dialog sends its audio, by Call-ID.
    media: BTreeMap<String, MediaAddress>,
    setup: Setup,
    delivered: usize,
    cseq: u32,
    /// The UAs' requests that are retransmitted until they have a final response.
    open: Vec<(usize, Message)>,
    next_retransmission: Duration,
    elapsed: Duration,
}

impl Office {
    pub(super) fn new(setup: Setup) -> Self {
        let mut world = World::with_apps(3, |_| setup.apps());
        if setup.virtual_ip {
            world.change(0, |_| {});
        } else {
            world.start_with(&setup.apps(), &Replication::default());
        }
        let mut office = Self {
            delivered: world.sent.len(),
            world,
            uas: ADDRESSES.map(Endpoint::new),
            engines: MediaEngines::default(),
            site: Site::default(),
            cdrs: Vec::new(),
            ingress: 0,
            unplugged: None,
            formats: "0",
            srtp_key: None,
            media: BTreeMap::new(),
            setup,
            cseq: 1,
            open: Vec::new(),
            next_retransmission: Duration::ZERO,
            elapsed: Duration::ZERO,
        };
        office.run(SECOND * 5);
        if setup.has_registrar {
            (DESK..=THIRD).for_each(|ua| office.register(ua));
        }
        office
    }

    fn register(&mut self, ua: usize) {
        let user = format!("20{}", ua - 1);
        let mut client = DigestClient::new(Arc::new(Login::new(&user, &user).unwrap()));
        let (uri, aor) = (format!("sip:{REALM}"), format!("<sip:{user}@{REALM}>"));
        let signed = SignedRequest {
            method: "REGISTER",
            uri: &uri,
            body: b"",
        };

        for (cseq, expected) in [(1, "401 REGISTER"), (2, "200 REGISTER")] {
            let branch = format!("{user}r{cseq}");
            let credentials = client.authorization_fields(&signed, &format!("z9hG4bK{branch}"));
            let fields = credentials
                .iter()
                .map(|(name, value)| format!("{name}: {value}\n"));
            let register = request("REGISTER", &user, cseq, &branch, &String::from_iter(fields))
                .sent_by(ADDRESSES[ua])
                .uri(&uri)
                .from(&aor)
                .to(&aor)
                .contact(&format!("<sip:b@{}>", ADDRESSES[ua]));
            self.transmit(ua, &register);
            self.run(SECOND / 2);

            let response = self.world.latest(expected).message;
            assert_eq!(response.call_id(), user);
            if cseq == 1 {
                client.on_challenge(&response);
            }
        }
    }

    /// Kills the node that has received all calls, and waits until the others have taken them over.
    pub(super) fn kill_owners(&mut self) {
        let owner = self.world.owners()[0];
        self.world.kill(owner);
        self.run(SECOND);
        self.world.declare_down(owner);
        self.run(SECOND * 3);
    }

    /// Returns the nodes that the UAs reach, starting with the one that they prefer.
    pub(super) fn reachable(&self) -> Vec<usize> {
        let mut nodes = self.world.live();
        nodes.retain(|node| Some(*node) != self.unplugged);
        nodes.sort_by_key(|node| *node != self.ingress);
        nodes
    }

    fn transmit(&mut self, ua: usize, request: &Request) {
        let node = self.reachable()[0];
        self.world.packet_from(ADDRESSES[ua], node, request.bytes());
        self.open.push((ua, request.parsed()));
    }

    /// Places a call, and runs for a second.
    pub(super) fn dial(&mut self, ua: usize, user: &str, extra: &str) -> Dialog {
        let dialog = self.invite(ua, user, extra);
        self.run(SECOND);
        dialog
    }

    /// Sends the INVITE of a new call.
    pub(super) fn invite(&mut self, ua: usize, user: &str, extra: &str) -> Dialog {
        self.cseq += 1;
        let call_id = format!("call{}", self.cseq);
        let (uri, own) = (format!("sip:{user}@192.0.2.1"), self.uas[ua].host());
        let invite = request("INVITE", &call_id, 1, &call_id, extra).sent_by(ADDRESSES[ua]);
        let invite = invite.uri(&uri).to(&format!("<{uri}>"));
        let is_user = self.setup.has_registrar && ua != CARRIER;
        let domain = if is_user { REALM } else { own };
        let mut offer = sdp(own, "").replace("AVP 0", &format!("AVP {}", self.formats));
        if let Some(key) = self.srtp_key {
            offer = offer.replace("/AVP", "/SAVP");
            offer += &format!("a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:{key}\r\n");
        }
        let invite = invite.from(&format!("<sip:ua{ua}@{domain}>"));
        self.transmit(ua, &invite.sdp(&offer));
        let invite = None;
        Dialog {
            ua,
            call_id,
            invite,
        }
    }

    /// Returns the dialog of the last INVITE that a UA has received.
    pub(super) fn incoming(&self, ua: usize) -> Dialog {
        let invite = self.uas[ua].invites.last().expect("it was called").clone();
        let (call_id, invite) = (invite.call_id().to_owned(), Some(invite));
        Dialog {
            ua,
            call_id,
            invite,
        }
    }

    /// Connects the carrier with the desk, and returns their dialogs.
    pub(super) fn connect(&mut self, is_outbound: bool) -> [Dialog; 2] {
        if is_outbound {
            let desk = self.dial(DESK, "030123", "");
            [self.incoming(CARRIER), desk]
        } else {
            [self.dial(CARRIER, "200", ""), self.incoming(DESK)]
        }
    }

    /// Returns the dialog's ID as Replaces has it for the cluster.
    pub(super) fn replaces(&self, dialog: &Dialog) -> String {
        let id = &dialog.call_id;
        match &dialog.invite {
            Some(invite) => format!("{id};to-tag={};from-tag=b", invite.from_tag().unwrap()),
            None => format!("{id};to-tag={};from-tag=f{id}", self.world.tag_of(id)),
        }
    }

    pub(super) fn send(&mut self, dialog: &Dialog, method: &str, extra: &str, body: &str) {
        self.cseq += 1;
        let (address, id, cseq) = (ADDRESSES[dialog.ua], &dialog.call_id, self.cseq);
        let request = match &dialog.invite {
            Some(invite) => Request::from_callee(address, invite, method, cseq),
            None => request(method, id, cseq, &format!("r{cseq}"), "")
                .sent_by(address)
                .to_tag(self.world.tag_of(id)),
        };
        let request = match method {
            "INFO" => request.headers(extra).body(body),
            _ => request.headers(extra).sdp(body),
        };
        self.transmit(dialog.ua, &request);
        if method == "BYE" {
            self.uas[dialog.ua].dialogs.remove(id);
        }
    }

    /// Puts a call on hold, and runs for a second.
    pub(super) fn hold(&mut self, dialog: &Dialog) {
        let hold = sdp(self.uas[dialog.ua].host(), "a=sendonly\r\n");
        self.send(dialog, "INVITE", "", &hold.replace("- 1 1", "- 1 2"));
        self.run(SECOND);
    }

    /// Sends the INVITE by which a UA picks up a ringing dialog.
    pub(super) fn pick_up(&mut self, ua: usize, ringing: &Dialog) -> Dialog {
        let replaces = format!("Replaces: {};early-only\n", self.replaces(ringing));
        self.invite(ua, "200", &replaces)
    }

    /// Sends a REFER to `user`, or with `replaced` to the party of that dialog.
    pub(super) fn refer(&mut self, dialog: &Dialog, user: &str, replaced: Option<&Dialog>) {
        let name =
            replaced.map(|party| self.replaces(party).replace(';', "%3B").replace('=', "%3D"));
        let headers = name
            .map(|name| format!("?Replaces={name}"))
            .unwrap_or_default();
        let refer_to = format!("Refer-To: <sip:{user}@192.0.2.1{headers}>\n");
        self.send(dialog, "REFER", &refer_to, "");
    }

    /// Returns the final status of the last REFER.
    pub(super) fn refer_status(&self) -> Option<u16> {
        let mut responses = self.world.sent.iter().map(|sent| &sent.message);
        let is_final = |response: &&Message| {
            *response.method() == Method::Refer && response.status() >= Some(200)
        };
        responses.rfind(is_final)?.status()
    }

    /// Returns the final status of the INVITE by which a UA has started a dialog.
    pub(super) fn status_of(&self, dialog: &Dialog) -> Option<u16> {
        let messages = self.world.sent.iter().map(|sent| &sent.message);
        let mut own = messages.filter(|message| message.call_id() == dialog.call_id);
        own.find_map(|message| message.status().filter(|status| *status >= 200))
    }

    /// Returns the status codes in the NOTIFYs that a UA has received. It ignores one that a later
    /// one of its dialog has overtaken (RFC 3261 12.2.2).
    pub(super) fn notified(&self, ua: usize) -> Vec<u16> {
        let mut latest = BTreeMap::new();
        let mut is_in_order = |notify: &Message| {
            let latest = latest.entry(notify.call_id().to_owned()).or_default();
            *latest = notify.cseq_number().max(*latest);
            *latest == notify.cseq_number()
        };
        let notifies = self.uas[ua]
            .requests
            .iter()
            .filter(|message| *message.method() == Method::Notify && is_in_order(message));
        let status = |notify: &Message| {
            str::from_utf8(&notify.body()[8..11])
                .unwrap()
                .parse()
                .unwrap()
        };
        let mut all: Vec<u16> = notifies.map(status).collect();
        all.dedup();
        all
    }

    /// Returns the two UAs that have a call, if any do. Asserts that they exchange media, and that
    /// no other dialog is left.
    #[track_caller]
    pub(super) fn connected(&self) -> Option<[usize; 2]> {
        let dialogs = self.uas.iter().enumerate();
        let dialogs: Vec<_> = dialogs
            .flat_map(|(at, ua)| ua.dialogs.keys().map(move |call| (at, &self.media[call])))
            .collect();
        let [(one, one_to), (other, other_to)] = dialogs[..] else {
            assert_eq!(dialogs, [], "{:#?}", self.history());
            return None;
        };
        let calls = Vec::from_iter(self.engines.calls());
        for (address, ua) in [(one_to, other), (other_to, one)] {
            let host = self.uas[ua].host();
            assert!(
                self.setup.has_applications || (address.host != host) == self.setup.relays,
                "{address:?} {:#?}",
                self.history()
            );
            assert!(
                self.leads_to(address, host, &calls),
                "{address:?} {:#?}",
                self.history()
            );
        }
        Some([one, other])
    }

    /// Returns whether audio for `address` reaches `host`, through the sessions of these calls.
    fn leads_to(&self, address: &MediaAddress, host: &str, calls: &[CallId]) -> bool {
        let is_on_path = |call: &CallId| {
            let others = Vec::from_iter(calls.iter().copied().filter(|other| other != call));
            match self.engines.path(*call, address) {
                Some(AudioPath::Endpoint(next)) => self.leads_to(&next, host, &others),
                Some(AudioPath::Stream(token)) => {
                    let mut listeners = self.site.listeners(token, &self.engines).into_iter();
                    listeners.any(|next| self.leads_to(&next, host, &others))
                }
                _ => false,
            }
        };
        address.host == host && address.port != 9 || calls.iter().any(is_on_path)
    }

    /// Asserts that no UA and no node has a call left.
    #[track_caller]
    pub(super) fn assert_idle(&mut self) {
        self.run(SECOND * 40);
        assert_eq!(self.connected(), None);
        assert_eq!(self.world.owners(), [0; 0], "{:#?}", self.history());
    }

    pub(super) fn history(&self) -> Vec<String> {
        let line = |sent: &Sent| {
            let (label, cseq) = (sent.label(), sent.message.cseq_number());
            let call = sent.message.call_id().get(..5).unwrap_or_default();
            format!(
                "n{} {label} {cseq} of {call} to {}",
                sent.node,
                sent.to.ip()
            )
        };
        let mut lines: Vec<_> = self.world.sent.iter().map(line).collect();
        lines.dedup();
        lines
    }

    pub(super) fn run(&mut self, span: Duration) {
        let until = self.world.now + span;
        while self.world.now < until {
            self.step();
        }
    }

    /// Delivers what the nodes have sent, and advances to their next event.
    pub(super) fn step(&mut self) {
        let sent = self.world.sent[self.delivered..].to_vec();
        self.delivered += sent.len();
        sent.iter().for_each(|sent| self.deliver(sent));
        let live = self.reachable();
        if self.elapsed >= self.next_retransmission {
            self.next_retransmission = self.elapsed + SECOND;
            for (ua, request) in &self.open {
                self.uas[*ua]
                    .outbox
                    .push((live[0], request.bytes().clone()));
            }
        }
        for one in &mut self.uas {
            one.on_time(self.world.now);
            for (node, bytes) in one.outbox.drain(..) {
                let has_moved = self.setup.virtual_ip && !live.contains(&node);
                let node = if has_moved { live[0] } else { node };
                if Some(node) != self.unplugged {
                    self.world.packet_from(one.address, node, bytes);
                }
            }
        }
        for task in std::mem::take(&mut self.world.tasks) {
            if Some(task.0) == self.unplugged {
                continue;
            }
            let outcome = if task.1.task.name == CdrSink::File.function() {
                let cdrs: Vec<RevisedCdr> = serde_json::from_slice(&task.1.task.payload).unwrap();
                self.cdrs.extend(cdrs);
                Ok(serde_json::to_vec(&CdrReceipt::default()).unwrap().into())
            } else if self.setup.has_applications {
                Ok(self.site.execute(&mut self.engines, &task.1).into())
            } else if self.setup.dial_to.is_some() {
                Ok(application::execute(&mut self.engines, &task.1).into())
            } else {
                execute(&mut self.engines, &task.1)
            };
            self.world.task_done(&task, outcome);
        }
        for (call, signal) in self.site.take_signals() {
            self.world.signal_call(live[0], call, &signal);
        }
        let is_idle = self.delivered == self.world.sent.len() && self.world.tasks.is_empty();
        let next = self.world.next_event().filter(|_| is_idle);
        let span = next.map_or(MS, |at| at.since(self.world.now).clamp(MS, MS * 100));
        self.elapsed += span;
        self.world.advance(span);
    }

    fn deliver(&mut self, sent: &Sent) {
        if Some(sent.node) == self.unplugged {
            return;
        }
        let (message, call) = (&sent.message, sent.message.call_id());
        let Some(ua) = self
            .uas
            .iter_mut()
            .find(|endpoint| endpoint.address.parse() == Ok(sent.to))
        else {
            return;
        };
        if message.is_request() {
            // RFC 3261 12.2.2: a former owner's retransmission must not change the session.
            let is_later = |other: &Message| {
                other.call_id() == call && other.cseq_number() > message.cseq_number()
            };
            if *message.method() == Method::Invite && ua.requests.iter().any(is_later) {
                return ua.outbox.push((sent.node, response(message, 500, "", "")));
            }
            // RFC 3261 17.2.2: the transaction absorbs a retransmission.
            let is_same = |earlier: &Message| earlier.branch() == message.branch();
            if *message.method() == Method::Notify && ua.requests.iter().any(is_same) {
                return ua.outbox.push((sent.node, response(message, 200, "", "")));
            }
            if !message.sdp().is_empty() && ua.rejects_offers.is_none() {
                let (call, address) = (call.to_owned(), MediaAddress::of(message.sdp()));
                if message.to_tag().is_some() || !self.media.contains_key(&call) {
                    self.media.insert(call, address);
                }
            }
            return ua.on_request(sent, self.world.now);
        }
        let is_answered = |pending: &(usize, Message)| pending.1.branch() == message.branch();
        let was_open = self.open.iter().any(is_answered);
        self.open
            .retain(|pending| message.status() < Some(200) || !is_answered(pending));
        if (message.method(), message.status()) == (&Method::Invite, Some(200)) {
            if was_open {
                ua.dialogs.insert(call.to_owned(), host(message.body()));
                self.media
                    .insert(call.to_owned(), MediaAddress::of(message.body()));
            }
            let ack = request("ACK", call, message.cseq_number(), "ack", "").sent_by(ua.address);
            let ack = ack
                .tag(message.from_tag().unwrap())
                .to_tag(message.to_tag().unwrap());
            ua.outbox.push((sent.node, ack.bytes()));
        }
    }
}

//! The front door for SIP: whose message is it? Decided by the sealed locator, never by a host name
//! (SIP.md S1.4), and at constant cost for what is not ours.
//!
//! May touch the ground, the list of farewells, and its own lists, and read which calls are here
//! and which peers are up. It runs no call: what is for one, or begins one, it gives back.
//!
//! | file | what |
//! |---|---|
//! | here | messages that carry a seal of ours, or somebody else's |
//! | `tagless` | requests that carry nothing of ours: a new call, a known transaction, or neither |
//! | `passing` | MESSAGEs outside a call pass through, and nothing is kept of them |
//! | `registering` | REGISTERs: who sends them, and whose name they are for |
//! | `backlog` | REGISTERs that come faster than they are served |
//! | `returns` | where the answers to those go that came by a connection |
//! | `joining` | a node that has just started takes no SIP before it can ask others |

pub(super) mod backlog;
pub(super) mod joining;
mod passing;
mod registering;
pub(super) mod returns;
mod tagless;

use bytes::Bytes;

use self::backlog::Backlog;
use self::joining::Joining;
use self::returns::Returns;
use self::tagless::Came;
use super::births::Newborn;
use super::calls::Calls;
use super::farewells::Farewells;
use super::ground::Ground;
use super::ground::counts::label;
use crate::io::Output;
use callring_app::Books;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire;
use callring_sip::dialog::{has_sdp, sdp_of};
use callring_sip::locator::{Locator, is_stateless_tag};
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::parse::Malformed;
use callring_sip::stun;

/// What the door leaves to others.
pub(super) enum Whose {
    /// It is for a call that runs here.
    Call(CallId, Message, Flow),
    /// It answers a question to a peer, which has this name.
    Peer(u64, Message),
    /// A call begins here with it.
    Newborn(Newborn),
}

/// What the door may touch.
pub(super) struct Handler<'a> {
    pub(super) ground: &'a mut Ground,
    pub(super) farewells: &'a mut Farewells,
    pub(super) backlog: &'a mut Backlog,
    pub(super) joining: &'a mut Joining,
    pub(super) returns: &'a mut Returns,
    pub(super) calls: &'a Calls,
    pub(super) books: &'a Books,
}

impl Handler<'_> {
    /// Something has come in at a SIP socket, and was `read`.
    pub(super) fn on_sip(
        &mut self,
        flow: Flow,
        (bytes, read): (Bytes, Result<Message, Malformed>),
        now: Instant,
    ) -> Option<Whose> {
        let message = match read {
            Ok(message) => message,
            Err(bad) => {
                if let Some(bytes) = stun::answer(&bytes, flow.remote) {
                    self.ground.output(Output::Sip { flow, bytes });
                } else if !bad.is_keep_alive() {
                    self.ground.refuse("malformed", &flow);
                    if let Some(request) = bad.partial {
                        let why = Some(bad.reason);
                        self.ground
                            .answer_bare(&request, &flow, bad.status, why, &[]);
                    }
                }
                return None;
            }
        };
        self.ground.counts.sip_in.count(label(&bytes));
        if self.joining.is_on(self.ground, now) {
            self.ground.counts.rejected.count("joining");
            return None;
        }
        if self.refuses_description(&message, &flow) {
            return None;
        }
        if !message.is_request() {
            return self.on_response(flow, bytes, message, now);
        }
        let Some(tag) = message.to_tag() else {
            let (bytes, request) = match self.ground.vouch(&message, &flow, now) {
                Some(vouched) => (vouched.bytes().clone(), vouched),
                None => (bytes, message),
            };
            let came = Came {
                flow,
                bytes,
                request,
                hops: 0,
            };
            return self.on_tagless(came, now);
        };
        let call_id = message.call_id().as_bytes();
        match self.ground.sealer().open_tag(call_id, tag) {
            Some(locator) => self.on_located(locator, flow, bytes, message, now),
            None => {
                self.on_foreign_tag(&message, &flow);
                None
            }
        }
    }

    /// A session description is kept, with copies, for as long as its call lasts.
    fn refuses_description(&mut self, message: &Message, flow: &Flow) -> bool {
        let most = self
            .ground
            .apps()
            .granted()
            .map_or(usize::MAX, |one| one.sdp_bytes);
        let large =
            message.bytes().len() > most && has_sdp(message) && sdp_of(message).len() > most;
        if large {
            self.ground.turn_down(message, flow, 413, "sdp_bytes");
            if message.is_request() {
                self.ground.answer_bare(message, flow, 413, None, &[]);
            }
        }
        large
    }

    /// SIP.md S2.3: constant cost, no traffic to other members.
    fn on_foreign_tag(&mut self, request: &Message, flow: &Flow) {
        if *request.method() == Method::Ack {
            // The ACK of a stateless refusal, or noise: an ACK is never answered.
            if !request.to_tag().is_some_and(is_stateless_tag) {
                self.ground.refuse("foreign_tag", flow);
            }
            return;
        }
        self.ground.refuse("foreign_tag", flow);
        self.ground.answer_bare(request, flow, 481, None, &[]);
    }

    fn on_response(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        response: Message,
        now: Instant,
    ) -> Option<Whose> {
        let branch = response.branch().unwrap_or_default();
        let call_id = response.call_id().as_bytes();
        match self.ground.sealer().open_branch(call_id, branch) {
            Some(locator) => return self.on_located(locator, flow, bytes, response, now),
            None if self.passes_back(&flow, &bytes, &response) => {}
            None => self.ground.refuse("stray_response", &flow),
        }
        None
    }

    /// A message whose call id is known: here, in another shard, or at another member.
    fn on_located(
        &mut self,
        locator: Locator,
        flow: Flow,
        bytes: Bytes,
        message: Message,
        now: Instant,
    ) -> Option<Whose> {
        let key = locator.call;
        let shard = self.ground.shard_at(key.position);
        if shard != self.ground.shard() {
            self.ground.forward(shard, flow, bytes, false);
        } else if key.nonce == 0 {
            return Some(Whose::Peer(key.position, message));
        } else if self.calls.has(key) && self.ground.cluster.is_active(key) {
            return Some(Whose::Call(key, message, flow));
        } else if self.calls.is_buried(key) {
            self.ground.answer_buried(&message, &flow);
        } else if message.is_request()
            || !self
                .farewells
                .take((self.ground, self.books), &message, now)
        {
            let message = wire::Message::Sip { flow, bytes };
            let cluster = &mut self.ground.cluster;
            cluster.bring(key, Some(locator.hint), message, now);
        }
        None
    }
}

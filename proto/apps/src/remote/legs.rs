//! What phones say and are told, but for descriptions: a call comes, requests inside it, and how a
//! party ends. Must not know what the application makes of it.

use std::collections::BTreeMap;

use callring_app::{Cause, Draft, Farewell, Message, Method, Reply, RequestId};
use callring_sip::leg::ALLOW;
use serde_json::Value;

use super::commands::{BODY_MAX, Request};
use super::dialing::Origin;
use super::events::{Charge, Said, Written, cut};
use super::inbox::Entry;
use super::party::{Party, Pending, Stage};
use super::prompts::Collecting;
use super::talk::Talk;
use super::{Ms, Turn};
use crate::b2bua::peers::refusal;
use crate::b2bua::routes::uri_of;

/// Bytes of a caller's header fields that are told.
const HEADERS_MAX: usize = 4 * 1024;
/// Requests of the application's that are under way in one leg.
const PENDING_MAX: usize = 8;
/// How long their outcome is waited for: a transfer's target may ring.
const OUTCOME_WAIT: Ms = 120_000;
/// The cause of a leg that was dialled in vain.
pub(super) const FAILED: &str = "failed";

/// Fields by their names in lower case, as far as there is room.
fn by_name(fields: Vec<(String, String)>) -> BTreeMap<String, String> {
    let (mut headers, mut room) = (BTreeMap::<String, String>::new(), HEADERS_MAX);
    for (name, value) in fields {
        let name = name.to_ascii_lowercase();
        let left = room.checked_sub(name.len() + value.escape_default().count() + 6);
        if let Some(left) = left.filter(|_| !name.ends_with("authorization")) {
            room = left;
            let known = headers.entry(name).or_default();
            known.extend([if known.is_empty() { "" } else { ", " }, &value]);
        }
    }
    headers
}

impl Turn<'_, '_> {
    pub(super) fn on_incoming(&mut self, id: RequestId, invite: &Message) {
        let source = self.call.source();
        let peer = self.router.caller(invite, source);
        let refused = match invite.max_forwards() {
            Some(0) => Some(Reply::new(483)),
            _ => refusal(self.call, peer),
        };
        if let Some(reply) = refused {
            return self.call.respond(id, reply);
        }
        let [from, to] = ["From", "To"].map(|name| cut(uri_of(invite.header_named(name))));
        let call_id = cut(invite.call_id());
        self.state.add(Party {
            leg: Some(self.call.leg()),
            charge: Charge {
                leg: "caller".to_owned(),
                incoming: true,
                from: from.to_owned(),
                to: to.to_owned(),
                call_id: Some(call_id.to_owned()),
                peer: peer.map(str::to_owned),
                ..Charge::default()
            },
            ..Party::default()
        });
        let origin = Origin::of(self.router, invite, source);
        let said = Said::Incoming {
            from,
            to,
            uri: cut(invite.request_uri()),
            call_id,
            peer,
            user: source.user,
            headers: by_name(origin.believed(invite)),
        };
        self.state.origin = Some(origin);
        self.state.tell(0, &said);
    }

    /// Says this to the INVITE that has begun the call, if it is open. Whose it is.
    fn respond_to_caller(&mut self, reply: Reply) -> Option<usize> {
        let mut parties = self.state.parties.iter();
        let at = parties.position(|one| one.stage == Stage::Ringing)?;
        let party = &mut self.state.parties[at];
        let mut call = self.call.at(party.leg?);
        let is_old = reply.status == 180 && std::mem::replace(&mut party.has_rung, true);
        let (id, _) = call.open_invite().filter(|_| !is_old)?;
        call.respond(id, reply);
        Some(at)
    }

    pub(super) fn ring(&mut self) {
        self.respond_to_caller(Reply::new(180));
    }

    pub(super) fn reject(&mut self, reply: Reply) {
        let status = reply.status;
        if let Some(at) = self.respond_to_caller(reply) {
            self.state.parties[at].charge.status = status;
            self.leave(at, "rejected");
        }
    }

    pub(super) fn on_request(&mut self, id: RequestId, request: &Message) {
        let Some(at) = self.state.on_leg(self.call.leg()) else {
            return self.call.respond(id, Reply::new(200)); // of a phone that still rings
        };
        let reply = match request.method() {
            Method::Update if request.sdp().is_empty() => Reply::new(200),
            Method::Invite | Method::Update | Method::Prack => return self.on_offer(at, id),
            Method::Options => Reply::new(200),
            Method::Info | Method::Message => self.on_word(at, request),
            Method::Notify => self.on_notify(at, request),
            Method::Refer => self.on_refer(at, request),
            _ => Reply::new(405).header("Allow", ALLOW),
        };
        self.call.respond(id, reply);
    }

    /// The answer leaves after the record that holds the event.
    fn on_word(&mut self, at: usize, request: &Message) -> Reply {
        if request.body().len() > BODY_MAX {
            return Reply::new(413);
        }
        let party = &self.state.parties[at];
        let event = party.says(&Said::Request {
            method: request.method().as_str(),
            kind: request.content_type().map(cut),
            body: &String::from_utf8_lossy(request.body()),
        });
        let passes = request.digit().is_some() && !party.is_secret();
        let is_taken = match request.digit() {
            Some(key) => self.on_key(at, key, Some(event)),
            None => self.state.inbox.offer(Entry::Event(event)),
        };
        if !is_taken {
            return Reply::new(500).header("Retry-After", "1");
        }
        let partner = self.state.partner_of(at).filter(|_| passes);
        if let Some(leg) = partner.and_then(|partner| self.state.parties[partner].leg) {
            let kind = request.content_type().unwrap_or_default();
            let body = Some((kind.to_owned(), request.body_bytes()));
            self.call.at(leg).request(Method::Info, Vec::new(), body);
        }
        Reply::new(200)
    }

    /// RFC 3515 2.4.5: the body is the status line that a transfer has led to.
    fn on_notify(&mut self, at: usize, notify: &Message) -> Reply {
        let line = String::from_utf8_lossy(notify.body());
        let status = line
            .split_whitespace()
            .nth(1)
            .and_then(|it| it.parse().ok());
        if status >= Some(200) {
            self.tell_done(at, status, |one| one.is_transfer);
        }
        Reply::new(200)
    }

    pub(super) fn request(&mut self, at: usize, request: Request) {
        let method = request.method.unwrap_or_default();
        let kind = request.kind.unwrap_or_else(|| "text/plain".to_owned());
        let draft = Draft {
            method: Method::from_bytes(method.as_bytes()).unwrap_or(Method::Info),
            headers: request.headers.0,
            body: request.body.map(|body| (kind, body.into())),
        };
        self.send(at, draft, true);
    }

    pub(super) fn transfer(&mut self, at: usize, to: &str) {
        let draft = Draft {
            method: Method::Refer,
            headers: vec![("Refer-To".to_owned(), format!("<{to}>"))],
            body: None,
        };
        self.send(at, draft, self.settings.may_dial(to));
    }

    fn send(&mut self, at: usize, draft: Draft, is_allowed: bool) {
        let mark = self.state.number();
        let pending = &mut self.state.parties[at].pending;
        pending.push(Pending {
            mark,
            is_transfer: draft.method == Method::Refer,
            until: self.now + OUTCOME_WAIT,
            unsent: Some((draft.method, draft.headers, draft.body)),
            handed: None,
        });
        if !is_allowed || pending.len() > PENDING_MAX {
            let status = if is_allowed { 503 } else { 403 };
            self.tell_done(at, Some(status), |one| one.mark == mark);
        }
    }

    /// Requests wait until their leg stands: `answer` may be the command before them.
    pub(super) fn settle_requests(&mut self) {
        for party in self.state.parties.iter_mut().filter(|one| one.listens()) {
            for one in &mut party.pending {
                let leg = self.call.legs().find(|(id, _)| Some(*id) == party.leg);
                let is_sent = leg.is_some_and(|(_, leg)| leg.has_asked(one.mark));
                one.handed.take_if(|_| is_sent);
                if let (Some(leg), Some((method, headers, body))) = (party.leg, one.unsent.take()) {
                    one.handed = Some((method.clone(), headers.clone(), body.clone()));
                    let draft = Draft {
                        method,
                        headers,
                        body,
                    };
                    self.call.at(leg).request_marked(one.mark, draft);
                }
            }
        }
    }

    pub(super) fn on_response(&mut self, mark: u32, response: Option<&Message>) {
        let Some(at) = self.state.on_leg(self.call.leg()) else {
            return;
        };
        self.on_reinvited(at, mark, response);
        for one in &mut self.state.parties[at].pending {
            one.handed.take_if(|_| one.mark == mark);
        }
        let status = response.and_then(Message::status);
        let goes_on = |one: &Pending| one.is_transfer && matches!(status, Some(..300));
        self.tell_done(at, status, |one| one.mark == mark && !goes_on(one));
    }

    /// Tells the outcome of these requests; none: nobody knows.
    pub(super) fn tell_done(
        &mut self,
        at: usize,
        status: Option<u16>,
        which: impl Fn(&Pending) -> bool,
    ) {
        let pending = &mut self.state.parties[at].pending;
        let done: Vec<Pending> = pending.extract_if(.., |one| which(one)).collect();
        for one in done {
            let said = Said::Done {
                command: ["request", "transfer"][usize::from(one.is_transfer)],
                status: status.map_or_else(|| "unknown".into(), Value::from),
            };
            self.state.tell(at, &said);
        }
    }

    pub(super) fn on_ended(&mut self, cause: Cause) {
        let Some(at) = self.state.on_leg(self.call.leg()) else {
            return self.on_ring_ended(cause);
        };
        let cause = match cause {
            Cause::PeerBye => "bye",
            Cause::OwnBye => "hangup",
            Cause::Cancelled => "cancelled",
            Cause::Refused => "rejected",
            _ => "lost",
        };
        self.leave(at, cause);
    }

    pub(super) fn hang_up(&mut self, at: usize) {
        if self.state.parties[at].stage == Stage::Ringing {
            self.reject(Reply::new(480));
        }
        if let Some(leg) = self.state.parties[at].leg {
            self.call.at(leg).hang_up();
        }
        self.leave(at, "hangup");
    }

    /// A party is gone, and with it whoever was joined to it, or dialled for it.
    pub(super) fn leave(&mut self, at: usize, cause: &str) {
        if !self.state.parties[at].is_there() {
            return;
        }
        self.stop_ringing(at, &Farewell::default());
        self.end_referral(at);
        self.end_recording(at, "left");
        self.tell_done(at, None, |_| true);
        let bound = self.state.bound_to(at);
        self.part(at);
        let party = &mut self.state.parties[at];
        (party.stage, party.leg, party.playing) = (Stage::Gone, None, None);
        (party.talk, party.dialing) = (Talk::default(), None);
        (party.charge.ended_ms, party.charge.cause) = (self.now, cause.to_owned());
        if party.charge.status == 0 {
            party.charge.status = 487;
        }
        self.state.charges.add_leg(party.charge.clone());
        self.state.inbox.push(Entry::Gone(party.number));
        for other in bound {
            if !self.state.parties[other].is_leaving {
                self.hang_up(other);
            }
        }
    }

    /// The turn of a party's end has come: nothing more is told of it.
    pub(super) fn take_leave(&mut self, number: u32) -> Option<Written> {
        let at = self.state.numbered(number)?;
        let party = self.state.parties.remove(at);
        let (status, cause) = (party.charge.status, party.charge.cause.as_str());
        let digits = party.collecting.as_ref().map_or("", Collecting::digits);
        Some(party.says(&match cause {
            FAILED => Said::Failed { status },
            _ => Said::Left { cause, digits },
        }))
    }
}
